//! Peer of a connection: its identity, and the way to open streams to it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::identity::{Certificate, NodeId};
use parking_lot::Mutex;
use s2n_quic::connection::Handle;
use s2n_quic::stream::SendStream;

use super::admission::ConnectionPermit;
use super::close::{CloseCode, Closed, Side};
use super::events::ConnectionProperties;
use super::path::{ConnectionPath, OnPathEvent};
use super::send_windows::SendWindow;
use super::sockets::canonical;
use super::tls::{CertificateChain, Credentials, JoinToken, PeerVerifyError};

/// Shared handle of a connection, with the properties of its peer.
#[derive(derive_more::Debug)]
#[debug("PeerHandle {{ node: {node:?}, side: {side:?}, address: {address:?}, .. }}")]
pub struct PeerHandle {
    pub(super) handle: Handle,
    /// Node id of the peer.
    pub node: NodeId,
    /// True if the peer has proved to own its node's key. False only for a reported peer whose
    /// certificate names no key.
    pub proved: bool,
    /// True if the peer was trusted when it connected. A peer that was only reported was not.
    pub trusted: bool,
    /// Incarnation of the peer.
    pub incarnation: u64,
    /// Side of this node.
    pub side: Side,
    /// Address of the peer, as this node sees it.
    pub address: SocketAddr,
    /// Path that the connection takes.
    pub path: ConnectionPath,
    /// Addresses at which the peer announces that it can be dialled.
    pub listen: Vec<SocketAddr>,
    /// Roles in the peer's certificate.
    pub roles: Vec<String>,
    /// Name in the peer's certificate, if the realm has given it one.
    pub name: Option<Arc<str>>,
    /// Realm whose names the peer announces to use, as the hash of the realm's name.
    pub uses_realm: [u8; 32],
    /// Realm of the peer: the name of the authority that issued its certificate. Empty for a
    /// self-signed certificate, or if the peer is only reported.
    pub realm: Arc<str>,
    /// End of the validity of the certificate with which the peer has connected, since the Unix epoch.
    pub not_after: Duration,
    /// Number of trust replacements before the peer was verified.
    pub(super) generation: u64,
    /// Join token that admitted the peer.
    pub(super) join_token: Option<JoinToken>,
    pub(super) chain: CertificateChain,
    /// Certificates that the peer has sent since the handshake.
    pub(super) renewed: Mutex<Option<RenewedChain>>,
    pub(super) _permit: Option<ConnectionPermit>,
}

/// Verified certificates that take the place of those of the handshake.
pub(super) struct RenewedChain {
    chain: CertificateChain,
    not_after: Duration,
}

/// Effect of a peer's new certificate on its connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[doc(hidden)]
pub enum PeerRenewal {
    /// The connection lasts as long as the later of the two certificates.
    Accepted,
    /// The certificate has other roles or another name, which only a new connection can take.
    NeedsConnection,
}

/// Returns the name in the first certificate of a chain.
pub(super) fn certified_name(chain: &[Vec<u8>]) -> Option<Arc<str>> {
    let leaf = Certificate::from_der(chain.first()?.as_slice()).ok()?;
    leaf.node_name().map(Arc::from)
}

impl PeerHandle {
    /// Returns the certificate chain that the peer has presented.
    pub const fn chain(&self) -> &CertificateChain {
        &self.chain
    }

    /// Returns the certificate chain by which the peer is trusted now: that of the handshake, or a renewed one.
    #[doc(hidden)]
    pub fn current_chain(&self) -> CertificateChain {
        Arc::clone(self.renewed.lock().as_ref().map_or(&self.chain, |renewed| &renewed.chain))
    }

    /// Returns the end of the [current](Self::current_chain) certificate, since the Unix epoch.
    pub(super) fn valid_until(&self) -> Duration {
        self.renewed.lock().as_ref().map_or(self.not_after, |renewed| renewed.not_after)
    }

    /// Takes a new certificate of the peer, so that the connection outlasts the one of the handshake.
    ///
    /// The handshake has proved that the peer owns the key, and the new certificate is for the same key.
    ///
    /// # Errors
    ///
    /// The [`PeerVerifyError`] of the new certificate. The previous one stays in effect.
    #[doc(hidden)]
    pub fn renew(
        &self,
        credentials: &Credentials,
        chain: CertificateChain,
    ) -> Result<PeerRenewal, PeerVerifyError> {
        let peer = credentials.judge(self.side, Some(self.node), &chain)?;
        if peer.roles != self.roles || certified_name(&chain) != self.name {
            return Ok(PeerRenewal::NeedsConnection);
        }

        // The check of the connection is planned for the present end, so that end must not become earlier.
        if peer.not_after > self.valid_until() {
            *self.renewed.lock() = Some(RenewedChain { chain, not_after: peer.not_after });
        }
        Ok(PeerRenewal::Accepted)
    }

    /// Opens a stream to the peer.
    pub(super) async fn open(&self) -> Result<SendStream, Closed> {
        let mut handle = self.handle.clone();
        handle.open_send_stream().await.map_err(|error| Closed::from_quic(&error))
    }

    /// Returns the flow-control window of a stream on which nothing has been sent. `None` after a panic in the library.
    pub(super) fn send_window(&self, stream: &SendStream) -> Option<SendWindow> {
        let id = stream.id();
        let track = |properties: &mut ConnectionProperties| properties.send_windows.track(id);
        self.handle.clone().query_event_context_mut(track).ok()
    }

    /// Returns the smoothed round-trip time to the peer. `None` before the first measurement.
    #[must_use]
    pub fn round_trip(&self) -> Option<Duration> {
        let read = |properties: &ConnectionProperties| properties.round_trip;
        self.handle.query_event_context(read).ok()?
    }

    /// Returns the time at which the last packet of the peer has arrived.
    pub fn received_at(&self) -> Option<Instant> {
        let read = |properties: &ConnectionProperties| properties.received_at;
        self.handle.query_event_context(read).ok()?
    }

    /// Returns the current address of the peer, which differs from the first one after a migration.
    pub fn current_address(&self) -> Option<SocketAddr> {
        self.handle.remote_addr().ok().map(canonical)
    }

    /// Sends a packet that the peer acknowledges.
    pub fn ping(&self) {
        // A closed connection needs none.
        self.handle.clone().ping().ok();
    }

    /// Sets the callback for changes of the path.
    pub fn watch_path(&self, on_event: OnPathEvent) {
        let watch =
            |properties: &mut ConnectionProperties| properties.on_path_event = Some(on_event);
        // The path of a closed connection does not change.
        self.handle.clone().query_event_context_mut(watch).ok();
    }

    /// Closes the connection at once. Data in flight is lost.
    pub fn close(&self, code: CloseCode) {
        self.handle.close(code.to_quic());
    }

    /// Verifies the peer again, against the current trust.
    ///
    /// # Errors
    ///
    /// The [`PeerVerifyError`], if it is enforced.
    pub fn reverify(&self, credentials: &Credentials) -> Result<(), PeerVerifyError> {
        let expected = (self.side == Side::Dialler).then_some(self.node);
        let refusal = match credentials.judge(self.side, expected, &self.current_chain()) {
            Ok(peer) if peer.node != self.node => {
                PeerVerifyError::FalseClaim { proved: peer.node, claimed: self.node }
            }
            // The peer does not send the token again, but its token must still be the current one.
            Ok(peer) if peer.token_due && self.join_token != credentials.join_token() => {
                PeerVerifyError::WrongToken(self.node)
            }
            Ok(_) => return Ok(()),
            Err(refusal) => refusal,
        };
        credentials.refuse(refusal, format!("{} at {}", self.node, self.address))
    }
}
