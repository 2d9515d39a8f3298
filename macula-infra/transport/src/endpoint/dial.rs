//! Attempt to dial an address from a socket.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;

use macula_core::conditions::ConditionKind;
use macula_core::identity::NodeId;
use s2n_quic::client::Connect;
use s2n_quic::connection::Error as QuicError;
use s2n_quic::provider::event::Location;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::accept::close_with_tunnel;
use super::binding::{Binding, BoundNetwork};
use crate::close::{CloseCode, Closed};
use crate::connection::Connection;
use crate::error::DialError;
use crate::events::{DialCloseSender, refused_by_dialler};
use crate::handshake::{self, HelloError};
use crate::path::ConnectionPath;
use crate::tls::{DialName, PeerVerifyError};
use crate::wire::TWIN_HINT;

/// QUIC error code with which a peer refuses any connection (RFC 9000, section 20.1).
const CONNECTION_REFUSED: u64 = 0x2;

/// Attempt to dial.
pub(super) struct OutgoingDial<'a> {
    pub(super) binding: &'a Binding,
    /// Address to which the QUIC library sends.
    pub(super) to: SocketAddr,
    /// Required node id. Without it, any trusted node is accepted.
    pub(super) expected: Option<NodeId>,
    /// Ends the attempt, until the peer may have accepted the connection.
    pub(super) aborted: &'a CancellationToken,
}

impl OutgoingDial<'_> {
    /// Makes a connection within the handshake timeout.
    pub(super) async fn run(self, path: ConnectionPath) -> Result<Connection, DialError> {
        let address = path.remote;
        let timeout = self.binding.shared.config.handshake_timeout;
        let is_punched = path.is_punched;
        let result = tokio::time::timeout(timeout, Box::pin(self.connect(path))).await;
        let result = result.unwrap_or(Err(DialError::TimedOut { address, within: timeout }));

        let conditions = self.binding.shared.me.credentials.conditions();
        match &result {
            Ok(_connection) => conditions.clear(&address),
            Err(error) => {
                // Most attempts of hole punching fail.
                if !is_punched && let Some(kind) = condition_of(error) {
                    conditions.report(address.to_string(), kind, error.to_string());
                }
            }
        }
        result
    }

    /// Makes the QUIC connection, and exchanges the hello and the welcome on it.
    async fn connect(&self, mut path: ConnectionPath) -> Result<Connection, DialError> {
        let shared = &self.binding.shared;
        let address = path.remote;
        let expected = self.expected;
        if let (BoundNetwork::Overlay(overlay), Some(node)) = (&self.binding.network, expected) {
            overlay.know(node);
        }

        // The TLS verifier learns only the server name. So that name carries the expected node, and the
        // number under which the verifier leaves its refusal for `connect_error`.
        let number = shared.me.credentials.next_dial();
        let name = DialName { number, expected }.encode();
        let dialler =
            self.binding.dialler().map_err(|error| DialError::cannot_start(address, error))?;

        let mut attempt =
            dialler.client.connect(Connect::new(self.to).with_server_name(name.as_str()));
        // The attempt reports a failed handshake only after the closing period, which can outlast the
        // timeout. This channel gets the error at once.
        let (close_sender, mut closed) = mpsc::channel(1);
        attempt.set_application_context(Box::new(DialCloseSender(close_sender)));
        let connected = tokio::select! {
            biased;
            () = self.aborted.cancelled() => return Err(DialError::GivenUp),
            () = shared.ended.cancelled() => return Err(DialError::Down),
            () = dialler.event_loop.ended().cancelled() => {
                let closed = Closed::Other("the dialler's event loop has ended".to_owned());
                return Err(DialError::Unreachable { address, closed });
            }
            connected = attempt => connected,
            Some(error) = closed.recv() => Err(error),
        };
        let quic = connected.map_err(|error| self.connect_error(&error, number, address))?;

        let handle = quic.handle();
        close_with_tunnel(self.binding, self.to, &quic, &mut path);
        let connection = handshake::dial(quic, path, &shared.me, expected, shared.limits).await;
        connection.map_err(|failed| {
            handle.close(failed.close_code().to_quic());
            let error = dial_error(failed, address);
            if matches!(error, DialError::Twin { .. })
                && !shared.has_warned.swap(true, Ordering::Relaxed)
            {
                tracing::warn!("{error}, and was started later: {TWIN_HINT}");
            }
            error
        })
    }

    /// Returns why a dial made no QUIC connection.
    fn connect_error(&self, error: &QuicError, dial: u64, address: SocketAddr) -> DialError {
        let shared = &self.binding.shared;
        match error {
            QuicError::MaxHandshakeDurationExceeded { .. } => {
                DialError::TimedOut { address, within: shared.config.handshake_timeout }
            }
            // The limits of the peer apply before the peer knows who dials.
            QuicError::Transport { code, initiator: Location::Remote, .. }
                if code.as_u64() == CONNECTION_REFUSED =>
            {
                let reason = "no capacity for another connection".to_owned();
                DialError::Busy { address, why: reason }
            }
            error => {
                let refusal = shared.me.credentials.take_refusal(dial);
                match refusal.or_else(|| refused_by_dialler(error)) {
                    Some(refusal) => DialError::Refused { address, refusal },
                    None => dial_error(Closed::from_quic(error).into(), address),
                }
            }
        }
    }
}

/// Returns the condition that a failed dial shows, if any.
fn condition_of(error: &DialError) -> Option<ConditionKind> {
    Some(match error {
        DialError::GivenUp
        | DialError::Down
        | DialError::Refused { refusal: PeerVerifyError::Myself, .. } => return None,
        DialError::Twin { .. } => ConditionKind::DuplicateIdentity,
        DialError::Refused { refusal, .. }
            if !matches!(refusal, PeerVerifyError::WrongNode { .. }) =>
        {
            ConditionKind::Refused
        }
        DialError::RefusedByPeer { why, .. } if why != CloseCode::Stopping.as_str() => {
            ConditionKind::Refused
        }
        _ => ConditionKind::Unreachable,
    })
}

pub(crate) fn dial_error(failed: HelloError, address: SocketAddr) -> DialError {
    let refused = |reason| DialError::RefusedByPeer { address, why: reason };
    match failed {
        HelloError::Refused(refusal) => DialError::Refused { address, refusal },
        HelloError::Rejected(rejected) if rejected.busy => {
            DialError::Busy { address, why: rejected.reason }
        }
        HelloError::Rejected(rejected) => refused(rejected.reason),
        HelloError::Protocol(violation) => DialError::Protocol { address, what: violation },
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_that_ends_without_refusal_makes_peer_unreachable() {
        let address = SocketAddr::from(([127, 0, 0, 1], 4433));
        for closed in [Closed::Silent, Closed::Reset, Closed::Here(CloseCode::Dropped)] {
            let error = dial_error(closed.clone().into(), address);
            assert_eq!(error, DialError::Unreachable { address, closed });
        }
    }
}
