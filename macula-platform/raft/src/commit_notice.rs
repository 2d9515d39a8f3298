//! Commit notices: requests without entries, by which a member learns the commit index.
//!
//! openraft sends a notice after each commit, and has one pending request to each member. So the next
//! entries would wait for the response to the notice, which tells the leader nothing new. Here a notice
//! is sent by a task of its own. If the last notice was overtaken by another request, the next one waits a
//! moment for further entries, whose request has the commit index too.

use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use tokio::task::JoinHandle;

use super::types::{LogId, Types, Vote};
use super::wire::last_entry;

/// Time for which a notice waits for the next entries. Tokio adds up to a millisecond.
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
        Self { vote: request.vote, last: last_entry(request), commit: request.leader_commit }
    }
}

/// Sends the notices of one replication. The last notice is sent even if the replication ends before.
#[derive(Debug, Default)]
pub(super) struct CommitNotifier {
    /// State of the member, if the last request was successful.
    progress: Option<FollowerProgress>,
    /// Task of the notice since the last request.
    task: Option<JoinHandle<()>>,
    /// True if a request began before the last notice had its response. Then no client waits for notices before it writes.
    was_overtaken: bool,
}

impl CommitNotifier {
    /// Returns true if only the commit index of a request is new to the member. A heartbeat is no notice,
    /// nor is the first request of a `RaftPeerClient`: openraft creates one to confirm each round of reads.
    pub(super) fn is_notice(&self, request: &AppendEntriesRequest<Types>) -> bool {
        self.progress.is_some_and(|FollowerProgress { vote, last, commit }| {
            request.entries.is_empty()
                && request.vote == vote
                && request.prev_log_id == last
                && request.leader_commit > commit
        })
    }

    /// Sends a notice in place of the last one. If it is lost, the next request has the commit index.
    pub(super) fn send(
        &mut self,
        progress: FollowerProgress,
        sending: impl Future<Output = ()> + Send + 'static,
    ) {
        let waits = self.was_overtaken;
        let task = tokio::spawn(async move {
            if waits {
                tokio::time::sleep(DELAY).await;
            }
            sending.await;
        });

        if let Some(last) = self.task.replace(task) {
            last.abort();
        }
        self.progress = Some(progress);
    }

    /// Cancels the pending notice before another request, whose result is not known yet.
    pub(super) fn cancel(&mut self) {
        self.progress = None;
        if let Some(task) = self.task.take() {
            self.was_overtaken = !task.is_finished();
            task.abort();
        }
    }

    /// Records that the member has accepted a request.
    pub(super) const fn on_accepted(&mut self, progress: FollowerProgress) {
        self.progress = Some(progress);
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::sync::oneshot;

    use super::{CommitNotifier, DELAY, FollowerProgress, Vote};
    use crate::timer;

    #[tokio::test(start_paused = true)]
    async fn notice_waits_only_after_last_one_was_overtaken() {
        let progress = FollowerProgress { vote: Vote::default(), last: None, commit: None };
        let mut notifier = CommitNotifier::default();
        notifier.send(progress, pending());
        for expected in [DELAY, std::time::Duration::ZERO] {
            notifier.cancel();
            let (began, (sender, sent)) = (timer::now(), oneshot::channel());
            notifier.send(progress, async move { sender.send(timer::now()).unwrap() });
            assert_eq!(sent.await.unwrap() - began, expected);
        }
    }
}
