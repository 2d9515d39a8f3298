//! Commit notices: requests without entries, by which a member learns the commit index.
//!
//! openraft sends a notice after each commit, and has one pending request to each member. So the next
//! entries would wait for the response to the notice, which tells the leader nothing new. Here a notice
//! is sent by a task of its own. While writes follow one another, it waits a moment for the next
//! entries, whose request has the commit index too.

use std::time::{Duration, Instant};

use openraft::raft::AppendEntriesRequest;
use tokio::task::JoinSet;

use super::timer;
use super::types::{LogId, Types, Vote};

/// Maximum time between two notices that counts as a sequence of writes.
const SEQUENCE_WITHIN: Duration = Duration::from_millis(5);

/// Time for which a notice waits for the next entries, in a sequence of writes.
const DELAY: Duration = Duration::from_millis(1);

/// State of a member after a successful request.
#[derive(Debug, Clone, Copy)]
pub(super) struct FollowerProgress {
    vote: Vote,
    /// Last entry that the member has in common with the leader.
    last: Option<LogId>,
    commit: Option<LogId>,
}

impl FollowerProgress {
    /// Returns the state of a member that accepts a request.
    pub(super) fn after(request: &AppendEntriesRequest<Types>) -> Self {
        let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        Self { vote: request.vote, last, commit: request.leader_commit }
    }

    pub(super) const fn last(&self) -> Option<LogId> {
        self.last
    }
}

/// Sends the notices of one replication. A pending notice ends with it.
#[derive(Debug, Default)]
pub(super) struct CommitNotifier {
    /// State of the member, if the last request was successful.
    progress: Option<FollowerProgress>,
    last_notice: Option<Instant>,
    /// Task of the last notice.
    task: JoinSet<()>,
}

impl CommitNotifier {
    /// Returns true if only the commit index of a request is new to the member. A heartbeat is no notice,
    /// nor is the first request of a client, by which openraft confirms its leadership for a read.
    pub(super) fn is_notice(&self, request: &AppendEntriesRequest<Types>) -> bool {
        self.progress.is_some_and(|FollowerProgress { vote, last, commit }| {
            request.entries.is_empty()
                && (request.vote, request.prev_log_id) == (vote, last)
                && request.leader_commit > commit
        })
    }

    /// Sends a notice in place of the last one. If it is lost, the next heartbeat has the commit index.
    pub(super) fn send(
        &mut self,
        progress: FollowerProgress,
        sending: impl Future<Output = ()> + Send + 'static,
    ) {
        let now = timer::now();
        let is_sequence =
            self.last_notice.replace(now).is_some_and(|at| now < at + SEQUENCE_WITHIN);
        self.cancel();
        self.progress = Some(progress);
        self.task.spawn(async move {
            if is_sequence {
                tokio::time::sleep(DELAY).await;
            }
            sending.await;
        });
    }

    /// Cancels the pending notice before another request, whose result is not known yet.
    pub(super) fn cancel(&mut self) {
        self.progress = None;
        self.task.abort_all();
        self.task.detach_all();
    }

    /// Records that the member has accepted a request.
    pub(super) const fn accepted(&mut self, progress: FollowerProgress) {
        self.progress = Some(progress);
    }
}
