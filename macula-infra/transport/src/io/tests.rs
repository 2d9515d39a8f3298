//! Sockets that are full or broken.

use std::time::Duration;

use futures_util::FutureExt as _;
use macula_core::identity::Keypair;
use parking_lot::Mutex;
use s2n_quic_core::io::tx::{Queue as _, Tx as _};

use super::*;
use crate::Side;
use crate::connection_ids::IdKey;
use crate::datagrams::OnDatagram;
use crate::shared_socket::SharedSocket;

/// Socket that records each send, is full for the first two, and cannot receive.
#[derive(Clone, Default)]
struct CongestedSocket(Arc<Mutex<Vec<Vec<u8>>>>);

impl DatagramSocket for CongestedSocket {
    fn local(&self) -> io::Result<SocketAddr> {
        Ok(([127, 0, 0, 1], 1).into())
    }

    fn poll_readable(&self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()))
    }

    fn receive(&self, _: &mut Vec<u8>, _: OnDatagram<'_>) -> bool {
        panic!("a broken socket was read")
    }

    fn send(&self, segments: Segments<'_>) -> bool {
        let mut sends = self.0.lock();
        sends.push(segments.bytes.to_vec());
        sends.len() > 2
    }
}

/// Message that writes no byte, and reports no error.
struct EmptyMessage(DatagramPath);

impl tx::Message for EmptyMessage {
    type Handle = DatagramPath;

    fn path_handle(&self) -> &DatagramPath {
        &self.0
    }

    fn ecn(&mut self) -> ExplicitCongestionNotification {
        ExplicitCongestionNotification::default()
    }

    fn delay(&mut self) -> Duration {
        Duration::ZERO
    }

    fn ipv6_flow_label(&mut self) -> u32 {
        0
    }

    fn can_gso(&self, _: usize, _: usize) -> bool {
        true
    }

    fn write_payload(&mut self, _: tx::PayloadBuffer<'_>, _: usize) -> Result<usize, tx::Error> {
        Ok(0)
    }
}

fn shared(socket: CongestedSocket) -> Arc<SharedSocket> {
    SharedSocket::new(Box::new(socket), IdKey::new(&Keypair::from_seed([1; 32])), true)
}

#[test]
fn send_queue_repeats_packet_until_socket_takes_it() {
    let socket = CongestedSocket::default();
    let path =
        DatagramPath::from_remote_address(SocketAddress::from(socket.local().unwrap()).into());
    let mut sending = Sending::new(shared(socket.clone()).side(Side::Dialler), 1_500);
    sending.push((path, b"one")).unwrap();
    assert!(matches!(sending.push((path, b"two")), Err(tx::Error::AtCapacity)));
    sending.flush();
    assert_eq!(socket.0.lock().len(), 1, "a full socket was written to again");
    assert_eq!(std::future::poll_fn(|cx| sending.poll_ready(cx)).now_or_never(), Some(Ok(())));
    sending.push((path, b"two")).unwrap();
    assert_eq!(*socket.0.lock(), [b"one", b"one", b"one", b"two"]);
}

#[test]
fn send_queue_refuses_empty_packet() {
    let socket = CongestedSocket::default();
    let remote = SocketAddress::from(socket.local().unwrap());
    let mut sending = Sending::new(Arc::new(socket.clone()), 1_500);

    let pushed = sending.push(EmptyMessage(DatagramPath::from_remote_address(remote.into())));
    sending.flush();

    assert_eq!(pushed.err(), Some(tx::Error::EmptyPayload));
    assert!(socket.0.lock().is_empty(), "an empty datagram was sent");
}

#[test]
fn receive_queue_counts_as_filled_without_reading_its_socket() {
    let socket = Arc::new(CongestedSocket::default());
    let local = socket.local().unwrap();
    let receiving = Receiving { socket, local, buffer: Vec::new() };

    assert!(!rx::Queue::is_empty(&receiving));
}

#[test]
fn receive_loop_ends_with_broken_socket() {
    assert_eq!(shared(CongestedSocket::default()).run(|_, _| {}).now_or_never(), Some(()));
}

#[test]
fn datagram_io_rejects_mtu_below_minimum_of_quic() {
    let error = |mtu| {
        DatagramIo::new(Arc::new(CongestedSocket::default()), mtu).err().map(|error| error.kind())
    };
    assert_eq!([error(1_227), error(1_228)], [Some(io::ErrorKind::InvalidInput), None]);
}

#[tokio::test(start_paused = true)]
async fn shared_socket_limits_its_invitations() {
    let socket = shared(CongestedSocket::default());
    let address = |port| SocketAddr::from(([127, 0, 0, 1], port));

    (1..=2_000).for_each(|port| socket.invite(address(port)));

    assert!(socket.is_invited(address(1)));
    assert!(!socket.is_invited(address(2_000)));
}
