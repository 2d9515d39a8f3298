//! Commands that a cluster replicates, and their results.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::sliced;

/// A revision: the position in the log of the command that made a change.
pub type Revision = u64;

/// A lease: the position in the log of the command that granted it.
pub type LeaseId = u64;

/// Session of clients that need none, because their commands are idempotent.
pub const NO_SESSION: u128 = 0;

/// Earlier name of [`NO_SESSION`].
#[doc(hidden)]
pub const NOBODY: u128 = NO_SESSION;

/// Lowest 32 bits in the id of a *brief* session. The ids of all other sessions are odd.
///
/// The client of a brief session gives up each command after [`BRIEF_TIMEOUT_MAX`](super::limits::BRIEF_TIMEOUT_MAX), so it
/// needs no older result. The client leaves the odd serial numbers to the leader, which releases such results with them.
pub(super) const BRIEF_SESSION_MARK: u32 = 0xb21e_f000;

/// Returns true for the id of a [brief](BRIEF_SESSION_MARK) session.
pub(super) fn is_brief(session: u128) -> bool {
    session & u128::from(u32::MAX) == u128::from(BRIEF_SESSION_MARK)
}

/// Command of a client, with its serial number in a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvSessionRequest {
    /// Client's session: a random number that a [`Command::Open`] has registered. Or [`NO_SESSION`],
    /// whose commands are applied as often as they are proposed.
    pub session: u128,
    /// Index at which the session was opened, from [`KvCommandResult::Opened`]; 0 in a [`Command::Open`] and
    /// for [`NO_SESSION`]. A late copy of the opening can open a session again after its eviction. That
    /// session has another index, so that no command of the first one is applied twice.
    pub opened: u64,
    /// Serial number of the command in its session, from 1. The command is applied once, however
    /// often it is proposed.
    pub serial: u64,
    /// First serial number whose result the client may still need.
    pub done_below: u64,
    /// Command to apply.
    pub command: Command,
}

/// The fields of a [`KvSessionRequest`] by which voters detect a retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct SessionHeader {
    pub(super) session: u128,
    pub(super) opened: u64,
    pub(super) serial: u64,
    pub(super) done_below: u64,
}

impl SessionHeader {
    pub(super) const fn of(request: &KvSessionRequest) -> Self {
        let KvSessionRequest { session, opened, serial, done_below, .. } = *request;
        Self { session, opened, serial, done_below }
    }

    pub(super) const fn with(self, command: Command) -> KvSessionRequest {
        let Self { session, opened, serial, done_below } = self;
        KvSessionRequest { session, opened, serial, done_below, command }
    }
}

/// Command to the replicated state machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Command {
    /// Open the session. Other commands of an unknown or evicted session are rejected: they may have been applied
    /// already.
    Open,
    /// Run a transaction.
    Txn(Txn),
    /// Grant a lease with a TTL in milliseconds, which each keep-alive renews.
    Grant {
        /// TTL of the lease.
        ttl_ms: u64,
    },
    /// End a lease, and delete its keys.
    Revoke {
        /// Lease to revoke.
        lease: LeaseId,
    },
    /// Delete the stored events up to a revision.
    Compact {
        /// Last revision to delete.
        revision: Revision,
    },
    /// Store the remaining time of leases, so that the next leader continues from there. Only leaders propose this.
    NoteLeft(LeaseCheckpoint),
}

/// Remaining time of leases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseCheckpoint {
    /// Number of the checkpoint at its leader. The highest one about a lease is valid, in whatever
    /// order they arrive.
    pub number: u64,
    /// The leases, each with the milliseconds until it ends.
    pub leases: Vec<(LeaseId, u64)>,
}

/// Transaction: one of two lists of operations, after a comparison.
///
#[cfg_attr(not(doctest), doc = include_str!("../../doc/txn.md"))]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Txn {
    /// Conditions.
    pub conditions: Vec<TxnCondition>,
    /// Operations if all conditions hold, in order.
    pub then: Vec<TxnOp>,
    /// Operations otherwise, in order.
    pub otherwise: Vec<TxnOp>,
}

/// Condition on a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnCondition {
    /// The key.
    #[serde(deserialize_with = "sliced::deserialize")]
    pub key: Bytes,
    /// Comparison that has to be true.
    pub holds: Compare,
}

/// Comparison of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Compare {
    /// The key exists.
    Exists,
    /// The key does not exist.
    Absent,
    /// The last change of the key was at this revision.
    ModifiedAt(Revision),
    /// The key was created at this revision.
    CreatedAt(Revision),
    /// The key has this value.
    Is(#[serde(deserialize_with = "sliced::deserialize")] Bytes),
}

/// Operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TxnOp {
    /// Read a key.
    Get(#[serde(deserialize_with = "sliced::deserialize")] Bytes),
    /// Set the value of a key.
    Put {
        /// The key.
        #[serde(deserialize_with = "sliced::deserialize")]
        key: Bytes,
        /// The value.
        #[serde(deserialize_with = "sliced::deserialize")]
        value: Bytes,
        /// Lease of the key, which is deleted when the lease ends.
        lease: Option<LeaseId>,
    },
    /// Delete a key.
    Delete(#[serde(deserialize_with = "sliced::deserialize")] Bytes),
}

impl TxnOp {
    /// Returns the key of the operation.
    #[doc(hidden)]
    pub const fn key(&self) -> &Bytes {
        match self {
            Self::Get(key) | Self::Put { key, .. } | Self::Delete(key) => key,
        }
    }
}

/// Value of a key, with its revisions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyValue {
    /// The value.
    pub value: Bytes,
    /// Revision at which the key was created.
    pub created: Revision,
    /// Revision of the last change.
    pub modified: Revision,
    /// Number of puts since the key was created.
    pub version: u64,
    /// Lease of the key, which is deleted when the lease ends.
    pub lease: Option<LeaseId>,
}

/// Change of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Revision of the change.
    pub revision: Revision,
    /// The key.
    pub key: Bytes,
    /// New value; `None` if the key was deleted.
    pub item: Option<KeyValue>,
}

/// Result of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KvCommandResult {
    /// The session is open.
    Opened {
        /// Index of the entry that has opened it.
        at: u64,
    },
    /// Result of a transaction.
    Done {
        /// True if all conditions held.
        held: bool,
        /// Values that the operations found: before the change, unless the operation is `Get`.
        found: Vec<Option<KeyValue>>,
        /// Revision of the state after the transaction.
        revision: Revision,
    },
    /// A lease was granted.
    Granted(LeaseId),
    /// A lease has ended, with this number of keys.
    Revoked(u64),
    /// The stored events up to the revision are deleted.
    Compacted(Revision),
    /// The remaining times are stored.
    Noted,
    /// The command was rejected, and nothing was done.
    Refused(KvRejection),
}

/// Reason why a command was rejected. Nothing was done.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum KvRejection {
    /// The key is empty.
    #[error("the key is empty")]
    NoKey,
    /// A part of the command is too long.
    #[error("the {what} has {len} bytes, and at most {max} are allowed")]
    TooLong {
        /// Name of the part.
        what: String,
        /// Length, in bytes.
        len: u64,
        /// Maximum length, in bytes.
        max: u64,
    },
    /// The command has too many elements of a kind.
    #[error("the transaction has {len} {what}, and at most {max} are allowed")]
    TooMany {
        /// Name of the elements.
        what: String,
        /// Number of elements.
        len: u64,
        /// Maximum number.
        max: u64,
    },
    /// The store has no capacity left.
    #[error("too many {what}: {len} are needed, and at most {max} are allowed")]
    Full {
        /// Name of the exhausted resource.
        what: String,
        /// Amount after the command.
        len: u64,
        /// Maximum amount.
        max: u64,
    },
    /// The key is lease-bound ([`CLAIMS`](super::limits::CLAIMS)): it cannot be deleted, or put without its lease.
    #[error(
        "{key:?} is bound to its lease, and can only be deleted with the lease; to end a leadership, resign from the election"
    )]
    Claim {
        /// The key, as text.
        key: String,
    },
    /// The TTL is out of its range.
    #[error("the TTL of a lease must be from {min} to {max} ms, and is {ttl_ms} ms")]
    NoTtl {
        /// Requested TTL, in milliseconds.
        ttl_ms: u64,
        /// Minimum TTL.
        min: u64,
        /// Maximum TTL.
        max: u64,
    },
    /// The lease does not exist, or no longer.
    #[error("lease {0} does not exist, or has expired")]
    NoLease(LeaseId),
    /// The revision does not exist yet, or its events are deleted.
    #[error("revision {revision} is not between {oldest} and {newest}")]
    NoRevision {
        /// Requested revision.
        revision: Revision,
        /// First revision with stored events.
        oldest: Revision,
        /// Newest revision.
        newest: Revision,
    },
    /// The client's session was evicted after a long silence, so it is unknown whether the command
    /// was applied before.
    #[error("the client's session has expired; the command may have been applied")]
    Forgotten,
    /// The command cannot be decoded.
    #[error("the command cannot be decoded: {0}")]
    Unreadable(String),
}
