//! Interest of a follower in the [commit notices](super::commit_notice) of its leader.
//!
//! The response to entries says whether something waits for them on this member. A waiter may also come after that
//! response. The member then asks the leader for the notice.

use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;

use super::machine::{ReplicatedState, StateMachineStore};
use super::types::{RaftEntry, Types, Vote};

/// Function that returns true if something waits for one of these entries.
type AwaitsEntries = Box<dyn Fn(&[RaftEntry]) -> bool + Send + Sync>;

/// Decides for which entries a follower needs a notice.
pub(super) struct CommitInterest {
    awaits: AwaitsEntries,
    unawaited: Mutex<Option<UnawaitedEntry>>,
}

/// Last uncommitted entry, if its leader sends no notice of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct UnawaitedEntry {
    pub(super) leader: Vote,
    pub(super) index: u64,
}

impl CommitInterest {
    pub(super) fn new<R: ReplicatedState>(machine: StateMachineStore<R>) -> Self {
        let awaits = Box::new(move |entries: &[RaftEntry]| machine.awaits_any(entries));
        Self { awaits, unawaited: Mutex::default() }
    }

    /// Returns true if something waits for the commit of a request's entries.
    pub(super) fn assess(&self, request: &AppendEntriesRequest<Types>) -> bool {
        let commit = request.leader_commit.map(|commit| commit.index);
        let is_committed = |index| Some(index) <= commit;
        let committed = request.entries.partition_point(|entry| is_committed(entry.log_id.index));
        let uncommitted = request.entries.get(committed..).unwrap_or_default();
        let Some(last) = uncommitted.last() else {
            self.unawaited.lock().take_if(|entry| is_committed(entry.index));
            return false;
        };

        // The entry is recorded before the state is asked, and a waiter registers with the state before it looks here.
        // So one of the two sees the other.
        let entry = UnawaitedEntry { leader: request.vote, index: last.log_id.index };
        self.record(entry);
        let is_awaited = (self.awaits)(uncommitted);
        if is_awaited {
            self.unawaited.lock().take_if(|recorded| *recorded == entry);
        }
        is_awaited
    }

    /// Records an entry, unless its leader was deposed.
    fn record(&self, entry: UnawaitedEntry) {
        let mut recorded = self.unawaited.lock();
        if recorded.is_none_or(|recorded| entry.leader >= recorded.leader) {
            *recorded = Some(entry);
        }
    }

    /// Returns the entry whose notice a new waiter has to request. Later waiters need not request it again.
    pub(super) fn take_unawaited(&self) -> Option<UnawaitedEntry> {
        self.unawaited.lock().take()
    }
}
