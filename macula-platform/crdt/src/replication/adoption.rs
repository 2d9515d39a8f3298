//! Replicas that a node holds only because another node, the *inviter*, has handed the bucket over.
//!
//! Such an *adopted* replica joins data only as far as the inviter's share of the node's budget
//! allows. Beyond that the replica refuses the data, and tells the sender, which invites other nodes.
//!
//! A replica that has never confirmed its data to a member then leaves the bucket. A part of a bucket
//! would use up the budget of other buckets, and levels would wait for a member that cannot follow.
//! Once a member may count on the replica, the replica stays.

use std::time::{Duration, Instant};

use super::budgets::BudgetShare;
use super::consistency::ConsistencyLevel;
use super::message::Message;
use super::replica::Replica;
use crate::bucket::SPAN_WEIGHT;
use crate::limits::UpdateRefused;

/// Approximate size of a bucket without data in bytes, most of it the queue for subscribers.
const EMPTY_WEIGHT: usize = 64 << 10;

/// Ticket of a departure for which no caller waits.
const NO_TICKET: u64 = u64::MAX;

/// Use of the node's budgets by one adopted replica.
#[derive(Debug)]
pub(super) struct BucketAdoption {
    slot: BudgetShare,
    weight: BudgetShare,
    /// True once a member may count on the data of the replica.
    is_confirmed: bool,
    /// True if data was refused, and the sender is not told yet.
    has_refused: bool,
    has_overflowed: bool,
    /// Overflow that the node has to report: true if the replica has left because of it.
    overflow: Option<bool>,
}

impl Replica {
    /// Counts the replica as adopted, with the data that it has from disk. Returns `false` if the inviter
    /// has no budget left for it.
    pub(crate) fn adopt(&mut self, inviter: u64) -> bool {
        let mut slot = BudgetShare::new(&self.budgets.adopted_buckets, inviter);
        let mut weight = BudgetShare::new(&self.budgets.adopted_weight, inviter);
        let fits = slot.resize(1) && weight.resize(self.adopted_weight());

        self.adoption = Some(BucketAdoption {
            slot,
            weight,
            is_confirmed: !self.bucket.is_empty(),
            has_refused: false,
            has_overflowed: false,
            overflow: None,
        });
        self.settle_adoption();
        fits
    }

    /// Counts the replica as the node's own, unless it has left and is about to be removed.
    pub(crate) fn end_adoption(&mut self) {
        if !self.has_left() {
            self.adoption = None;
        }
    }

    /// Returns the inviter of an adopted replica.
    pub(crate) fn inviter(&self) -> Option<u64> {
        self.adoption.as_ref().map(|adoption| adoption.slot.peer)
    }

    /// Returns `true` for an adopted replica that leaves if the bucket does not fit.
    pub(crate) fn is_provisional(&self) -> bool {
        self.adoption.as_ref().is_some_and(|adoption| !adoption.is_confirmed)
    }

    /// Returns whether the replica has left, once after its first refusal of data and once after leaving.
    pub(crate) fn take_overflow(&mut self) -> Option<bool> {
        self.adoption.as_mut()?.overflow.take()
    }

    /// Returns the approximate size of all that members have made this replica hold, in bytes.
    fn adopted_weight(&self) -> usize {
        let spans = self.bucket.context().spans_len()
            + self.group.members.spans_len()
            + self.group.collection.departed.len();
        EMPTY_WEIGHT + self.bucket.weight() + SPAN_WEIGHT * spans
    }

    /// Takes the budget for data that is about to be joined, if the replica is adopted.
    pub(super) fn reserve(&mut self, more: impl FnOnce() -> usize) -> Result<(), UpdateRefused> {
        if self.adoption.is_none() {
            return Ok(());
        }
        let before = self.adopted_weight();
        let Some(adoption) = &mut self.adoption else { return Ok(()) };

        let weight = before.saturating_add(more());
        if weight == before || adoption.weight.resize(weight) {
            return Ok(());
        }

        adoption.has_refused = true;
        Err(UpdateRefused::WeightMax { weight, weight_max: before })
    }

    /// Releases the budget that was reserved and not used, or whose data is gone.
    pub(super) fn settle_adoption(&mut self) {
        if self.adoption.is_none() {
            return;
        }

        // Other buckets need the budget of a replica that has left before that replica is dropped.
        let weight = if self.has_left() { 0 } else { self.adopted_weight() };
        if let Some(adoption) = &mut self.adoption {
            adoption.weight.approach(weight);
        }
    }

    /// Records that a member may count on the data of this replica, if it has any.
    pub(super) fn confirm_adoption(&mut self) {
        if let Some(adoption) = &mut self.adoption {
            adoption.is_confirmed |= !self.bucket.is_empty();
        }
    }

    /// Returns `true` if a member concludes from a message that this replica has all of its data.
    pub(super) fn is_confirmation(&self, to: u64, message: &Message) -> bool {
        match message {
            Message::Equal { .. } | Message::Offer { .. } => true,
            Message::Done { success, .. } => *success,
            Message::Ack { .. } => self.peers.get(&to).is_some_and(|peer| peer.has_synced),
            _ => false,
        }
    }

    /// Tells the sender of refused data that this replica is full. A provisional replica leaves.
    pub(super) fn handle_overflow(&mut self, now: Instant, sender: u64) {
        let Some(adoption) = &mut self.adoption else { return };
        if !adoption.has_refused {
            return;
        }

        let leaves = !adoption.is_confirmed && self.leaving.is_none();
        if leaves || !adoption.has_overflowed {
            adoption.overflow = Some(leaves);
        }
        adoption.has_refused = false;
        adoption.has_overflowed = true;

        self.send(sender, &Message::Close { session: 0, refused: true });
        if leaves {
            self.leave(now, NO_TICKET, ConsistencyLevel::Local, Duration::MAX);
        }
    }
}
