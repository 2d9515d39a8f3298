//! Leaving a bucket.
//!
//! A member that leaves refuses local writes. It runs anti-entropy until enough other members have
//! all its data, including updates of other members. So members can leave one after the other, and
//! data that most members acknowledged stays with most of those left. Then the member announces
//! that it is no longer one, so that neither writes nor garbage collections wait for it. It has
//! left once a member with its data has confirmed the announcement. If the timeout expires first,
//! or if all these members leave too, it remains a member.

use std::time::{Duration, Instant};

use macula_core::clock::deadline_after;
use macula_core::settings::ms;

use super::buffer::SeqSet;
use super::consistency::{CausalToken, ConsistencyLevel, UpdateFailure, UpdateOutcome};
use super::members::known_of_member;
use super::message::Message;
use super::replica::{LeaveStep, Leaving, Replica, Timer};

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
    pub(super) fn is_up_to_date(&self, node: u64, number: u64) -> bool {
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
        let known = known_of_member(self.bucket.context(), self.node);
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
}
