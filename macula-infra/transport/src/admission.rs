//! Admission control: limits on handshakes and connections.
//!
//! The library calls its limiter ([`ConnectionLimiter`]) for each first packet, before the handshake costs
//! anything. It skips packets with a retry token (RFC 9000, section 8.1). So the same limits apply
//! where tokens are validated ([`Tokens`]), and again after the handshake, when connections are
//! counted ([`ConnectionCounters::add_connection`]). All sockets of an endpoint share one [`ConnectionCounters`].
//!
//! The address of a first packet may be forged, so too many attempts from an address do not block
//! it. A real client validates its address with a token, and validated attempts are counted
//! separately.
//!
//! One network has a limited part of the unfinished [`handshakes`], and of the clients that have not
//! sent their hello. So others get in while some begin handshakes without end.

mod handshakes;

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use dashmap::DashMap;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::rate_limit::{FullTablePolicy, PeerRateLimiter, TokenRate};
use parking_lot::Mutex;
use s2n_quic::provider::address_token::{self, Context, Format, Provider};
use s2n_quic::provider::endpoint_limits::{self, ConnectionAttempt, Limiter, Outcome};
use s2n_quic::provider::event::events::SocketAddress;
use s2n_quic_core::connection::{InitialId, LocalId};

use handshakes::{HandshakeAttempt, HandshakeTable, Network};

use super::config::AdmissionLimits;
use super::metrics;

/// Interval at which the rate limits of quiet addresses are removed.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);

/// Number of parts of the unfinished handshakes, of which one network has one for clients that have
/// validated their address, and one for others: an eighth together.
const HANDSHAKE_PARTS: usize = 16;

/// Number of parts of the clients without a hello, of which one network has one. All have validated their
/// address.
const HELLO_PARTS: usize = 8;

/// Maximum number of networks whose rate is limited at the same time. In a flood from more, all
/// clients must validate their address.
const ADDRESSES_MAX: usize = 16_384;

/// Counters of connections and handshakes, for all sockets of an endpoint. Clones share the
/// counters.
#[derive(Debug, Clone)]
pub(super) struct ConnectionCounters(Arc<ConnectionCountersInner>);

#[derive(Debug)]
struct ConnectionCountersInner {
    limits: AdmissionLimits,
    /// Connections whose handshake is complete.
    connections: AtomicUsize,
    connections_by_address: DashMap<IpAddr, usize>,
    /// Handshakes in progress, until the client is authenticated.
    handshakes: Mutex<HandshakeTable>,
    /// Authenticated clients that have not completed the hello.
    hellos: Mutex<HandshakeTable>,
    /// Attempts from addresses that may be forged.
    unvalidated: Mutex<PeerRateLimiter<Network>>,
    /// Attempts from validated addresses.
    validated: Mutex<PeerRateLimiter<Network>>,
}

/// Guard that counts one connection until it is dropped.
#[derive(Debug)]
pub(super) struct ConnectionPermit {
    counters: ConnectionCounters,
    address: IpAddr,
}

/// Guard that counts one unfinished handshake until it is dropped.
#[derive(Debug)]
pub(super) struct HandshakeGuard {
    counters: ConnectionCounters,
    attempt: Option<HandshakeAttempt>,
}

/// Guard that counts one client without a hello until it is dropped.
#[derive(Debug)]
pub(super) struct HelloGuard {
    counters: ConnectionCounters,
    attempt: HandshakeAttempt,
}

/// Admission of one listener.
///
/// The library creates a connection right after its first packet was admitted, and in the same task, but
/// does not report the address. So the last admitted attempt is stored in between.
#[derive(Debug, Clone)]
pub(super) struct ListenerAdmission {
    counters: ConnectionCounters,
    admitted: Arc<Mutex<Option<HandshakeAttempt>>>,
}

impl ListenerAdmission {
    pub(super) fn new(counters: ConnectionCounters) -> Self {
        Self { counters, admitted: Arc::default() }
    }

    fn admit(&self, address: IpAddr, is_validated: bool) {
        *self.admitted.lock() = Some(HandshakeAttempt { address, is_validated });
    }

    /// Counts the handshake of the last admitted attempt.
    pub(super) fn begin_handshake(&self) -> HandshakeGuard {
        let attempt = self.admitted.lock().take();
        self.counters.begin_handshake(attempt)
    }
}

/// Decision about a first packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InitialPacketDecision {
    Allow,
    /// The client must validate its address first.
    Retry,
    /// The endpoint is full.
    Close,
}

impl ConnectionCounters {
    pub(super) fn new(limits: AdmissionLimits) -> Self {
        let rate = TokenRate::per_second(limits.attempts_per_address_per_s);
        let rates = || {
            let rates =
                PeerRateLimiter::new(rate, ADDRESSES_MAX, FullTablePolicy::RefuseUntilSweep);
            Mutex::new(rates.with_sweep_interval(CLEANUP_INTERVAL))
        };
        let table = |parts| Mutex::new(HandshakeTable::new(limits.handshakes_max, parts));
        Self(Arc::new(ConnectionCountersInner {
            connections: AtomicUsize::new(0),
            connections_by_address: DashMap::new(),
            handshakes: table(HANDSHAKE_PARTS),
            hellos: table(HELLO_PARTS),
            unvalidated: rates(),
            validated: rates(),
            limits,
        }))
    }

    /// Counts a handshake that begins.
    fn begin_handshake(&self, attempt: Option<HandshakeAttempt>) -> HandshakeGuard {
        self.0.handshakes.lock().add(attempt);
        HandshakeGuard { counters: self.clone(), attempt }
    }

    /// Counts an authenticated client whose hello is due. Returns `None` above a limit.
    pub(super) fn begin_hello(&self, address: IpAddr) -> Option<HelloGuard> {
        let attempt = HandshakeAttempt { address, is_validated: true };
        let mut hellos = self.0.hellos.lock();
        if hellos.is_full() || hellos.is_at_share(attempt) {
            return None;
        }
        hellos.add(Some(attempt));
        Some(HelloGuard { counters: self.clone(), attempt })
    }

    /// Counts a connection whose handshake is complete. Returns `None` above a limit.
    pub(super) fn add_connection(&self, address: IpAddr) -> Option<ConnectionPermit> {
        let ConnectionCountersInner { limits, connections, .. } = &*self.0;
        let one_more = |count: usize| (count < limits.connections_max).then_some(count + 1);
        connections.try_update(Ordering::Relaxed, Ordering::Relaxed, one_more).ok()?;

        let mut count = self.0.connections_by_address.entry(address).or_default();
        if *count >= limits.connections_per_address_max {
            connections.fetch_sub(1, Ordering::Relaxed);
            return None;
        }
        *count += 1;
        drop(count);
        Some(ConnectionPermit { counters: self.clone(), address })
    }

    /// Returns true if a limit forbids another handshake with this address, also if it is validated.
    fn is_full(&self, address: IpAddr) -> bool {
        let ConnectionCountersInner { limits, connections, .. } = &*self.0;
        let of_address = self.0.connections_by_address.get(&address);
        if connections.load(Ordering::Relaxed) >= limits.connections_max
            || of_address.is_some_and(|count| *count >= limits.connections_per_address_max)
        {
            return true;
        }

        let handshakes = self.0.handshakes.lock();
        handshakes.is_full()
            || handshakes.is_at_share(HandshakeAttempt { address, is_validated: true })
    }

    /// Decides about a first packet with an unvalidated address.
    fn decide(&self, now: Instant, address: IpAddr) -> InitialPacketDecision {
        if self.is_full(address) {
            return InitialPacketDecision::Close;
        }

        let is_within_rate = self.0.unvalidated.lock().take(now, Network::of(address), 1).is_ok();
        let handshakes = self.0.handshakes.lock();
        if is_within_rate
            && handshakes.count() < self.0.limits.handshakes_retry
            && !handshakes.is_at_share(HandshakeAttempt { address, is_validated: false })
        {
            InitialPacketDecision::Allow
        } else {
            InitialPacketDecision::Retry
        }
    }

    /// Returns true if a client with a token may begin a handshake.
    fn admits_validated(&self, now: Instant, address: IpAddr) -> bool {
        self.0.validated.lock().has_token(now, &Network::of(address)) && !self.is_full(address)
    }

    /// Counts an attempt with a validated address.
    fn count_validated(&self, now: Instant, address: IpAddr) {
        // Beyond the maximum number of addresses, only the total limits apply.
        self.0.validated.lock().take(now, Network::of(address), 1).ok();
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let ConnectionCountersInner { connections, connections_by_address, .. } = &*self.counters.0;
        connections.fetch_sub(1, Ordering::Relaxed);
        connections_by_address.alter(&self.address, |_, count| count.saturating_sub(1));
        connections_by_address.remove_if(&self.address, |_, count| *count == 0);
    }
}

impl Drop for HandshakeGuard {
    fn drop(&mut self) {
        self.counters.0.handshakes.lock().remove(self.attempt);
    }
}

impl Drop for HelloGuard {
    fn drop(&mut self) {
        self.counters.0.hellos.lock().remove(Some(self.attempt));
    }
}

fn ip(address: &SocketAddress<'_>) -> IpAddr {
    SocketAddr::from(address).ip().to_canonical()
}

fn count_rejected(outcome: &'static str) {
    ::metrics::counter!(metrics::TURNED_AWAY, "outcome" => outcome).increment(1);
}

/// Decides about first packets without a token.
#[derive(Debug)]
pub(super) struct ConnectionLimiter {
    admission: ListenerAdmission,
    /// Limiter of the library. It drops the packets from ports of other services, such as DNS and NTP: a
    /// response to such a forged source can start a loop.
    ports: endpoint_limits::Default,
}

impl ConnectionLimiter {
    pub(super) fn new(admission: ListenerAdmission) -> Self {
        Self { admission, ports: endpoint_limits::Default::default() }
    }
}

impl Limiter for ConnectionLimiter {
    fn on_connection_attempt(&mut self, attempt: &ConnectionAttempt<'_>) -> Outcome {
        if self.ports.on_connection_attempt(attempt) == Outcome::drop() {
            count_rejected("drop");
            return Outcome::drop();
        }

        let address = ip(&attempt.remote_address);
        match self.admission.counters.decide(TokioClock.now(), address) {
            InitialPacketDecision::Allow => {
                self.admission.admit(address, false);
                Outcome::allow()
            }
            InitialPacketDecision::Retry => {
                count_rejected("retry");
                Outcome::retry()
            }
            InitialPacketDecision::Close => {
                count_rejected("close");
                Outcome::close()
            }
        }
    }
}

/// Retry tokens of the library, under the limits. Excess clients get no response.
pub(super) struct Tokens {
    admission: ListenerAdmission,
    inner: address_token::default::Format,
}

impl Tokens {
    pub(super) fn new(admission: ListenerAdmission) -> Self {
        let Ok(inner) = address_token::Default::default().start();
        Self { admission, inner }
    }
}

impl Provider for Tokens {
    type Format = Self;
    type Error = Infallible;

    fn start(self) -> Result<Self, Infallible> {
        Ok(self)
    }
}

impl Format for Tokens {
    const TOKEN_LEN: usize = <address_token::default::Format as Format>::TOKEN_LEN;

    fn generate_new_token(
        &mut self,
        context: &mut Context<'_>,
        source: &LocalId,
        output: &mut [u8],
    ) -> Option<()> {
        self.inner.generate_new_token(context, source, output)
    }

    fn generate_retry_token(
        &mut self,
        context: &mut Context<'_>,
        original: &InitialId,
        output: &mut [u8],
    ) -> Option<()> {
        self.inner.generate_retry_token(context, original, output)
    }

    fn validate_token(&mut self, context: &mut Context<'_>, token: &[u8]) -> Option<InitialId> {
        let now = TokioClock.now();
        let address = ip(&context.remote_address);
        // Validation uses up the token, so a token above the limits is not validated.
        if !self.admission.counters.admits_validated(now, address) {
            count_rejected("drop");
            return None;
        }

        let valid = self.inner.validate_token(context, token)?;
        self.admission.counters.count_validated(now, address);
        self.admission.admit(address, true);
        Some(valid)
    }
}

#[cfg(test)]
mod tests;
