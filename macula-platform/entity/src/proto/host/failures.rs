//! Work that fails: its back-off, its name in reports, and the search for a handler that ends its process.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::ShardHost;
use super::activation::{Activation, HandledWork};
use super::messages::{ActivationId, KindReport, Output};
use crate::address::EntityAddress;
use crate::error::{EntityStoreError, shorten};
use crate::limits::millis;
use crate::rows::record::failures::{EntityWork, WorkFailure};

/// Shortest delay before another attempt, whatever the back-off of the kind is.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(10);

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
        let attempt = activation.record().failures.next_attempt(&work);
        let failure = self.failure(now, address, attempt, error);
        self.set_problem(now, address, failure.describe(&work));

        let record = activation.record_mut();
        record.failures.insert(work, failure);
        record.prune_failures();
    }

    /// Counts a failed commit against the work in it, and keeps all failures of the entity for its next activation.
    pub(super) fn fail_commit(
        &mut self,
        now: Instant,
        id: &ActivationId,
        error: &EntityStoreError,
    ) {
        let Some(activation) = self.activations.current(id) else { return };
        let mut failures = activation.record().failures.clone();

        let first =
            activation.committing.as_ref().and_then(|changes| changes.background.first().cloned());
        if let Some(HandledWork { work, attempt }) = first {
            let reason = format!("its commit has failed: {error}");
            let failure = self.failure(now, &id.address, attempt, reason);
            // A single commit with an unknown outcome is part of each failover.
            if attempt > 1 || matches!(error, EntityStoreError::Full(_)) {
                self.set_problem(now, &id.address, failure.describe(&work));
            }
            failures.insert(work, failure);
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
        let unstored = self.problems.take_unstored(address);
        activation.change_record(|record| {
            let has_crashed = record.failures.count_crashes(self.process, self.wall_ms(now));
            let worst = record.failures.failed().max_by_key(|(_, failure)| failure.crashes);
            if let Some((work, failure)) = worst {
                self.set_problem(now, address, failure.describe(work));
            }
            record.prune_failures();

            // Unstored failures are newer, and replace these.
            has_crashed && unstored.is_none()
        });
        if let Some(failures) = unstored {
            activation.restore_failures(failures);
        }

        // A message with a failure is probably still in the inbox.
        let is_message = |(work, _): &(EntityWork, _)| matches!(work, EntityWork::Message(_));
        if activation.record().failures.iter().any(is_message) {
            activation.inbox.note_unread();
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
        activation.change_record(|record| record.failures.cancel_starts(|_| false));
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
        let mut uncommitted = activation.uncommitted().flat_map(|changes| &changes.background);
        let has_uncommitted_retry = uncommitted.any(|handled| handled.attempt != 1);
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
        }));
    }

    /// Returns the failure of an attempt, with the time of the next one.
    fn failure(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        attempts: u32,
        error: String,
    ) -> WorkFailure {
        let backoff = self.kinds.settings(address.kind()).backoff;
        let delay = backoff.delay(attempts, &mut self.rng).min(backoff.max).max(RETRY_DELAY_MIN);
        let failed_ms = self.wall_ms(now);
        let retry_ms = failed_ms.saturating_add(millis(delay));
        WorkFailure { attempts, error, failed_ms, retry_ms, ..WorkFailure::default() }
    }
}
