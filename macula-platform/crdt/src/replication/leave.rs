//! Leaving a bucket, and the handover of a replica's data before its node stops.
//!
//! A member that leaves refuses local writes. It runs anti-entropy until enough other members have
//! all its data, including updates of other members. So members can leave one after the other, and
//! data that most members acknowledged stays with most of those left. Then the member announces
//! that it is no longer one, so that neither writes nor garbage collections wait for it. It has
//! left once a member with its data has confirmed the announcement. If the timeout expires first,
//! or if all these members leave too, it remains a member.
//!
//! # Handover
//!
//! The replica compares its states with all reachable members. If these are too few, it invites other
//! nodes to hold the bucket, one after the other. An invitation is an empty frame. A node of an earlier
//! release responds that it does not hold the bucket, and the next one is invited. The same follows
//! if a node reports that it has no capacity for the data.
//!
//! # Adoption
//!
//! A node holds an *adopted* replica only because another node, the *inviter*, has handed the bucket over.
//! Such a replica joins data only as far as the inviter's share of the node's budget
//! allows. Beyond that the replica refuses the data, and tells the sender, which invites other nodes.
//!
//! A replica that has never confirmed its data to a member then leaves the bucket. A part of a bucket
//! would use up the budget of other buckets, and levels would wait for a member that cannot follow.
//! Once a member may count on the replica, the replica stays.

use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::clock::deadline_after;
use macula_core::settings::ms;

use super::api::Output;
use super::budgets::BudgetShare;
use super::buffer::SeqSet;
use super::consistency::{
    CausalToken, ConsistencyLevel, HandOverProgress, QuorumGoal, UpdateFailure, UpdateOutcome,
};
use super::members::known_of_member;
use super::message::Message;
use super::replica::{Replica, Timer};
use crate::bucket::SPAN_WEIGHT;
use crate::limits::UpdateRefused;

/// Number of other members that a bucket keeps, if it had as many members.
const COPIES: usize = 2;

/// Maximum number of invitations to one node. The first refusal may be the response to an earlier message.
const INVITATIONS_MAX: usize = 2;

/// Approximate size of a bucket without data in bytes, most of it the queue for subscribers.
const EMPTY_WEIGHT: usize = 64 << 10;

/// Ticket of a departure for which no caller waits.
const NO_TICKET: u64 = u64::MAX;

/// Progress of leaving.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaveStep {
    /// Other members get the data of this one.
    HandingOver,
    /// The other members are notified.
    Notifying,
    /// Leaving is complete.
    Gone,
}

/// Request to leave the bucket.
#[derive(Debug, Clone, Copy)]
pub(super) struct Leaving {
    pub(super) ticket: u64,
    pub(super) level: ConsistencyLevel,
    pub(super) until: Instant,
    pub(super) step: LeaveStep,
}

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
    pub(super) fn leave(
        &mut self,
        now: Instant,
        ticket: u64,
        level: ConsistencyLevel,
        timeout: Duration,
    ) {
        if self.leaving.is_some() {
            return self.complete(ticket, Err(UpdateFailure::Leaving));
        }
        if let Some(failed) = self.has_no_successor(level) {
            return self.complete(ticket, Err(failed));
        }

        let step = LeaveStep::HandingOver;
        self.leaving = Some(Leaving { ticket, level, until: deadline_after(now, timeout), step });
        if level != ConsistencyLevel::Local {
            self.sync_with_all(now);
        }
        self.continue_leaving(now);
    }

    /// Returns the error if no other node is a member or may be one.
    fn has_no_successor(&self, level: ConsistencyLevel) -> Option<UpdateFailure> {
        let members = self.members_at(level);
        let is_alone = self.knows_mesh && level != ConsistencyLevel::Local && members < 2;
        is_alone.then_some(UpdateFailure::NotReached { reached: 1, wanted: 2, members })
    }

    pub(super) fn leave_unused(&mut self, now: Instant, ticket: u64) {
        if !self.bucket.is_empty() || self.buffer.last() > 0 {
            return self.complete(ticket, Err(UpdateFailure::Used));
        }

        // Connected members are notified until one has confirmed, so that none waits for this
        // member.
        let is_alone = self.active_peers().is_empty();
        let level = if is_alone { ConsistencyLevel::Local } else { ConsistencyLevel::N(2) };
        let timeout = ms(self.config.step_ms) * self.config.step_tries_max;
        self.leave(now, ticket, level, timeout);
    }

    /// Returns `true` if leaving has come to a step.
    fn is_leaving_at(&self, step: LeaveStep) -> bool {
        self.leaving.is_some_and(|leaving| leaving.step == step)
    }

    /// Returns `true` if the replica has left the bucket.
    #[must_use]
    pub fn has_left(&self) -> bool {
        self.is_leaving_at(LeaveStep::Gone)
    }

    /// Returns `true` if a member has all data of this replica, with the local changes up to a number.
    fn is_up_to_date(&self, node: u64, number: u64) -> bool {
        let mut all = SeqSet::default();
        all.insert_to(number);
        let peer = self.peers.get(&node);
        peer.is_some_and(|peer| peer.active && !peer.needs_sync && peer.acked.includes(&all))
    }

    /// Returns `true` if the replica has announced that it is no longer a member.
    pub(super) fn has_announced_leave(&self) -> bool {
        self.leaving.is_some() && !self.is_leaving_at(LeaveStep::HandingOver)
    }

    /// Returns how many members have all data of this replica, including itself, and how many must
    /// have it.
    pub(super) fn up_to_date_counts(&self, level: ConsistencyLevel) -> (usize, usize) {
        let last = self.buffer.last();
        let has = self.group.members.holders().filter(|node| self.is_up_to_date(*node, last));
        // Except at level `Local`, at least one other member must have the data.
        let least = if level == ConsistencyLevel::Local { 1 } else { 2 };
        (1 + has.count(), level.wanted(self.members_at(level)).max(least))
    }

    /// Proceeds as far as possible after a change or a timeout.
    pub(super) fn continue_leaving(&mut self, now: Instant) {
        let Some(Leaving { ticket, level, until, step }) = self.leaving else { return };
        if step == LeaveStep::Gone {
            return;
        }

        let (reached, wanted) = self.up_to_date_counts(level);
        let members = self.members_at(level);
        let knows_members = self.knows_members_at(level);
        let not_reached = UpdateFailure::NotReached { reached, wanted, members };
        let failed = if now >= until {
            Some(if knows_members {
                not_reached
            } else {
                UpdateFailure::MembersUnknown { reached }
            })
        } else if step == LeaveStep::HandingOver {
            self.has_no_successor(level)
        } else if !self.group.members.holders().any(|node| self.is_successor(node)) {
            // All members with the data are leaving too.
            Some(not_reached)
        } else {
            None
        };
        if let Some(failed) = failed {
            self.abort_leaving(now);
            return self.complete(ticket, Err(failed));
        }

        if step == LeaveStep::HandingOver && knows_members && reached >= wanted {
            self.announce_leaving(now, level);
        } else if self.timers.get(Timer::Leave).is_none() {
            self.timers.set(Timer::Leave, until.min(now + ms(self.config.step_ms)));
        }
    }

    /// Announces that this node is no longer a member.
    fn announce_leaving(&mut self, now: Instant, level: ConsistencyLevel) {
        let known = known_of_member(self.bucket.context(), self.bucket.replica());
        let last = self.buffer.last();
        let members = self.group.members.holders();
        let successors: Vec<u64> = members.filter(|node| self.is_up_to_date(*node, last)).collect();
        for (node, peer) in &mut self.peers {
            peer.is_successor = successors.contains(node);
        }

        self.set_leave_step(LeaveStep::Notifying);
        self.group.members.retire(self.node, known);
        self.on_members_changed(now);
        self.notify_leaving(now);
        if level == ConsistencyLevel::Local || self.active_peers().is_empty() {
            self.finish_leaving();
        }
    }

    fn set_leave_step(&mut self, step: LeaveStep) {
        if let Some(leaving) = &mut self.leaving {
            leaving.step = step;
        }
    }

    /// Notifies the connected members, and requests what they know about the membership.
    fn notify_leaving(&mut self, now: Instant) {
        let message = Message::Members { table: self.group.members.clone() };
        for node in self.active_peers() {
            self.send(node, &message);
            self.send_hello(node, true);
        }
        self.timers.set(Timer::Leave, now + ms(self.config.step_ms));
    }

    /// Repeats the notification if necessary, and checks the progress.
    pub(super) fn on_leave_timeout(&mut self, now: Instant) {
        if self.is_leaving_at(LeaveStep::Notifying) {
            self.notify_leaving(now);
        }
        self.continue_leaving(now);
    }

    /// Records that another member has the same member table as this one.
    pub(super) fn on_members_confirmed(&mut self, by: u64) {
        if self.is_leaving_at(LeaveStep::Notifying) && self.is_successor(by) {
            self.finish_leaving();
        }
    }

    fn is_successor(&self, node: u64) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.is_successor)
    }

    fn finish_leaving(&mut self) {
        self.set_leave_step(LeaveStep::Gone);
        self.timers.clear(Timer::Leave);
        if let Some(Leaving { ticket, level, .. }) = self.leaving {
            let members = self.group.members.holders().count();
            let (reached, _wanted) = self.up_to_date_counts(level);
            let token = CausalToken::default();
            self.complete(ticket, Ok(UpdateOutcome { reached, members, token }));
        }
    }

    /// Cancels leaving, unless it is complete.
    pub(super) fn cancel_leaving(&mut self, now: Instant, ticket: u64) {
        let is_in_progress =
            |leaving: Leaving| leaving.ticket == ticket && leaving.step != LeaveStep::Gone;
        if self.leaving.is_some_and(is_in_progress) {
            self.abort_leaving(now);
        }
    }

    fn abort_leaving(&mut self, now: Instant) {
        let was_out = self.has_announced_leave();
        self.leaving = None;
        self.timers.clear(Timer::Leave);
        if was_out {
            // The other members may have learned that the present incarnation writes no more.
            self.begin_incarnation(now);
        }
    }

    pub(super) fn hand_over(&mut self, now: Instant, ticket: u64, spare: usize, timeout: Duration) {
        let usual = COPIES.min(self.group.members.holders().count());
        let copies = usual.max(self.receivers_len() + spare);
        let copies = if self.bucket.is_empty() { 0 } else { copies };

        let number = self.buffer.seal();
        self.sync_with_all(now);
        let progress = HandOverProgress { number, copies, invited: Vec::new(), retry_at: now };
        self.wait(now, ticket, QuorumGoal::HandOver(progress), ConsistencyLevel::All, timeout);
    }

    /// Records that a node has no capacity for the data of this replica.
    pub(super) fn on_full(&mut self, node: u64) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.is_full = true;
            self.pending.stale = true;
        }
    }

    /// Lets the next handover try the nodes again that were full.
    pub(crate) fn forget_full_peers(&mut self) {
        self.peers.values_mut().for_each(|peer| peer.is_full = false);
    }

    /// Returns the number of connected members that accept data.
    fn receivers_len(&self) -> usize {
        self.peers.values().filter(|peer| peer.active && !peer.is_full).count()
    }

    /// Starts anti-entropy with each connected member.
    fn sync_with_all(&mut self, now: Instant) {
        for peer in self.peers.values_mut() {
            peer.needs_sync = true;
            peer.resume();
        }
        self.sync_soon(now, 0);
    }

    /// Returns `true` if a caller waits for sessions of anti-entropy, so that they follow without a pause.
    pub(super) fn is_sync_awaited(&self) -> bool {
        let mut goals = self.pending.operations.values().map(|operation| &operation.goal);
        self.leaving.is_some()
            || goals.any(|goal| matches!(goal, QuorumGoal::HandOver(_) | QuorumGoal::Load))
    }

    /// Returns how many members have all data, including this one, and how many are to have it.
    pub(super) fn hand_over_counts(&self, progress: &HandOverProgress) -> (usize, usize) {
        let has_all = |node: &u64| self.is_up_to_date(*node, progress.number);
        let members = self.group.members.holders().filter(|node| self.may_hold(*node));
        let (done, behind): (Vec<u64>, Vec<u64>) = members.partition(has_all);

        // Further copies are waited for only as long as a node is left that may take one.
        let may_follow = self.candidates(progress).next().is_some()
            || progress.invited.iter().any(|node| self.may_hold(*node) && !has_all(node));
        let lacking = if may_follow { progress.copies.saturating_sub(done.len()) } else { 0 };
        (1 + done.len(), 1 + done.len() + behind.len().max(lacking))
    }

    /// Returns `true` for a reachable node that has not denied that it holds the bucket, and is not full.
    fn may_hold(&self, node: u64) -> bool {
        self.reachable.contains(&node)
            && self.peers.get(&node).is_none_or(|peer| !peer.lacks_bucket && !peer.is_full)
    }

    fn is_connected(&self, node: u64) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.active)
    }

    /// Returns the nodes that can still be invited.
    fn candidates(&self, progress: &HandOverProgress) -> impl Iterator<Item = u64> {
        self.reachable.iter().copied().filter(move |node| {
            let invitations = progress.invited.iter().filter(|invited| *invited == node);
            let is_free = self.peers.get(node).is_none_or(|peer| !peer.active && !peer.is_full);
            is_free && invitations.count() < INVITATIONS_MAX
        })
    }

    /// Invites a node if too few members are connected, unless the last one may still respond.
    pub(super) fn invite_next(&mut self, now: Instant, progress: &mut HandOverProgress) {
        let is_open = |node: &u64| self.may_hold(*node) && !self.is_connected(*node);
        if now < progress.retry_at && progress.invited.last().is_some_and(is_open) {
            return;
        }
        progress.retry_at = now + ms(self.config.step_ms);
        if self.receivers_len() >= progress.copies {
            return;
        }

        // Former members come last, since they may be stopping. Random order spreads the buckets of a node.
        let salt = self.rng.next_u64();
        let rank = |node: &u64| (self.group.members.entry(*node).is_some(), node ^ salt);
        let Some(to) = self.candidates(progress).min_by_key(rank) else { return };
        progress.invited.push(to);
        self.peers.entry(to).or_default().lacks_bucket = false;
        self.emit(Output::Send { to, frame: Bytes::new() });
    }
}

// Adoption: the side that receives a handover.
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
            + self.group.gc_round.departed.len();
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
