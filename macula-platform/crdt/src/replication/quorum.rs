//! Writes and reads that wait for other members.
//!
//! # The first data of a replica that starts empty
//!
//! Reads wait until the replica is *loaded*: it has compared its states with each reachable node that
//! holds the bucket. One member is not enough, since that one may be new too. After a short time
//! any member that had data is enough, so that a node that hangs does not stop reads.

use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::clock::deadline_after;
use macula_core::replica::ReplicaId;
use macula_core::settings::ms;

use super::api::Output;
use super::consistency::{
    CausalToken, ConsistencyLevel, LoadState, PendingOperation, QuorumGoal, UpdateFailure,
    UpdateOutcome,
};
use super::gc::epoch::GcGeneration;
use super::message::{KeyStates, Message};
use super::peer::HELLOS_MAX;
use super::replica::{Replica, Timer};
use crate::bucket::CrdtEntry;
use crate::codec::StateDigest;
use crate::context::DotSet;

/// Time for which a replica waits for all reachable nodes, in steps of anti-entropy.
const LOAD_WAIT_STEPS: u32 = 2;

impl Replica {
    /// Completes an operation at once if its goal is reached, and lets it wait otherwise.
    pub(super) fn wait(
        &mut self,
        now: Instant,
        ticket: u64,
        goal: QuorumGoal,
        level: ConsistencyLevel,
        timeout: Duration,
    ) {
        let waits_max = self.config.waits_max;
        let operation = PendingOperation { goal, level, until: deadline_after(now, timeout) };
        let members = self.members_at(level);
        if let Some(result) = self.outcome(&operation, members, now) {
            self.complete(ticket, result);
        } else if self.pending.operations.len() >= waits_max {
            self.complete(ticket, Err(UpdateFailure::Busy { waits_max }));
        } else {
            self.pending.operations.insert(ticket, operation);
            self.pending.stale = true;
        }
    }

    pub(super) fn complete(&mut self, ticket: u64, result: Result<UpdateOutcome, UpdateFailure>) {
        self.emit(Output::Done { ticket, result });
    }

    /// Returns the number of members that a level refers to, including possible ones.
    pub(super) fn members_at(&self, level: ConsistencyLevel) -> usize {
        let possible = if level == ConsistencyLevel::Local { 0 } else { self.possible_members() };
        self.group.members.holders().count() + possible
    }

    /// Returns `true` if it is known how many members a level needs.
    pub(super) const fn knows_members_at(&self, level: ConsistencyLevel) -> bool {
        self.knows_mesh || !level.is_relative()
    }

    /// Returns the result of an operation, or `None` if it must still wait.
    fn outcome(
        &self,
        operation: &PendingOperation,
        members: usize,
        now: Instant,
    ) -> Option<Result<UpdateOutcome, UpdateFailure>> {
        let holds = |node: &u64| self.group.members.holds(*node);
        let level = operation.level;
        let is_late = now >= operation.until;

        // Writes and reads count the members that they have reached, with this one. The other goals
        // have results of their own.
        let (reached, token) = match &operation.goal {
            QuorumGoal::Write { number, token } => {
                let has = self.peers.iter().filter(|(_, peer)| peer.acked.has(*number));
                (1 + has.filter(|(node, _)| holds(node)).count(), token.clone())
            }
            QuorumGoal::Nothing(token) => {
                let (reached, _wanted) = self.up_to_date_counts(level);
                (reached, token.clone())
            }
            QuorumGoal::Read { answered, .. } => {
                (1 + answered.iter().filter(|node| holds(node)).count(), CausalToken::default())
            }
            QuorumGoal::Cover(token) if self.has_covered(token) => {
                return Some(Ok(UpdateOutcome { reached: 1, members, ..Default::default() }));
            }
            QuorumGoal::Cover(_) => return is_late.then_some(Err(UpdateFailure::NotCovered)),
            QuorumGoal::Load if self.is_loaded() => return Some(Ok(UpdateOutcome::default())),
            QuorumGoal::Load => return is_late.then_some(Err(UpdateFailure::NotLoaded)),
            QuorumGoal::HandOver(progress) => {
                let (reached, wanted) = self.hand_over_counts(progress);
                if reached >= wanted {
                    return Some(Ok(UpdateOutcome { reached, members, ..Default::default() }));
                }
                let failure = UpdateFailure::NotReached { reached, wanted, members };
                return is_late.then_some(Err(failure));
            }
        };

        if !self.knows_members_at(level) {
            return is_late.then_some(Err(UpdateFailure::MembersUnknown { reached }));
        }
        let wanted = level.wanted(members);
        if reached >= wanted {
            return Some(Ok(UpdateOutcome { reached, members, token }));
        }
        is_late.then_some(Err(UpdateFailure::NotReached { reached, wanted, members }))
    }

    /// Returns `true` if all updates of a token have been seen here. Updates collected since count
    /// as seen, because all members had seen them.
    fn has_covered(&self, token: &CausalToken) -> bool {
        token.0.iter().all(|(epoch, context)| self.has_covered_epoch(*epoch, context))
    }

    fn has_covered_epoch(&self, epoch: GcGeneration, context: &DotSet) -> bool {
        let seen = self.bucket.context();
        let last = &self.group.gc_round;
        let mut missing = context.minus(seen);
        let is_collected = |replica: &ReplicaId| {
            if epoch >= self.group.epoch {
                false
            } else if epoch == last.before {
                last.departed.iter().any(|(departed, _)| departed == replica)
            } else {
                // The replicas of earlier GC rounds are no longer known.
                seen.last(*replica) == 0
            }
        };

        let collected: Vec<ReplicaId> = missing.replicas().filter(is_collected).collect();
        collected.into_iter().for_each(|replica| missing.forget(replica));
        missing.is_empty()
    }

    /// Completes operations that are done or have timed out, and queries members again that have
    /// not answered.
    pub(super) fn check_pending(&mut self, now: Instant) {
        // Each step that may complete an operation sets `stale`.
        if !std::mem::take(&mut self.pending.stale) {
            return;
        }

        self.admit_absent(now);
        self.update_loading(now);
        self.continue_leaving(now);
        if self.pending.operations.is_empty() {
            return self.timers.clear(Timer::Wait);
        }

        // Operations of level `Local` completed at once, or wait for no members.
        let members = self.members_at(ConsistencyLevel::All);
        for (ticket, mut operation) in std::mem::take(&mut self.pending.operations) {
            match self.outcome(&operation, members, now) {
                Some(result) => self.complete(ticket, result),
                None => {
                    self.repeat_query(now, ticket, &mut operation.goal);
                    self.pending.operations.insert(ticket, operation);
                }
            }
        }

        let next = self.pending.operations.values().map(|operation| match &operation.goal {
            QuorumGoal::Read { retry_at, .. } => operation.until.min(*retry_at),
            QuorumGoal::HandOver(progress) => operation.until.min(progress.retry_at),
            QuorumGoal::Load => {
                operation.until.min(self.load_deadline(now).unwrap_or(operation.until))
            }
            QuorumGoal::Write { .. } | QuorumGoal::Nothing(_) | QuorumGoal::Cover(_) => {
                operation.until
            }
        });
        let next = next.min();
        self.schedule(Timer::Wait, next);
    }

    fn repeat_query(&mut self, now: Instant, ticket: u64, goal: &mut QuorumGoal) {
        let (key, answered, retry_at) = match goal {
            QuorumGoal::Read { key, answered, retry_at } => (key, answered, retry_at),
            QuorumGoal::HandOver(progress) => return self.invite_next(now, progress),
            _ => return,
        };
        if now < *retry_at {
            return;
        }

        *retry_at = now + ms(self.config.step_ms);
        let digests: Vec<StateDigest> =
            self.bucket.slot(key).iter().map(CrdtEntry::digest).collect();
        for node in self.active_peers().into_iter().filter(|node| !answered.contains(node)) {
            let read =
                Message::Read { read: ticket, key: Arc::clone(key), digests: digests.clone() };
            self.send(node, &read);
        }
    }

    /// Handles a query of the states of a key.
    pub(super) fn on_read(&mut self, from: u64, read: u64, key: Arc<str>, digests: &[StateDigest]) {
        if self.has_announced_leave() {
            return;
        }

        let own = self.bucket.slot(&key).iter().map(CrdtEntry::digest);
        let differs = !own.eq(digests.iter().copied());
        let other =
            differs.then(|| (KeyStates::of(&self.bucket, key), self.bucket.context().clone()));
        self.send(from, &Message::ReadResult { read, other });
    }

    /// Handles the response to a query.
    pub(super) fn on_read_result(
        &mut self,
        now: Instant,
        from: u64,
        read: u64,
        other: Option<(KeyStates, DotSet)>,
    ) {
        let operation = self.pending.operations.get(&read);
        let Some(QuorumGoal::Read { key, .. }) = operation.map(|operation| &operation.goal) else {
            return;
        };

        if let Some((found, context)) = other {
            if *key != found.key {
                return;
            }
            // The query is repeated after the current anti-entropy session.
            let is_early = self.is_early(found.states.iter());
            if is_early || self.join_states(now, &found, &context).is_err() {
                return;
            }

            // The peer gets what it lacks by the next anti-entropy session.
            let differs = !found.are_in(&self.bucket);
            if differs && let Some(peer) = self.peers.get_mut(&from) {
                peer.needs_sync = true;
            }
        }

        if let Some(operation) = self.pending.operations.get_mut(&read)
            && let QuorumGoal::Read { answered, .. } = &mut operation.goal
        {
            answered.insert(from);
            self.pending.stale = true;
        }
    }

    /// Returns `true` if the replica has the data of the reachable members, or has its own from disk.
    #[must_use]
    pub const fn is_loaded(&self) -> bool {
        !matches!(self.loading, LoadState::Waiting(_))
    }

    /// Returns `true` once, if the replica serves reads without the data of any other member.
    pub fn take_isolation(&mut self) -> bool {
        let is_isolated = self.loading == LoadState::Isolated;
        if is_isolated {
            self.loading = LoadState::Loaded;
        }
        is_isolated
    }

    /// Returns the time from which one member with data is enough, if that is still to come.
    fn load_deadline(&self, now: Instant) -> Option<Instant> {
        let LoadState::Waiting(until) = self.loading else { return None };
        until.filter(|until| *until > now)
    }

    /// Checks whether the replica is loaded by now.
    fn update_loading(&mut self, now: Instant) {
        let LoadState::Waiting(until) = &mut self.loading else { return };
        let until = *until.get_or_insert(now + ms(self.config.step_ms) * LOAD_WAIT_STEPS);

        let is_settled = |node: &u64| {
            self.peers.get(node).is_some_and(|peer| {
                peer.has_synced || peer.lacks_bucket || (!peer.active && peer.hellos >= HELLOS_MAX)
            })
        };
        let has_synced = || self.peers.values().any(|peer| peer.has_synced);
        let has_data = || self.bucket.context().replicas().any(|writer| writer.node != self.node);

        if self.knows_mesh && self.reachable.iter().all(is_settled) {
            let is_isolated = !has_synced() && self.known_members().any(|node| node != self.node);
            self.loading = if is_isolated { LoadState::Isolated } else { LoadState::Loaded };
        } else if now >= until && has_synced() && has_data() {
            self.loading = LoadState::Loaded;
        }
    }
}
