//! Listening on a TCP port that is in use, and accepting after failures.

use std::net::SocketAddr;
use std::sync::Arc;

use socket2::{Domain, Socket, Type};
use test_needs::needs;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::{ACCEPT_BACKOFF, LISTEN_INTERVAL, accept, listen};
use crate::admission::ConnectionCounters;
use crate::harness::{authority, completes, credentials, endpoint, node_id};
use crate::tls::DialName;
use crate::tunnel::{self, Tunnels};
use crate::{AdmissionLimits, Endpoint};

/// Accepts tunnels, with one handshake at a time for each address.
fn spawn_acceptor(endpoint: &Endpoint, listener: TcpListener) -> JoinHandle<()> {
    let limits = AdmissionLimits { handshakes_max: 8, ..AdmissionLimits::default() };
    let shared = Arc::clone(&endpoint.0.shared);
    tokio::spawn(accept(listener, shared, Tunnels::default(), ConnectionCounters::new(limits)))
}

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

#[tokio::test]
async fn tcp_listener_closes_failed_handshake_and_accepts_the_next() {
    let (endpoint, _incoming) = endpoint(1, 1).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let _acceptor = spawn_acceptor(&endpoint, listener);

    let mut silent = TcpStream::connect(address).await.unwrap();
    silent.shutdown().await.unwrap();
    completes(silent.read_to_end(&mut Vec::new())).await.unwrap();

    let name = DialName { number: 1, expected: Some(node_id(1)) }.encode();
    let credentials = credentials(&authority(), 2);
    let connected = completes(Box::pin(tunnel::connect(address, name, &credentials))).await;
    assert_eq!(connected.err().map(|error| error.to_string()), None);
}

#[needs(linux)]
#[tokio::test(start_paused = true)]
async fn tcp_listener_backs_off_while_system_refuses_to_accept() {
    let (endpoint, _incoming) = endpoint(1, 1).await;
    // Linux reports a socket that does not listen as ready, and then refuses to accept on it.
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.set_nonblocking(true).unwrap();
    socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
    let listener = TcpListener::from_std(socket.into()).unwrap();
    completes(listener.accept()).await.unwrap_err();

    let acceptor = spawn_acceptor(&endpoint, listener);

    // The paused clock advances only while the acceptor waits.
    sleep(ACCEPT_BACKOFF * 3).await;
    assert!(!acceptor.is_finished(), "the acceptor has given up");
}
