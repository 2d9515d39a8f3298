//! Sides of a connection, and the reasons why a connection ends.

use s2n_quic::application;
use s2n_quic::connection::Error as QuicError;
use s2n_quic::provider::event::Location;
use s2n_quic::stream::Error as StreamError;

/// The first code of TLS alerts among QUIC's error codes (RFC 9001, section 4.8).
pub(super) const ALERT_BASE: u64 = 0x100;

/// Side of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Side {
    /// The side that dialled.
    Dialler,
    /// The side that accepted.
    Acceptor,
}

impl Side {
    /// Returns the label for metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Dialler => "dialler",
            Self::Acceptor => "acceptor",
        }
    }
}

/// Code with which a connection is closed (RFC 9000, section 20.2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[non_exhaustive]
pub enum CloseCode {
    /// The owner of the connection has ended.
    Dropped = 0,
    /// The connection was quiet and is no longer needed.
    Done = 1,
    /// The peer's identity was refused.
    Refused = 2,
    /// The peer broke the protocol.
    Protocol = 3,
    /// The node has no capacity for the connection.
    Overloaded = 4,
    /// The peer's certificate has expired or was revoked.
    Distrusted = 5,
    /// Another connection to the same peer exists.
    Duplicate = 6,
    /// The node stops.
    Stopping = 7,
    /// The connection was never accepted, and nothing on it was read.
    Unread = 8,
}

impl CloseCode {
    const ALL: [Self; 9] = [
        Self::Dropped,
        Self::Done,
        Self::Refused,
        Self::Protocol,
        Self::Overloaded,
        Self::Distrusted,
        Self::Duplicate,
        Self::Stopping,
        Self::Unread,
    ];

    pub(super) fn to_quic(self) -> application::Error {
        (self as u8).into()
    }

    fn from_quic(error: &application::Error) -> Option<Self> {
        Self::ALL.into_iter().find(|code| code.to_quic() == *error)
    }

    /// Returns the label for metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Dropped => "dropped",
            Self::Done => "done",
            Self::Refused => "refused",
            Self::Protocol => "protocol",
            Self::Overloaded => "overloaded",
            Self::Distrusted => "distrusted",
            Self::Duplicate => "duplicate",
            Self::Stopping => "stopping",
            Self::Unread => "unread",
        }
    }
}

/// Reason why a connection ended.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
#[non_exhaustive]
pub enum Closed {
    /// Closed by this node.
    #[display("closed here ({})", _0.as_str())]
    Here(CloseCode),
    /// The peer closed it.
    #[display("closed by the peer ({})", _0.as_str())]
    There(CloseCode),
    /// The idle timeout expired.
    #[display("idle timeout: no packet from the peer")]
    Silent,
    /// The peer is alive and does not know the connection any more.
    #[display("the peer no longer knows the connection")]
    Reset,
    /// A side refused in the TLS handshake, with this alert (RFC 8446, section 6).
    #[display("TLS alert {_0}: {}", meaning_of(*_0))]
    Alert(u8),
    /// Any other reason, as text.
    Other(String),
}

impl std::error::Error for Closed {}

impl Closed {
    pub(super) fn from_quic(error: &QuicError) -> Self {
        match error {
            QuicError::Closed { initiator: Location::Local, .. } => Self::Here(CloseCode::Dropped),
            QuicError::Closed { .. } => Self::There(CloseCode::Dropped),
            QuicError::Application { error, initiator, .. } => {
                match (CloseCode::from_quic(error), initiator) {
                    (Some(code), Location::Local) => Self::Here(code),
                    (Some(code), _) => Self::There(code),
                    (None, _) => Self::Other(error.to_string()),
                }
            }
            QuicError::IdleTimerExpired { .. } | QuicError::NoValidPath { .. } => Self::Silent,
            QuicError::StatelessReset { .. } => Self::Reset,
            QuicError::Transport { code, .. } => {
                let alert = code.as_u64().checked_sub(ALERT_BASE);
                match alert.and_then(|alert| u8::try_from(alert).ok()) {
                    Some(alert) => Self::Alert(alert),
                    None => Self::Other(error.to_string()),
                }
            }
            other => Self::Other(other.to_string()),
        }
    }

    /// Returns why the connection of a stream has ended. `None` if only the stream has ended.
    pub(super) fn from_stream(error: &StreamError) -> Option<Self> {
        match error {
            StreamError::ConnectionError { error, .. } => Some(Self::from_quic(error)),
            _ => None,
        }
    }

    /// Returns the reason's label for metrics.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Here(code) | Self::There(code) => code.as_str(),
            Self::Silent => "silent",
            Self::Reset => "reset",
            Self::Alert(_) => "alert",
            Self::Other(_) => "other",
        }
    }

    /// Returns true if the connection was closed deliberately and the peer is still alive.
    #[must_use]
    pub const fn is_orderly(&self) -> bool {
        matches!(
            self,
            Self::Here(CloseCode::Done | CloseCode::Duplicate)
                | Self::There(CloseCode::Done | CloseCode::Duplicate)
        )
    }
}

const fn meaning_of(alert: u8) -> &'static str {
    match alert {
        42..=46 | 48 | 49 => "the peer does not trust this node; see the log of the peer",
        40 | 80 => "the handshake failed at the peer; see the log of the peer",
        70 => "the peer does not support TLS 1.3",
        116 => "the peer requires a certificate",
        120 => "the peer does not support macula/1",
        _ => "see RFC 8446, section 6",
    }
}
