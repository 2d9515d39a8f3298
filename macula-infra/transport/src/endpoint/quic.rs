//! Construction of the QUIC library's servers and clients.

use std::net::SocketAddr;
use std::time::Duration;

use s2n_quic::provider::limits::{ConnectionInfo, Limiter, Limits as QuicLimits};
use s2n_quic::provider::tls::rustls as quic_tls;
use s2n_quic::{Client, Server};
use s2n_quic_core::transport::parameters::ValidationError;

use super::binding::Binding;
use crate::admission::{ConnectionCounters, ConnectionLimiter, ListenerAdmission, Tokens};
use crate::close::Side;
use crate::config::Config;
use crate::congestion::EndpointCongestion;
use crate::connection_ids::{ResetTokens, TaggedIds};
use crate::event_loop::EventLoop;
use crate::events::EventSubscriber;
use crate::overlay::is_overlay;
use crate::tls::{client_config, server_config};

/// Number of packets that one stream sends in a row when several have data. Large enough to send
/// long bodies in long parts, and small enough not to delay a lane.
const STREAM_BATCH: u8 = 16;

/// Keep-alive interval of a relayed connection, in those of a direct one.
const RELAYED_KEEP_ALIVE_FACTOR: u32 = 6;

/// Interval up to which the keep-alives of a relayed connection are slowed down. By default, a relay closes a circuit
/// after a minute without traffic.
const RELAYED_KEEP_ALIVE_MAX: Duration = Duration::from_secs(25);

/// Error of the QUIC or TLS library.
pub(super) type QuicStartError = Box<dyn std::error::Error + Send + Sync>;

pub(crate) fn quic_limits(config: &Config) -> Result<QuicLimits, ValidationError> {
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

/// Limits of new connections, by their path.
///
/// A packet through a relay costs several times as much as a direct one. And it keeps no mapping of a NAT open: the
/// connection to the relay does that. So a relayed connection has rarer keep-alives, and a longer idle timeout. If the
/// peer's timeout is shorter, that one applies (RFC 9000, section 10.1), and the library sends keep-alives within it.
struct PathLimits {
    direct: QuicLimits,
    relayed: QuicLimits,
}

impl PathLimits {
    fn new(config: &Config) -> Result<Self, ValidationError> {
        let slowed = (config.keep_alive * RELAYED_KEEP_ALIVE_FACTOR).min(RELAYED_KEEP_ALIVE_MAX);
        let extension = slowed.saturating_sub(config.keep_alive);

        // Both times grow by the same amount, so that a lost keep-alive has as long to be sent again.
        let direct = quic_limits(config)?;
        let relayed = direct
            .with_max_keep_alive_period(config.keep_alive + extension)?
            .with_max_idle_timeout(config.idle_timeout + extension)?;
        Ok(Self { direct, relayed })
    }
}

impl Limiter for PathLimits {
    fn on_connection(&mut self, info: &ConnectionInfo<'_>) -> QuicLimits {
        if is_overlay(SocketAddr::from(&info.remote_address)) { self.relayed } else { self.direct }
    }
}

/// Completes a builder of the QUIC library and starts it. The client's and the server's are different
/// types with the same methods.
///
/// The library compiles its whole protocol for each set of types that its endpoints have. So congestion control and
/// transport are chosen at run time, by values of the same types.
macro_rules! start {
    ($builder:expr, $binding:expr, $side:expr, $admission:expr) => {{
        let binding: &Binding = $binding;
        let side: Side = $side;
        let shared = &binding.shared;
        let io = binding.io(side)?;
        let credentials = &shared.me.credentials;
        let event_loop = io.event_loop();
        let role = if side == Side::Acceptor { "listener" } else { "dialler" };
        let name = format!("{role} {}", binding.role.address);

        let builder = $builder
            .with_event(EventSubscriber::new(credentials.clone(), $admission))?
            .with_limits(PathLimits::new(&shared.config)?)?
            .with_congestion_controller(EndpointCongestion(shared.config.congestion))?
            .with_connection_id(TaggedIds::new(shared.id_key.clone(), side))?
            .with_stateless_reset_token(ResetTokens::new(credentials.keypair(), &name))?;
        #[cfg(feature = "turmoil")]
        let builder = builder.with_random(random(binding, side))?;
        Ok((builder.with_io(io)?.start()?, event_loop))
    }};
}

/// Returns the RNG of an endpoint: seeded in a simulation, and else the library's own.
#[cfg(feature = "turmoil")]
fn random(binding: &Binding, side: Side) -> crate::simulated::QuicRandom {
    use crate::simulated::QuicRandom;
    let shared = &binding.shared;
    if !shared.sockets.is_simulated() {
        return QuicRandom::default();
    }
    let number = binding.id.0 << 1 | u64::from(side == Side::Dialler);
    QuicRandom::seeded(shared.me.seed.unwrap_or_default() ^ number.reverse_bits())
}

pub(super) fn server(
    binding: &Binding,
    counters: &ConnectionCounters,
) -> Result<(Server, EventLoop), QuicStartError> {
    let admission = ListenerAdmission::new(counters.clone());
    let builder = Server::builder()
        .with_tls(quic_tls::Server::from(server_config(&binding.shared.me.credentials)?))?
        .with_endpoint_limits(ConnectionLimiter::new(admission.clone()))?
        .with_address_token(Tokens::new(admission.clone()))?;
    start!(builder, binding, Side::Acceptor, Some(admission))
}

pub(super) fn client(binding: &Binding) -> Result<(Client, EventLoop), QuicStartError> {
    let tls = quic_tls::Client::from(client_config(&binding.shared.me.credentials)?);
    start!(Client::builder().with_tls(tls)?, binding, Side::Dialler, None)
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use macula_core::identity::Keypair;
    use macula_core::settings::secs;
    use s2n_quic::provider::limits::{ConnectionInfo, Limiter as _};

    use super::{Config, PathLimits};
    use crate::overlay::Overlay;

    /// Returns the keep-alive interval and the idle timeout of a connection to an address, in seconds.
    fn times_s(config: &Config, address: SocketAddr) -> (u64, u64) {
        let mut limits = PathLimits::new(config).unwrap();
        let limits = limits.on_connection(&ConnectionInfo::new(&address.into()));
        (limits.max_keep_alive_period().as_secs(), limits.max_idle_timeout().unwrap().as_secs())
    }

    fn relayed_address() -> SocketAddr {
        Overlay::address_of(Keypair::from_seed([1; 32]).node_id())
    }

    #[test]
    fn only_relayed_connections_have_rarer_keep_alives() {
        let config = Config::default();
        assert_eq!(times_s(&config, relayed_address()), (18, 25));
        assert_eq!(times_s(&config, ([192, 0, 2, 1], 7_400).into()), (3, 10));
    }

    #[test]
    fn long_keep_alive_interval_is_not_extended_for_relayed_connections() {
        let config = Config { keep_alive: secs(40), idle_timeout: secs(60), ..Config::default() };
        assert_eq!(times_s(&config, relayed_address()), (40, 60));
    }
}
