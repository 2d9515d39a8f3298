//! Errors of the key-value client.

use macula_platform_raft::types::MemberId;

use crate::kv::command::{KvRejection, Revision};
use crate::kv::wire::ChangeFailure;

/// Takes a value out of a response of the expected kind: `expected!(response, KvResponse::Page(page) => page)`.
macro_rules! expected {
    ($response:expr, $kind:pat => $value:expr) => {
        match $response {
            $kind => Ok($value),
            other => Err($crate::kv::client::error::Error::unexpected(&other)),
        }
    };
}
pub(in crate::kv) use expected;

/// Error of a client's request. [`may_have_run`](Self::may_have_run) reports whether the request may
/// have been applied all the same.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The command was rejected, and nothing was done.
    #[error(transparent)]
    Refused(#[from] KvRejection),
    /// The request was not applied in time, and never will be: no voter accepted it.
    #[error("no voter accepted the request in time: {0}")]
    NotDone(String),
    /// The request had no response in time. It may have been applied, or may still be.
    #[error("the request may have been applied: {0}")]
    Unknown(String),
    /// The access rules of the voter, or of this node, do not allow the request. Nothing was done.
    #[error("{0}")]
    Forbidden(String),
    /// The voters have no capacity for a watch. Nothing was done.
    #[error("the voters are overloaded: {0}")]
    Overloaded(String),
    /// Another membership change is in progress. Nothing was done.
    #[error("another membership change is in progress; try again later")]
    Changing,
    /// The membership change was refused before it began. Nothing was done.
    #[error("the cluster operation failed: {0}. Nothing was changed")]
    ChangeRefused(String),
    /// The cluster operation has failed. A part of a membership change may have been made: try again.
    #[error("the cluster operation failed: {0}")]
    NoChange(String),
    /// Another cluster has replaced the one that this client has used, for instance because its
    /// voters have lost their files. The old sessions and leases have ended. The client uses the
    /// new cluster from the next call on.
    #[error(
        "cluster {found} has replaced cluster {used}: data written to {used} may be missing, and its leases have ended. Read the current data, then try again"
    )]
    ClusterReplaced {
        /// Cluster that was used, named by the member that founded it.
        used: MemberId,
        /// Cluster that has replaced it.
        found: MemberId,
        /// True if the request may have been applied in one of the two.
        may_be_done: bool,
    },
    /// No voter of the cluster that this client has used answers, and only voters of another one
    /// are found. The client does not change to that one by itself.
    #[error(
        "no voter of cluster {used} responds, only voters of cluster {found}: start the voters of {used}; or, if they are lost for good, restart this node to use {found}"
    )]
    OtherCluster {
        /// Cluster that was used, named by the member that founded it.
        used: MemberId,
        /// Cluster that was found.
        found: MemberId,
        /// True if the request may have been applied.
        may_be_done: bool,
    },
    /// The leadership that [guards](crate::kv::Map::guarded) a map has ended. Nothing was done.
    #[error(
        "nothing was written, because the leadership with token {token} has ended{}",
        .newest.map_or_else(String::new, |newest| format!(": token {newest} leads now"))
    )]
    Deposed {
        /// Token of the leadership.
        token: Revision,
        /// Token of the current leader, if there is one.
        newest: Option<Revision>,
    },
    /// The leader runs an earlier release, which does not know the request. Nothing was done.
    #[error("the leader runs an earlier release, which cannot {0}: upgrade the leader first")]
    Unsupported(String),
    /// The store has keys, which a restore deletes only if it is forced. Nothing was done.
    #[error(
        "the store has keys, such as {key:?}, and nothing was restored: restore into a new cluster, or force the restore (--force), which deletes all keys first"
    )]
    NotEmpty {
        /// First key of the store, as text.
        key: String,
    },
    /// A restore is in progress or was interrupted, so the store has only a part of a backup. Nothing was done.
    #[error(
        "a restore is in progress or was interrupted, so keys may be missing: wait for its end, or force the restore again (--force). To accept the keys as they are, delete the key {}",
        crate::kv::limits::RESTORING
    )]
    Restoring,
    /// The prefix of a deletion covers stored entities. Nothing was done.
    #[error(
        "the entities of this cluster are stored under this prefix, and nothing was deleted: force the deletion (--force) to lose them"
    )]
    HasEntities,
    /// The value cannot be encoded. Nothing was sent.
    #[error("the value cannot be encoded: {0}")]
    Encode(String),
    /// The value cannot be decoded as the requested type. It is unchanged.
    #[error("the value of revision {revision} cannot be decoded: {why}")]
    Decode {
        /// Revision of the value.
        revision: u64,
        /// Error of the decoder.
        why: String,
    },
}

impl Error {
    /// Creates the error for a response that does not match its request.
    pub(in crate::kv) fn unexpected(response: &impl std::fmt::Debug) -> Self {
        let mut shown = format!("{response:?}");
        shown.truncate(shown.floor_char_boundary(100));
        Self::Unknown(format!("unexpected response of a voter: {shown}"))
    }

    pub(super) fn of_change(failure: ChangeFailure) -> Self {
        match failure {
            ChangeFailure::Refused(reason) => Self::ChangeRefused(reason),
            ChangeFailure::Incomplete(reason) => Self::NoChange(reason),
        }
    }

    pub(super) fn encode(error: impl ToString) -> Self {
        Self::Encode(error.to_string())
    }

    /// Converts the error of one step of an operation whose earlier steps were applied. `state` says what they left.
    pub(super) fn after_changes(self, state: &str) -> Self {
        match self {
            Self::ClusterReplaced { used, found, .. } => {
                Self::ClusterReplaced { used, found, may_be_done: true }
            }
            Self::Unknown(reason) => Self::Unknown(format!("{reason}; {state}")),
            Self::ChangeRefused(reason) => Self::NoChange(reason).after_changes(state),
            other => Self::Unknown(format!("{other}; {state}")),
        }
    }

    /// Converts the error for a request that changes nothing, even if it was executed.
    pub(super) fn of_read(self) -> Self {
        match self {
            Self::Unknown(reason) => Self::NotDone(reason),
            Self::ClusterReplaced { used, found, .. } => {
                Self::ClusterReplaced { used, found, may_be_done: false }
            }
            Self::OtherCluster { used, found, .. } => {
                Self::OtherCluster { used, found, may_be_done: false }
            }
            other => other,
        }
    }
}

/// Error of a watch.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WatchError {
    /// Events after this revision were deleted, and may have been missed. The watch has ended: read the current data,
    /// and watch from that revision on.
    #[error(
        "events after revision {after} were deleted up to {oldest}, and may have been missed. Read the current data, and watch from that revision on"
    )]
    Gap {
        /// Revision up to which the watch has all events.
        after: u64,
        /// First revision with stored events.
        oldest: u64,
    },
    /// Another cluster has replaced the watched one, so events may have been missed. The watch has
    /// ended: read the current state, and watch from that revision on.
    #[error(
        "cluster {found} has replaced cluster {used}: events after revision {after} may have been missed. Read the current data, and watch from that revision on"
    )]
    ClusterReplaced {
        /// Revision up to which the watch has all events.
        after: Revision,
        /// Cluster that was watched, named by the member that founded it.
        used: MemberId,
        /// Cluster that has replaced it.
        found: MemberId,
    },
    /// The cluster lacks the revision: it is another cluster's, or all voters were rolled back. The watch has ended: read the
    /// current data, and watch from that revision on.
    #[error(
        "revision {after} does not exist in this cluster, whose newest revision is {newest}. Read the current data, and watch from that revision on"
    )]
    Ahead {
        /// The revision.
        after: Revision,
        /// The newest revision of the cluster.
        newest: Revision,
    },
    /// No voter has answered in time. No event is missed, and the next call continues.
    #[error("no voter responds: {0}")]
    NoAnswer(String),
    /// The request was rejected. The watch has ended.
    #[error(transparent)]
    Refused(KvRejection),
}

#[cfg(test)]
mod tests {
    use macula_platform_storage::harness::node;

    use super::{Error, MemberId};

    #[test]
    fn outcome_of_change_follows_from_variant_and_not_from_text() {
        assert!(Error::NoChange("a peer said: no. Nothing was changed".to_owned()).may_have_run());

        let refused = Error::ChangeRefused("no".to_owned());
        assert!(!refused.may_have_run());

        let late = refused.after_changes("a voter was removed");
        let reason = "the cluster operation failed: no; a voter was removed";
        assert_eq!(late, Error::Unknown(reason.to_owned()));
    }

    #[test]
    fn cluster_replacement_after_earlier_changes_may_be_done() {
        let [used, found] = [1, 2].map(|number| MemberId::new(node(number), 1));
        let replaced = |may_be_done| Error::ClusterReplaced { used, found, may_be_done };
        assert_eq!(replaced(false).after_changes("1 keys were deleted before"), replaced(true));
    }
}
