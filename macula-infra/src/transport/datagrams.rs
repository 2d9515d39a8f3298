//! QUIC over any datagram transport that is not a socket of the system, with one event loop.

use core::convert::Infallible;
use core::pin::Pin;
use core::task::{Context, Poll};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use s2n_quic::provider::io as quic_io;
use s2n_quic_core::endpoint::Endpoint;
use s2n_quic_core::event::EndpointPublisher;
use s2n_quic_core::inet::{ExplicitCongestionNotification, SocketAddress, datagram};
use s2n_quic_core::io::event_loop::{EventLoop as QuicEventLoop, Stats};
use s2n_quic_core::io::{rx, tx};
use s2n_quic_core::path::{Config as MtuConfig, Handle as _, LocalAddress};
use s2n_quic_core::time::Timestamp;
use s2n_quic_core::time::clock::{Clock, ClockWithTimer, NoopClock, Timer};
use tokio::time::{Instant, Sleep, sleep_until};

use super::event_loop::{EventLoop, EventLoopHandle};

/// Maximum number of datagrams that the endpoint sends at once.
const SENT_AT_ONCE_MAX: usize = 1_024;

/// Maximum length of a received datagram, in bytes.
const DATAGRAM_LEN_MAX: usize = 65_536;

/// Remote and local address of a datagram. The type is that of the system's sockets, so that the library compiles its
/// protocol only once.
type DatagramPath = <quic_io::tokio::Provider as quic_io::Provider>::PathHandle;

/// Socket for datagrams, which may be lost.
pub(super) trait DatagramSocket: Send + Sync + 'static {
    /// Returns the local address.
    fn local(&self) -> io::Result<SocketAddr>;

    /// Polls for an incoming datagram, and registers the waker if there is none.
    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// Receives a datagram if one has arrived. Returns its length and its sender.
    fn receive(&self, buffer: &mut [u8]) -> Option<(usize, SocketAddr)>;

    /// Sends a datagram, or drops it if there is no capacity.
    fn send(&self, payload: &[u8], to: SocketAddr);
}

#[cfg(feature = "turmoil")]
impl DatagramSocket for Box<dyn DatagramSocket> {
    fn local(&self) -> io::Result<SocketAddr> {
        (**self).local()
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        (**self).poll_readable(cx)
    }

    fn receive(&self, buffer: &mut [u8]) -> Option<(usize, SocketAddr)> {
        (**self).receive(buffer)
    }

    fn send(&self, payload: &[u8], to: SocketAddr) {
        (**self).send(payload, to);
    }
}

/// IO provider of the QUIC library on a datagram transport.
pub(super) struct DatagramIo<D> {
    socket: D,
    mtu: MtuConfig,
    event_loop: EventLoopHandle,
}

impl<D: DatagramSocket> DatagramIo<D> {
    pub(super) fn new(socket: D, mtu_max: u16) -> io::Result<Self> {
        let invalid = |error: &dyn std::fmt::Display| {
            io::Error::new(io::ErrorKind::InvalidInput, error.to_string())
        };
        let mtu = MtuConfig::builder().with_max_mtu(mtu_max).map_err(|error| invalid(&error))?;
        let mtu = mtu.build().map_err(|error| invalid(&error))?;
        Ok(Self { socket, mtu, event_loop: EventLoopHandle::default() })
    }

    pub(super) fn event_loop(&self) -> EventLoop {
        self.event_loop.owner()
    }
}

impl<D: DatagramSocket> quic_io::Provider for DatagramIo<D> {
    type PathHandle = DatagramPath;
    type Error = io::Error;

    fn start<E: Endpoint<PathHandle = DatagramPath>>(
        self,
        mut endpoint: E,
    ) -> io::Result<SocketAddress> {
        endpoint.set_mtu_config(self.mtu);
        let local = SocketAddress::from(self.socket.local()?);
        let socket = Arc::new(self.socket);
        let event_loop = QuicEventLoop {
            endpoint,
            clock: TaskClock::default(),
            rx: Receiving {
                socket: Arc::clone(&socket),
                local: local.into(),
                buffer: vec![0; DATAGRAM_LEN_MAX],
            },
            tx: Sending { socket, buffer: vec![0; self.mtu.max_mtu().into()] },
            cooldown: s2n_quic_core::task::cooldown::Cooldown::default(),
            stats: NoStats,
        };
        self.event_loop.attach(tokio::spawn(event_loop.start(local)));
        Ok(local)
    }
}

struct Receiving<D> {
    socket: Arc<D>,
    local: LocalAddress,
    buffer: Vec<u8>,
}

impl<D: DatagramSocket> rx::Rx for Receiving<D> {
    type PathHandle = DatagramPath;
    type Queue = Self;
    type Error = io::Error;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.poll_readable(cx)
    }

    fn queue<F: FnOnce(&mut Self)>(&mut self, f: F) {
        f(self);
    }

    fn handle_error<E: EndpointPublisher>(self, _error: io::Error, _event: &mut E) {}
}

impl<D: DatagramSocket> rx::Queue for Receiving<D> {
    type Handle = DatagramPath;

    fn for_each<F: FnMut(datagram::Header<DatagramPath>, &mut [u8])>(&mut self, mut on_packet: F) {
        while let Some((len, from)) = self.socket.receive(&mut self.buffer) {
            let mut path = DatagramPath::from_remote_address(SocketAddress::from(from).into());
            path.set_local_address(self.local);
            let ecn = ExplicitCongestionNotification::default();
            if let Some(payload) = self.buffer.get_mut(..len) {
                on_packet(datagram::Header { path, ecn }, payload);
            }
        }
    }

    fn is_empty(&self) -> bool {
        false
    }
}

struct Sending<D> {
    socket: Arc<D>,
    buffer: Vec<u8>,
}

impl<D: DatagramSocket> tx::Tx for Sending<D> {
    type PathHandle = DatagramPath;
    type Queue = Self;
    type Error = Infallible;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        // The transport always accepts datagrams, so no wake-up is needed.
        Poll::Pending
    }

    fn queue<F: FnOnce(&mut Self)>(&mut self, f: F) {
        f(self);
    }

    fn handle_error<E: EndpointPublisher>(self, error: Infallible, _event: &mut E) {
        match error {}
    }
}

impl<D: DatagramSocket> tx::Queue for Sending<D> {
    type Handle = DatagramPath;

    fn push<M: tx::Message<Handle = DatagramPath>>(
        &mut self,
        mut message: M,
    ) -> Result<tx::Outcome, tx::Error> {
        let to = SocketAddr::from(message.path_handle().remote_address());
        let len = message.write_payload(tx::PayloadBuffer::new(&mut self.buffer), 0)?;
        let payload = self.buffer.get(..len).ok_or(tx::Error::UndersizedBuffer)?;
        self.socket.send(payload, to);
        Ok(tx::Outcome { len, index: 0 })
    }

    fn capacity(&self) -> usize {
        SENT_AT_ONCE_MAX
    }
}

struct NoStats;

impl Stats for NoStats {
    fn publish<P: EndpointPublisher>(&mut self, _publisher: &mut P) {}
}

/// Clock of the library that follows Tokio's time, which may be virtual.
#[derive(Debug, Clone)]
struct TaskClock(Instant);

impl Default for TaskClock {
    #[expect(clippy::disallowed_methods, reason = "the library asks its clock, and this is one")]
    fn default() -> Self {
        Self(Instant::now())
    }
}

/// Returns the time at which the library's clocks begin.
fn beginning() -> Timestamp {
    NoopClock.get_time()
}

impl Clock for TaskClock {
    fn get_time(&self) -> Timestamp {
        beginning() + self.0.elapsed()
    }
}

impl ClockWithTimer for TaskClock {
    type Timer = TaskTimer;

    fn timer(&self) -> TaskTimer {
        TaskTimer { base: self.0, target: None, sleep: Box::pin(sleep_until(self.0)) }
    }
}

struct TaskTimer {
    base: Instant,
    target: Option<Instant>,
    sleep: Pin<Box<Sleep>>,
}

impl Timer for TaskTimer {
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.target.is_none() {
            return Poll::Pending;
        }
        let elapsed = self.sleep.as_mut().poll(cx);
        if elapsed.is_ready() {
            self.target = None;
        }
        elapsed
    }

    fn update(&mut self, at: Timestamp) {
        let target = self.base + at.saturating_duration_since(beginning());
        if Some(target) != self.target {
            self.sleep.as_mut().reset(target);
            self.target = Some(target);
        }
    }
}
