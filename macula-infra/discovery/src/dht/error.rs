//! Errors of the DHT.

use super::proto::node::DhtQueryError;
use super::validation::{Oversized, SignError};
use std::fmt::Debug;
use std::time::Duration;

/// The nodes that would store a record are unknown, because this node has not found its mesh in
/// time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the members are not known, because this node did not find its mesh within {}; nothing was stored",
    macula_core::clock::format_duration(*.within)
)]
pub struct MembersUnknown {
    /// Time waited.
    pub within: Duration,
}

/// Reason why a DHT command has no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The DHT reports a failure.
    #[error(transparent)]
    Failed(#[from] DhtQueryError),
    /// The record or provider cannot be signed.
    #[error(transparent)]
    Sign(#[from] SignError),
    /// The DHT is restarting, or the node is stopping. The command may have been executed.
    #[error("the DHT of this node is restarting: try again")]
    Restarting,
    /// No response arrived in time. The command may have been executed.
    #[error("no response within {}", macula_core::clock::format_duration(*.within))]
    TimedOut {
        /// Timeout.
        within: Duration,
    },
    /// The node has not found its mesh in time. Nothing was put.
    #[error(transparent)]
    MembersUnknown(#[from] MembersUnknown),
    /// The command has found nothing, because the time of each other member differs from this node's. The text names a
    /// clock.
    #[error("{0}")]
    ClockSkew(String),
    /// The name or the key space is too long. No request was sent.
    #[error(transparent)]
    TooLong(Oversized),
    /// The key space does not exist. No request was sent.
    #[error("unknown key space {space:?}, must be one of {}", known.join(", "))]
    UnknownSpace {
        /// The space.
        space: String,
        /// Existing key spaces.
        known: Vec<String>,
    },
    /// The time to live is above the limit. No request was sent.
    #[error(
        "the time to live is {}, and must be at most {}",
        humantime::format_duration(*.ttl), humantime::format_duration(*.max)
    )]
    TooLasting {
        /// Requested time to live.
        ttl: Duration,
        /// Maximum time to live.
        max: Duration,
    },
    /// The stored record has the greatest possible sequence number.
    #[error("no sequence number is left after {0}")]
    Exhausted(u64),
    /// At least one node stores another record than was expected, or got another one at the same
    /// time, and preserves it. Other nodes may have stored the new record. In time, the greater
    /// sequence number wins on all nodes. Use consensus where exactly one writer must win.
    #[error(
        "conflict with a stored record of sequence number {stored}; some nodes may have stored the new record"
    )]
    Conflict {
        /// Stored sequence number; 0 if there is no record.
        stored: u64,
    },
}
