//! Peer of a connection: its identity, and the way to open streams to it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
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
    /// Realm whose names the peer announces to use, as the hash of the realm's name.
    pub uses_realm: [u8; 32],
    /// Realm of the peer: the name of the authority that issued its certificate. Empty for a
    /// self-signed certificate, or if the peer is only reported.
    pub realm: Arc<str>,
    /// End of the validity of the peer's certificate, since the Unix epoch.
    pub not_after: Duration,
    /// Number of trust replacements before the peer was verified.
    pub(super) generation: u64,
    /// Join token that admitted the peer.
    pub(super) join_token: Option<JoinToken>,
    pub(super) chain: CertificateChain,
    pub(super) _permit: Option<ConnectionPermit>,
}

impl PeerHandle {
    /// Returns the certificate chain that the peer has presented.
    pub const fn chain(&self) -> &CertificateChain {
        &self.chain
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
        let refusal = match credentials.judge(self.side, expected, &self.chain) {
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
