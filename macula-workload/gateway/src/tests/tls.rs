//! The listener with TLS.

use tokio_tungstenite::WebSocketStream;
use tungstenite::protocol::Role;

use super::client::{TestClient, TestStream};
use super::program::{ADD, TestSite};
use super::{assert_has, until};

#[tokio::test]
async fn renewed_certificate_is_served_and_open_sockets_continue() {
    let site = TestSite::start().await;
    let folder = std::env::temp_dir().join(format!("macula-gateway-{}", site.node.id()));
    std::fs::create_dir(&folder).unwrap();
    let serve = |name: &str| {
        crate::serve(&site.node, site.router(), "127.0.0.1:0")
            .tls(folder.join(name), folder.join("key"))
    };
    // Returns a client that trusts only the new certificate.
    let issue = || {
        let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        std::fs::write(folder.join("chain"), issued.cert.pem()).unwrap();
        std::fs::write(folder.join("key"), issued.signing_key.serialize_pem()).unwrap();
        let root = reqwest::Certificate::from_der(issued.cert.der()).unwrap();
        reqwest::Client::builder().no_proxy().tls_certs_only([root]).build().unwrap()
    };
    serve("chain").await.unwrap_err();
    let old = issue();
    std::fs::copy(folder.join("chain"), folder.join("stale")).unwrap();
    let (stale, address) = (serve("stale").await.unwrap(), serve("chain").await.unwrap());
    let upgrade = old
        .get(format!("https://{address}/socket"))
        .header("connection", "upgrade")
        .header("upgrade", "websocket")
        .header("sec-websocket-version", "13")
        .header("sec-websocket-key", tungstenite::handshake::client::generate_key());
    let stream: Box<dyn TestStream> =
        Box::new(upgrade.send().await.unwrap().upgrade().await.unwrap());
    let mut client =
        TestClient::new(WebSocketStream::from_raw_socket(stream, Role::Client, None).await);
    client.hello("ada").await;

    let (new, script) = (issue(), |address| format!("https://{address}/client.js"));
    until("the new certificate is served", async || new.get(script(address)).send().await.is_ok())
        .await;
    assert_has!(client.call(ADD, "a", "x").await, {"value": 1});
    let kept =
        old.get(script(stale)).send().await.expect("a key without its certificate was loaded");
    assert_eq!(kept.text().await.unwrap(), include_str!("../client.js"));
    std::fs::remove_dir_all(folder).unwrap();
}
