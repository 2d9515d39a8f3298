//! Handover of all buckets at a drain, and departure from them at an orderly stop.
//!
//! A node that stops cannot know whether it will return. So it always leaves its buckets, and keeps
//! its files. A node that does return joins again.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use macula_core::clock::{Clock as _, TokioClock, deadline_after};
use macula_core::identity::NodeId;

use super::{BucketStore, OpenBucket, number_of};
use crate::config::ReplicationConfig;
use crate::error::Error;
use crate::replication::{CausalToken, ConsistencyLevel, Event, Replica, UpdateFailure};

/// Time for which a handover waits for all reachable members. After it, one is enough.
const ALL_MEMBERS_TIMEOUT: Duration = Duration::from_secs(1);

/// Time limit of an attempt to leave a bucket, and maximum number of attempts.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);
const LEAVE_ATTEMPTS_MAX: usize = 3;

/// Divisor of `buckets_max` that gives the number of buckets which only the node itself may open.
const RESERVED_PART: usize = 8;

/// Returns the number of open buckets from which the node adopts no further one.
pub(super) const fn adopted_max(settings: &ReplicationConfig) -> usize {
    settings.buckets_max - settings.buckets_max / RESERVED_PART
}

impl BucketStore {
    /// Waits until other nodes have the data of all buckets. Returns the buckets for which that has failed.
    pub(crate) async fn hand_over(&self, timeout: Duration) -> Vec<Arc<str>> {
        let until = deadline_after(TokioClock.now(), timeout);
        let buckets = self.open_buckets();
        let reached =
            join_all(buckets.iter().map(|bucket| hand_over_bucket(bucket, 0, until))).await;
        self.report_stranded(&buckets, reached)
    }

    /// Refuses further writes, hands all buckets over, and leaves them. Returns as `hand_over` does.
    pub(crate) async fn leave_all(&self, timeout: Duration) -> Vec<Arc<str>> {
        let until = deadline_after(TokioClock.now(), timeout);

        // Members that leave at the same time may return too, and then count again.
        let mut members = self.members_to_remember();
        let is_alone = self.outputs().reachable().iter().all(|node| *node == self.0.node);
        if !is_alone {
            self.0.is_stopping.store(true, Ordering::Release);
        }

        let buckets = self.open_buckets();
        let reached = if is_alone {
            vec![1; buckets.len()]
        } else {
            join_all(buckets.iter().map(|bucket| leave(bucket, until))).await
        };

        for (name, later) in self.members_to_remember() {
            let entry = members.entry(name).or_default();
            entry.others.join(later.others);
            entry.inviter = later.inviter;
        }

        // A bucket without data that the node has left need not be opened after the next start.
        let has_ended = |replica: &Replica| replica.has_left() && replica.bucket().is_empty();
        members.retain(|name, _| {
            self.0.initial.contains(name)
                || self.0.settings.is_durable(name)
                || self.get(name).is_none_or(|bucket| bucket.with_replica(has_ended) != Ok(true))
        });

        self.save_members(Some(members)).await;
        self.report_stranded(&buckets, reached)
    }

    /// Returns true once the node has begun to leave its buckets.
    pub(crate) fn is_stopping(&self) -> bool {
        self.0.is_stopping.load(Ordering::Acquire)
    }

    /// Opens a bucket that another node wants to hand over. Returns true if the bucket is held now.
    pub(crate) async fn accept_invitation(&self, inviter: NodeId, name: Arc<str>) -> bool {
        let is_full = self.0.buckets.read().len() >= adopted_max(&self.0.settings);
        if self.is_stopping() || (is_full && self.get(&name).is_none()) {
            return false;
        }

        let is_held = self.hold(&name, Some(number_of(inviter))).await.is_ok();
        if is_held {
            tracing::info!(bucket = &*name, "took over a bucket from a node that stops");
        }
        is_held
    }

    /// Adopts a new replica, unless its bucket is the node's own. Returns false if the budget forbids the
    /// invitation. A bucket of the last run keeps its inviter and its data in any case.
    pub(super) fn adopt(&self, name: &str, replica: &mut Replica, inviter: Option<u64>) -> bool {
        let ReplicationConfig { hold, durable, .. } = &self.0.settings;
        let is_configured = hold.iter().chain(durable).any(|named| named == name && named != "*");
        if is_configured {
            return true;
        }

        let is_new = inviter.is_some() && !self.initial().iter().any(|own| **own == *name);
        let earlier = self.0.remembered.lock().get(name).and_then(|bucket| bucket.inviter);
        let inviter = if is_new { inviter } else { earlier };
        let Some(inviter) = inviter else { return true };
        let fits_budget = replica.adopt(inviter);
        fits_budget || !is_new
    }

    /// Logs that an adopted bucket exceeds its budget, and removes the bucket if its replica has left.
    pub(super) fn report_overflow(&self, bucket: Arc<OpenBucket>) {
        let Some(has_left) = bucket.with_replica_mut(Replica::take_overflow) else { return };
        let result = if has_left { "left the bucket" } else { "lacks its further writes" };
        tracing::warn!(
            bucket = &**bucket.name(),
            "the buckets that other nodes have handed over exceed their budget, so this node {result}: name the bucket in `crdt.hold`, or raise `crdt.limits.weight_max`"
        );

        if has_left {
            let store = self.clone();
            tokio::spawn(async move {
                // The result follows the last messages of the replica, which may wait for the disk.
                let cover = |ticket| Event::Cover {
                    ticket,
                    token: CausalToken::default(),
                    within: LEAVE_TIMEOUT,
                };
                drop(bucket.request(LEAVE_TIMEOUT, cover).await);
                // The writer logs a failure of the disk.
                drop(store.remove(bucket.name(), &bucket).await);
            });
        }
    }

    /// Logs and returns the buckets whose data has reached no other node, although there are others.
    fn report_stranded(&self, buckets: &[Arc<OpenBucket>], reached: Vec<usize>) -> Vec<Arc<str>> {
        let has_peers = self.outputs().reachable().iter().any(|node| *node != self.0.node);
        let matters = |replica: &Replica| {
            !replica.bucket().is_empty() && (has_peers || replica.members().len() > 1)
        };
        // The number includes this node.
        let stranded = buckets.iter().zip(reached).filter(|(_, reached)| *reached < 2);
        let stranded = stranded.filter(|(bucket, _)| bucket.with_replica(matters) == Ok(true));
        let names: Vec<Arc<str>> = stranded.map(|(bucket, _)| Arc::clone(bucket.name())).collect();

        if !names.is_empty() {
            tracing::warn!(
                buckets = ?names,
                "no other node took over the replicated data: writes that only this node has end with it, unless `crdt.durable` names their bucket. If other nodes were full, name the buckets in their `crdt.hold`"
            );
        }
        names
    }
}

fn time_left(until: Instant) -> Duration {
    until.saturating_duration_since(TokioClock.now())
}

/// Hands a bucket over. Returns the number of members that have its data, including this one.
async fn hand_over_bucket(bucket: &Arc<OpenBucket>, spare: usize, until: Instant) -> usize {
    bucket.with_replica_mut(Replica::forget_full_peers);
    loop {
        let timeout = time_left(until).min(ALL_MEMBERS_TIMEOUT);
        let hand_over = |ticket| Event::HandOver { ticket, spare, within: timeout };
        match bucket.request(timeout, hand_over).await {
            Ok(outcome) => return outcome.reached,
            Err(Error::Failed(UpdateFailure::NotReached { reached, .. })) => {
                if reached > 1 || time_left(until).is_zero() {
                    return reached;
                }
            }
            Err(_unavailable) => return 1,
        }
    }
}

/// Hands a bucket over and leaves it, if a majority of its members is there. Returns as [`hand_over_bucket`] does.
async fn leave(bucket: &Arc<OpenBucket>, until: Instant) -> usize {
    let level = ConsistencyLevel::Majority;
    let mut reached = 1;
    for attempt in 0..LEAVE_ATTEMPTS_MAX {
        // An attempt fails if all members leave at once. Then a further node has to take the bucket.
        reached = hand_over_bucket(bucket, attempt.min(1), until).await;
        let members = bucket.with_replica(|replica| replica.members().len()).unwrap_or(usize::MAX);
        if reached < level.wanted(members).max(2) {
            break;
        }

        let timeout = time_left(until).min(LEAVE_TIMEOUT);
        let leave = |ticket| Event::Leave { ticket, level, within: timeout };
        if bucket.request(timeout, leave).await.is_ok() {
            return reached;
        }
        if time_left(until).is_zero() {
            break;
        }
    }

    if bucket.with_replica(|replica| replica.members().len() > 1) == Ok(true) {
        tracing::info!(
            bucket = &**bucket.name(),
            "remains a member of the bucket, since no majority confirmed the departure: if this node does not return, run `macula crdt retire BUCKET NODE` on another member"
        );
    }
    reached
}
