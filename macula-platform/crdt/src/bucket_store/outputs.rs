//! Outputs that all replicas of a node share: frames, timers, and warnings about clocks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::audit::{ChangeRecorder, RequestOrigin, RequestedChange};
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::deadlines::TimerQueue;
use macula_core::identity::NodeId;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};

use crate::replication::{MemberEviction, Skew};

/// Minimum interval between log entries about the clock of a node, and maximum number of nodes in
/// that time.
const SKEW_LOG_INTERVAL: Duration = Duration::from_secs(600);
const SKEWS_MAX: usize = 16;

/// Outgoing frame of a bucket.
#[derive(Debug)]
pub(crate) struct BucketFrame {
    pub(crate) to: NodeId,
    pub(crate) bucket: Arc<str>,
    pub(crate) frame: Bytes,
}

/// Outputs of all replicas of a node. The actor carries them out, whenever it runs.
#[derive(Debug, Default)]
pub(crate) struct ReplicaOutputs {
    /// Reachable nodes by number.
    reachable: Mutex<BTreeMap<u64, NodeId>>,
    /// Frame queue of the actor.
    frames: Mutex<Option<mpsc::Sender<BucketFrame>>>,
    lost: AtomicU64,
    tickets: AtomicU64,
    /// Times at which the replicas of the buckets are woken.
    timers: Mutex<TimerQueue<Arc<str>>>,
    timer_changed: Notify,
    members_changed: Notify,
    /// Time of the last log entry about a clock that is ahead: that of this node, or of another one.
    skews: Mutex<BTreeMap<(bool, u64), Instant>>,
    /// Id of this node, and its audit.
    audit: OnceLock<(NodeId, Arc<dyn ChangeRecorder>)>,
}

impl ReplicaOutputs {
    pub(super) fn set_reachable(&self, nodes: BTreeMap<u64, NodeId>) {
        *self.reachable.lock() = nodes;
    }

    /// Returns the numbers of the reachable nodes.
    pub(super) fn reachable(&self) -> BTreeSet<u64> {
        self.reachable.lock().keys().copied().collect()
    }

    /// Returns a request number that is unique on this node.
    pub(super) fn next_ticket(&self) -> u64 {
        self.tickets.fetch_add(1, Ordering::Relaxed)
    }

    /// Sets the frame queue of a new incarnation of the actor.
    pub(crate) fn connect(&self, frames: mpsc::Sender<BucketFrame>) {
        *self.frames.lock() = Some(frames);
    }

    /// Queues a frame for the actor. The frame is lost if there is no actor, or if the queue is
    /// full.
    pub(super) fn send(&self, to: u64, bucket: &Arc<str>, frame: Bytes) {
        let to = self.reachable.lock().get(&to).copied();
        let frames = self.frames.lock();
        let is_queued = to.zip(frames.as_ref()).is_some_and(|(to, frames)| {
            frames.try_send(BucketFrame { to, bucket: Arc::clone(bucket), frame }).is_ok()
        });
        if !is_queued {
            self.count_lost();
        }
    }

    /// Counts a frame that was lost.
    pub(crate) fn count_lost(&self) {
        self.lost.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of frames that were lost before they were sent.
    pub(crate) fn lost(&self) -> u64 {
        self.lost.load(Ordering::Relaxed)
    }

    /// Schedules the time at which the replica of a bucket is woken.
    pub(super) fn set_timer(&self, bucket: &Arc<str>, at: Instant) {
        let mut timers = self.timers.lock();
        let is_first = timers.next().is_none_or(|(first, _)| at < first);
        timers.set(Arc::clone(bucket), at);
        if is_first {
            self.timer_changed.notify_one();
        }
    }

    /// Returns the time of the next timer.
    pub(crate) fn next_timer(&self) -> Option<Instant> {
        self.timers.lock().next().map(|(at, _)| at)
    }

    /// Waits until [`next_timer`](Self::next_timer) is sooner than before.
    pub(crate) async fn timer_changed(&self) {
        self.timer_changed.notified().await;
    }

    /// Records that the members of a bucket may have changed.
    pub(super) fn notify_members_change(&self) {
        self.members_changed.notify_one();
    }

    /// Waits until the members of a bucket may have changed.
    pub(crate) async fn members_changed(&self) {
        self.members_changed.notified().await;
    }

    /// Returns a bucket whose timer is due.
    pub(super) fn due(&self, now: Instant) -> Option<Arc<str>> {
        self.timers.lock().due(now)
    }

    /// Connects the audit of this node. Only the first call has an effect.
    pub(crate) fn connect_audit(&self, node: NodeId, audit: Arc<dyn ChangeRecorder>) {
        drop(self.audit.set((node, audit)));
    }

    /// Reports the eviction of a member to the audit.
    pub(super) fn report_eviction(
        &self,
        bucket: &str,
        MemberEviction { by, member }: MemberEviction,
    ) {
        let Some((node, audit)) = self.audit.get() else { return };
        let by = self.reachable.lock().get(&by).copied();
        let member = NodeId::short_of(member.to_be_bytes());
        let name = format!("member {member} of the bucket {bucket}");
        let origin = RequestOrigin::Node(by.unwrap_or(*node));
        audit.record(RequestedChange { origin, action: "crdt_retire", name, refusal: None });
    }

    /// Logs that a clock is ahead, at a limited rate for all buckets together.
    pub(super) fn log_skew(&self, Skew { node, is_own, ahead_ms }: Skew, skew_ms_max: u64) {
        let now = TokioClock.now();
        let mut skews = self.skews.lock();
        skews.retain(|_, at| now < *at + SKEW_LOG_INTERVAL);
        if skews.len() >= SKEWS_MAX || skews.contains_key(&(is_own, node)) {
            return;
        }
        skews.insert((is_own, node), now);
        drop(skews);

        let peer =
            self.reachable.lock().get(&node).map_or_else(|| node.to_string(), |id| id.short());
        // Two clocks do not show which of them is wrong.
        let side = if is_own { "behind" } else { "ahead of" };
        let seconds = ahead_ms / 1_000;
        tracing::warn!(
            peer,
            ahead_ms,
            skew_ms_max,
            "the clock of node {peer} is {seconds} s {side} this node's, which exceeds `crdt.bucket.skew_max`: the later clock wins among concurrent writes; set the clock that is wrong, for example with NTP"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::{ReplicaOutputs, SKEW_LOG_INTERVAL, SKEWS_MAX, Skew};

    #[tokio::test(start_paused = true)]
    async fn skew_warnings_are_limited_in_number_and_rate() {
        let outputs = ReplicaOutputs::default();
        let warn = |node| {
            outputs.log_skew(Skew { node, is_own: false, ahead_ms: 2 }, 1);
            outputs.skews.lock().get(&(false, node)).copied()
        };
        let first = warn(0).unwrap();
        tokio::time::advance(SKEW_LOG_INTERVAL / 2).await;
        assert_eq!(warn(0), Some(first));
        assert_eq!((0..100).filter_map(warn).count(), SKEWS_MAX);
        tokio::time::advance(SKEW_LOG_INTERVAL / 2).await;
        assert_eq!(warn(0), Some(first + SKEW_LOG_INTERVAL));
    }
}
