//! Inputs, outputs and constructor arguments of a replica.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::consistency::{CausalToken, ConsistencyLevel, UpdateFailure, UpdateOutcome};
use crate::bucket::{Bucket, KeyDelta};
use crate::codec::InvalidEncoding;
use crate::config::{BucketConfigError, Config};
use crate::limits::UpdateRefused;
use crate::state::Kinds;
use crate::traits::{Crdt, Delta};
use crate::write::MutationContext;

/// Mutation of one key, which the replica applies.
#[derive(derive_more::Debug)]
#[debug("Change")]
pub struct KeyMutation(pub(super) Box<MutationFn>);

type MutationFn =
    dyn FnOnce(&mut Bucket, &str, Duration) -> Result<Vec<KeyDelta>, UpdateRefused> + Send;

impl KeyMutation {
    /// Creates a mutation of a key's state of one type.
    pub fn of<C: Crdt>(
        change: impl FnOnce(&C, &mut MutationContext<'_>) -> Result<Delta<C>, UpdateRefused>
        + Send
        + 'static,
    ) -> Self {
        Self(Box::new(move |bucket, key, wall| {
            let change = bucket.update(key, wall, change)?;
            Ok(if change.delta.is_empty() { Vec::new() } else { vec![change] })
        }))
    }

    /// Creates a mutation that removes the key, whatever its type.
    #[must_use]
    pub fn removal() -> Self {
        Self(Box::new(|bucket, key, _wall| bucket.remove(key)))
    }
}

/// Input of a replica: an event, and the wall clock time.
#[derive(Debug)]
pub struct Input {
    /// Time since the Unix epoch, by the local wall clock.
    pub wall: Duration,
    /// Event to handle.
    pub event: Event,
}

/// Event that a replica handles.
#[derive(Debug)]
pub enum Event {
    /// A node has sent a frame.
    Frame {
        /// Sending node.
        from: u64,
        /// Received frame.
        frame: Bytes,
    },
    /// A node that may not evict other members has sent a frame.
    RestrictedFrame {
        /// Sending node.
        from: u64,
        /// Received frame.
        frame: Bytes,
    },
    /// Nodes that are reachable now, whether they hold the bucket or not.
    Near(BTreeSet<u64>),
    /// True if the node has discovered its mesh, which is the default. Until then it is unknown how
    /// many members the levels [`Majority`](ConsistencyLevel::Majority) and [`All`](ConsistencyLevel::All) need.
    KnowsMesh(bool),
    /// A batch is on disk.
    Written(u64),
    /// Change to be made. Answered by [`Output::Done`].
    Write {
        /// Ticket that the output returns.
        ticket: u64,
        /// The key.
        key: Arc<str>,
        /// The change.
        change: KeyMutation,
        /// Number of members that must have the change.
        level: ConsistencyLevel,
        /// Maximum time to wait for them.
        within: Duration,
    },
    /// Query of the states that other members have under a key, which are joined before it is read.
    /// Answered by [`Output::Done`].
    Read {
        /// Ticket that the output returns.
        ticket: u64,
        /// The key.
        key: Arc<str>,
        /// Number of members to query.
        level: ConsistencyLevel,
        /// Maximum time to wait for them.
        within: Duration,
    },
    /// Wait until all updates of a token have been seen. Answered by [`Output::Done`].
    Cover {
        /// Ticket that the output returns.
        ticket: u64,
        /// Updates to wait for.
        token: CausalToken,
        /// Maximum time to wait.
        within: Duration,
    },
    /// Wait until the replica [is loaded](super::Replica::is_loaded). Answered by [`Output::Done`].
    Load {
        /// Ticket that the output returns.
        ticket: u64,
        /// Maximum time to wait.
        within: Duration,
    },
    /// Request to pass all data on to the reachable members, and to further nodes if these are too few.
    /// [`Output::Done`] has the number of members with the data. The replica remains a member.
    HandOver {
        /// Ticket that the output returns.
        ticket: u64,
        /// Number of further nodes that are invited in any case.
        spare: usize,
        /// Maximum time to wait.
        within: Duration,
    },
    /// Members that the node had stored before its start.
    Remembered(RememberedMembers),
    /// Request to leave the bucket. [`Output::Done`] confirms that this node is no longer a member.
    /// The replica must not be used from then on.
    Leave {
        /// Ticket that the output returns.
        ticket: u64,
        /// Number of members that must have all data of this replica, including itself. At least
        /// one other member is needed, except at [`ConsistencyLevel::Local`].
        level: ConsistencyLevel,
        /// Maximum time to wait for them.
        within: Duration,
    },
    /// Request to leave the bucket if it is empty and was never written here. Answered by
    /// [`Output::Done`], as for [`Leave`](Self::Leave) at [`ConsistencyLevel::Local`]. If the result is
    /// [`UpdateFailure::Used`](super::UpdateFailure::Used), nothing has changed.
    LeaveUnused {
        /// Ticket that the output returns.
        ticket: u64,
    },
    /// Cancellation of a waiting operation.
    Cancel(u64),
    /// A reachable node refuses the frames of the bucket.
    Declined(u64),
    /// Request to evict a member.
    Retire(u64),
}

/// Output of a replica, which the caller carries out.
#[derive(Debug)]
pub enum Output {
    /// Send a frame to a node.
    Send {
        /// Receiving node.
        to: u64,
        /// Frame to send.
        frame: Bytes,
    },
    /// Batch to write to disk. The caller reports when it is written.
    Persist(BucketWriteBatch),
    /// A write, read or wait is complete.
    Done {
        /// Ticket of the operation.
        ticket: u64,
        /// Result of the operation.
        result: Result<UpdateOutcome, UpdateFailure>,
    },
    /// Change of the state of a key. Emitted only if [enabled](super::Replica::set_reports_changes).
    Changed {
        /// Delta of the key.
        change: Arc<KeyDelta>,
        /// True if a caller on this node made the change.
        is_local: bool,
    },
    /// Clock of a member, or of this node, that is ahead by more than the maximum skew. The caller
    /// should notify the operator.
    Skewed(Skew),
}

/// Data to write to disk, all of it or nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BucketWriteBatch {
    /// Number of the batch, which is returned once it is on disk.
    pub ticket: u64,
    /// Encoded metadata of the group, if changed.
    pub group: Option<Vec<u8>>,
    /// States that changed since the last checkpoint. A checkpoint empties the log.
    pub checkpoint: Option<Checkpoint>,
    /// Records to append to the log.
    pub records: Vec<Vec<u8>>,
}

/// States of changed keys, which replace those on disk, and the context.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    /// True if all existing states are deleted first.
    pub replaces_all: bool,
    /// Changed keys with their encoded states, or `None` for removed keys.
    pub rows: Vec<(Arc<str>, Option<Vec<u8>>)>,
    /// The context.
    pub context: Vec<u8>,
}

/// A clock that is too far ahead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Skew {
    /// The other node.
    pub node: u64,
    /// True if the clock of this node is ahead of the other one's.
    pub is_own: bool,
    /// Lead of the clock, in milliseconds.
    pub ahead_ms: u64,
}

/// Eviction of a member that another one has made or passed on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberEviction {
    /// Node that has reported the eviction, or this node if it has evicted the member itself.
    pub by: u64,
    /// Evicted member.
    pub member: u64,
}

/// Statistics of a replica since it was created, and its current size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stats {
    /// Number of local changes.
    pub written: u64,
    /// Number of remote changes that were joined.
    pub joined: u64,
    /// Number of remote changes and states that were refused.
    pub refused: u64,
    /// Number of unreadable frames and messages.
    pub malformed: u64,
    /// Number of messages lost because the disk was busy.
    pub dropped: u64,
    /// Number of completed anti-entropy sessions.
    pub compared: u64,
    /// Number of aborted anti-entropy sessions.
    pub given_up: u64,
    /// Number of states received by anti-entropy.
    pub fetched: u64,
    /// Number of garbage collections.
    pub epoch: u64,
    /// Number of times that this replica resynchronized, because the group had continued without
    /// it.
    pub resyncs: u64,
    /// Number of changes that removed unneeded data.
    pub tidied: u64,
    /// Number of keys.
    pub keys: usize,
    /// Approximate size of the keys, in bytes.
    pub weight: usize,
    /// Number of spans in the context.
    pub spans: usize,
    /// Approximate size of the unacknowledged changes, in bytes.
    pub buffered: usize,
    /// Number of members.
    pub members: usize,
    /// Number of connected members.
    pub in_touch: usize,
    /// Number of timestamps that were too far ahead to be followed.
    pub skewed: u64,
    /// Number of times that the wall clock was set back.
    pub set_back: u64,
}

/// Constructor arguments of a replica.
#[derive(Debug)]
pub struct ReplicaParts {
    /// Replication settings.
    pub config: Config,
    /// Kinds that the replica can read.
    pub kinds: Arc<Kinds>,
    /// The node's number.
    pub node: u64,
    /// Start number of the node, greater after each restart.
    pub life: u64,
    /// Seed of the RNG.
    pub seed: u64,
    /// Data on disk, or `None` if the bucket is not stored there.
    pub saved: Option<SavedBucket>,
}

/// Other members of a bucket, as a node stores them for its next start.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RememberedMembers {
    /// Numbers of the members.
    pub members: BTreeSet<u64>,
    /// Version of the last departure that the node had seen.
    pub last_departure: u64,
}

impl RememberedMembers {
    /// Merges the members that were remembered at another time.
    pub(crate) fn join(&mut self, other: Self) {
        if self.members.is_empty() {
            *self = other;
        } else if !other.members.is_empty() {
            self.members.extend(other.members);
            self.last_departure = self.last_departure.min(other.last_departure);
        }
    }
}

/// Data of a bucket on disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SavedBucket {
    /// [`BucketWriteBatch::group`]
    pub group: Option<Vec<u8>>,
    /// [`Checkpoint::rows`]
    pub rows: Vec<Vec<u8>>,
    /// [`Checkpoint::context`]
    pub context: Option<Vec<u8>>,
    /// [`BucketWriteBatch::records`]
    pub records: Vec<Vec<u8>>,
}

/// Error when a replica is created.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReplicaStartError {
    /// Invalid replication settings.
    #[error(transparent)]
    Config(#[from] BucketConfigError),
    /// Unreadable data on disk. It is left unchanged.
    #[error("the data on disk cannot be read: {0}")]
    Saved(#[from] InvalidEncoding),
}
