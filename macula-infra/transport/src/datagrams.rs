//! Sockets for datagrams, whatever their network.

use core::task::{Context, Poll};
use std::io;
use std::net::{IpAddr, SocketAddr};

use futures_util::future::BoxFuture;

/// Maximum length of a received datagram, or of several that the system has joined, in bytes.
pub(super) const DATAGRAM_LEN_MAX: usize = 65_536;

/// Addresses and congestion mark of a datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DatagramAddresses {
    pub(super) remote: SocketAddr,
    /// Address of this machine. `None` if it is unknown, or if the system selects it.
    pub(super) local: Option<IpAddr>,
    /// The two bits of explicit congestion notification (RFC 3168).
    pub(super) ecn: u8,
}

impl DatagramAddresses {
    pub(super) const fn of(remote: SocketAddr) -> Self {
        Self { remote, local: None, ecn: 0 }
    }
}

/// Consecutive datagrams to one receiver. All but the last have `segment_len` bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Segments<'a> {
    pub(super) envelope: DatagramAddresses,
    pub(super) bytes: &'a [u8],
    pub(super) segment_len: usize,
}

/// Callback for a received datagram, which it may decrypt in place.
pub(super) type OnDatagram<'a> = &'a mut dyn FnMut(DatagramAddresses, &mut [u8]);

/// Socket for datagrams, which may be lost.
pub(super) trait DatagramSocket: Send + Sync + 'static {
    /// Returns the local address.
    fn local(&self) -> io::Result<SocketAddr>;

    /// Polls for an incoming datagram, and registers the waker if there is none.
    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// Passes some of the datagrams that have arrived to a callback. Returns false if there was none.
    ///
    /// `buffer` belongs to the caller, and stays between calls.
    fn receive(&self, buffer: &mut Vec<u8>, on_datagram: OnDatagram<'_>) -> bool;

    /// Sends datagrams, or loses them. Returns false if they can be sent once the socket is
    /// [writable](Self::writable).
    fn send(&self, segments: Segments<'_>) -> bool;

    /// Returns the maximum number of datagrams that [`send`](Self::send) takes at once.
    fn segments_max(&self) -> usize {
        1
    }

    /// Waits until the socket takes datagrams again.
    fn writable(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Sends one datagram that passes fewer than `hops` routers, or loses it.
    fn send_with_hop_limit(&self, envelope: DatagramAddresses, payload: &[u8], _hops: u8) {
        self.send_one(envelope, payload);
    }

    /// Sends one datagram, or loses it.
    fn send_one(&self, envelope: DatagramAddresses, payload: &[u8]) {
        self.send(Segments { envelope, bytes: payload, segment_len: payload.len() });
    }
}
