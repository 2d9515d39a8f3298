//! Failed attempts: work that fails backs off, and is named in reports.
//!
//! The recorded attempts also reveal a handler that ends or blocks its process.
//!
//! *Work* is a message, a reminder, or all calls with one request name. Each start of its handler is a *run*. A run uses an
//! *attempt*, the number that the handler sees, unless it is *excused* because the cause was outside of the work. A *problem* is
//! the failure with which reports name an entity. The *upkeep* is the work on an entity's rows that needs several commits.
//!
//! A stored *start* names the process that runs the work. If that process is missing from the hosts, the start counts as a *crash*,
//! until the process returns. Work with crashes is a *suspect*, of which only a few run at a time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::ShardHost;
use super::activation::Activation;
use super::entity_commits::HandledWork;
use super::messages::{ActivationId, KindReport, Output};
use super::processes::KindProcesses;
use crate::address::EntityAddress;
use crate::error::{EntityStoreError, shorten};
use crate::limits::millis;
use crate::rows::record::failures::{
    AttemptProcess, EntityWork, LiveProcesses, RunNumber, WorkFailure,
};

/// Shortest delay before another attempt, whatever the back-off of the kind is.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(10);

/// Number of excused runs after which each stored failure counts. A handler may cause the disturbances itself.
const EXCUSES_MAX: u32 = 16;

impl ShardHost {
    /// Records a failed attempt of a message or a reminder.
    pub(super) fn fail_background(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
        work: EntityWork,
        error: String,
    ) {
        let number = activation.record().failures.next_run(&work);
        let failure = self.failure(now, address, number, error);
        self.set_problem(now, address, failure.describe(&work));

        let record = activation.draft.record_mut();
        record.failures.insert(work, failure);
        record.prune_failures();
    }

    /// Gives a failed handler its attempt back, if the host has seen an outage or a pause since the handler began.
    pub(super) fn charge_failure(
        &mut self,
        address: &EntityAddress,
        activation: &mut Activation,
        work: EntityWork,
        began: Instant,
    ) {
        let excused = activation.record().failures.get(&work).map_or(0, |last| last.excused);
        let cause = match self.last_disturbance {
            Some(last) if last.seen_at > began && excused < EXCUSES_MAX => last.cause,
            // The commit of the failure may still show an outage.
            _ => return activation.commits.note_failed(work),
        };

        activation.draft.record_mut().failures.excuse(&work);
        let attempt = activation.record().failures.next_attempt(&work);
        let note =
            format!("attempt {attempt} of {work} has failed while {cause}, and does not count");
        self.outputs.push_back(Output::Interrupted(address.clone(), note));
    }

    /// Delays the work in a failed commit, and keeps all failures of the entity for its next activation.
    pub(super) fn fail_commit(
        &mut self,
        now: Instant,
        id: &ActivationId,
        error: &EntityStoreError,
    ) {
        // The activation may have ended during its commit.
        let Some(activation) = self.activations.current(id) else { return };
        let Some(commit) = activation.commits.sealed() else {
            debug_assert!(false, "a commit of {} has failed, and was not sealed", id.address);
            return;
        };
        let mut failures = activation.record().failures.clone();

        // Only a full store refuses a commit for its content. All other errors use no attempt.
        let is_full = matches!(error, EntityStoreError::Full(_));
        if !is_full {
            // These handlers have failed just before the store did, perhaps for the same cause.
            for work in activation.commits.uncommitted_failures() {
                failures.excuse(work);
            }
        }

        // The next activation then gives the upkeep smaller commits, which may fit.
        if is_full && commit.sealed.changes.upkeep_rows() > 0 {
            self.problems.note_refused_upkeep(now, &id.address);
        }

        // These successes are not known to be stored, so the work may run again. The error names no culprit, so only the first work
        // backs off. If that is a message, the later messages wait behind it.
        if let Some(HandledWork { work, number }) = commit.handled().first().cloned() {
            let reason = format!("its commit has failed: {error}");
            let failure = self.failure(now, &id.address, number, reason);
            // A single commit with an unknown outcome is part of each failover.
            if number.run > 1 || is_full {
                self.set_problem(now, &id.address, failure.describe(&work));
            }
            // The failure gives the work its back-off, also if the run is excused.
            failures.insert(work.clone(), failure);
            if !is_full {
                failures.excuse(&work);
            }
        }

        self.problems.keep_unstored(now, &id.address, failures);
    }

    /// Completes the failures of an entity that was just read.
    pub(super) fn load_failures(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
    ) {
        // Unstored failures are newer, and replace those in the record.
        let unstored = self.problems.take_unstored(address);
        let has_stored_failure = activation.record().failures.has_failed();
        let failures = unstored.unwrap_or_else(|| activation.record().failures.clone());
        activation.draft.restore_failures(failures);

        self.review_crashes(now, address, activation);
        if has_stored_failure && let Some(reason) = activation.record().failures.describe_worst() {
            self.set_problem(now, address, reason);
        }

        // A message with a failure is probably still in the inbox.
        let is_message = |(work, _): &(EntityWork, _)| matches!(work, EntityWork::Message(_));
        if activation.record().failures.iter().any(is_message) {
            activation.inbox.note_unread();
        }
    }

    pub(super) fn own_process(&self, address: &EntityAddress) -> AttemptProcess {
        self.processes.process_for(address, self.process)
    }

    pub(super) fn set_processes(&mut self, now: Instant, processes: KindProcesses) {
        if self.processes == processes {
            return;
        }
        self.processes = processes;
        for address in std::mem::take(&mut self.awaiting_hosts) {
            self.change(now, &address, |host, activation| {
                host.review_crashes(now, &address, activation);
            });
        }
    }

    /// Corrects the crashes of an entity by the processes that run, and logs each change.
    fn review_crashes(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
    ) {
        if activation.record().failures.is_empty() {
            return;
        }

        let mut failures = activation.record().failures.clone();
        let wall_ms = self.wall_ms(now);
        let review = if planted!(self.bug, crate::bug::EntityDefect::CountsInterruptions) {
            // Each node seems to have a new process.
            let nodes = failures.iter().filter_map(|(_, failure)| failure.started_on);
            let restarted: LiveProcesses = nodes.map(|node| (!node, node)).collect();
            failures.review(self.process, &restarted, wall_ms)
        } else {
            failures.review(
                self.own_process(address).id,
                &self.processes.live_for(address),
                wall_ms,
            )
        };
        // A missing process may return, so `set_processes` reviews the entity again.
        if failures.has_missing_hosts() {
            self.awaiting_hosts.insert(address.clone());
        }
        if review.has_changed {
            activation.draft.record_mut().failures = failures;
        }
        if review.notes.is_empty() {
            return;
        }

        // The notes are in the log, so the problem needs no line of its own.
        if let Some(reason) = activation.record().failures.describe_worst() {
            self.problems.insert(now, address, &reason);
        }
        self.clear_problem(address, activation);
        for note in review.notes {
            self.outputs.push_back(Output::Interrupted(address.clone(), note));
        }
    }

    /// Removes the starts of calls that have ended, and frees the entity's place among the suspects if it needs none.
    pub(super) fn cancel_call_starts(
        &mut self,
        address: &EntityAddress,
        activation: &mut Activation,
    ) {
        activation.cancel_call_starts();

        let mut failures = activation.record().failures.iter();
        let runs_suspect =
            failures.any(|(_, failure)| failure.crashes > 0 && failure.started_by.is_some());
        if !runs_suspect {
            self.suspects.release(address);
        }
    }

    /// Removes all starts of an entity whose shard moves, because the next owner would count them as crashes.
    pub(super) fn cancel_all_starts(
        &mut self,
        address: &EntityAddress,
        activation: &mut Activation,
    ) {
        activation.draft.change_record(|record| record.failures.cancel_starts(|_| false));
        self.suspects.release(address);
    }

    /// Names an entity as failing. Only its first failure is logged.
    pub(super) fn set_problem(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        mut reason: String,
    ) {
        shorten(&mut reason);
        if self.problems.insert(now, address, &reason) {
            self.outputs.push_back(Output::Problem(address.clone(), reason));
        }
    }

    /// Stops naming an entity, unless work of it still fails or waits for its commit.
    pub(super) fn clear_problem(&mut self, address: &EntityAddress, activation: &Activation) {
        let mut uncommitted = activation.commits.uncommitted_successes();
        let has_uncommitted_retry = uncommitted.any(|handled| handled.number.run != 1);
        if !activation.record().failures.has_failed() && !has_uncommitted_retry {
            self.problems.remove(address);
        }
    }

    pub(super) fn report(&mut self, now: Instant, kind: &Arc<str>) {
        self.problems.prune(now, |address| {
            self.activations
                .get(address)
                .is_some_and(|activation| activation.record().failures.has_failed())
        });

        self.outputs.push_back(Output::Report(KindReport {
            kind: Arc::clone(kind),
            active: self.kinds.active(kind),
            shards: self.shards.ids().filter(|shard| shard.kind == *kind).count(),
            problems: self.problems.of_kind(kind),
            nearly_full: self.large_states.of_kind(kind),
        }));
    }

    /// Returns the failure of an attempt, with the time of the next one.
    fn failure(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        number: RunNumber,
        error: String,
    ) -> WorkFailure {
        let attempts = number.run;
        let excused = number.run.saturating_sub(number.attempt);
        let backoff = self.kinds.settings(address.kind()).backoff;
        let delay = backoff.delay(attempts, &mut self.rng).min(backoff.max).max(RETRY_DELAY_MIN);
        let failed_ms = self.wall_ms(now);
        let retry_ms = failed_ms.saturating_add(millis(delay));
        WorkFailure { attempts, excused, error, failed_ms, retry_ms, ..WorkFailure::default() }
    }
}
