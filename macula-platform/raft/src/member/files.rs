//! Files of a member, before it takes part in its cluster.

use macula_core::identity::NodeId;
use macula_platform_storage::media::{FileStorage, StoreError};

use crate::bootstrap::RaftCounters;
use crate::generations::Generations;
use crate::log::{self, LogStore};
use crate::machine::{ReplicatedState, StateMachineStore};
use crate::restored::RestoredVoter;
use crate::snapshots::Snapshots;

/// Open files of a member.
pub(super) struct MemberFiles<R> {
    pub(super) log: LogStore,
    pub(super) machine: StateMachineStore<R>,
    pub(super) generations: Generations,
    /// True if the member knows by itself that the files are a copy.
    pub(super) is_copy: bool,
}

/// Opens the files of a member.
pub(super) fn open<R: ReplicatedState>(
    storage: &dyn FileStorage,
    node: NodeId,
    new_incarnation: u64,
) -> Result<MemberFiles<R>, StoreError> {
    let logs = log::names(storage).map_err(|error| StoreError::from(error).in_file(log::FILE))?;
    let snapshots = Snapshots::open(storage)?;
    if logs.is_empty() && snapshots.current().is_some() {
        // The member has voted, and its promises are lost.
        return Err(log::missing("the log, to which the existing snapshots belong,"));
    }

    let log = log::open(storage, node, new_incarnation)?;
    log.attach_snapshots(&snapshots)?;
    let machine = StateMachineStore::open(snapshots, Some(log.clone()))?;

    let generations = Generations::open(storage, log.member());
    let applied = *machine.applied().borrow();
    let is_copy = RestoredVoter::is_copy(&log, storage.copies().as_deref(), &generations, applied);
    Ok(MemberFiles { log, machine, generations, is_copy })
}

impl<R: ReplicatedState> MemberFiles<R> {
    /// Records that the files are a copy, if they are. With the counters of its node, a single voter skips ahead.
    pub(super) async fn prepare(&self, counters: Option<RaftCounters>) -> Result<(), StoreError> {
        let Self { ref log, ref machine, ref generations, is_copy } = *self;
        if is_copy {
            // The log grows from now on. After an error, the next start may miss the copy.
            drop(generations.set_restored().await);
        }

        if let Some(counters) = counters {
            match machine.skip_if_alone(log, move |last| counters.resume_point(last, is_copy)).await
            {
                // A full disk must not keep the rest of the node from starting.
                Err(error) if error.is_full() && !is_copy => tracing::warn!(
                    %error, "this single voter continues with its last revision: if its folder was restored, free space and restart the node before any write"
                ),
                skipped => skipped?,
            }
        }
        Ok(())
    }
}
