//! IO provider of the QUIC library on a datagram socket.

use core::convert::Infallible;
use core::task::{Context, Poll, ready};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use s2n_quic::provider::io as quic_io;
use s2n_quic_core::endpoint::Endpoint;
use s2n_quic_core::event::EndpointPublisher;
use s2n_quic_core::inet::{ExplicitCongestionNotification, SocketAddress, datagram};
use s2n_quic_core::io::event_loop::{EventLoop as QuicEventLoop, Stats};
use s2n_quic_core::io::{rx, tx};
use s2n_quic_core::path::{Config as MtuConfig, Handle as _};

use super::clock::TaskClock;
use super::datagrams::{DatagramAddresses, DatagramSocket, Segments};
use super::event_loop::{EventLoop, EventLoopHandle};
use super::shared_loop;
use super::sockets::canonical;

/// Maximum number of datagrams that the endpoint sends at once.
const SENT_AT_ONCE_MAX: usize = 1_024;

/// Maximum length of the datagrams that one system call sends, in bytes.
const SEGMENTS_LEN_MAX: usize = 65_000;

/// Remote and local address of a datagram, in the library's own type.
type DatagramPath = <quic_io::tokio::Provider as quic_io::Provider>::PathHandle;

/// IO provider of the QUIC library.
pub(super) struct DatagramIo {
    socket: Arc<dyn DatagramSocket>,
    mtu: MtuConfig,
    event_loop: EventLoopHandle,
}

impl DatagramIo {
    pub(super) fn new(socket: Arc<dyn DatagramSocket>, mtu_max: u16) -> io::Result<Self> {
        let mtu = MtuConfig::builder().with_max_mtu(mtu_max).and_then(|mtu| mtu.build());
        let mtu =
            mtu.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error.to_string()))?;
        Ok(Self { socket, mtu, event_loop: EventLoopHandle::default() })
    }

    pub(super) fn event_loop(&self) -> EventLoop {
        self.event_loop.owner()
    }
}

impl quic_io::Provider for DatagramIo {
    type PathHandle = DatagramPath;
    type Error = io::Error;

    fn start<E: Endpoint<PathHandle = DatagramPath>>(
        self,
        endpoint: E,
    ) -> io::Result<SocketAddress> {
        let mut endpoint = shared_loop::YieldingEndpoint(endpoint);
        endpoint.set_mtu_config(self.mtu);
        let local = self.socket.local()?;
        let event_loop = QuicEventLoop {
            endpoint,
            clock: TaskClock::default(),
            rx: Receiving { socket: Arc::clone(&self.socket), local, buffer: Vec::new() },
            tx: Sending::new(self.socket, self.mtu.max_mtu().into()),
            cooldown: s2n_quic_core::task::cooldown::Cooldown::default(),
            stats: NoStats,
        };
        self.event_loop.attach(shared_loop::spawn(Box::pin(event_loop.start(local.into()))));
        Ok(local.into())
    }
}

struct Receiving {
    socket: Arc<dyn DatagramSocket>,
    local: SocketAddr,
    buffer: Vec<u8>,
}

impl rx::Rx for Receiving {
    type PathHandle = DatagramPath;
    type Queue = Self;
    type Error = io::Error;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The waker of the last poll is still registered, or has woken the task.
        if shared_loop::is_polled_by_sender() {
            return Poll::Pending;
        }

        // Without the budget, a steady flow of datagrams would keep the other tasks of the thread waiting.
        let budget = ready!(tokio::task::coop::poll_proceed(cx));
        let readable = ready!(self.socket.poll_readable(cx));
        budget.made_progress();
        Poll::Ready(readable)
    }

    fn queue<F: FnOnce(&mut Self)>(&mut self, f: F) {
        f(self);
    }

    fn handle_error<E: EndpointPublisher>(self, _error: io::Error, _event: &mut E) {}
}

impl rx::Queue for Receiving {
    type Handle = DatagramPath;

    fn for_each<F: FnMut(datagram::Header<DatagramPath>, &mut [u8])>(&mut self, mut on_packet: F) {
        let port = self.local.port();
        self.socket.receive(&mut self.buffer, &mut |envelope, payload| {
            let remote = SocketAddress::from(envelope.remote);
            let mut path = DatagramPath::from_remote_address(remote.into());
            if let Some(ip) = envelope.local {
                path.set_local_address(SocketAddress::from(SocketAddr::new(ip, port)).into());
            }
            let ecn = ExplicitCongestionNotification::new(envelope.ecn);
            on_packet(datagram::Header { path, ecn }, payload);
        });
    }

    fn is_empty(&self) -> bool {
        false
    }
}

/// Sender that joins consecutive datagrams of a connection for one system call (GSO).
struct Sending {
    socket: Arc<dyn DatagramSocket>,
    mtu: usize,
    /// Unsent datagrams at its start. Grows to the length that is needed.
    buffer: Vec<u8>,
    batch: Option<Batch>,
    /// Present while the socket does not take the batch.
    writable: Option<BoxFuture<'static, ()>>,
    /// Number of datagrams since the endpoint last received.
    sent: usize,
}

/// Unsent datagrams.
#[derive(Clone, Copy)]
struct Batch {
    envelope: DatagramAddresses,
    segment_len: usize,
    count: usize,
    len: usize,
}

impl Sending {
    fn new(socket: Arc<dyn DatagramSocket>, mtu: u16) -> Self {
        Self { socket, mtu: mtu.into(), buffer: Vec::new(), batch: None, writable: None, sent: 0 }
    }

    /// Sends the batch, or begins to wait until the socket takes it.
    fn send(&mut self) {
        let Some(Batch { envelope, segment_len, len, .. }) = self.batch else { return };
        let bytes = self.buffer.get(..len).unwrap_or_default();
        if self.socket.send(Segments { envelope, bytes, segment_len }) {
            self.batch = None;
            self.writable = None;
        } else {
            let socket = Arc::clone(&self.socket);
            self.writable = Some(Box::pin(async move { socket.writable().await }));
        }
    }

    /// Returns the part of the buffer for the next datagram.
    fn segment(&mut self, start: usize, len: usize) -> tx::PayloadBuffer<'_> {
        if self.buffer.len() < start + len {
            self.buffer.resize(start + len, 0);
        }
        tx::PayloadBuffer::new(self.buffer.get_mut(start..start + len).unwrap_or_default())
    }
}

impl tx::Tx for Sending {
    type PathHandle = DatagramPath;
    type Queue = Self;
    type Error = Infallible;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        // `Ready` means that capacity has come back. Without a lack of it, the event loop needs no wake-up.
        if self.writable.is_none() && self.sent < SENT_AT_ONCE_MAX {
            return Poll::Pending;
        }

        while let Some(writable) = &mut self.writable {
            ready!(writable.as_mut().poll(cx));
            self.send();
        }
        Poll::Ready(Ok(()))
    }

    fn queue<F: FnOnce(&mut Self)>(&mut self, f: F) {
        self.sent = 0;
        f(self);
        tx::Queue::flush(self);
    }

    fn handle_error<E: EndpointPublisher>(self, error: Infallible, _event: &mut E) {
        match error {}
    }
}

impl tx::Queue for Sending {
    type Handle = DatagramPath;

    const SUPPORTS_ECN: bool = true;

    fn push<M: tx::Message<Handle = DatagramPath>>(
        &mut self,
        mut message: M,
    ) -> Result<tx::Outcome, tx::Error> {
        let path = message.path_handle();
        let local = SocketAddr::from(*path.local_address()).ip();
        let envelope = DatagramAddresses {
            remote: canonical((*path.remote_address()).into()),
            local: Some(local).filter(|ip| !ip.is_unspecified()),
            ecn: message.ecn() as u8,
        };

        let continues = |batch: Batch| {
            batch.envelope == envelope && message.can_gso(batch.segment_len, batch.count)
        };
        if !self.batch.is_some_and(continues) {
            self.flush();
        }
        if self.capacity() == 0 {
            return Err(tx::Error::AtCapacity);
        }

        let is_alone = self.batch.is_none() && !message.can_gso(self.mtu, 0);
        let empty = Batch { envelope, segment_len: self.mtu, count: 0, len: 0 };
        let mut batch = self.batch.unwrap_or(empty);
        let len = message.write_payload(self.segment(batch.len, batch.segment_len), batch.count)?;
        if len == 0 {
            return Err(tx::Error::EmptyPayload);
        }

        if batch.count == 0 {
            batch.segment_len = len;
        }
        batch.count += 1;
        batch.len += len;
        self.sent += 1;
        self.batch = Some(batch);

        let is_full = batch.count >= self.socket.segments_max()
            || batch.len + batch.segment_len > SEGMENTS_LEN_MAX;
        // Only the last datagram of a batch may be shorter than the others.
        let is_short = len < batch.segment_len;
        if is_alone || is_full || is_short {
            self.send();
        }
        Ok(tx::Outcome { len, index: 0 })
    }

    fn flush(&mut self) {
        if self.writable.is_none() {
            self.send();
        }
    }

    fn capacity(&self) -> usize {
        if self.writable.is_some() { 0 } else { SENT_AT_ONCE_MAX.saturating_sub(self.sent) }
    }
}

struct NoStats;

impl Stats for NoStats {
    fn publish<P: EndpointPublisher>(&mut self, _publisher: &mut P) {}
}

#[cfg(test)]
mod tests;
