//! Reasons why a relay refuses requests. The requester receives them in this form.

use serde::{Deserialize, Serialize};

/// Reason why a reservation was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReservationRefused {
    /// Relaying disabled at the requested node.
    #[error("the node is not a relay")]
    Off,
    /// Request over a connection that is itself relayed.
    #[error("the connection to the relay is itself relayed")]
    Relayed,
    /// Maximum number of reservations reached.
    #[error("all reservations are taken")]
    Full,
    /// Maximum number of reservations for this realm reached.
    #[error("all reservations for this realm are taken")]
    RealmFull,
}

/// Reason why a datagram was not forwarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ForwardError {
    /// Receiver without a reservation at the relay, or of another realm.
    #[error("the receiver has no reservation at the relay")]
    Absent,
    /// Maximum number of circuits reached: in all, of one of both nodes, or of their realm.
    #[error("the maximum number of circuits is reached")]
    Circuits,
    /// The circuit has reached its maximum lifetime. After a pause, the two nodes can open another.
    #[error("the circuit has reached its maximum duration")]
    Time,
    /// The sender has used up its quota of bytes.
    #[error("the sender's byte quota is used up")]
    Quota,
    /// The sender's realm has used up its quota of bytes.
    #[error("the realm's byte quota is used up")]
    RealmQuota,
}

impl ForwardError {
    /// Returns the metric label.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Absent => "absent",
            Self::Circuits => "circuits",
            Self::Time => "time",
            Self::Quota => "quota",
            Self::RealmQuota => "realm_quota",
        }
    }

    /// Returns true if the next datagram may be forwarded, so that another path is of no use.
    #[must_use]
    pub const fn is_passing(self) -> bool {
        matches!(self, Self::Quota | Self::RealmQuota)
    }
}
