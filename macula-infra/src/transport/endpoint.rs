//! The endpoint accepts and dials connections. The rest of the node uses the network only through
//! it.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use macula_core::identity::NodeId;
use macula_core::wire::Limits;
use s2n_quic::client::Connect;
use s2n_quic::connection::Error as QuicError;
use s2n_quic::provider::event::Location;
use s2n_quic::provider::limits::Limits as QuicLimits;
use s2n_quic::provider::stateless_reset_token::{self, Generator};
use s2n_quic::provider::tls::rustls as quic_tls;
use s2n_quic::{Client, Connection as Quic, Server};
use s2n_quic_core::transport::parameters::ValidationError;
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use zeroize::Zeroizing;

use super::admission::{
    ConnectionCounters, ConnectionLimiter, ConnectionPermit, HelloGuard, ListenerAdmission, Tokens,
};
use super::close::{CloseCode, Closed};
use super::config::Config;
use super::congestion::EndpointCongestion;
use super::connection::Connection;
use super::error::{DialError, EndpointStartError};
use super::event_loop::EventLoop;
use super::events::{DialCloseSender, HandshakeSubscriber, refused_by_dialler};
use super::handshake::{self, HelloError, LocalNode};
use super::overlay::is_overlay;
use super::sockets::{Io, Sockets, canonical};
use super::tls::{DialName, client_config, server_config};
use super::wire::TWIN_HINT;

/// Maximum number of incoming connections that wait to be accepted.
const INCOMING_MAX: usize = 256;

/// QUIC error code with which a peer refuses any connection (RFC 9000, section 20.1).
const CONNECTION_REFUSED: u64 = 0x2;

/// Number of packets that one stream sends in a row when several have data. Large enough to send
/// long bodies in long parts, and small enough not to delay a lane.
const STREAM_BATCH: u8 = 16;

/// Separates the RNG seeds of clients from those of listeners.
const CLIENT: u64 = 1 << 63;

/// Separates the RNG seeds of endpoints on the overlay from those of others.
#[cfg(feature = "turmoil")]
const OVERLAY: u64 = 1 << 62;

/// Error of the QUIC or TLS library.
type QuicStartError = Box<dyn std::error::Error + Send + Sync>;

/// A connection that a peer has dialled.
pub type IncomingConnection = Connection;

/// State that all tasks of an endpoint share.
struct Shared {
    me: LocalNode,
    config: Config,
    limits: Limits,
    sockets: Arc<Sockets>,
    v4: Mutex<Option<Arc<Dialler>>>,
    v6: Mutex<Option<Arc<Dialler>>>,
    overlay: Mutex<Option<Arc<Dialler>>>,
    /// Cancelled when the endpoint accepts no more connections.
    stopping: CancellationToken,
    /// True once the log has the warning that another process uses this node's identity.
    has_warned: AtomicBool,
}

/// Client of the QUIC library. Fields drop in order.
struct Dialler {
    client: Client,
    event_loop: EventLoop,
}

/// Endpoint of a node. Dropping the last clone closes all its connections.
#[derive(Clone)]
pub struct Endpoint(Arc<QuicRuntime>);

struct QuicRuntime {
    shared: Arc<Shared>,
    _acceptors: JoinSet<()>,
    _event_loops: Vec<EventLoop>,
    /// Cancelled when an acceptor has ended.
    ended: CancellationToken,
    /// Sender that holds the channel open if the endpoint does not listen, and so has no acceptor.
    _incoming: Option<mpsc::Sender<IncomingConnection>>,
}

impl Debug for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Endpoint").field("listen", &self.0.shared.me.listen).finish_non_exhaustive()
    }
}

impl Endpoint {
    /// Starts to accept connections on the sockets. The receiver returns incoming connections once
    /// both sides have sent their hello.
    ///
    /// # Errors
    ///
    /// [`EndpointStartError`]; the endpoint is not running.
    pub async fn start(
        config: Config,
        sockets: Arc<Sockets>,
        me: LocalNode,
    ) -> Result<(Self, mpsc::Receiver<IncomingConnection>), EndpointStartError> {
        config.check()?;
        let (incoming, connections) = mpsc::channel(INCOMING_MAX);
        let shared = Arc::new(Shared {
            limits: config.limits(),
            me,
            config,
            sockets,
            v4: Mutex::default(),
            v6: Mutex::default(),
            overlay: Mutex::default(),
            stopping: CancellationToken::new(),
            has_warned: AtomicBool::new(false),
        });
        let admission = || ConnectionCounters::new(shared.config.admission.clone());
        // Relayed connections do not use up the limits of direct ones.
        let (direct, relayed) = (admission(), admission());
        let (mut acceptors, mut event_loops) = (JoinSet::new(), Vec::new());
        let ended = CancellationToken::new();
        let quic_error = |error: QuicStartError| EndpointStartError::Quic(error.to_string());
        let listeners = shared.sockets.listeners(&shared.config).await;
        let listeners = listeners.map_err(|error| quic_error(error.into()))?;
        for (number, (io, address)) in (0..).zip(listeners) {
            let counters = if is_overlay(address) { &relayed } else { &direct };
            let (server, event_loop) =
                serve((io, address), &shared, counters, number).map_err(quic_error)?;
            let acceptor = Acceptor {
                shared: Arc::clone(&shared),
                counters: counters.clone(),
                incoming: incoming.clone(),
            };
            let (loop_ended, guard) = (event_loop.ended().clone(), ended.clone().drop_guard());
            event_loops.push(event_loop);
            acceptors.spawn(async move {
                tokio::select! {
                    () = acceptor.run(server) => {}
                    () = loop_ended.cancelled() => {}
                }
                drop(guard);
            });
        }
        let runtime = QuicRuntime {
            shared,
            _incoming: acceptors.is_empty().then_some(incoming),
            _acceptors: acceptors,
            _event_loops: event_loops,
            ended,
        };
        Ok((Self(Arc::new(runtime)), connections))
    }

    /// Dials an address. `expected` is the required node id; without it, any trusted node is
    /// accepted.
    ///
    /// # Errors
    ///
    /// [`DialError`]; there is no connection, and nothing was sent to an untrusted peer.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future aborts the dial.
    pub async fn dial(
        &self,
        address: SocketAddr,
        expected: Option<NodeId>,
    ) -> Result<Connection, DialError> {
        self.dial_until(&CancellationToken::new(), address, expected).await
    }

    /// Dials like [`dial`](Self::dial), and can be aborted until the peer may have accepted the
    /// connection. After that the dial completes, since the peer may have begun to use the
    /// connection.
    ///
    /// # Errors
    ///
    /// As [`dial`](Self::dial), and [`DialError::GivenUp`].
    ///
    /// # Cancel safety
    ///
    /// As [`dial`](Self::dial).
    pub async fn dial_until(
        &self,
        aborted: &CancellationToken,
        address: SocketAddr,
        expected: Option<NodeId>,
    ) -> Result<Connection, DialError> {
        let within = self.0.shared.config.handshake_timeout;
        let dial = self.0.shared.dial(aborted, address, expected);
        let result = tokio::time::timeout(within, dial).await;
        result.unwrap_or(Err(DialError::TimedOut { address, within }))
    }

    /// Refuses new connections, and reports the reason to the dialling peers.
    pub(super) fn refuse(&self) {
        self.0.shared.stopping.cancel();
    }

    /// Returns a token that is cancelled once the endpoint no longer accepts on one of its addresses,
    /// for whatever reason. The endpoint is of no use after that.
    pub(super) fn ended(&self) -> CancellationToken {
        self.0.ended.clone()
    }

    /// Ends the event loops of all listeners, as a fault would.
    #[cfg(test)]
    pub(super) fn kill_listeners(&self) {
        self.0._event_loops.iter().for_each(EventLoop::kill);
    }

    /// Ends the event loop of the client, as a fault would.
    #[cfg(test)]
    pub(super) async fn kill_dialler(&self) {
        if let Some(dialler) = &*self.0.shared.v4.lock().await {
            dialler.event_loop.kill();
        }
    }

    /// Returns the addresses that the node listens on.
    #[must_use]
    pub fn listening(&self) -> &[SocketAddr] {
        &self.0.shared.me.listen
    }

    /// Returns the configuration of the endpoint.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.0.shared.config
    }
}

impl Shared {
    async fn dial(
        &self,
        aborted: &CancellationToken,
        address: SocketAddr,
        expected: Option<NodeId>,
    ) -> Result<Connection, DialError> {
        let address = canonical(address);
        if let Some(node) = expected.filter(|_| is_overlay(address)) {
            self.sockets.add_overlay_node(node);
        }
        let number = self.me.credentials.next_dial();
        let name = DialName { number, expected }.encode();
        let dialler = self.dialler(address).await?;
        let connect = Connect::new(address).with_server_name(name.as_str());
        let mut attempt = dialler.client.connect(connect);
        let (close_sender, mut closed) = mpsc::channel(1);
        attempt.set_application_context(Box::new(DialCloseSender(close_sender)));
        let connected = tokio::select! {
            biased;
            () = aborted.cancelled() => return Err(DialError::GivenUp),
            () = dialler.event_loop.ended().cancelled() => {
                let closed = Closed::Other("the dialler's event loop has ended".to_owned());
                return Err(DialError::Unreachable { address, closed });
            }
            connected = attempt => connected,
            Some(error) = closed.recv() => Err(error),
        };
        let quic = connected.map_err(|error| self.connect_error(&error, number, address))?;
        let handle = quic.handle();
        let connection = handshake::dial(quic, &self.me, expected, self.limits).await;
        connection.map_err(|failed| {
            handle.close(close_code(&failed).to_quic());
            let error = dial_error(failed, address);
            if matches!(error, DialError::Twin { .. })
                && !self.has_warned.swap(true, Ordering::Relaxed)
            {
                tracing::warn!("{error}, and was started later: {TWIN_HINT}");
            }
            error
        })
    }

    /// Returns why a dial made no QUIC connection.
    fn connect_error(&self, error: &QuicError, dial: u64, address: SocketAddr) -> DialError {
        match error {
            QuicError::MaxHandshakeDurationExceeded { .. } => {
                DialError::TimedOut { address, within: self.config.handshake_timeout }
            }
            // The limits of the peer apply before the peer knows who dials.
            QuicError::Transport { code, initiator: Location::Remote, .. }
                if code.as_u64() == CONNECTION_REFUSED =>
            {
                let why = "no capacity for another connection".to_owned();
                DialError::Busy { address, why }
            }
            error => {
                let refusal = self.me.credentials.take_refusal(dial);
                match refusal.or_else(|| refused_by_dialler(error)) {
                    Some(refusal) => DialError::Refused { address, refusal },
                    None => dial_error(Closed::from_quic(error).into(), address),
                }
            }
        }
    }

    /// Returns the client for an address. The client is started at first use, and again after its
    /// event loop has ended.
    async fn dialler(&self, to: SocketAddr) -> Result<Arc<Dialler>, DialError> {
        let (slot, name) = match to {
            to if is_overlay(to) => (&self.overlay, "dialler of the overlay"),
            SocketAddr::V4(_) => (&self.v4, "dialler of IPv4"),
            SocketAddr::V6(_) => (&self.v6, "dialler of IPv6"),
        };
        let mut slot = slot.lock().await;
        let is_alive = |dialler: &&Arc<Dialler>| !dialler.event_loop.ended().is_cancelled();
        if let Some(dialler) = slot.as_ref().filter(is_alive) {
            return Ok(Arc::clone(dialler));
        }
        let none = DialError::NoSocket { address: to };
        let io = self.sockets.dialler(to, &self.config).await;
        let io = io.map_err(|_io| none.clone())?.ok_or(none)?;
        let dialler = client(io, self, name).map_err(|error| {
            let closed = Closed::Other(format!("cannot start QUIC: {error}"));
            DialError::Unreachable { address: to, closed }
        })?;
        Ok(Arc::clone(slot.insert(Arc::new(dialler))))
    }
}

const fn close_code(failed: &HelloError) -> CloseCode {
    match failed {
        HelloError::Refused(_) => CloseCode::Refused,
        HelloError::Rejected(_) | HelloError::Closed(_) => CloseCode::Done,
        HelloError::Protocol(_) => CloseCode::Protocol,
    }
}

fn dial_error(failed: HelloError, address: SocketAddr) -> DialError {
    let refused = |why| DialError::RefusedByPeer { address, why };
    match failed {
        HelloError::Refused(refusal) => DialError::Refused { address, refusal },
        HelloError::Rejected(rejected) if rejected.busy => {
            DialError::Busy { address, why: rejected.why }
        }
        HelloError::Rejected(rejected) => refused(rejected.why),
        HelloError::Protocol(what) => DialError::Protocol { address, what },
        HelloError::Closed(closed) => match closed {
            Closed::Alert(_) => refused(closed.to_string()),
            Closed::There(code @ (CloseCode::Overloaded | CloseCode::Unread)) => {
                DialError::Busy { address, why: code.as_str().to_owned() }
            }
            // A new connection is a duplicate only if the peer has one with a later process.
            Closed::There(CloseCode::Duplicate) => DialError::Twin { address },
            Closed::There(code) => refused(code.as_str().to_owned()),
            closed => DialError::Unreachable { address, closed },
        },
    }
}

/// Accepts the connections of one listener.
struct Acceptor {
    shared: Arc<Shared>,
    counters: ConnectionCounters,
    incoming: mpsc::Sender<IncomingConnection>,
}

impl Acceptor {
    async fn run(self, mut server: Server) {
        let mut handshakes = JoinSet::new();
        loop {
            tokio::select! {
                biased;
                quic = server.accept() => match quic {
                    Some(quic) => self.accept(quic, &mut handshakes),
                    None => return,
                },
                Some(_ended) = handshakes.join_next() => {}
            }
        }
    }

    /// Runs the handshake in a task, within the handshake timeout.
    fn accept(&self, quic: Quic, handshakes: &mut JoinSet<()>) {
        let (address, hello, permit) = match self.admit(&quic) {
            Ok(admitted) => admitted,
            Err(code) => return quic.close(code.to_quic()),
        };
        let (shared, incoming) = (Arc::clone(&self.shared), self.incoming.clone());
        handshakes.spawn(async move {
            let _hello = hello;
            let (handle, within) = (quic.handle(), shared.config.handshake_timeout);
            if incoming.capacity() == 0 {
                let why = "too many connections wait to be accepted";
                let rejected = handshake::reject_busy(quic, why, &shared.limits);
                drop(tokio::time::timeout(within, rejected).await);
                return handle.close(CloseCode::Overloaded.to_quic());
            }
            let accepted = handshake::accept(quic, &shared.me, shared.limits, permit);
            let code = match tokio::time::timeout(within, accepted).await {
                Ok(Ok(connection)) => {
                    // Dropping the connection tells the peer that nothing on it was read.
                    if incoming.try_send(connection).is_err() {
                        tracing::debug!(%address, "dropped connection: too many wait to be accepted");
                    }
                    return;
                }
                Ok(Err(failed)) => {
                    let here = shared.me.credentials.node().short();
                    tracing::debug!(%here, %address, "handshake failed: {failed}");
                    close_code(&failed)
                }
                Err(_elapsed) => CloseCode::Protocol,
            };
            handle.close(code.to_quic());
        });
    }

    /// Checks the limits for a new connection. Returns the code to close it with if there is no
    /// capacity.
    fn admit(&self, quic: &Quic) -> Result<(SocketAddr, HelloGuard, ConnectionPermit), CloseCode> {
        if self.shared.stopping.is_cancelled() {
            return Err(CloseCode::Stopping);
        }
        let address = quic.remote_addr().map(canonical).map_err(|_closed| CloseCode::Dropped)?;
        let hello = self.counters.begin_hello(address.ip()).ok_or(CloseCode::Overloaded)?;
        // A client may have got its token before the limit was reached.
        let permit = self.counters.add_connection(address.ip()).ok_or(CloseCode::Overloaded)?;
        Ok((address, hello, permit))
    }
}

/// Stateless reset tokens, by which a peer learns at once that a restarted endpoint does not know its
/// connection any more (RFC 9000, section 10.3).
///
/// The key follows from the node's key and the name of the endpoint. With a shared key, another
/// endpoint of the node would answer a stray packet with the token that ends the connection (RFC 9000,
/// section 21.11).
#[derive(Debug, Clone)]
struct ResetTokens(Zeroizing<[u8; 32]>);

impl ResetTokens {
    fn new(me: &LocalNode, endpoint: &str) -> Self {
        let purpose = format!("macula stateless reset, {endpoint}");
        Self(me.credentials.keypair().derive_secret(&purpose))
    }
}

impl Generator for ResetTokens {
    const ENABLED: bool = true;

    fn generate(&mut self, id: &[u8]) -> s2n_quic_core::stateless_reset::Token {
        let mut token = [0_u8; 16];
        let hash = macula_core::identity::keyed_digest(&self.0, id);
        token.iter_mut().zip(hash).for_each(|(to, from)| *to = from);
        token.into()
    }
}

impl stateless_reset_token::Provider for ResetTokens {
    type Generator = Self;
    type Error = std::convert::Infallible;

    fn start(self) -> Result<Self, Self::Error> {
        Ok(self)
    }
}

pub(super) fn quic_limits(config: &Config) -> Result<QuicLimits, ValidationError> {
    QuicLimits::new()
        .with_max_idle_timeout(config.idle_timeout)?
        .with_max_keep_alive_period(config.keep_alive)?
        .with_max_handshake_duration(config.handshake_timeout)?
        .with_data_window(config.connection_window.into())?
        .with_unidirectional_data_window(config.stream_window.into())?
        .with_max_send_buffer_size(config.send_buffer)?
        .with_max_open_remote_unidirectional_streams(config.streams_max.into())?
        .with_max_open_local_unidirectional_streams(config.streams_max.into())?
        .with_max_open_remote_bidirectional_streams(0)?
        .with_stream_batch_size(STREAM_BATCH)?
        .with_max_ack_delay(Duration::from_millis(5))
}

/// Completes a builder of the QUIC library and starts it. The client's and the server's are different
/// types with the same methods.
///
/// The library compiles its whole protocol for each set of types that its endpoints have. So congestion control and
/// transport are chosen at run time, by values of the same types.
macro_rules! start {
    ($builder:expr, $io:expr, $shared:expr, ($subscriber:expr, $number:expr, $name:expr)) => {{
        let (shared, io): (&Shared, Io) = ($shared, $io);
        let builder = $builder
            .with_event($subscriber)?
            .with_limits(quic_limits(&shared.config)?)?
            .with_congestion_controller(EndpointCongestion(shared.config.congestion))?
            .with_stateless_reset_token(ResetTokens::new(&shared.me, $name))?;
        // Only endpoints in a simulation have a seeded RNG.
        let _: u64 = $number;
        #[cfg(feature = "turmoil")]
        let builder = builder.with_random(random(&io, shared.me.seed, $number))?;
        match io {
            Io::Os(io) => {
                let event_loop = io.event_loop();
                (builder.with_io(io)?.start()?, event_loop)
            }
            Io::Overlay(io) => {
                let event_loop = io.event_loop();
                (builder.with_io(io)?.start()?, event_loop)
            }
            #[cfg(feature = "turmoil")]
            Io::Simulated(io) => {
                let event_loop = io.event_loop();
                (builder.with_io(io)?.start()?, event_loop)
            }
        }
    }};
}

/// Returns the RNG of an endpoint: seeded in a simulation, and else the library's own.
#[cfg(feature = "turmoil")]
fn random(io: &Io, seed: Option<u64>, number: u64) -> super::simulated::QuicRandom {
    use super::simulated::QuicRandom;
    match (io, seed) {
        (Io::Simulated(_), seed) => QuicRandom::seeded(seed.unwrap_or_default() ^ number),
        (Io::Overlay(_), Some(seed)) => QuicRandom::seeded(seed ^ OVERLAY ^ number),
        (Io::Os(_) | Io::Overlay(_), _) => QuicRandom::default(),
    }
}

fn serve(
    (io, address): (Io, SocketAddr),
    shared: &Shared,
    counters: &ConnectionCounters,
    number: u64,
) -> Result<(Server, EventLoop), QuicStartError> {
    let credentials = &shared.me.credentials;
    let admission = ListenerAdmission::new(counters.clone());
    let builder = Server::builder()
        .with_tls(quic_tls::Server::from(server_config(credentials)?))?
        .with_endpoint_limits(ConnectionLimiter(admission.clone()))?
        .with_address_token(Tokens::new(admission.clone()))?;
    let subscriber = HandshakeSubscriber(credentials.clone(), Some(admission));
    Ok(start!(builder, io, shared, (subscriber, number, &format!("listener {address}"))))
}

fn client(io: Io, shared: &Shared, name: &str) -> Result<Dialler, QuicStartError> {
    let credentials = &shared.me.credentials;
    let tls = quic_tls::Client::from(client_config(credentials)?);
    let subscriber = HandshakeSubscriber(credentials.clone(), None);
    let builder = Client::builder().with_tls(tls)?;
    let (client, event_loop) = start!(builder, io, shared, (subscriber, CLIENT, name));
    Ok(Dialler { client, event_loop })
}
