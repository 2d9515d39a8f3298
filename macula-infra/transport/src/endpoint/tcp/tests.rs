//! Listening on a TCP port that is in use.

use tokio::time::timeout;

use super::{LISTEN_INTERVAL, listen};

#[tokio::test(start_paused = true)]
async fn tcp_listener_starts_when_its_port_becomes_free() {
    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = other.local_addr().unwrap();
    let conditions = macula_core::conditions::ConditionSet::default();
    let mut listening = std::pin::pin!(listen(address, false, &conditions));
    timeout(LISTEN_INTERVAL * 3, &mut listening).await.unwrap_err();
    drop(other);
    assert_eq!(listening.await.local_addr().unwrap(), address);
}
