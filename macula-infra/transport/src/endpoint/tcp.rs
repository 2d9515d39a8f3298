//! Connections through [tunnels](crate::tunnel): listening for them, and dialling them if UDP fails.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use macula_core::conditions::ConditionSet;
use macula_core::identity::NodeId;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsStream;
use tokio_util::sync::CancellationToken;

use super::binding::Binding;
use super::dial::OutgoingDial;
use super::probes::LINGER;
use super::{Endpoint, Shared, quic};
use crate::admission::ConnectionCounters;
use crate::config::AdmissionLimits;
use crate::connection::Connection;
use crate::error::DialError;
use crate::overlay::is_overlay;
use crate::path::ConnectionPath;
use crate::sockets::canonical;
use crate::tls::DialName;
use crate::tunnel::{self, TunnelConfig, Tunnels};

/// Delay of each further port.
const PORT_DELAY: Duration = Duration::from_millis(250);

/// Time without a connection over UDP after which TCP is tried.
const FALLBACK_DELAY: Duration = Duration::from_millis(750);

/// Port that most networks let pass: that of HTTPS.
const OPEN_PORT: u16 = 443;

/// Delay after the system has refused to accept a connection, for example at the limit of open files.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Maximum number of unfinished TLS handshakes. Each takes an open file, and anyone can begin one.
const HANDSHAKES_MAX: usize = 256;

/// Interval of the attempts to listen on a port that is in use.
const LISTEN_INTERVAL: Duration = Duration::from_secs(1);

/// Ports that a dial tries over TCP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TcpFallback {
    /// TCP is not tried.
    None,
    /// The port of the address: UDP works to other nodes.
    SamePort,
    /// Also the further ports, where other programs may listen.
    AllPorts,
}

/// Starts the binding for tunnels, and listens for them if the node accepts them.
pub(super) fn start(
    shared: &Arc<Shared>,
    config: &TunnelConfig,
) -> Result<(Tunnels, Arc<Binding>), quic::QuicStartError> {
    let tunnels = Tunnels::default();
    let binding = Binding::tcp(shared, tunnels.clone(), config.accepts)?;

    let limits = &shared.config.admission;
    let counters = ConnectionCounters::new(AdmissionLimits {
        handshakes_max: limits.handshakes_max.min(HANDSHAKES_MAX),
        ..limits.clone()
    });

    let listeners = shared
        .sockets
        .listeners()
        .iter()
        .filter(|role| config.accepts && !role.address.ip().is_loopback());
    let addresses = listeners.flat_map(|role| {
        let ports = config.ports.iter().copied().chain([role.address.port()]);
        ports.map(|port| (SocketAddr::new(role.address.ip(), port), role.is_dual_stack))
    });

    for (address, is_dual_stack) in addresses.collect::<BTreeSet<_>>() {
        let shared = Arc::clone(shared);
        let tunnels = tunnels.clone();
        let counters = counters.clone();
        binding.spawn_essential(async move {
            let listener = listen(address, is_dual_stack, shared.me.credentials.conditions()).await;
            accept(listener, shared, tunnels, counters).await;
        });
    }
    Ok((tunnels, binding))
}

/// Listens on an address once it is free. An earlier incarnation of the endpoint may still have it for a moment.
async fn listen(
    address: SocketAddr,
    is_dual_stack: bool,
    conditions: &ConditionSet,
) -> TcpListener {
    let mut failures = 0_u32;
    // Guard of the condition, which ends when this function returns.
    let mut degraded = None;
    loop {
        match tunnel::listen(address, is_dual_stack) {
            Ok(listener) => return listener,
            // Only the second failure is reported, because an earlier incarnation may have caused the first.
            Err(error) if failures == 1 => {
                let reason = format!(
                    "cannot listen on TCP, so nodes without UDP do not reach this relay at {address}: {error}"
                );
                let remedy = "free the port, or change `nat.tcp_ports`";
                tracing::warn!("{reason}: {remedy}");
                degraded.replace(conditions.degrade("relay", reason, remedy));
            }
            Err(_) => {}
        }
        failures = failures.saturating_add(1);
        tokio::time::sleep(LISTEN_INTERVAL).await;
    }
}

/// Accepts tunnels, within the limits of connections and handshakes.
async fn accept(
    listener: TcpListener,
    shared: Arc<Shared>,
    tunnels: Tunnels,
    counters: ConnectionCounters,
) {
    let mut tasks = JoinSet::new();
    loop {
        let Ok((stream, address)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };

        while tasks.try_join_next().is_some() {}
        let address = canonical(address);
        let Some(handshake) = counters.begin_hello(address.ip()) else { continue };

        let shared = Arc::clone(&shared);
        let tunnels = tunnels.clone();
        let counters = counters.clone();
        tasks.spawn(async move {
            let verified = tunnel::accept(stream, &shared.me.credentials);
            let verified = tokio::time::timeout(shared.config.handshake_timeout, verified).await;
            drop(handshake);
            if let Ok(Ok(stream)) = verified
                && let Some(_permit) = counters.add_connection(address.ip())
                && let Some(tunnel) = tunnels.add(address)
            {
                tunnel.run(stream, shared.config.idle_timeout).await;
            }
        });
    }
}

/// Dials over UDP, and after a delay over TCP. Only relays listen there, so the error is that of UDP.
pub(super) async fn race(
    endpoint: &Endpoint,
    fallback: TcpFallback,
    aborted: &CancellationToken,
    address: SocketAddr,
    expected: Option<NodeId>,
) -> Result<Connection, DialError> {
    let shared = &endpoint.0.shared;
    let udp_aborted = aborted.child_token();
    let udp = endpoint.dial_until(&udp_aborted, address, expected);
    let is_remote = !is_overlay(address) && !address.ip().is_loopback();
    if !is_remote || fallback == TcpFallback::None {
        return udp.await;
    }
    let Some((tunnels, binding)) = &endpoint.0.tcp else { return udp.await };

    let mut udp = std::pin::pin!(udp);
    let stream = tokio::select! {
        biased;
        dialled = &mut udp => return dialled,
        Some(stream) = Box::pin(connect(shared, fallback, address, expected)) => stream,
    };

    // A handshake over UDP that the peer may have accepted completes.
    udp_aborted.cancel();
    let failed = match udp.await {
        Err(failed @ DialError::GivenUp) if !aborted.is_cancelled() => failed,
        dialled => return dialled,
    };

    let alias = tunnels.alias();
    let released = CancellationToken::new();
    let tunnel = tunnels.add(alias).ok_or(failed)?;
    let path =
        ConnectionPath { guards: vec![released.clone().drop_guard()], ..binding.path_to(address) };

    let idle_timeout = shared.config.idle_timeout;
    binding.spawn(async move {
        let lingering = async {
            released.cancelled().await;
            tokio::time::sleep(LINGER).await;
        };
        tokio::select! {
            () = tunnel.run(stream, idle_timeout) => {}
            () = lingering => {}
        }
    });

    OutgoingDial { binding, to: alias, expected, aborted }.run(path).await
}

/// Returns the first TLS connection to the node at an address: at its own port, or at one of the further ones.
async fn connect(
    shared: &Shared,
    fallback: TcpFallback,
    address: SocketAddr,
    expected: Option<NodeId>,
) -> Option<Box<TlsStream<TcpStream>>> {
    let further = [OPEN_PORT].into_iter().chain(shared.sockets.tunnels()?.ports.iter().copied());
    let mut ports = vec![address.port()];
    if fallback == TcpFallback::AllPorts {
        for port in further {
            if !ports.contains(&port) {
                ports.push(port);
            }
        }
    }

    let credentials = &shared.me.credentials;
    let attempt = |(before, port): (u32, u16)| async move {
        tokio::time::sleep(FALLBACK_DELAY + PORT_DELAY * before).await;
        let name = DialName { number: credentials.next_dial(), expected }.encode();
        tunnel::connect(SocketAddr::new(address.ip(), port), name, credentials).await
    };

    let mut attempts: FuturesUnordered<_> = (0..).zip(ports).map(attempt).collect();
    while let Some(connected) = attempts.next().await {
        match connected {
            Ok(stream) => return Some(Box::new(stream)),
            Err(error) => tracing::debug!(%address, %error, "failed to connect over TCP"),
        }
    }
    None
}

#[cfg(test)]
mod tests;
