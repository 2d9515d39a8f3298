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
//! *collection*. It begins an [epoch], which is part of every message, so that no message from
//! before is accepted afterwards.
//!
//! The last incarnation of each member that has written stays in the context. So a member whose
//! files were restored from an earlier copy can be told which of its updates are known.

pub(crate) mod epoch;
mod rejoin;
pub(crate) mod stability;

use std::ops::Bound;
use std::sync::Arc;
use std::time::Instant;

use macula_core::replica::ReplicaId;
use macula_core::settings::ms;

use super::message::Message;
use super::replica::{Replica, Timer};
use crate::codec::count;
use crate::traits::Tidy;
use epoch::GcRound;
use stability::{Stability, SurveyReport, SurveyRound};

/// Number of keys per scan.
pub(super) const KEYS_MAX: usize = 512;

/// Pause between two scans, in milliseconds.
pub(super) const SCAN_PAUSE_MS: u64 = 5;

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
            || planted!(self.bug, super::ReplicationDefect::EarlyCollection);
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
        let collection = GcRound { before, by: count(others.len()) + 1, departed };
        if collection.epoch() <= before {
            // No later epoch exists.
            return;
        }

        self.collect(now, &collection);
        let message = Message::Collect { collection, ancestry: self.group.ancestry.clone() };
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
            self.stability.compacted = Some((compaction.members, compaction.surveyed));
        }
        self.push_all(now);
    }
}
