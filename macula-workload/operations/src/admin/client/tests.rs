//! The client of the admin socket, with a server that sends prepared lines.
#![cfg(unix)]

use std::os::unix::net::UnixListener;

use serde_json::json;

use super::*;
use crate::admin::op::{KvGet, KvGrant, Peers};
use crate::tests::{TestFolder, assert_contains};

/// Returns the request that the server has received, and the result of the client.
fn served<T>(response: &'static str, client: impl FnOnce(&Path) -> T) -> (Value, T) {
    let folder = TestFolder::new();
    let path = folder.0.join("admin.sock");
    let listener = UnixListener::bind(&path).unwrap();
    let server = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let request = BufReader::new(&stream).lines().next().unwrap().unwrap();
        stream.write_all(response.as_bytes()).unwrap();
        serde_json::from_str(&request).unwrap()
    });
    let result = client(&path);
    (server.join().unwrap(), result)
}

#[test]
fn admin_client_omits_a_removed_field() {
    let request = AdminRequest::from(KvGrant { ttl_ms: 1 }).without("ttl_ms");
    let exchanged = served("{\"ok\":7}\n", |path| request.send(path).unwrap());
    assert_eq!(exchanged, (json!({ "command": "kv_grant" }), json!(7)));
}

#[test]
fn admin_client_refuses_malformed_and_truncated_responses() {
    for (response, reason) in [
        ("hello\n", "invalid response from the node: expected value"),
        ("{\"code\":\"full\"}\n", "invalid response from the node: a code without an error"),
        ("{\"ok\":{\"len\":4}}\nabc", "the node closed the connection"),
    ] {
        let (_, result) = served(response, |path| AdminRequest::from(KvBackup {}).send(path));
        assert_contains(result.unwrap_err(), reason);
    }
}

#[test]
fn admin_client_reports_refusal_that_precedes_its_request() {
    let folder = TestFolder::new();
    let path = folder.0.join("admin.sock");
    let listener = UnixListener::bind(&path).unwrap();
    let refusal = b"{\"error\":\"not your node\"}\n";
    let server = std::thread::spawn(move || listener.accept().unwrap().0.write_all(refusal));
    // The request exceeds the buffer of the socket, so the server closes before its end.
    let request = KvGet { key: "k".repeat(1 << 20), level: String::new(), within_ms: None };
    assert_contains(AdminRequest::from(request).send(&path).unwrap_err(), "not your node");
    server.join().unwrap().unwrap();
}

#[test]
fn admin_client_names_the_timeout_of_its_request() {
    for (request, within) in
        [(AdminRequest::from(KvBackup {}), "within 1h;"), (Peers {}.into(), "within 1m;")]
    {
        let (_, error) = served("{\"ok\":7}\n", |path| {
            SocketClient::begin(path, &request, &[]).unwrap().1.io_error(ErrorKind::TimedOut.into())
        });
        assert_contains(error, within);
    }
}

#[test]
#[expect(deprecated, reason = "programs may still use the function")]
fn deprecated_follow_passes_events_and_ends_without_a_code() {
    let (request, mut events) =
        (crate::admin::compat::Request::Events { after: Some(3) }, Vec::new());
    let lines = "{\"ok\":1}\n{\"ok\":2}\n{\"error\":\"lost\"}\n{\"code\":\"gap\"}\n";
    let (sent, result) = served(lines, |path| {
        crate::admin::compat::follow(path, &request, |event| {
            events.push(event);
            true
        })
    });
    assert_eq!(sent, json!({ "command": "events", "after": 3 }));
    assert_eq!(events, [1, 2]);
    assert!(matches!(result, Err(Error::Refused(reason)) if reason == "lost"));
}
