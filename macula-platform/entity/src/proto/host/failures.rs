//! Work that fails: its back-off, its name in reports, and the search for a handler that ends its process.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::ShardHost;
use super::activation::Activation;
use super::messages::{ActivationId, KindReport, Output};
use crate::address::EntityAddress;
use crate::error::{EntityStoreError, shorten};
use crate::limits::{RETRY_BACKOFF, millis};
use crate::record::failures::{EntityWork, WorkFailure};

/// Maximum number of failing entities that a node names.
const PROBLEMS_MAX: usize = 1_000;

/// Time after its last failure for which an entity is named.
pub(in crate::proto) const PROBLEM_TTL: Duration = Duration::from_secs(120);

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
        let attempt = activation.record.failures.next_attempt(&work);
        let failure = self.failure(now, address, attempt, error);
        self.set_problem(now, address, failure.describe(&work));
        activation.record.failures.insert(work, failure);
        activation.record.prune_failures();
        activation.pending.has_record = true;
    }

    /// Counts a failed commit against the work in it, and keeps all failures of the entity for its next activation.
    pub(super) fn fail_commit(
        &mut self,
        now: Instant,
        id: &ActivationId,
        error: &EntityStoreError,
    ) {
        let Some(activation) = self.current(id) else { return };
        let mut failures = activation.record.failures.clone();
        let first = activation.committing.as_ref().and_then(|it| it.background.first().cloned());
        if let Some((work, attempt)) = first {
            let reason = format!("its commit has failed: {error}");
            let failure = self.failure(now, &id.address, attempt, reason);
            // A single commit with an unknown outcome is part of each failover.
            if attempt > 1 || matches!(error, EntityStoreError::Full(_)) {
                self.set_problem(now, &id.address, failure.describe(&work));
            }
            failures.insert(work, failure);
        }
        if !failures.is_empty() && self.unstored.len() < self.config.entities_max {
            self.unstored.insert(id.address.clone(), (failures, now));
        }
    }

    /// Completes the failures of an entity that was just read.
    pub(super) fn load_failures(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
    ) {
        let record = &mut activation.record;
        let has_crashed = record.failures.count_crashes(self.process, self.wall_ms(now));
        if let Some((work, failure)) = record.failures.failed().max_by_key(|(_, it)| it.crashes) {
            self.set_problem(now, address, failure.describe(work));
        }
        match self.unstored.remove(address) {
            Some((failures, _)) => record.failures = failures,
            None => activation.pending.has_record |= has_crashed,
        }
        record.prune_failures();
        let is_message = |(work, _): &(EntityWork, _)| matches!(work, EntityWork::Message(_));
        activation.inbox.has_unread |= record.failures.iter().any(is_message);
    }

    /// Adds the start of work to the next commit, if the work `was_interrupted` or has crashed before.
    pub(super) fn record_start(
        &self,
        activation: &mut Activation,
        work: &EntityWork,
        was_interrupted: bool,
    ) {
        let failures = &mut activation.record.failures;
        if (was_interrupted || failures.crashes(work) > 0) && failures.start(work, self.process) {
            (activation.pending.has_record, activation.pending.has_start) = (true, true);
        }
    }

    /// Removes the starts that no crash would explain: those of calls that have ended, and all in a shard that moves.
    pub(super) fn cancel_starts(
        &mut self,
        address: &EntityAddress,
        activation: &mut Activation,
        is_closing: bool,
    ) {
        let mut failures = std::mem::take(&mut activation.record.failures);
        let next = activation.open_calls().next().map(|call| &call.attempt);
        let crashed: Vec<_> = failures.failed().map(|(work, _)| work.clone()).collect();
        let has_changed = failures.cancel_starts(|work| match work {
            _ if is_closing => false,
            EntityWork::Call(name) => next.is_some_and(|it| {
                it.message.name == *name && (it.is_retry || crashed.contains(work))
            }),
            EntityWork::Message(_) | EntityWork::Reminder { .. } => true,
        });
        if !failures.iter().any(|(_, it)| it.crashes > 0 && it.started_by.is_some()) {
            self.suspects.release(address);
        }
        activation.record.failures = failures;
        activation.pending.has_record |= has_changed;
    }

    pub(super) fn set_problem(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        mut reason: String,
    ) {
        shorten(&mut reason);
        if self.problems.len() < PROBLEMS_MAX || self.problems.contains_key(address) {
            let is_new = self.problems.insert(address.clone(), (reason.clone(), now)).is_none();
            self.outputs.extend(is_new.then(|| Output::Problem(address.clone(), reason)));
        }
    }

    /// Stops naming an entity, unless work of it still fails or waits for its commit.
    pub(super) fn clear_problem(&mut self, address: &EntityAddress, activation: &Activation) {
        if activation.record.failures.failed().next().is_none()
            && activation
                .uncommitted()
                .flat_map(|it| &it.background)
                .all(|(_, attempt)| *attempt == 1)
        {
            self.problems.remove(address);
        }
    }

    pub(super) fn report(&mut self, now: Instant, kind: &Arc<str>) {
        self.unstored.retain(|_, (_, at)| now < *at + PROBLEM_TTL);
        self.problems.retain(|address, (_, at)| {
            let failures = self.activations.get(address).map(|it| &it.record.failures);
            now < *at + PROBLEM_TTL || failures.is_some_and(|all| all.failed().next().is_some())
        });
        let of_kind = self.problems.iter().filter(|(address, _)| address.kind() == &**kind);
        self.outputs.push_back(Output::Report(KindReport {
            kind: Arc::clone(kind),
            active: self.kinds.get(kind).map_or(0, |kind| kind.active),
            shards: self.shards.keys().filter(|shard| shard.kind == *kind).count(),
            problems: of_kind
                .map(|(address, (reason, _))| (address.clone(), reason.clone()))
                .collect(),
        }));
    }

    fn failure(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        attempts: u32,
        error: String,
    ) -> WorkFailure {
        let backoff = self.kinds.get(address.kind()).map_or(RETRY_BACKOFF, |kind| kind.backoff);
        let delay = backoff.delay(attempts, &mut self.rng).min(backoff.max).max(RETRY_DELAY_MIN);
        let failed_ms = self.wall_ms(now);
        let retry_ms = failed_ms.saturating_add(millis(delay));
        WorkFailure { attempts, error, failed_ms, retry_ms, ..WorkFailure::default() }
    }
}
