//! The hello of both sides: the last step before a connection counts.
//!
//! A dialler's QUIC connection is up before the acceptor has verified its certificate, so it counts
//! only once the acceptor's welcome has come.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use macula_core::identity::NodeId;
use macula_core::wire::{Frame, HeaderFlags, Limits, MessageKind, encode_frame, from_body};
use parking_lot::Mutex;
use s2n_quic::Connection as Quic;
use s2n_quic::connection::Handle;
use s2n_quic::stream::SendStream;
use serde::{Deserialize, Serialize};
use zeroize::Zeroize as _;

use super::admission::ConnectionPermit;
use super::close::{CloseCode, Closed, Side};
use super::connection::{Connection, IncomingStreams, TypedStream};
use super::events::ConnectionProperties;
use super::lane::{FrameReader, ReadError};
use super::path::ConnectionPath;
use super::peer::{PeerHandle, certified_name};
use super::tls::{
    ALPN_JOIN_PROOF, ChannelBinding, Credentials, JoinContext, JoinCredential, JoinToken,
    PeerVerifyError, VerifiedPeer, proved_node,
};
use super::wire::{HandshakeRejected, Hello, LISTEN_MAX, Lane, Welcome, kind};

/// Advice for a dialler that an acceptor has rejected for want of the join token itself.
const WITHHELD_HINT: &str = "; the peer cannot verify a proof of the join token: update it, or add it to `tls.allow`, or set `tls.reveal_join_token = true` until all nodes are updated";

/// Maximum time until a rejected dialler has read the reason.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Identity of this node, as its hellos announce it.
#[derive(Debug, Clone)]
pub struct LocalNode {
    /// Certificate and trust of the node.
    pub credentials: Credentials,
    /// Incarnation of the node. Grows with each start of its process.
    pub incarnation: u64,
    /// Addresses at which the node can be dialled.
    pub listen: Vec<SocketAddr>,
    /// Realm whose names the node uses, as the hash of the realm's name.
    pub realm: [u8; 32],
    /// Seed of the QUIC stack's randomness, in simulations only.
    pub seed: Option<u64>,
}

/// Reason why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum HelloError {
    #[error(transparent)]
    Refused(#[from] PeerVerifyError),
    #[error("rejected by the peer: {}", .0.reason)]
    Rejected(HandshakeRejected),
    #[error(transparent)]
    Closed(#[from] Closed),
    #[error("{0}")]
    Protocol(String),
}

impl HelloError {
    /// Returns the code with which the connection is closed.
    pub(super) const fn close_code(&self) -> CloseCode {
        match self {
            Self::Refused(_) => CloseCode::Refused,
            Self::Rejected(_) | Self::Closed(_) => CloseCode::Done,
            Self::Protocol(_) => CloseCode::Protocol,
        }
    }
}

impl From<ReadError> for HelloError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Closed(closed) => Self::Closed(closed),
            other => Self::Protocol(other.to_string()),
        }
    }
}

/// Connection between its TLS handshake and the hello of both sides.
struct Handshake<'a> {
    credentials: &'a Credentials,
    side: Side,
    handle: Handle,
    streams: IncomingStreams,
    path: ConnectionPath,
    chain: Arc<[Vec<u8>]>,
    binding: Option<ChannelBinding>,
    /// Node whose key the peer has proved to own, trusted or not.
    proved: Option<NodeId>,
    /// Verified identity of the peer. `None` if the peer is not trusted, which is only reported.
    peer: Option<VerifiedPeer>,
    generation: u64,
}

/// Runs the dialler's half.
pub(super) async fn dial(
    quic: Quic,
    path: ConnectionPath,
    me: &LocalNode,
    expected: Option<NodeId>,
    limits: Limits,
) -> Result<Connection, HelloError> {
    let mut handshake = Handshake::begin(quic, path, &me.credentials, Side::Dialler, expected)?;

    let JoinCredential { proof, token, is_withheld } = handshake.join_credential();
    let mut hello = Hello {
        node: me.credentials.node(),
        incarnation: me.incarnation,
        listen: me.listen.clone(),
        token: token.as_deref().cloned(),
        proof: proof.map(Into::into),
        realm: me.realm.into(),
    };
    let sent = send(&handshake.handle, kind::HELLO, &hello, &limits).await;
    // The token is wiped before an error can end the function.
    hello.token.zeroize();
    let control_out = sent?;

    let (control, frame) = receive(&mut handshake.streams, limits).await?;
    if frame.kind == kind::TURNED_AWAY {
        let mut rejected: HandshakeRejected = decode(&frame, &limits)?;
        if is_withheld && !rejected.busy {
            rejected.reason.push_str(WITHHELD_HINT);
        }
        return Err(HelloError::Rejected(rejected));
    }

    expect(&frame, kind::WELCOME, "a welcome")?;
    let Welcome { node, incarnation, listen, realm } = decode(&frame, &limits)?;
    handshake.check_claim(node)?;
    let hello = Hello { node, incarnation, listen, token: None, proof: None, realm };
    Ok(handshake.finish(hello, None, None, control, control_out))
}

/// Runs the acceptor's half.
pub(super) async fn accept(
    quic: Quic,
    path: ConnectionPath,
    me: &LocalNode,
    limits: Limits,
    permit: ConnectionPermit,
) -> Result<Connection, HelloError> {
    let mut handshake = Handshake::begin(quic, path, &me.credentials, Side::Acceptor, None)?;
    let (control, frame) = receive(&mut handshake.streams, limits).await?;
    expect(&frame, kind::HELLO, "a hello")?;
    let mut hello: Hello = decode(&frame, &limits)?;

    let checked = handshake.check_token(&hello);
    hello.token.zeroize();
    let join_token = match checked {
        Ok(token) => token,
        Err(refusal) => {
            let rejection = HandshakeRejected { busy: false, reason: refusal.to_string() };
            reject(&handshake.handle, &rejection, &limits).await;
            // The dialler closes the connection when it has read the reason. If this side closed it first, the
            // library could drop the reason unread.
            drop(tokio::time::timeout(REJECTION_TIMEOUT, handshake.streams.next()).await);
            return Err(refusal.into());
        }
    };
    handshake.check_claim(hello.node)?;

    let welcome = Welcome {
        node: me.credentials.node(),
        incarnation: me.incarnation,
        listen: me.listen.clone(),
        realm: me.realm.into(),
    };
    let control_out = send(&handshake.handle, kind::WELCOME, &welcome, &limits).await?;
    Ok(handshake.finish(hello, join_token, Some(permit), control, control_out))
}

/// Rejects a connection for lack of capacity.
pub(super) async fn reject_busy(mut quic: Quic, reason: &str, limits: &Limits) {
    let rejection = HandshakeRejected { busy: true, reason: reason.to_owned() };
    // The hello is not read, since there is no capacity for it.
    quic.keep_alive(false).ok();
    reject(&quic.handle(), &rejection, limits).await;
}

/// Sends the reason of a rejection, and waits until the peer has acknowledged it.
async fn reject(handle: &Handle, rejection: &HandshakeRejected, limits: &Limits) {
    if let Ok(mut stream) = send(handle, kind::TURNED_AWAY, rejection, limits).await {
        // The connection is closed next, whether the reason arrived or not.
        stream.flush().await.ok();
    }
}

impl<'a> Handshake<'a> {
    /// Verifies the peer of a connection.
    fn begin(
        quic: Quic,
        path: ConnectionPath,
        credentials: &'a Credentials,
        side: Side,
        expected: Option<NodeId>,
    ) -> Result<Self, HelloError> {
        let generation = credentials.generation();
        let properties =
            |properties: &ConnectionProperties| (properties.chain.clone(), properties.binding);
        let (chain, binding) = quic.query_event_context(properties).unwrap_or_default();
        let chain = chain.unwrap_or_default();
        let (mut handle, acceptor) = quic.split();
        handle.keep_alive(true).map_err(|error| Closed::from_quic(&error))?;

        let peer = match credentials.judge(side, expected, &chain) {
            Ok(peer) => Some(peer),
            // The TLS handshake has counted all refusals of a certificate.
            Err(PeerVerifyError::NoCertificate) => {
                credentials.refuse(PeerVerifyError::NoCertificate, path.remote)?;
                None
            }
            Err(refusal) if credentials.enforces() => return Err(refusal.into()),
            Err(_reported) => None,
        };

        let streams = IncomingStreams { acceptor, connection: handle.clone() };
        let proved = proved_node(&chain);
        Ok(Self {
            credentials,
            side,
            handle,
            streams,
            path,
            chain,
            binding,
            proved,
            peer,
            generation,
        })
    }

    /// Returns what this dialler presents to an acceptor that may require a join token. A peer whose refusal
    /// is only reported gets nothing.
    fn join_credential(&self) -> JoinCredential {
        let Some(peer) = &self.peer else { return JoinCredential::default() };
        let protocol = self.handle.application_protocol();
        let verifies_proofs = protocol.is_ok_and(|name| name == ALPN_JOIN_PROOF);
        self.credentials.join_credential(&JoinContext {
            binding: if verifies_proofs { self.binding } else { None },
            dialler: self.credentials.node(),
            acceptor: peer.node,
        })
    }

    /// Checks the join token of a peer that needs one, or the proof of it. Returns the token that admits
    /// the peer. `None` if the peer needs no token, or if its refusal is only reported.
    fn check_token(&self, hello: &Hello) -> Result<Option<JoinToken>, PeerVerifyError> {
        let Some(VerifiedPeer { node, token_due: true, .. }) = self.peer else { return Ok(None) };

        let connection =
            JoinContext { binding: self.binding, dialler: node, acceptor: self.credentials.node() };
        let has_token = |expected: &JoinToken| match (&hello.proof, &hello.token) {
            (Some(proof), _) => expected.verify(proof, &connection),
            (None, Some(token)) => expected.matches(token),
            (None, None) => false,
        };
        if let Some(expected) = self.credentials.join_token().filter(has_token) {
            return Ok(Some(expected));
        }

        let has_presented_token = hello.proof.is_some() || hello.token.is_some();
        let refusal = if has_presented_token {
            PeerVerifyError::WrongToken(node)
        } else {
            PeerVerifyError::NotAllowed(node)
        };
        self.credentials.refuse(refusal, self.label(node))?;
        Ok(None)
    }

    /// Checks that the peer is the node that it claims to be, and not this node itself.
    fn check_claim(&self, claimed: NodeId) -> Result<(), PeerVerifyError> {
        let proved = self.proved.unwrap_or(claimed);
        if [proved, claimed].contains(&self.credentials.node()) {
            // A node has no use for a connection to itself, so this refusal is always enforced.
            self.credentials.refuse_always(&PeerVerifyError::Myself, self.label(proved));
            return Err(PeerVerifyError::Myself);
        }

        if proved == claimed {
            return Ok(());
        }
        let refusal = PeerVerifyError::FalseClaim { proved, claimed };
        self.credentials.refuse(refusal, self.label(proved))
    }

    /// Formats the peer for logs.
    fn label(&self, node: NodeId) -> String {
        format!("{node} at {}", self.path.remote)
    }

    fn finish(
        self,
        mut hello: Hello,
        join_token: Option<JoinToken>,
        permit: Option<ConnectionPermit>,
        control: FrameReader,
        control_out: SendStream,
    ) -> Connection {
        hello.listen.truncate(LISTEN_MAX);
        if self.proved.is_none() {
            // A peer without a proved identity must not end connections of the node that it claims to
            // be, nor announce addresses for it.
            hello.incarnation = 0;
            hello.listen.clear();
        }

        let trusted = self.peer.is_some();
        // Without a realm, a node could give itself any name.
        let is_of_realm = trusted && self.credentials.trusts_certificates();
        let name = if is_of_realm { certified_name(&self.chain) } else { None };
        let (roles, realm, not_after) = match self.peer {
            Some(peer) => (peer.roles, peer.realm, peer.not_after),
            None => (Vec::new(), String::new(), Duration::MAX),
        };
        let peer = PeerHandle {
            handle: self.handle,
            node: self.proved.unwrap_or(hello.node),
            proved: self.proved.is_some(),
            trusted,
            incarnation: hello.incarnation,
            side: self.side,
            address: self.path.remote,
            path: self.path,
            listen: hello.listen,
            roles,
            name,
            uses_realm: *hello.realm,
            realm: realm.into(),
            not_after,
            generation: self.generation,
            join_token,
            chain: self.chain,
            renewed: Mutex::default(),
            _permit: permit,
        };

        ::metrics::counter!(super::metrics::OPENED, "side" => self.side.as_str()).increment(1);
        Connection::new(peer, self.streams, control, control_out)
    }
}

/// Receives the first frame of the peer's control lane. No other stream may come before it.
pub(super) async fn receive(
    streams: &mut IncomingStreams,
    limits: Limits,
) -> Result<(FrameReader, Frame), HelloError> {
    let stream = streams.next().await?;
    let TypedStream::Lane(Lane::Control, mut control) = stream.named(limits).await? else {
        return Err(HelloError::Protocol("the first stream is not the control lane".to_owned()));
    };
    let frame = next_frame(&mut control).await?;
    Ok((control, frame))
}

pub(super) async fn next_frame(control: &mut FrameReader) -> Result<Frame, HelloError> {
    let ended = || HelloError::Protocol("the control lane has ended".to_owned());
    control.next().await?.ok_or_else(ended)
}

/// Opens the control lane with its first frame.
pub(super) async fn send<T: Serialize>(
    handle: &Handle,
    kind: MessageKind,
    body: &T,
    limits: &Limits,
) -> Result<SendStream, HelloError> {
    let mut bytes = BytesMut::from(&[Lane::Control.number()][..]);
    encode_frame(&mut bytes, kind, HeaderFlags::default(), 0, body, limits)
        .map_err(|error| HelloError::Protocol(error.to_string()))?;

    let stream = handle.clone().open_send_stream().await;
    let mut stream = stream.map_err(|error| Closed::from_quic(&error))?;
    stream.send(bytes.freeze()).await.map_err(|error| ReadError::from_quic(&error))?;
    Ok(stream)
}

pub(super) fn expect(frame: &Frame, kind: MessageKind, expected: &str) -> Result<(), HelloError> {
    if frame.kind == kind {
        return Ok(());
    }
    let found = frame.kind.0;
    Err(HelloError::Protocol(format!("frame of kind {found:#04x} instead of {expected}")))
}

fn decode<'a, T: Deserialize<'a>>(frame: &'a Frame, limits: &Limits) -> Result<T, HelloError> {
    from_body(&frame.body, limits).map_err(|error| HelloError::Protocol(error.to_string()))
}

#[cfg(test)]
mod tests;
