//! Commit notices: requests without entries, by which a member learns the commit index.
//!
//! openraft sends a notice after each commit, and has one pending request to each member. So the next
//! entries would wait for the response to the notice, which tells the leader nothing new. Here a notice
//! is sent by a task of its own.
//!
//! Only a follower on which something [waits for the entries](super::commit_interest) gets a notice. The others learn of
//! the commit with the next entries or the next heartbeat.
//!
//! While writes follow each other closely, a notice waits for the next entries, whose request has the commit index too.
//! But a client may wait for the notice before it writes again, as with a watch. So notices keep waiting only while the
//! next entries do come first.

use std::time::{Duration, Instant};

use openraft::raft::AppendEntriesRequest;
use tokio::task::JoinHandle;

use super::timer;
use super::types::{LogId, Types, Vote};
use super::wire::last_entry;

/// Limits of the time for which a notice waits for the next entries. Tokio adds up to a millisecond.
const DELAY_MIN: Duration = Duration::from_millis(1);
const DELAY_MAX: Duration = Duration::from_millis(5);

/// Round trip beyond which a follower gets all notices. A waiter that comes after the follower's response has to ask for
/// its notice, and must lose no more time by that than a notice may wait anyway.
pub(super) const DISTANT_ROUND_TRIP: Duration = DELAY_MAX;

/// Number of notices in a row that entries follow closely, after which one tries whether the entries come without it.
const TRIAL_INTERVAL: u32 = 16;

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

    /// Returns the notice that brings a member with these entries to this state.
    pub(super) const fn notice(self) -> AppendEntriesRequest<Types> {
        let Self { vote, last, commit } = self;
        AppendEntriesRequest { vote, prev_log_id: last, entries: Vec::new(), leader_commit: commit }
    }

    /// Returns the index up to which the member applies its entries.
    fn applicable(self) -> Option<u64> {
        self.commit.min(self.last).map(|entry| entry.index)
    }
}

/// Need of one follower for notices, as its leader knows it.
#[derive(Debug, Default)]
pub(super) struct NoticeDemand {
    /// Index of the last entry for which something waits on the follower, until it was told of the commit.
    awaited: Option<u64>,
    /// Latest notice that was not sent, until another request has replaced it.
    withheld: Option<FollowerProgress>,
}

impl NoticeDemand {
    /// Records that the follower has accepted a request, and whether something waits for its entries.
    pub(super) fn on_accepted(&mut self, progress: FollowerProgress, is_awaited: bool) {
        if is_awaited {
            self.awaited = self.awaited.max(progress.last.map(|last| last.index));
        }
        self.on_told(progress);
    }

    /// Returns a notice if it has to be sent, and withholds it otherwise.
    pub(super) fn on_commit(&mut self, notice: FollowerProgress) -> Option<FollowerProgress> {
        self.withheld = Some(notice);
        self.release()
    }

    /// Records that something has begun to wait for the entries up to an index. Returns the notice that is due now.
    pub(super) fn on_awaited(&mut self, index: u64) -> Option<FollowerProgress> {
        self.awaited = self.awaited.max(Some(index));
        self.release()
    }

    fn release(&mut self) -> Option<FollowerProgress> {
        let (Some(notice), Some(_awaited)) = (self.withheld, self.awaited) else { return None };
        self.on_told(notice);
        Some(notice)
    }

    fn on_told(&mut self, progress: FollowerProgress) {
        let applicable = progress.applicable();
        if self.awaited <= applicable {
            self.awaited = None;
        }
        if self.withheld.is_some_and(|withheld| withheld.applicable() <= applicable) {
            self.withheld = None;
        }
    }
}

/// Sends the notices of one replication. The last notice is sent even if the replication ends before.
#[derive(Debug, Default)]
pub(super) struct CommitNotifier {
    /// State of the member, if the last request was successful.
    progress: Option<FollowerProgress>,
    /// Notice since the last request.
    last: Option<CommitNotice>,
    /// Time that the last request took. A client's next write needs about as long to arrive.
    request_time: Duration,
    /// True if the next notice waits.
    waits: bool,
    /// Number of notices in a row that were sent at once, and that entries have followed closely.
    closely_followed: u32,
}

#[derive(Debug)]
struct CommitNotice {
    task: JoinHandle<()>,
    created_at: Instant,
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
        let delay = self.waits.then(|| self.delay());
        let task = tokio::spawn(async move {
            if let Some(delay) = delay {
                tokio::time::sleep(delay).await;
            }
            sending.await;
        });

        if let Some(last) = self.last.replace(CommitNotice { task, created_at: timer::now() }) {
            last.task.abort();
        }
        self.progress = Some(progress);
    }

    /// Records a notice that is not sent. The next request with the same commit index is then a heartbeat.
    pub(super) const fn skip(&mut self, progress: FollowerProgress) {
        self.progress = Some(progress);

        // The series of notices has ended, so the next one says nothing about the entries that follow it.
        self.waits = false;
        self.closely_followed = 0;
    }

    /// Cancels the pending notice before another request, whose result is not known yet.
    pub(super) fn cancel(&mut self) {
        self.progress = None;
        let Some(notice) = self.last.take() else { return };
        // No client can have waited for a notice that has not left, or is still under way.
        let was_overtaken = !notice.task.is_finished();
        notice.task.abort();

        let is_close = timer::now() - notice.created_at <= self.delay();
        let may_be_needless = is_close && !was_overtaken;
        self.closely_followed = if may_be_needless { self.closely_followed + 1 } else { 0 };
        self.waits = was_overtaken || self.closely_followed >= TRIAL_INTERVAL;
    }

    /// Records that the member has accepted a request after this time.
    pub(super) const fn on_accepted(&mut self, progress: FollowerProgress, elapsed: Duration) {
        self.progress = Some(progress);
        self.request_time = elapsed;
    }

    fn delay(&self) -> Duration {
        self.request_time.saturating_mul(2).clamp(DELAY_MIN, DELAY_MAX)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::oneshot;
    use tokio::time::sleep;

    use super::{CommitNotifier, DELAY_MAX, FollowerProgress, TRIAL_INTERVAL, Vote};
    use crate::timer;

    /// Time from a commit to the next entries, within the delay.
    const GAP: Duration = Duration::from_millis(2);

    /// Commits a slow write, and returns the receiver of the time for which its notice has waited.
    fn commit(notifier: &mut CommitNotifier) -> oneshot::Receiver<Duration> {
        let progress = FollowerProgress { vote: Vote::default(), last: None, commit: None };
        notifier.cancel();
        notifier.on_accepted(progress, Duration::from_secs(1));

        let began = timer::now();
        let (sender, waited) = oneshot::channel();
        notifier.send(progress, async move { sender.send(timer::now() - began).unwrap() });
        waited
    }

    #[tokio::test(start_paused = true)]
    async fn sequence_of_writes_soon_needs_only_its_last_notice() {
        let mut notifier = CommitNotifier::default();
        let mut sent = 0;
        for _ in 0..100 {
            let mut waited = commit(&mut notifier);
            sleep(GAP).await;
            sent += u32::from(waited.try_recv().is_ok());
        }

        assert_eq!(sent, TRIAL_INTERVAL);
        assert_eq!(commit(&mut notifier).await.unwrap(), DELAY_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn client_that_waits_for_each_notice_is_rarely_delayed() {
        for (gap, expected) in [(GAP, 100 / (TRIAL_INTERVAL + 1)), (2 * DELAY_MAX, 0)] {
            let mut notifier = CommitNotifier::default();
            let mut delayed = 0;
            for _ in 0..100 {
                delayed += u32::from(!commit(&mut notifier).await.unwrap().is_zero());
                sleep(gap).await;
            }
            assert_eq!(delayed, expected, "with {gap:?} before each write");
        }
    }
}
