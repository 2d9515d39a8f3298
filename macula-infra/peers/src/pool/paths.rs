//! Choice of the network for a dial, and replacement of connections whose paths have failed.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::BoxFuture;
use macula_core::identity::NodeId;
use macula_infra_transport::contact::is_public;
use macula_infra_transport::{Carrier, Connection, DialError, Endpoint, TcpFallback};
use tokio_util::sync::CancellationToken;

use super::client::Pool;
use super::proto::{DialAttempt, DialTarget, Input};
use crate::link::PeerConnection;

/// Time after which the services learn that a dial has had no response.
const LATE_DIAL_DELAY: Duration = Duration::from_secs(1);

impl Pool {
    /// Returns the endpoint, and a token that is cancelled when it has ended. `None` while it restarts.
    pub fn endpoint(&self) -> Option<(Endpoint, CancellationToken)> {
        self.0.endpoint.get()
    }

    /// Returns the ports that the dial of a node without a connection tries over TCP.
    fn tcp_fallback(&self) -> TcpFallback {
        // A connection within the LAN shows nothing about its firewall.
        let has_udp =
            self.0.used.iter().any(|link| {
                link.peer().path.carrier == Carrier::Udp && is_public(link.peer().address)
            });
        if has_udp { TcpFallback::SamePort } else { TcpFallback::AllPorts }
    }

    /// Carries out an attempt of the policy. Also returns the token of the endpoint.
    pub(super) async fn connect(
        &self,
        aborted: &CancellationToken,
        target: DialTarget,
        address: SocketAddr,
    ) -> Result<(Connection, CancellationToken), DialError> {
        let (endpoint, endpoint_gone) = self.endpoint().ok_or(DialError::Down)?;
        let dial = |fallback| endpoint.dial_with(fallback, aborted, address, target.peer());
        let dialled = match target {
            DialTarget::Listed(peer) => {
                let fallback = match self.tcp_fallback() {
                    fallback if !self.0.used.contains_key(&peer) => fallback,
                    // A relay that is connected through another one gives no reservation.
                    TcpFallback::AllPorts if is_public(address) => TcpFallback::AllPorts,
                    _ => TcpFallback::None,
                };
                self.observe_dial(peer, Box::pin(dial(fallback))).await
            }
            DialTarget::Anyone | DialTarget::Moved(_) => dial(self.tcp_fallback()).await,
            DialTarget::Udp(_) => dial(TcpFallback::None).await,
            DialTarget::Punched(peer, from) => endpoint.probes().dial(from, address, peer).await,
        };
        Ok((dialled?, endpoint_gone))
    }

    /// Waits for a dial, and notifies the services if the peer seems unreachable.
    async fn observe_dial(
        &self,
        peer: NodeId,
        mut dial: BoxFuture<'_, Result<Connection, DialError>>,
    ) -> Result<Connection, DialError> {
        let is_unconnected = || !self.0.used.contains_key(&peer);
        let early = tokio::time::timeout(LATE_DIAL_DELAY, &mut dial).await;
        let has_no_route = matches!(early, Err(_) | Ok(Err(DialError::NoSocket { .. })));
        if has_no_route && is_unconnected() {
            self.0.services.for_each(|service| service.dial_is_late(peer));
        }

        let dialled = match early {
            Ok(dialled) => dialled,
            Err(_late) => dial.await,
        };
        if matches!(dialled, Err(DialError::TimedOut { .. } | DialError::NoSocket { .. }))
            && is_unconnected()
        {
            self.0.services.for_each(|service| service.dial_failed(peer));
        }
        dialled
    }

    /// Dials the peer of a connection again. The connection stays in use until the new one replaces it.
    pub fn redial(&self, peer: NodeId, address: SocketAddr) {
        let target = DialTarget::Udp(peer);
        self.0.registry.send(Input::Dial(DialAttempt { address, target, request: None }));
    }

    /// Drains a connection whose path has failed, and connects to its peer in any way.
    pub fn abandon(&self, link: &PeerConnection) {
        tracing::debug!(peer = link.node().short(), "left a path that carries no data");
        link.drain("stalled");
        self.0.registry.send(Input::Draining { conn: link.id });
        let pool = self.clone();
        let peer = link.node();
        drop(tokio::spawn(async move { drop(pool.link_for_upkeep(peer).await) }));
    }

    /// Closes a connection that cannot drain, and connects to its peer in any way.
    pub fn replace(&self, link: &PeerConnection, reason: &str) {
        // The drain keeps new operations away until the connection has ended.
        self.abandon(link);
        link.close_as_failed(reason);
    }

    /// Reports that the network of this node has changed.
    pub fn network_changed(&self) {
        self.0.registry.send(Input::NetworkChanged);
    }
}
