//! Causal stability, and the garbage collection that it allows.
//!
//! The member with the smallest id asks all others what they have seen. Unreachable members are
//! included, so the survey waits for them unless they are evicted. First, each member must have
//! seen everything that the asking member had seen when the survey began. Second, the asking member
//! must have seen everything that they report. Then that data is *stable*: the author of every
//! update still in flight had seen it. All of them must have the same member table, or a member
//! that another one has admitted meanwhile might be missed. And all reachable nodes must have
//! reported whether they are members, or have ignored six requests.
//!
//! Then the keys are scanned for data that is no longer needed, which is removed by ordinary
//! changes. Departed replicas without live dots also leave the context, which no change can
//! express. For that, all members must report that they have no live dots of these replicas either.
//! They must also have seen all updates of these replicas, so that none can still arrive. This is a
//! *GC round*. It begins an [epoch], which is part of every message, so that no message from
//! before is accepted afterwards.
//!
//! The last incarnation of each member that has written stays in the context. So a member whose
//! files were restored from an earlier copy can be told which of its updates are known.
//!
//! # Members that missed GC rounds
//!
//! Each garbage collection begins an *epoch*, and messages of other epochs are ignored. A member
//! that missed one GC round is sent it, and applies it too. An evicted member that missed more
//! must resynchronize. It keeps only its own updates that no other member knew, and takes
//! everything else from the others. So it brings back nothing that was removed meanwhile.
//!
//! A node that enters an epoch, in one of these ways or as a new member, is sent the last
//! GC round. So each member can forward it to the next.
//!
//! A member that was *not* evicted cannot miss more than one GC round, because each GC round
//! waits for all members. The exception is a member whose files were restored from a backup. All
//! members had seen all data of such a copy. So the member retains what it has written since it was
//! restored, and what it has removed since. The same holds for an evicted node whose epoch had ended
//! before its eviction, so the record of an eviction has the epoch.
//!
//! A group that was never connected to this one has another *lineage*. Neither group ever had what
//! the other has forgotten, so both are merged as they are.

pub(crate) mod epoch;
pub(crate) mod stability;

use std::ops::Bound;
use std::sync::Arc;
use std::time::Instant;

use macula_core::replica::ReplicaId;
use macula_core::settings::ms;

use super::buffer::Buffer;
use super::consistency::LoadState;
use super::members::{ALL_BEFORE, known_of_member, was_member_after};
use super::message::Message;
use super::replica::{Replica, Timer};
use crate::bucket::Bucket;
use crate::codec::count;
use crate::context::DotSet;
use crate::dot::Dot;
use crate::traits::Tidy;
use epoch::{GcGeneration, GcRound, GroupAncestry};
use stability::{Stability, SurveyReport, SurveyRound};

/// Number of keys per scan.
pub(super) const KEYS_MAX: usize = 512;

/// Pause between two scans, in milliseconds.
pub(super) const SCAN_PAUSE_MS: u64 = 5;

/// Returns the data that a replica retains when it resynchronizes, given its updates that others
/// know. Also returns the updates of others that it has removed since its files were restored.
fn retained_part(bucket: &Bucket, node: u64, known: &DotSet) -> (Bucket, DotSet) {
    let has_marker =
        |replica: &ReplicaId| replica.node == node && known.last(*replica) == ALL_BEFORE;
    let Some(last) = known.replicas().find(has_marker) else {
        return (bucket.own_part(node, known), DotSet::default());
    };

    // A marker without updates names the incarnation in the member table. If these files know that one, it may have begun
    // after the restore, and then says nothing about the earlier ones.
    let has_known_update = known.contains(Dot { replica: last, counter: 1 });
    let is_in_files = last == bucket.replica() || bucket.context().last(last) > 0;
    let first_new = if is_in_files && !has_known_update { 0 } else { last.incarnation };

    // The present incarnation is a new one in any case, also if the clock was set back.
    let is_new =
        |replica: ReplicaId| replica.incarnation >= first_new || replica == bucket.replica();
    bucket.new_part(node, |dot| is_new(dot.replica) && !known.contains(dot))
}

impl Replica {
    /// Returns `true` if this member runs the surveys.
    fn runs_surveys(&self) -> bool {
        self.group.members.holders().next() == Some(self.node)
    }

    fn is_reachable(&self, node: u64) -> bool {
        node == self.node || self.reachable.contains(&node)
    }

    /// Returns `true` if this is the first reachable member. The first of all may be unreachable.
    pub(crate) fn is_first_reachable(&self) -> bool {
        self.group.members.holders().find(|node| self.is_reachable(*node)) == Some(self.node)
    }

    /// Returns `true` if this member evicts unreachable ones.
    fn runs_evictions(&self) -> bool {
        self.is_first_reachable() || self.known_members().any(|node| !self.is_reachable(node))
    }

    pub(crate) fn plan_survey(&mut self, now: Instant) {
        if !self.runs_surveys() {
            self.stability.round = None;
            self.stability.compaction = None;
            self.timers.clear(Timer::Compact);
        }

        if !self.runs_surveys() && !self.runs_evictions() {
            self.timers.clear(Timer::Survey);
        } else if self.timers.get(Timer::Survey).is_none() {
            self.timers.set(Timer::Survey, now + ms(self.config.collect_ms));
        }
    }

    /// Schedules the next survey soon. Otherwise a node that restarts often would never run one.
    pub(crate) fn survey_soon(&mut self, now: Instant) {
        let soon = now + ms(self.config.step_ms);
        if self.timers.get(Timer::Survey).is_none_or(|at| at > soon) && self.runs_surveys() {
            self.timers.set(Timer::Survey, soon);
        }
    }

    /// Discards what is known about stability.
    fn forget_stability(&mut self) {
        self.stability = Stability { rounds: self.stability.rounds, ..Stability::default() };
        self.timers.clear(Timer::Compact);
    }

    /// Evicts members that are away for too long, and begins or continues a survey.
    pub(crate) fn survey(&mut self, now: Instant) {
        let interval = ms(self.config.collect_ms);
        if self.runs_evictions() {
            self.evict_unreachable(now);
        }
        if !self.runs_surveys() {
            return self.plan_survey(now);
        }

        let members = self.group.members.hash();
        let round = self.stability.round.as_ref();
        let is_current =
            round.is_some_and(|round| round.members == members && now < round.began + interval);
        if !is_current {
            self.begin_survey(now, members);
        }
        let Some(round) = &self.stability.round else {
            return self.timers.set(Timer::Survey, now + interval);
        };

        let departed = round.departed.clone();
        let missing = self.missing_reports();
        let all_reachable = missing.iter().all(|member| self.reachable.contains(member));
        let wait = if all_reachable { ms(self.config.step_ms) } else { interval };
        self.timers.set(Timer::Survey, now + wait);

        // The survey has no result while a member is unreachable.
        if all_reachable {
            let round = self.stability.rounds;
            for member in missing {
                self.send(member, &Message::Survey { round, members, departed: departed.clone() });
            }
        }
        self.conclude_survey(now);
    }

    /// Begins a survey, unless nothing has changed since the last one.
    fn begin_survey(&mut self, now: Instant, members: u64) {
        let own = self.bucket.context();
        let last = self.stability.compacted.as_ref();
        let is_unchanged = last.is_some_and(|(table, stable)| *table == members && stable == own);
        if is_unchanged {
            self.stability.round = None;
        } else {
            self.stability.round = Some(SurveyRound::new(now, &self.bucket, &self.group.members));
            self.stability.rounds += 1;
        }
    }

    /// Returns the members that have not reported yet that they have seen everything.
    fn missing_reports(&self) -> Vec<u64> {
        let Some(round) = &self.stability.round else { return Vec::new() };
        let others = self.group.members.holders().filter(|node| *node != self.node);
        others.filter(|node| !round.has_seen_all(*node)).collect()
    }

    /// Handles a survey of another member.
    pub(crate) fn on_survey(
        &mut self,
        now: Instant,
        from: u64,
        round: u64,
        theirs: u64,
        departed: &[ReplicaId],
    ) {
        let members = self.group.members.hash();
        if members != theirs {
            self.send_members(now, from);
        }

        let context = self.bucket.context().clone();
        let live = self.bucket.live_of(departed);
        self.send(from, &Message::Report { round, members, context, live });
    }

    /// Handles the response to a survey.
    pub(crate) fn on_report(
        &mut self,
        now: Instant,
        from: u64,
        number: u64,
        members: u64,
        report: SurveyReport,
    ) {
        if members != self.group.members.hash() {
            return self.send_members(now, from);
        }

        if let Some(round) = &mut self.stability.round
            && round.members == members
            && number == self.stability.rounds
        {
            round.add(from, report);
            self.conclude_survey(now);
        }
    }

    /// Returns the sender of each report in the current survey, and the number of its spans and replicas.
    pub(super) fn report_spans(&self) -> impl Iterator<Item = (u64, usize)> {
        let reports = self.stability.round.iter().flat_map(|round| &round.reports);
        reports.map(|(from, report)| (*from, report.context.spans_len() + report.live.len()))
    }

    /// Drops the report of a member, which is then asked again.
    pub(super) fn drop_report(&mut self, member: u64) {
        if let Some(round) = &mut self.stability.round {
            round.reports.remove(&member);
        }
    }

    /// Collects garbage as far as the reports allow, if all are there.
    fn conclude_survey(&mut self, now: Instant) {
        // A possible member that has not reported yet may have data that this group is about to
        // forget.
        let is_complete = self.missing_reports().is_empty() && self.possible_members() == 0
            || planted!(self.bug, super::ReplicationDefect::EarlyGcRound);
        let members = self.group.members.hash();
        let round = self.stability.round.take_if(|round| {
            is_complete && round.members == members && round.is_covered_by(self.bucket.context())
        });
        let Some(round) = round else { return };
        self.timers.set(Timer::Survey, now + ms(self.config.collect_ms));

        let departed = round.collectable();
        if departed.is_empty() {
            self.stability.compaction = Some(round.into_compaction(&self.group.members));
            return self.compact(now);
        }

        let others = self.group.members.holders().filter(|member| *member != self.node);
        let others: Vec<u64> = others.collect();
        let before = self.group.epoch;
        let gc_round = GcRound { before, by: count(others.len()) + 1, departed };
        if gc_round.epoch() <= before {
            // No later epoch exists.
            return;
        }

        self.collect(now, &gc_round);
        let message = Message::Collect { gc_round, ancestry: self.group.ancestry.clone() };
        others.into_iter().for_each(|member| self.send(member, &message));
    }

    /// Scans some keys for data that is no longer needed.
    pub(crate) fn compact(&mut self, now: Instant) {
        let Some(mut compaction) = self.stability.compaction.take() else { return };
        if compaction.members != self.group.members.hash() {
            // The member table has changed, so the contexts of all members are no longer known.
            return;
        }

        let from = compaction.after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let keys: Vec<Arc<str>> = self.bucket.keys(from).take(KEYS_MAX).cloned().collect();
        let wall = self.wall(now);
        for key in &keys {
            let tidy = Tidy { stable: &compaction.stable, departed: &compaction.departed };
            for change in self.bucket.tidy(key, &tidy, wall) {
                self.record_compaction(Arc::new(change));
            }
        }

        compaction.after = keys.last().cloned();
        if keys.len() == KEYS_MAX {
            self.stability.compaction = Some(compaction);
            self.timers.set(Timer::Compact, now + ms(SCAN_PAUSE_MS));
        } else if compaction.is_settled {
            // The scan is complete, and no replica waits for its GC round. So `begin_survey` can
            // skip surveys until the member table or the context changes.
            self.stability.compacted = Some((compaction.members, compaction.surveyed));
        }
        self.push_all(now);
    }

    /// Returns `true` if a node of a group has missed more than the last GC round of this group, or
    /// has collected different replicas.
    pub(crate) fn has_missed_too_much(
        &self,
        epoch: GcGeneration,
        ancestry: &GroupAncestry,
    ) -> bool {
        let group = &self.group;
        group.ancestry.is_too_old(group.epoch, group.gc_round.before, epoch, ancestry)
    }

    /// Records that the states of this epoch are still missing. The other members may be gone, so
    /// this ends after a timeout.
    fn catch_up(&mut self, now: Instant) {
        self.catches_up_until = Some(now + ms(self.config.collect_ms));
    }

    /// Sends a node that is in an earlier epoch what it has missed.
    pub(crate) fn send_epoch(&mut self, to: u64, epoch: GcGeneration, theirs: &GroupAncestry) {
        let gc_round = self.group.gc_round.clone();
        let ancestry = self.group.ancestry.clone();
        if !self.has_missed_too_much(epoch, theirs) {
            return self.send(to, &Message::Collect { gc_round, ancestry });
        }

        let now = self.wall_clock.map(|(now, _)| now);
        let is_catching_up =
            self.catches_up_until.is_some_and(|until| now.is_none_or(|now| now < until));
        if is_catching_up {
            // Other members know which updates of the peer are known. A replica that is still
            // catching up does not.
            return;
        }

        let known = self.known_updates(to, epoch);
        self.send(to, &Message::Resync { gc_round, known, ancestry });
    }

    /// Returns the known updates of a node that is in an earlier epoch; `None` if the node is not in the member table.
    fn known_updates(&self, node: u64, epoch: GcGeneration) -> Option<DotSet> {
        let context = self.bucket.context();
        let incarnation = self.group.members.entry(node)?.incarnation().unwrap_or(0);
        let current = ReplicaId { node, incarnation };
        let Some(evicted) = self.group.members.known_of(node) else {
            return Some(known_of_member(context, current));
        };

        let mut known = context.of_node(node);
        known.join(evicted);
        if was_member_after(evicted, epoch.number()) {
            // The GC round that has ended the node's epoch waited for all its updates. The record lacks those that were collected.
            return Some(known_of_member(&known, current));
        }
        Some(known)
    }

    /// Handles a GC round that another member reports.
    pub(crate) fn on_collect(
        &mut self,
        now: Instant,
        from: u64,
        gc_round: &GcRound,
        ancestry: &GroupAncestry,
    ) {
        let is_other_group = !self.group.ancestry.shares(ancestry);
        let is_next = gc_round.before == self.group.epoch;
        if gc_round.epoch() > self.group.epoch && (is_next || is_other_group) {
            // This member leaves its group for the other one. The remaining members of its group
            // have missed nothing there, except those that had missed something before.
            if is_other_group {
                self.catch_up(now);
                self.group.ancestry.cross(self.group.epoch, gc_round.epoch(), ancestry);
            }
            self.collect(now, gc_round);
            self.join_ancestry(ancestry);
            self.greet(now, from, true);
        }
    }

    /// Forgets the collected replicas, and enters the next epoch.
    fn collect(&mut self, now: Instant, gc_round: &GcRound) {
        let changed = self.bucket.forget(&gc_round.departed);
        let replicas: Vec<ReplicaId> =
            gc_round.departed.iter().map(|(replica, _)| *replica).collect();
        self.buffer.forget(&replicas);

        self.group.epoch = gc_round.epoch();
        self.group.gc_round = gc_round.clone();
        if replicas.contains(&self.bucket.replica()) {
            self.begin_incarnation(now);
        }

        self.journal.rewrite(Some(changed));
        self.discard_previous_epoch(now);
    }

    /// Discards surveys, sessions and deferred changes of the previous epoch.
    fn discard_previous_epoch(&mut self, now: Instant) {
        self.journal.group_changed();
        self.forget_stability();
        self.deferred.clear();
        self.end_sessions(now);
        self.pending.stale = true;
    }

    /// Writes as a new incarnation from now on.
    pub(crate) fn begin_incarnation(&mut self, now: Instant) {
        self.group.incarnation = self.wall_ms(now).max(self.group.incarnation.saturating_add(1));
        let replica = ReplicaId { node: self.node, incarnation: self.group.incarnation };
        self.bucket.write_as(replica, 0, u64::MAX);
        self.on_members_changed(now);
    }

    /// Repeats the removals that were made here since the files were restored, now that the states
    /// of the other members are here.
    pub(crate) fn repeat_removals(&mut self, now: Instant) {
        let removed = std::mem::take(&mut self.group.removed);
        if removed.is_empty() {
            return;
        }

        self.journal.group_changed();
        for change in self.bucket.remove_updates(&removed).unwrap_or_default() {
            self.record_local_change(Arc::new(change));
        }
        self.push_all(now);
    }

    /// Enters the epoch of another member, after missing too much. Keeps only the local updates that
    /// are not in `known`.
    pub(crate) fn resync(
        &mut self,
        now: Instant,
        gc_round: GcRound,
        known: Option<&DotSet>,
        ancestry: &GroupAncestry,
    ) {
        let group = &self.group;
        if !ancestry.is_too_old(gc_round.epoch(), gc_round.before, group.epoch, &group.ancestry) {
            return;
        }

        // Without `known`, each update that another member may have had counts as known, so that no
        // removed one comes back.
        let mut all = self.bucket.context().clone();
        if known.is_none() {
            // The others have dropped the entry of this node, and maybe those of further members.
            self.unconfirm_members(|_| true);
            if self.stats.compared == 0 {
                // No member has the writes since the start.
                all.forget(self.bucket.replica());
            }
        }

        (self.bucket, self.group.removed) =
            retained_part(&self.bucket, self.node, known.unwrap_or(&all));
        self.stats.resyncs += 1;
        self.loading = LoadState::Waiting(None);
        self.catch_up(now);

        self.group.epoch = gc_round.epoch();
        self.group.ancestry.clone_from(ancestry);
        self.group.gc_round = gc_round;
        self.begin_incarnation(now);

        // The remaining changes are sent by anti-entropy.
        self.buffer = Buffer::after(self.buffer.last());
        self.journal.rewrite(None);
        self.discard_previous_epoch(now);

        for peer in self.peers.values_mut() {
            peer.active = false;
            peer.needs_sync = true;
            peer.has_synced = false;
        }
        let peers: Vec<u64> = self.peers.keys().copied().collect();
        peers.into_iter().for_each(|node| self.mark_unresponsive(now, node));
    }
}
