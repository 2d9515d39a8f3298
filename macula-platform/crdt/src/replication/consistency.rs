//! Consistency levels and causal tokens, and the operations that wait for them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use super::gc::epoch::GcGeneration;
use crate::codec::{Decoder, Encoder, InvalidEncoding};
use crate::context::DotSet;
use crate::limits::UpdateRefused;

/// Consistency level: how many members a write must reach, or a read must query.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ConsistencyLevel {
    /// Only this node, which every level includes.
    #[default]
    Local,
    /// Given number of members, including this node.
    N(usize),
    /// More than half of the nodes that hold the bucket. A restarted node also counts the members
    /// from before its restart, until it learns that they have left. Reachable nodes that have not
    /// reported yet whether they hold the bucket count too, until they were asked six times.
    Majority,
    /// All nodes that hold the bucket, including unreachable ones, and those that may hold it.
    All,
}

impl ConsistencyLevel {
    /// Returns `true` if the level depends on the number of members.
    pub(super) const fn is_relative(self) -> bool {
        matches!(self, Self::Majority | Self::All)
    }

    /// Returns how many of `members` the level needs.
    #[doc(hidden)]
    pub const fn wanted(self, members: usize) -> usize {
        match self {
            Self::Local => 1,
            Self::N(wanted) => wanted,
            Self::Majority => members / 2 + 1,
            Self::All => members,
        }
    }
}

/// Maximum number of epochs of which a token has separate contexts.
const EPOCHS_MAX: usize = 4;

/// Causal token: the updates that a replica had seen at some time. With it, a caller can
/// [wait](super::Event::Cover) until another replica has seen as much.
///
/// Updates of one epoch may be collected in the next, so each epoch has its own context.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CausalToken(pub(super) BTreeMap<GcGeneration, DotSet>);

impl CausalToken {
    pub(super) fn of(epoch: GcGeneration, context: DotSet) -> Self {
        Self(BTreeMap::from([(epoch, context)]))
    }

    /// Adds the updates of another token.
    pub fn join(&mut self, other: &Self) {
        for (epoch, context) in &other.0 {
            self.0.entry(*epoch).or_default().join(context);
        }
        while self.0.len() > EPOCHS_MAX {
            // Merge the two oldest epochs, since fewer updates are required of old epochs.
            let Some(second) = self.0.keys().nth(1).copied() else { break };
            let Some(second) = self.0.remove(&second) else { break };
            let Some(mut oldest) = self.0.first_entry() else { break };
            oldest.get_mut().join(&second);
        }
    }

    pub(crate) fn encode(&self, out: &mut Encoder) {
        out.list(&self.0, |out, (epoch, context)| {
            epoch.encode(out);
            out.context(context);
        });
    }

    pub(crate) fn decode(from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        let mut token = Self::default();
        for _ in 0..from.number()? {
            token.join(&Self::of(GcGeneration::decode(from)?, from.context()?));
        }
        Ok(token)
    }
}

/// Result of a write, a read or a wait.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct UpdateOutcome {
    /// Number of members that have the write or were queried, including this one.
    pub reached: usize,
    /// Number of members, including possible ones: see [`ConsistencyLevel::Majority`].
    pub members: usize,
    /// Causal token of the write.
    pub token: CausalToken,
}

/// Failure of a write, a read or a wait.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UpdateFailure {
    /// Refused operation. Nothing changed.
    #[error(transparent)]
    Refused(#[from] UpdateRefused),
    /// Too few members were reached in time. Data that was written is kept, and still sent to the
    /// others.
    #[error("{reached} of {members} members were reached in time, and {wanted} were requested")]
    NotReached {
        /// Number of members reached, including this one.
        reached: usize,
        /// Number of members needed.
        wanted: usize,
        /// Number of members, including possible ones.
        members: usize,
    },
    /// Unknown number of members: the node has not discovered its mesh in time. Data that was
    /// written is kept, and still sent to the others.
    #[error(
        "the members are not known, because this node has not found its mesh yet ({reached} reached); a write is stored here, and sent to the others later"
    )]
    MembersUnknown {
        /// Number of members reached, including this one.
        reached: usize,
    },
    /// Causal timeout: the expected updates did not arrive in time. They may arrive later.
    #[error("the expected updates did not arrive on this node in time")]
    NotCovered,
    /// Too many waiting operations. Data that was written is kept; no other member was queried.
    #[error("too many reads and writes are waiting: at most {waits_max} are allowed")]
    Busy {
        /// Maximum number of waiting operations.
        waits_max: usize,
    },
    /// Refused because this node is leaving the bucket. Nothing changed.
    #[error("this node is leaving the bucket")]
    Leaving,
    /// The bucket has data, or was written here. The node still holds it.
    #[error("the bucket is in use")]
    Used,
    /// Unknown value: this node has just begun to hold the bucket, and the other nodes have not sent
    /// their data in time. Nothing changed.
    #[error(
        "the value is not known, because this node has not received the bucket from the other nodes yet; nothing changed: try again, or check the mesh with `macula peers`"
    )]
    NotLoaded,
}

/// Condition under which a waiting operation is complete.
#[derive(Debug)]
pub(super) enum QuorumGoal {
    /// Enough members have the change with this sequence number.
    Write { number: u64, token: CausalToken },
    /// Enough members have all earlier changes: the write itself changed nothing.
    Nothing(CausalToken),
    /// Enough members have answered a query of a key. The query is repeated at `retry_at`.
    Read { key: Arc<str>, answered: BTreeSet<u64>, retry_at: Instant },
    /// All updates of a token were seen here.
    Cover(CausalToken),
    /// The replica is loaded.
    Load,
    /// Enough other nodes have all data.
    HandOver(HandOverProgress),
}

/// Progress of the first synchronization.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LoadState {
    /// The replica waits for the other nodes: for all of them until this time, once it is set.
    Waiting(Option<Instant>),
    /// The replica has reached none of the members, and that was not reported yet.
    Isolated,
    Loaded,
}

/// State of a handover.
#[derive(Debug)]
pub(super) struct HandOverProgress {
    /// Sequence number of the last local change before the handover.
    pub(super) number: u64,
    /// Minimum number of other members that are to have the data.
    pub(super) copies: usize,
    /// Nodes that were invited to hold the bucket, in order.
    pub(super) invited: Vec<u64>,
    /// Time at which the next node is invited, if the last one does not respond.
    pub(super) retry_at: Instant,
}

/// Operation that waits for other members.
#[derive(Debug)]
pub(super) struct PendingOperation {
    pub(super) goal: QuorumGoal,
    pub(super) level: ConsistencyLevel,
    pub(super) until: Instant,
}

/// Waiting operations by ticket.
#[derive(Debug, Default)]
pub(super) struct PendingQuorums {
    pub(super) operations: BTreeMap<u64, PendingOperation>,
    /// True if something has changed that the operations may wait for.
    pub(super) stale: bool,
}
