//! State of a queue's entity, which is a stored format. The counts and cursors in it make a scan of the rows unnecessary.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use macula_core::identity::NodeId;
use macula_core::supervision::Backoff;
use macula_platform_entity::{EntityAddress, Error, SenderKinds};
use serde::{Deserialize, Serialize};

use crate::encoding::encoded_as_tuple;
use crate::index::JobIndex;
use crate::limits::{RUNNING_MAX, UNCHECKED_SILENCE_S};
use crate::options::OPTIONS;
use crate::priority::OvertakenCounts;
use crate::rows::{JobEntry, LastPull, UnknownFields, decode, is_default, job_id};
use crate::status::{JobState, QueueStatus, ScheduleStatus};
use crate::waits::{RetryCount, StallSearch};

/// Number of parts of a rate's period whose starts are counted together.
const RATE_STEPS: u64 = 32;

/// Options that apply to the whole cluster.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct QueueOptions {
    pub(crate) attempts_max: u32,
    pub(crate) backoff_ms: AttemptDelays,
    pub(crate) jitter: f64,
    pub(crate) running_max: usize,
    pub(crate) per_key_max: usize,
    pub(crate) rate_max: Option<StartRate>,
    pub(crate) bytes_max: u64,
    pub(crate) once_ttl_ms: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) result_ttl_ms: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) dead_ttl_ms: Option<u64>,
}

impl Default for QueueOptions {
    fn default() -> Self {
        Self {
            attempts_max: 20,
            backoff_ms: AttemptDelays { initial: 1_000, max: 3_600_000 },
            jitter: 0.2,
            running_max: RUNNING_MAX,
            per_key_max: 1,
            rate_max: None,
            bytes_max: 256 << 20,
            once_ttl_ms: 600_000,
            result_ttl_ms: 0,
            dead_ttl_ms: None,
        }
    }
}

impl QueueOptions {
    pub(crate) fn backoff(&self) -> Backoff {
        let initial = Duration::from_millis(self.backoff_ms.initial);
        let max = Duration::from_millis(self.backoff_ms.max);
        Backoff { jitter: self.jitter, ..Backoff::exponential(initial, max) }
    }
}

/// Declaration from which an option has its value.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct QueueOptionSource {
    pub(crate) node: Option<String>,
    pub(crate) set_ms: u64,
}

/// First and longest delay between the attempts of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AttemptDelays {
    pub(crate) initial: u64,
    pub(crate) max: u64,
}
encoded_as_tuple!(AttemptDelays: initial, max);

/// Number of attempts that may start within a period.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StartRate {
    pub(crate) count: usize,
    pub(crate) period_ms: u64,
}
encoded_as_tuple!(StartRate: count, period_ms);

impl StartRate {
    const UNLIMITED: Self = Self { count: usize::MAX, period_ms: 0 };

    /// Returns the time until which a start counts. That time is rounded up, so that the record has few different ones.
    fn counts_until_ms(self, now_ms: u64) -> u64 {
        let step_ms = (self.period_ms / RATE_STEPS).max(1);
        (now_ms - now_ms % step_ms + step_ms).saturating_add(self.period_ms)
    }
}

/// Starts that count against the rate until the same time.
#[derive(Debug)]
pub(crate) struct CountedStarts {
    pub(crate) until_ms: u64,
    count: usize,
}
encoded_as_tuple!(CountedStarts: until_ms, count);

/// Time for which no node has repeated an option or a schedule.
#[derive(Debug)]
pub(crate) struct UnconfirmedTime {
    pub(crate) sum_ms: u64,
    /// Time at which an owner has last added to the sum.
    pub(crate) counted_ms: u64,
}
encoded_as_tuple!(UnconfirmedTime: sum_ms, counted_ms);

/// Right of a worker to one attempt. Claims are ordered by their rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct JobClaim {
    /// Number of the ready row.
    pub(crate) row: u64,
    /// Number of the job.
    pub(crate) job: u64,
    /// Number of the worker's pull that got the claim.
    pub(crate) serial: u64,
}
encoded_as_tuple!(JobClaim: row, job, serial);

/// Worker that has claims.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct WorkerEntry {
    /// Number of its last request.
    pub(crate) serial: u64,
    pub(crate) lease_s: u64,
    /// Seconds that owners have counted since then. A count needs no common clock, and leaves out the time without an owner.
    pub(crate) silent_s: u64,
    pub(crate) claims: BTreeSet<JobClaim>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) node: Option<NodeId>,
    /// Times of the pulls that got these claims, by their serials.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) started_ms: BTreeMap<u64, u64>,
    /// Number of its claims whose results are [deferred](crate::deferred), as of its last pull. Those jobs no longer run.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) deferred: usize,
}

impl WorkerEntry {
    /// Notes the time of the last pull if it has got claims, and forgets the times of claims that have ended.
    pub(crate) fn note_starts(&mut self, now_ms: u64) {
        let serials: BTreeSet<_> = self.claims.iter().map(|claim| claim.serial).collect();
        self.started_ms.entry(self.serial).or_insert(now_ms);
        self.started_ms.retain(|serial, _| serials.contains(serial));
    }

    /// Returns true if further seconds count only while the worker has no lease at the voters.
    pub(crate) const fn is_overdue(&self) -> bool {
        self.silent_s >= UNCHECKED_SILENCE_S
    }

    /// Returns true if the lease has ended.
    pub(crate) const fn is_lost(&self) -> bool {
        self.silent_s > self.lease_s
    }
}

/// Worker whose claims the owner has taken back.
#[derive(Debug)]
pub(crate) struct LostWorker {
    pub(crate) pull: LastPull,
    pub(crate) has_returned: bool,
}
encoded_as_tuple!(LostWorker: pull, has_returned);

/// State whose jobs the record counts.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum CountedState {
    Known(JobState),
    /// State of a later release. Its jobs wait in the table with this name, which this release does not read.
    Unknown(String),
}

/// Deleted entities whose jobs the queue still has to remove.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct JobErasures {
    pub(crate) senders: BTreeMap<EntityAddress, SenderErasure>,
    pub(crate) prefixes: Vec<PrefixErasure>,
    /// Key at which the pass over the jobs goes on; `None` between two passes.
    pub(crate) cursor: Option<String>,
    /// True if the pass waits for the end of a cancelled attempt.
    pub(crate) waits_for_worker: bool,
}

impl JobErasures {
    pub(crate) fn is_empty(&self) -> bool {
        self.senders.is_empty() && self.prefixes.is_empty()
    }

    /// Returns the last deletion of a job's entity.
    pub(crate) fn of_entity(&self, job: &JobEntry) -> Option<SenderErasure> {
        self.matching(job.entity()?).max_by_key(|erasure| erasure.last_id)
    }

    /// Returns a deletion that has erased a job: one of the current pass, if there is any.
    pub(crate) fn of(&self, job: &JobEntry) -> Option<SenderErasure> {
        let erasures =
            self.matching(job.entity()?).filter(|erasure| job.order() <= erasure.last_id);
        erasures.max_by_key(|erasure| erasure.phase == ErasurePhase::InPass)
    }

    fn matching(&self, entity: &EntityAddress) -> impl Iterator<Item = SenderErasure> {
        let prefixes = self.prefixes.iter().filter(move |it| it.entities.contains(entity));
        prefixes.map(|it| it.erasure).chain(self.senders.get(entity).copied())
    }
}

/// Kinds whose entities may have jobs or results in a queue. The state of the queue has this, so backups have it too.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct QueueSenders {
    /// Version of the queue's rows that this describes. An owner of release 0.4.0 leaves it behind.
    pub(crate) version: u64,
    /// Key at which the pass that collects the kinds goes on; `None` if they are complete.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cursor: Option<String>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    kinds: BTreeSet<String>,
    /// Kinds of the entities that are outside of the queue's tenant.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    foreign_kinds: BTreeSet<String>,
}

impl QueueSenders {
    /// Notes that the queue with a name has a job of an entity.
    pub(crate) fn insert(&mut self, queue: &str, entity: &EntityAddress) {
        let is_foreign = SenderKinds::is_foreign(queue, entity);
        let kinds = if is_foreign { &mut self.foreign_kinds } else { &mut self.kinds };
        if !kinds.contains(entity.kind()) {
            kinds.insert(entity.kind().to_owned());
        }
    }

    /// Returns true if the queue is known to have no job of an entity.
    pub(crate) fn are_none(&self) -> bool {
        self.cursor.is_none() && self.kinds.is_empty() && self.foreign_kinds.is_empty()
    }

    /// Returns the kinds; `None` unless they are complete for this version of the queue's rows.
    pub(crate) fn into_kinds(self, version: u64) -> Option<SenderKinds> {
        if self.version != version || self.cursor.is_some() {
            return None;
        }
        Some(SenderKinds { own: self.kinds, foreign: self.foreign_kinds })
    }
}

/// Entities whose ids have a prefix.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ErasedEntities {
    pub(crate) prefix: String,
    /// Empty for all kinds.
    pub(crate) kinds: BTreeSet<String>,
}

impl ErasedEntities {
    fn contains(&self, entity: &EntityAddress) -> bool {
        entity.id().starts_with(&self.prefix)
            && (self.kinds.is_empty() || self.kinds.contains(entity.kind()))
    }
}

/// Deletion of a prefix, which gets no receipt.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PrefixErasure {
    pub(crate) entities: ErasedEntities,
    pub(crate) erasure: SenderErasure,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct SenderErasure {
    /// Number of the queue's last job before the deletion.
    pub(crate) last_id: u64,
    /// Stamp of the entity's request.
    pub(crate) stamp: u64,
    pub(crate) phase: ErasurePhase,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ErasurePhase {
    /// The deletion has come after the beginning of the last pass.
    Queued,
    InPass,
}

/// State of the results and of the expiry of dead letters. If a record lacks it, the owner derives it from the rows.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct JobRetention {
    /// Version of the rows after the last end of a job.
    pub(crate) last_end: u64,
    /// Lower bound of the keys of the results.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) next_result: Option<String>,
    /// Length of their rows, as far as those are indexed.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) results_len: u64,
    /// Key at which the sweep over the dead letters goes on; `None` between two sweeps.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) dead_cursor: Option<String>,
    /// Lower bound of the times of the dead letters that the sweep has passed.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) dead_since_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) dropped: Option<DroppedResults>,
}

/// Range of the numbers of the jobs whose results had no space. A list would need the space that the queue lacks.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct DroppedResults {
    pub(crate) first: u64,
    pub(crate) last: u64,
    /// Time at which the last of these results would have expired.
    pub(crate) until_ms: u64,
}

impl JobRetention {
    pub(crate) fn note_dropped(&mut self, job: u64, until_ms: u64, now_ms: u64) {
        self.dropped.take_if(|dropped| dropped.until_ms <= now_ms);
        let dropped =
            self.dropped.get_or_insert(DroppedResults { first: job, last: job, until_ms });
        dropped.first = dropped.first.min(job);
        dropped.last = dropped.last.max(job);
        dropped.until_ms = dropped.until_ms.max(until_ms);
    }

    pub(crate) fn may_have_dropped(&self, job: u64, now_ms: u64) -> bool {
        self.dropped.is_some_and(|it| now_ms < it.until_ms && (it.first..=it.last).contains(&job))
    }
}

/// Removal of a queue, whose options stay until running nodes could repeat them.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct QueueRemoval {
    pub(crate) until_ms: u64,
    /// Version of the rows at the removal, which a job changes; `None` after a declaration.
    pub(crate) version: Option<u64>,
}

/// Record of a queue. Times are milliseconds since the Unix epoch.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct QueueRecord {
    /// Number of the requests that have written rows. So equal records have equal rows.
    pub(crate) version: u64,
    pub(crate) options: QueueOptions,
    /// Part of the stored format that has no meaning. Without this field, each record would count as one with unknown fields.
    pub(crate) has_options: bool,
    /// Sources of the options that nodes have set, by their names.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) option_sources: BTreeMap<String, QueueOptionSource>,
    pub(crate) is_paused: bool,
    pub(crate) schedules: Vec<ScheduleStatus>,
    /// Options and schedules that no node repeats.
    pub(crate) unconfirmed: BTreeMap<String, UnconfirmedTime>,
    pub(crate) workers: BTreeMap<u64, WorkerEntry>,
    /// Time at which their silence was last counted.
    pub(crate) counted_ms: Option<u64>,
    /// Latest lost workers, oldest first.
    #[serde(skip_serializing_if = "VecDeque::is_empty")]
    pub(crate) lost_workers: VecDeque<LostWorker>,
    /// Number of the last job, which is at most about its time in microseconds. So a restored or new queue repeats no id.
    pub(crate) last_id: u64,
    /// Range of the numbers of the ready rows.
    pub(crate) first_row: u64,
    pub(crate) end_row: u64,
    #[serde(skip_serializing_if = "crate::rows::is_default")]
    pub(crate) overtaken: OvertakenCounts,
    /// Numbers of the jobs that may have a lower priority than a job behind them in their key.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) outranked: BTreeSet<u64>,
    /// Number of the rows that delayed jobs and dead letters join in a full store.
    pub(crate) shared_row: u64,
    /// Lower bounds of the keys in the tables that are ordered by time.
    pub(crate) next_delayed: Option<String>,
    pub(crate) next_expiry: Option<String>,
    /// Time at which the last mark of an early cancellation expires.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) marks_until_ms: u64,
    pub(crate) index: JobIndex,
    pub(crate) retention: JobRetention,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) senders: QueueSenders,
    /// Time of the entity's reminder.
    pub(crate) timer_ms: Option<u64>,
    /// Recent starts, oldest first.
    pub(crate) starts: VecDeque<CountedStarts>,
    /// Numbers of jobs. Those that run count as ready.
    pub(crate) counts: BTreeMap<CountedState, u64>,
    #[serde(default = "RetryCount::uncounted")]
    pub(crate) retries: RetryCount,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) stalls: Option<Box<StallSearch>>,
    pub(crate) done: u64,
    pub(crate) bytes: u64,
    pub(crate) ready_since_ms: Option<u64>,
    /// Value of [`QueueStatus::undecodable`].
    pub(crate) undecodable: Option<(u64, String)>,
    /// First rows that an owner could not decode. They stay in the store, and in the counts, until a rebuild.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) undecodable_rows: BTreeSet<String>,
    #[serde(skip_serializing_if = "JobErasures::is_empty")]
    pub(crate) erasures: JobErasures,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) removal: Option<QueueRemoval>,
    #[serde(skip)]
    pub(crate) unknown: UnknownFields,
}

impl QueueRecord {
    pub(crate) fn decode(state: &[u8]) -> Result<Self, Error> {
        let mut record: Self = decode("the record", state)?;
        record.unknown = UnknownFields::of(&record, state);
        Ok(record)
    }

    /// Returns true if the queue counts as absent, and its record only keeps its options.
    pub(crate) fn is_removed(&self) -> bool {
        self.removal.as_ref().is_some_and(|removal| removal.version == Some(self.version))
    }

    pub(crate) fn count_of(&self, state: JobState) -> u64 {
        self.counts.get(&CountedState::Known(state)).copied().unwrap_or(0)
    }

    /// Returns the rows that cannot be decoded, and the tables of unknown states that have jobs.
    pub(crate) fn unreadable_rows(&self) -> Vec<String> {
        let tables = self.counts.iter().filter_map(|(state, count)| match state {
            CountedState::Unknown(name) if *count > 0 => Some(format!("{name}/")),
            CountedState::Unknown(_) | CountedState::Known(_) => None,
        });
        tables.chain(self.undecodable_rows.iter().cloned()).collect()
    }

    pub(crate) fn count(&mut self, state: JobState, change: i64) {
        let count = self.counts.entry(CountedState::Known(state)).or_default();
        *count = count.saturating_add_signed(change);
    }

    /// Returns true if this ready row or a later one has a claim.
    pub(crate) fn has_claims_from(&self, row: u64) -> bool {
        self.workers.values().filter_map(|worker| worker.claims.last()).any(|last| last.row >= row)
    }

    /// Returns the claim to a job in a ready row, and its worker.
    pub(crate) fn claim_to(&self, row: u64, job: u64) -> Option<(JobClaim, &WorkerEntry)> {
        let claims = JobClaim { row, job, serial: 0 }..=JobClaim { row, job, serial: u64::MAX };
        self.workers
            .values()
            .find_map(|worker| Some((*worker.claims.range(claims.clone()).next()?, worker)))
    }

    /// Returns the first ready row with a claim, from this row on.
    pub(crate) fn next_claimed_row(&self, row: u64) -> Option<u64> {
        let from = JobClaim { row, job: 0, serial: 0 };
        let claims = self.workers.values().filter_map(|worker| worker.claims.range(from..).next());
        claims.map(|claim| claim.row).min()
    }

    /// Wakes the nodes that await jobs. The current request writes rows, so its commit has the next version.
    pub(crate) const fn note_end(&mut self) {
        self.retention.last_end = self.version + 1;
    }

    pub(crate) fn remove_idle_workers(&mut self) {
        self.workers.retain(|_, worker| !worker.claims.is_empty());

        // Otherwise the next request would need a commit just for this field.
        if self.workers.is_empty() {
            self.counted_ms = None;
        }
    }

    pub(crate) fn running(&self) -> usize {
        self.workers.values().map(|worker| worker.claims.len()).sum()
    }

    /// Returns the number of jobs that the limits of the cluster allow to start now.
    pub(crate) fn capacity(&mut self, now_ms: u64) -> usize {
        let rate = self.options.rate_max.unwrap_or(StartRate::UNLIMITED);

        // The clock may have been set back, or the period shortened. No earlier start counts for longer than a new one would.
        let latest_ms = rate.counts_until_ms(now_ms);
        for starts in &mut self.starts {
            starts.until_ms = starts.until_ms.min(latest_ms);
        }
        self.starts.retain(|starts| starts.until_ms > now_ms);

        let started = self.starts.iter().map(|starts| starts.count).sum();
        let by_rate = rate.count.saturating_sub(started);

        // Jobs with deferred results must not keep others from starting, because only those can free the space that they need.
        let claims = self.running();
        let deferred: usize =
            self.workers.values().map(|worker| worker.deferred.min(worker.claims.len())).sum();
        let by_option = self.options.running_max.saturating_sub(claims - deferred);
        let by_count = by_option.min(RUNNING_MAX.saturating_sub(claims));
        if self.is_paused { 0 } else { by_rate.min(by_count) }
    }

    /// Counts the start of a job against the rate.
    pub(crate) fn note_start(&mut self, now_ms: u64) {
        let Some(rate) = self.options.rate_max else { return };
        let until_ms = rate.counts_until_ms(now_ms);
        match self.starts.back_mut() {
            Some(last) if last.until_ms == until_ms => last.count += 1,
            _ => self.starts.push_back(CountedStarts { until_ms, count: 1 }),
        }
    }

    /// Takes back the start of a claim whose handler has not run, if that start still counts against the rate.
    pub(crate) fn forget_start(&mut self, worker: u64, claim: JobClaim) {
        let started_ms = self.workers.get(&worker).and_then(|it| it.started_ms.get(&claim.serial));
        let (Some(rate), Some(started_ms)) = (self.options.rate_max, started_ms) else { return };

        let until_ms = rate.counts_until_ms(*started_ms);
        if let Some(starts) = self.starts.iter_mut().find(|starts| starts.until_ms == until_ms) {
            starts.count = starts.count.saturating_sub(1);
        }
        self.starts.retain(|starts| starts.count > 0);
    }

    pub(crate) fn status(&self, name: String) -> QueueStatus {
        let count = |state| self.count_of(state);
        let running = self.running() as u64;
        let retrying = self.retries.among(count(JobState::Delayed));
        let longest = self.stalls.as_ref().and_then(|search| search.longest);
        QueueStatus {
            longest_blocked: longest.map(|wait| job_id(&name, wait.job)),
            blocked_since_ms: longest.map(|wait| wait.since_ms),
            name,
            is_paused: self.is_paused,
            ready: count(JobState::Ready).saturating_sub(running),
            running,
            delayed: count(JobState::Delayed),
            scheduled: retrying.map(|retrying| count(JobState::Delayed) - retrying),
            retrying,
            blocked: count(JobState::Blocked),
            dead: count(JobState::Dead),
            done: self.done,
            bytes: self.bytes,
            bytes_max: self.options.bytes_max,
            ready_since_ms: self.ready_since_ms,
            undecodable: self.undecodable.clone(),
            schedules: self.schedules.clone(),
            options: OPTIONS.iter().map(|option| option.status(self)).collect(),
            is_record_undecodable: false,
            undecodable_rows: self.unreadable_rows(),
        }
    }
}
