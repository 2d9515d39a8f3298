//! Temporary sockets on which QUIC cannot start.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use tokio::time::sleep;

use super::{Binding, LINGER};
use crate::datagrams::{DatagramSocket, OnDatagram, Segments};
use crate::harness::{endpoint, node_id};
use crate::sockets::SocketRole;
use crate::tests::TestLog;
use crate::{DialError, Endpoint, SocketId};

const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

/// Socket that has no address, and carries no datagram.
struct BrokenSocket;

impl DatagramSocket for BrokenSocket {
    fn local(&self) -> io::Result<SocketAddr> {
        Err(io::ErrorKind::AddrNotAvailable.into())
    }

    fn poll_readable(&self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Pending
    }

    fn receive(&self, _: &mut Vec<u8>, _: OnDatagram<'_>) -> bool {
        false
    }

    fn send(&self, _: Segments<'_>) -> bool {
        true
    }
}

fn open_broken_socket(endpoint: &Endpoint) -> (SocketId, Weak<Binding>) {
    let role = SocketRole { is_temporary: true, ..SocketRole::new(ADDRESS, false) };
    let binding = Binding::udp(&endpoint.0.shared, Box::new(BrokenSocket), role).unwrap();
    endpoint.0.temporary.lock().insert(binding.id, Arc::clone(&binding));
    (binding.id, Arc::downgrade(&binding))
}

#[tokio::test]
async fn invitation_warns_and_keeps_endpoint_if_socket_cannot_accept() {
    let log = TestLog::install();
    let (endpoint, _incoming) = endpoint(1, 1).await;
    let (socket, _binding) = open_broken_socket(&endpoint);

    endpoint.probes().invite(socket, ADDRESS);

    let text = log.take();
    assert!(text.contains("failed to accept connections on a socket for hole punching"), "{text}");
    assert!(!endpoint.ended().is_cancelled());
}

#[tokio::test(start_paused = true)]
async fn temporary_socket_lingers_and_closes_after_failed_dial() {
    let (endpoint, _incoming) = endpoint(1, 1).await;
    let (socket, binding) = open_broken_socket(&endpoint);

    let error = endpoint.probes().dial(socket, ADDRESS, node_id(2)).await.unwrap_err();
    assert!(matches!(error, DialError::Unreachable { .. }), "{error}");
    assert!(error.to_string().contains("cannot start QUIC: "), "{error}");

    sleep(LINGER / 2).await;
    assert!(binding.upgrade().is_some(), "the socket was closed early");
    sleep(LINGER).await;
    assert!(binding.upgrade().is_none(), "the socket is still open");
}
