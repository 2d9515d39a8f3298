//! Single socket for accepting, dialling and probing, as hole punching needs it.
//!
//! The QUIC library has separate endpoints that accept and dial. One task receives, and passes each datagram to one of
//! them by its [connection id](super::connection_ids), or to the handler of probes. Each endpoint sends by itself.

use core::task::{Context, Poll};
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use macula_core::clock::{Clock as _, TokioClock};
use parking_lot::Mutex;

use super::close::Side;
use super::connection_ids::{ID_LEN, IdKey};
use super::datagram_queue::DatagramQueue;
use super::datagrams::{DatagramAddresses, DatagramSocket, OnDatagram, Segments};

/// Maximum number of times that the task receives before it notifies the endpoints.
const RECEIVES_MAX: usize = 16;

/// Time for which a peer may dial after its probe.
const INVITATION_TTL: Duration = Duration::from_secs(30);

/// Maximum number of addresses that may dial after their probes.
const INVITED_MAX: usize = 1_024;

/// First byte of QUIC packets with a short header is at least this one (RFC 9000, section 17.3).
const SHORT_HEADER: u8 = 0x40;

/// First byte of QUIC packets with a long header is at least this one (RFC 9000, section 17.2).
const LONG_HEADER: u8 = 0x80;

/// Source of packets that must get no response.
const UNSPECIFIED_ADDRESS: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// Receiver of a datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DatagramClass {
    /// No QUIC packet.
    Probe,
    /// Packet with an id of this side.
    Packet(Side),
    /// First packet of a dial, with an id that the peer has chosen.
    Initial,
    /// Stateless reset, or a packet for no connection of this node.
    Unknown,
}

/// Socket with the queues of its two endpoints.
pub(super) struct SharedSocket {
    socket: Box<dyn DatagramSocket>,
    key: IdKey,
    /// True if all may dial this socket, and not only invited addresses.
    is_listener: bool,
    /// Addresses that may dial, each until a time.
    invited: Mutex<BTreeMap<SocketAddr, Instant>>,
    dialler: SideQueue,
    acceptor: SideQueue,
}

#[derive(Default)]
struct SideQueue {
    queue: DatagramQueue,
    /// True once an endpoint reads the queue.
    is_read: AtomicBool,
}

impl SharedSocket {
    pub(super) fn new(socket: Box<dyn DatagramSocket>, key: IdKey, is_listener: bool) -> Arc<Self> {
        Arc::new(Self {
            socket,
            key,
            is_listener,
            invited: Mutex::default(),
            dialler: SideQueue::default(),
            acceptor: SideQueue::default(),
        })
    }

    /// Returns the socket itself, to send probes.
    pub(super) fn inner(&self) -> &dyn DatagramSocket {
        &*self.socket
    }

    /// Returns the socket of the endpoint of one side.
    pub(super) fn side(self: &Arc<Self>, side: Side) -> Arc<dyn DatagramSocket> {
        self.queue(side).is_read.store(true, Ordering::Relaxed);
        Arc::new(SideSocket { shared: Arc::clone(self), side })
    }

    /// Lets an address dial this socket for a while.
    pub(super) fn invite(&self, address: SocketAddr) {
        let now = TokioClock.now();
        let mut invited = self.invited.lock();
        invited.retain(|_, until| *until > now);
        if invited.len() < INVITED_MAX {
            invited.insert(address, now + INVITATION_TTL);
        }
    }

    /// Returns true if an address was invited lately.
    pub(super) fn is_invited(&self, address: SocketAddr) -> bool {
        self.invited.lock().get(&address).is_some_and(|until| *until > TokioClock.now())
    }

    /// Receives datagrams until the socket fails.
    pub(super) async fn run(&self, on_probe: impl Fn(DatagramAddresses, &[u8])) {
        let mut buffer = Vec::new();
        // Consecutive packets mostly belong to one connection.
        let mut last = None;
        while std::future::poll_fn(|cx| self.socket.poll_readable(cx)).await.is_ok() {
            let mut on_datagram = |envelope, payload: &mut [u8]| {
                match classify(payload, &self.key, &mut last) {
                    DatagramClass::Probe => on_probe(envelope, payload),
                    DatagramClass::Packet(side) => self.pass(side, envelope, payload),
                    DatagramClass::Initial => {
                        if self.is_listener || self.is_invited(envelope.remote) {
                            self.pass(Side::Acceptor, envelope, payload);
                        }
                    }
                    // The endpoint that does not know the token would respond with a reset, and so would the peer.
                    DatagramClass::Unknown => {
                        let envelope = DatagramAddresses::of(UNSPECIFIED_ADDRESS);
                        self.pass(Side::Dialler, envelope, payload);
                        self.pass(Side::Acceptor, envelope, payload);
                    }
                }
            };

            for _ in 0..RECEIVES_MAX {
                if !self.socket.receive(&mut buffer, &mut on_datagram) {
                    break;
                }
            }

            self.dialler.queue.wake();
            self.acceptor.queue.wake();
            tokio::task::coop::consume_budget().await;
        }
    }

    fn pass(&self, side: Side, mut envelope: DatagramAddresses, payload: &[u8]) {
        // The library would send from the first local address for ever, also after the machine has lost it.
        if side == Side::Dialler {
            envelope.local = None;
        }

        let SideQueue { queue, is_read } = self.queue(side);
        if is_read.load(Ordering::Relaxed) {
            queue.push(envelope, payload);
        }
    }

    const fn queue(&self, side: Side) -> &SideQueue {
        match side {
            Side::Dialler => &self.dialler,
            Side::Acceptor => &self.acceptor,
        }
    }
}

/// Classifies a datagram by its first packet. `last` is the latest id with its side.
fn classify(
    payload: &[u8],
    key: &IdKey,
    last: &mut Option<([u8; ID_LEN], Option<Side>)>,
) -> DatagramClass {
    let (id, untagged) = match payload {
        [] | [0..SHORT_HEADER, ..] => return DatagramClass::Probe,
        [SHORT_HEADER..LONG_HEADER, rest @ ..] => (rest.first_chunk(), DatagramClass::Unknown),
        // The version has four bytes.
        [_, _, _, _, _, len, rest @ ..] if usize::from(*len) == ID_LEN => {
            (rest.first_chunk(), DatagramClass::Initial)
        }
        _ => (None, DatagramClass::Initial),
    };
    let Some(id) = id else { return untagged };

    let side = match *last {
        Some((last_id, side)) if last_id == *id => side,
        _ => key.side_of(id),
    };
    *last = Some((*id, side));
    side.map_or(untagged, DatagramClass::Packet)
}

/// The socket, as the endpoint of one side sees it.
struct SideSocket {
    shared: Arc<SharedSocket>,
    side: Side,
}

impl DatagramSocket for SideSocket {
    fn local(&self) -> io::Result<SocketAddr> {
        self.shared.socket.local()
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.shared.queue(self.side).queue.poll_readable(cx).map(Ok)
    }

    fn receive(&self, buffer: &mut Vec<u8>, on_datagram: OnDatagram<'_>) -> bool {
        self.shared.queue(self.side).queue.drain(buffer, on_datagram)
    }

    fn send(&self, segments: Segments<'_>) -> bool {
        if segments.envelope.remote == UNSPECIFIED_ADDRESS {
            // The response to a datagram of the class `Unknown` is lost on purpose.
            return true;
        }
        self.shared.socket.send(segments)
    }

    fn segments_max(&self) -> usize {
        self.shared.socket.segments_max()
    }

    fn writable(&self) -> BoxFuture<'_, ()> {
        self.shared.socket.writable()
    }
}

#[cfg(test)]
mod tests {
    use macula_core::identity::Keypair;
    use proptest::prelude::*;

    use super::{DatagramClass, ID_LEN, IdKey, Side, classify};

    fn key(seed: u8) -> IdKey {
        IdKey::new(&Keypair::from_seed([seed; 32]))
    }

    #[test]
    fn datagrams_are_classified_by_first_byte_and_connection_id() {
        let mut last = None;
        let mut class = |head: &[u8], id: [u8; ID_LEN]| {
            classify(&[head, &id, &[0; 30]].concat(), &key(1), &mut last)
        };
        let (short, long, negotiation) = ([0x41], [0xc0, 0, 0, 0, 1, 16], [0x80, 0, 0, 0, 0, 16]);
        for side in [Side::Dialler, Side::Acceptor] {
            let (own, foreign) =
                (key(1).tagged([7; ID_LEN], side), key(2).tagged([7; ID_LEN], side));
            for head in [&short[..], &long, &negotiation] {
                assert_eq!(class(head, own), DatagramClass::Packet(side));
            }
            assert_eq!(class(&short, foreign), DatagramClass::Unknown);
            assert_eq!(class(&long, foreign), DatagramClass::Initial);
            assert_eq!(class(&[0xc0, 0, 0, 0, 1, 8], own), DatagramClass::Initial);
            assert_eq!(class(&[0x3f], own), DatagramClass::Probe);
        }
    }

    proptest! {
        #[test]
        fn random_datagram_belongs_to_no_connection(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            let class = classify(&bytes, &key(1), &mut None);
            prop_assert!(!matches!(class, DatagramClass::Packet(_)), "{class:?}");
        }
    }
}
