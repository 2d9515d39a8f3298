//! Work that a step has decided, and that needs further rows. The owner completes it in steps of its own, before the next one.

use super::sections::ReadySection;
use crate::rows::{JobEntry, KeyRow};

pub(super) enum FollowUp {
    JoinKey(JoinKey),
    LeaveKey(LeaveKey),
    UnblockJobs(UnblockJobs),
    SetAside(SetAside),
    FreeOnce(FreeOnce),
    FreeUnique(FreeUnique),
    PagePass(PagePass),
    /// Writes the ready rows that have changed, and completes the window.
    Flush,
    /// Begins to build the index again, because one of its pages is malformed.
    ResetIndex,
    /// Writes as many changed pages of the index as the commit takes.
    WriteIndex,
}

/// Move of a job behind all others with its key.
pub(super) struct JoinKey {
    pub(super) key: String,
    pub(super) job: JobEntry,
}

/// End of an active job of a key, after which the next one is unblocked.
pub(super) struct LeaveKey {
    pub(super) key: String,
}

/// Move of the next blocked jobs of a key until `active_max` are active. Its last step stores the row of the key.
pub(super) struct UnblockJobs {
    pub(super) key: String,
    pub(super) row: KeyRow,
    pub(super) active_max: usize,
}

/// Move of a job to the delayed ones, where it stays active for its key, or without a delay to the dead letters.
pub(super) struct SetAside {
    pub(super) job: JobEntry,
    pub(super) delay_ms: Option<u64>,
}

/// End of a key of `once`, unless a later job than this one has taken the key.
pub(super) struct FreeOnce {
    pub(super) key: Box<str>,
    pub(super) job: u64,
}

/// End of a key of `unique`, unless a later job than this one has taken the key.
pub(super) struct FreeUnique {
    pub(super) key: String,
    pub(super) job: u64,
}

/// Work on the next page of a table. A pass that has no work reads nothing.
#[derive(Debug, Clone, Copy)]
pub(super) enum PagePass {
    LoadWindow(ReadySection),
    /// Reads further rows in place of an incomplete index.
    SearchUnindexed,
    ReadyDelayed,
    CountRetries,
    SearchStalls,
    CollectSenders,
    ExpireKeys,
    /// Deletes the results that expire by this time, and those beyond the size of the queue.
    ExpireResults {
        by_ms: u64,
    },
    SweepDead,
    BuildIndex,
}

/// Lets each type stand for the variant of [`FollowUp`] with its name.
macro_rules! into_follow_up {
    ($($work:ident),+) => {$(
        impl From<$work> for FollowUp {
            fn from(work: $work) -> Self {
                Self::$work(work)
            }
        }
    )+};
}
into_follow_up!(JoinKey, LeaveKey, UnblockJobs, SetAside, FreeOnce, FreeUnique, PagePass);
