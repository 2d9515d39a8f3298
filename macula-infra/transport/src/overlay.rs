//! Virtual network whose addresses derive from node ids, and whose datagrams other nodes relay.
//!
//! The QUIC library treats it as one more network. A node that cannot be dialled directly has an
//! address there, and connections over it are encrypted and authenticated end to end like all
//! others. The relay is invisible to QUIC, so it can change in the middle of a stream. A datagram
//! without a relay is lost.

use std::fmt::Debug;
use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use bytes::Bytes;
use dashmap::DashMap;
use macula_core::identity::{NodeId, keyed_digest};

use super::close::Side;
use super::datagram_queue::DatagramQueue;
use super::datagrams::{DatagramAddresses, DatagramSocket, OnDatagram, Segments};

/// Prefix of all addresses: unique local addresses (RFC 4193), with `macul` in ASCII.
const PREFIX: [u8; 6] = [0xfd, 0x6d, 0x61, 0x63, 0x75, 0x6c];

/// Key of the hash from which the address of a node id is made.
const HASH_KEY: [u8; 32] = *b"macula overlay address, 1st kind";

/// Port at which every node accepts connections.
pub(crate) const LISTEN: u16 = 1;

/// Port from which every node dials.
pub(crate) const DIAL: u16 = 2;

/// Maximum number of nodes whose addresses are stored.
const NODES_MAX: usize = 65_536;

/// A datagram on its way to or from another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Datagram {
    /// The other node.
    pub node: NodeId,
    /// Port of the sender.
    pub from: u16,
    /// Port of the receiver.
    pub to: u16,
    /// Encrypted QUIC packets.
    pub payload: Bytes,
}

/// Callback that forwards datagrams without waiting.
pub type PacketSink = Box<dyn Fn(Datagram) + Send + Sync>;

/// Overlay, as one node uses it. Clones share the state.
#[derive(derive_more::Debug, Clone)]
#[debug("Overlay {{ own: {:?}, .. }}", self.0.own)]
pub struct Overlay(Arc<Shared>);

struct Shared {
    own: Ipv6Addr,
    nodes: DashMap<Ipv6Addr, NodeId>,
    sink: OnceLock<PacketSink>,
    listen: DatagramQueue,
    dial: DatagramQueue,
}

/// Returns true if an address belongs to the overlay.
#[must_use]
#[expect(clippy::module_name_repetitions, reason = "it is used by its name alone")]
pub fn is_overlay(address: SocketAddr) -> bool {
    matches!(address, SocketAddr::V6(v6) if v6.ip().octets().starts_with(&PREFIX))
}

fn ip_of(node: NodeId) -> Ipv6Addr {
    let hash = keyed_digest(&HASH_KEY, node.as_bytes());
    let mut octets = [0_u8; 16];
    octets.iter_mut().zip(PREFIX.into_iter().chain(hash)).for_each(|(to, from)| *to = from);
    octets.into()
}

impl Overlay {
    /// Returns the overlay for a node.
    #[must_use]
    pub fn new(own: NodeId) -> Self {
        Self(Arc::new(Shared {
            own: ip_of(own),
            nodes: DashMap::new(),
            sink: OnceLock::new(),
            listen: DatagramQueue::default(),
            dial: DatagramQueue::default(),
        }))
    }

    /// Returns the address at which a node accepts connections.
    #[must_use]
    pub fn address_of(node: NodeId) -> SocketAddr {
        SocketAddr::new(ip_of(node).into(), LISTEN)
    }

    /// Adds a node to which datagrams may be sent.
    pub fn know(&self, node: NodeId) {
        let nodes = &self.0.nodes;
        let ip = ip_of(node);
        if nodes.len() >= NODES_MAX && !nodes.contains_key(&ip) {
            // Nodes in contact are soon added again.
            nodes.clear();
        }
        nodes.insert(ip, node);
    }

    /// Removes the nodes that are not known, and returns the number of the remaining ones.
    pub fn retain(&self, is_known: impl Fn(NodeId) -> bool) -> usize {
        self.0.nodes.retain(|_, node| is_known(*node));
        self.0.nodes.len()
    }

    /// Sets the callback that forwards datagrams. Only the first call has an effect.
    pub fn carry(&self, sink: PacketSink) {
        drop(self.0.sink.set(sink));
    }

    /// Delivers a datagram from another node.
    pub fn deliver(&self, datagram: Datagram) {
        let queue = match datagram.to {
            LISTEN => &self.0.listen,
            DIAL => &self.0.dial,
            _ => return,
        };

        self.know(datagram.node);
        let from = SocketAddr::new(ip_of(datagram.node).into(), datagram.from);
        queue.push(DatagramAddresses::of(from), &datagram.payload);
        queue.wake();
    }

    /// Returns the socket of one side.
    pub(super) fn side(&self, side: Side) -> VirtualSocket {
        let port = if side == Side::Acceptor { LISTEN } else { DIAL };
        VirtualSocket { overlay: self.clone(), port }
    }
}

/// Virtual socket: one port of this node on the overlay.
pub(super) struct VirtualSocket {
    overlay: Overlay,
    port: u16,
}

impl VirtualSocket {
    fn queue(&self) -> &DatagramQueue {
        if self.port == LISTEN { &self.overlay.0.listen } else { &self.overlay.0.dial }
    }
}

impl DatagramSocket for VirtualSocket {
    fn local(&self) -> io::Result<SocketAddr> {
        Ok(SocketAddr::new(self.overlay.0.own.into(), self.port))
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.queue().poll_readable(cx).map(Ok)
    }

    fn receive(&self, buffer: &mut Vec<u8>, on_datagram: OnDatagram<'_>) -> bool {
        self.queue().drain(buffer, on_datagram)
    }

    fn send(&self, Segments { envelope, bytes, .. }: Segments<'_>) -> bool {
        let shared = &self.overlay.0;
        let SocketAddr::V6(to) = envelope.remote else { return true };
        let node = shared.nodes.get(to.ip()).map(|node| *node.value());
        if let (Some(node), Some(sink)) = (node, shared.sink.get()) {
            let payload = Bytes::copy_from_slice(bytes);
            sink(Datagram { node, from: self.port, to: to.port(), payload });
        }
        true
    }
}

#[cfg(test)]
mod tests;
