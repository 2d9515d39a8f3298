//! Admission of new jobs: their ids, the size of the queue, and the keys against duplicates.
//!
//! A key of `once` makes later jobs duplicates until it expires, and one of `unique` does so while its job waits. A batch has a
//! *caller* if it is a call, and none if it is the message of an entity. A *wide* commit has more rows than usual. A *mark* is the
//! row of a cancellation that has arrived before its job. A *tick* is a due time of a schedule.

use std::collections::VecDeque;
use std::mem;

use macula_platform_entity::Error;

use super::follow_up::SetAside;
use super::lifecycle::admit;
use super::step::{OwnerStep, QueueRow, StepProgress, StepStop, TxnReader};
use super::txn::{QueueTxn, ROW_KEY_LEN, lower_to};
use super::uniqueness::{self, EarlierJobChange, JobSharing};
use super::{cancellation, early_cancels, lookup};
use crate::batch::{JobBatchSize, request_rows};
use crate::history::JobHistory;
use crate::limits::BATCH_LEN;
use crate::rows::{
    self, ENTITY_NUMBERS, JobDigest, JobEntry, JobFailures, JobOnceRow, decode, encode,
};
use crate::wire::{EnqueueRefusal, EnqueueReply, NewJob, SkippedJob};

/// Least time for which the key of a call is kept, in milliseconds. Clients of a gateway resend a call for two minutes.
const RESEND_TTL_MS: u64 = 180_000;

/// Number of new jobs for which the rows of their earlier jobs are read together. Each row may have a long job.
const PREFETCHED: usize = 128;

/// Batch of new jobs. Each step decides about one of them.
pub(super) struct EnqueueOperation {
    /// Rows of the keys of all jobs, which the first step reads together.
    key_rows: Vec<String>,
    undecided: VecDeque<NewJob>,
    /// Index of the first undecided job in the batch.
    index: usize,
    /// Bytes that the commit takes beside the jobs of the batch.
    spare_len: usize,
    has_caller: bool,
    reply: EnqueueReply,
}

/// Findings about the next job of a batch.
pub(super) struct AdmissionStep {
    admission: JobAdmission,
    /// Rows of the job's keys of `once` that stand for no job any more.
    expired_rows: Vec<String>,
}

/// Result of a tick that is due.
pub(super) enum TickOutcome {
    /// The queue has the job of the tick, or a waiting job that stands for it.
    Fired,
    /// The queue is full.
    Waits,
}

/// Decision about one job of a batch.
enum JobAdmission {
    New,
    /// The job has the key of `unique` of an earlier one, which this request cannot change. A further job does less harm than
    /// one that is late, so the job is added without that key.
    Unmerged,
    /// The job with this number has the same key of `once` or `unique`.
    Duplicate {
        earlier: u64,
        change: Option<Box<EarlierJobChange>>,
    },
    Refused(EnqueueRefusal),
    /// The job is a duplicate by `once`, and this commit has no space to take the earlier job from its entity.
    Postponed,
    /// The cancellation of the job has arrived before it.
    Cancelled,
}

impl EnqueueOperation {
    /// Checks that the batch fits into one commit, and numbers its jobs.
    pub(super) fn begin(
        txn: &QueueTxn,
        mut jobs: Vec<NewJob>,
        has_caller: bool,
    ) -> Result<Self, Error> {
        let mut key_rows = Vec::new();
        for new in &jobs {
            new.check()?;
            key_rows.extend(new.job.key.as_deref().map(rows::key_row));
            key_rows.extend(new.job.unique.as_deref().map(rows::unique));
            key_rows.extend(new.once_keys().map(rows::once));
        }

        // The last job does not count, so that a job of any valid length fits into a batch.
        let len: usize = jobs.iter().rev().skip(1).map(|new| new.job.encoded_len()).sum();
        let size = jobs.iter().fold(JobBatchSize::default(), JobBatchSize::with_job);
        if !size.rows_fit(txn.name(), txn.is_wide()) || len >= BATCH_LEN {
            let rows_max = request_rows(txn.is_wide());
            return Err(Error::Invalid(format!(
                "the batch has too many jobs: at most {rows_max} rows and {BATCH_LEN} bytes are allowed"
            )));
        }

        let first_id = next_id(txn);
        for (new, id) in jobs.iter_mut().zip(first_id..) {
            // The clock is rounded down, and a delay must not end early.
            new.begin_delay(txn.now_ms() + 1);
            // An entity numbers its jobs itself, in a range of their own, and may already have cancelled one by that id. Such an id
            // tells no order, so `arrival` gets the number of the queue. Deletions compare that number.
            if !has_caller && ENTITY_NUMBERS.contains(&new.job.id) {
                new.job.arrival = id;
                key_rows.extend(early_cancels::row_of(&txn.record, new.job.id));
            } else {
                new.job.id = id;
            }
            // A new job has the type of a stored one, so the producer could have set these fields. Only the owner may.
            new.job.is_cancelled = false;
            new.job.at_ms = new.job.due_ms.unwrap_or_else(|| txn.now_ms());
            new.job.failures = JobFailures::default();
            new.job.history = JobHistory::default();
            new.job.schedule = None;
            new.job.freed = None;
            new.job.result = None;
        }

        let last_len = jobs.last().map_or(0, |new| new.job.encoded_len());
        // A commit takes any one row, so a job that is sent alone is never postponed.
        let spare_len =
            if jobs.len() == 1 { usize::MAX } else { BATCH_LEN.saturating_sub(len + last_len) };
        let reply = EnqueueReply { first_id, ..EnqueueReply::default() };
        Ok(Self { key_rows, undecided: jobs.into(), index: 0, spare_len, has_caller, reply })
    }

    /// Carries out the decision about one job, and notes in the reply if the job is skipped.
    fn apply(
        &mut self,
        txn: &mut QueueTxn,
        mut new: NewJob,
        admission: JobAdmission,
    ) -> Result<(), Error> {
        if matches!(admission, JobAdmission::Unmerged) {
            new.job.unique = None;
        }

        let fits = fits(txn, &new.job, self.has_caller);
        match admission {
            JobAdmission::Duplicate { earlier, change } => {
                if let Some(change) = change {
                    self.spare_len -= change.further_len;
                    change.apply(txn);
                }
                self.reply
                    .skipped
                    .push(SkippedJob { index: self.index, duplicate_of: Some(earlier) });
            }
            JobAdmission::New | JobAdmission::Unmerged if fits => {
                txn.record.last_id = new.job.order();
                txn.record.index.has_numbered = true;
                remember(txn, &new);
                admit(txn, new.job);
            }
            JobAdmission::New | JobAdmission::Unmerged => {
                self.refuse(EnqueueRefusal::Full(txn.record.options.bytes_max));
            }
            // A refused message would delay all later ones. So the operator decides whether this job is a duplicate.
            JobAdmission::Refused(refusal) if fits && !self.has_caller => {
                let mut job = JobEntry { unique: None, ..new.job };
                job.note_error(&refusal.error(txn.name()).to_string());
                txn.record.last_id = job.order();
                txn.record.bytes += job.len() as u64;
                txn.follow_up(SetAside { job, delay_ms: None });
            }
            JobAdmission::Refused(refusal) => self.refuse(refusal),
            JobAdmission::Postponed => {
                self.reply.skipped.push(SkippedJob { index: self.index, duplicate_of: None });
            }
            JobAdmission::Cancelled => {
                txn.record.last_id = new.job.order();
                cancellation::end_on_arrival(txn, new.job)?;
            }
        }
        Ok(())
    }

    fn refuse(&mut self, refusal: EnqueueRefusal) {
        self.reply.skipped.push(SkippedJob { index: self.index, duplicate_of: None });
        self.reply.refusals.insert(self.index, refusal);
    }
}

impl OwnerStep for EnqueueOperation {
    /// `None` after the last job.
    type Read = Option<AdmissionStep>;
    type Reply = EnqueueReply;

    fn read(&self, txn: &TxnReader<'_>) -> Result<Self::Read, StepStop> {
        let Some(new) = self.undecided.front() else { return Ok(None) };
        if self.index == 0 {
            txn.prefetch(self.key_rows.iter().cloned())?;
            prefetch_digests(txn, &self.undecided)?;
        }
        if self.index.is_multiple_of(PREFETCHED) && !txn.record.senders.are_none() {
            prefetch_earlier_jobs(txn, &self.undecided)?;
        }

        let mut expired_rows = Vec::new();
        let admission = admission(txn, new, self.spare_len, &mut expired_rows)?;
        Ok(Some(AdmissionStep { admission, expired_rows }))
    }

    fn change(
        &mut self,
        txn: &mut QueueTxn,
        step: Self::Read,
    ) -> Result<StepProgress<EnqueueReply>, Error> {
        if let Some((new, step)) = self.undecided.pop_front().zip(step) {
            for row in step.expired_rows {
                txn.set_row(row, None);
            }
            self.apply(txn, new, step.admission)?;
            self.index += 1;
            return Ok(StepProgress::Continue);
        }

        // The reply to a message has no reader. After an error, the host delivers the message again.
        if !self.has_caller
            && let Some(refused) = self.reply.skipped.iter().find(|it| it.duplicate_of.is_none())
        {
            return Err(self.reply.error(txn.name(), refused.index));
        }
        Ok(StepProgress::Done(mem::take(&mut self.reply)))
    }
}

/// Adds the job of a schedule, whose key of `unique` is free.
pub(super) fn add_tick(txn: &mut QueueTxn, mut job: JobEntry) -> TickOutcome {
    job.id = id_by_clock(txn);
    if !fits(txn, &job, false) {
        return TickOutcome::Waits;
    }

    txn.record.last_id = job.id;
    if let Some(key) = &job.unique {
        txn.put(rows::unique(key), &job.id);
    }
    admit(txn, job);
    TickOutcome::Fired
}

/// Returns the number of the next job. Numbers without gaps share the pages of the index.
///
/// A record that was read from the store may be restored from a backup. So the first number after that comes from the clock.
fn next_id(txn: &QueueTxn) -> u64 {
    if txn.record.index.has_numbered { txn.record.last_id + 1 } else { id_by_clock(txn) }
}

fn id_by_clock(txn: &QueueTxn) -> u64 {
    let now_us = txn.now_ms().saturating_mul(1_000);
    now_us.max(txn.record.last_id + 1)
}

/// Returns true if the queue has space for a job. Jobs without a caller have a reserve, so that no caller can starve them.
fn fits(txn: &QueueTxn, job: &JobEntry, has_caller: bool) -> bool {
    let bytes_max = txn.record.options.bytes_max.saturating_mul(if has_caller { 1 } else { 2 });
    let is_empty = txn.record.bytes == 0;
    is_empty || txn.record.bytes + job.len() as u64 <= bytes_max
}

/// Reads the digests of the earlier jobs with the same keys of `once`, in one round trip.
fn prefetch_digests(txn: &TxnReader<'_>, jobs: &VecDeque<NewJob>) -> Result<(), StepStop> {
    let mut expiry_rows = Vec::new();
    for key in jobs.iter().filter(|new| new.digest.is_some()).filter_map(|new| new.once.as_ref()) {
        if let QueueRow::Found(JobOnceRow { until_ms, .. }) = txn.get(&rows::once(key), decode)? {
            expiry_rows.push(rows::expiry(until_ms, key));
        }
    }
    txn.prefetch(expiry_rows)
}

/// Reads the jobs that have the keys of `once` of the next new ones, in two round trips.
fn prefetch_earlier_jobs(txn: &TxnReader<'_>, jobs: &VecDeque<NewJob>) -> Result<(), StepStop> {
    let mut earlier = Vec::new();
    for key in jobs.iter().take(PREFETCHED).flat_map(NewJob::once_keys) {
        if let QueueRow::Found(JobOnceRow { job, .. }) = txn.get(&rows::once(key), decode)? {
            earlier.push(job);
        }
    }
    lookup::prefetch_jobs(txn, &earlier)
}

/// Compares a job with the stored keys against duplicates. Adds the rows of its expired keys of `once` to `expired_rows`.
fn admission(
    txn: &TxnReader<'_>,
    new: &NewJob,
    spare_len: usize,
    expired_rows: &mut Vec<String>,
) -> Result<JobAdmission, StepStop> {
    if new.requires_queue && (!txn.is_stored() || txn.record.is_removed()) {
        return Ok(JobAdmission::Refused(EnqueueRefusal::NoQueue));
    }

    if early_cancels::is_marked(txn, new.job.id)? {
        // The size of a batch leaves no space for reports and results. After this error, its messages are tried one by one.
        if txn.further_messages() > 0 {
            return Err(Error::Overloaded("a cancelled job needs its own commit".to_owned()).into());
        }
        return Ok(JobAdmission::Cancelled);
    }

    for key in new.once_keys() {
        let JobOnceRow { job: earlier, until_ms } = match txn.get(&rows::once(key), decode)? {
            QueueRow::Found(used) => used,
            QueueRow::Undecodable => {
                return Ok(JobAdmission::Refused(EnqueueRefusal::UndecodableKey));
            }
            QueueRow::Absent => continue,
        };

        let expiry_row = rows::expiry(until_ms, key);
        if until_ms > txn.now_ms()
            && let Some(admission) = repetition(txn, earlier, &expiry_row, new, spare_len)?
        {
            return Ok(admission);
        }
        expired_rows.extend([rows::once(key), expiry_row]);
    }

    let erasure = txn.record.erasures.of_entity(&new.job);
    let Some(key) = &new.job.unique else { return Ok(JobAdmission::New) };
    Ok(match txn.get(&rows::unique(key), decode::<u64>)? {
        // The earlier job is from before the deletion of this entity, and may never run.
        QueueRow::Found(earlier) if erasure.is_some_and(|it| earlier <= it.last_id) => {
            JobAdmission::New
        }
        QueueRow::Found(earlier) => match uniqueness::merge(txn, earlier, &new.job, spare_len)? {
            JobSharing::Shared(change) => JobAdmission::Duplicate { earlier, change },
            JobSharing::Erased | JobSharing::Unindexed | JobSharing::NoSpace => {
                JobAdmission::Unmerged
            }
        },
        QueueRow::Undecodable => JobAdmission::Refused(EnqueueRefusal::UndecodableKey),
        QueueRow::Absent => JobAdmission::New,
    })
}

/// Decides about a job whose key of `once` is taken. Returns `None` if a deletion removes the earlier job, and so frees the key.
fn repetition(
    txn: &TxnReader<'_>,
    earlier: u64,
    expiry_row: &str,
    new: &NewJob,
    spare_len: usize,
) -> Result<Option<JobAdmission>, StepStop> {
    if let Some(refusal) = conflict(txn, expiry_row, new.digest)? {
        return Ok(Some(JobAdmission::Refused(refusal)));
    }

    match uniqueness::share(txn, earlier, &new.job, spare_len)? {
        JobSharing::Shared(change) => Ok(Some(JobAdmission::Duplicate { earlier, change })),
        JobSharing::Erased => Ok(None),
        JobSharing::NoSpace => Ok(Some(JobAdmission::Postponed)),
        // Producers and the host repeat the batch after this error.
        JobSharing::Unindexed => Err(Error::Unavailable(format!(
            "the queue {:?} still indexes its jobs, and has to find the earlier one with a key of `once`: try again later",
            txn.name()
        ))
        .into()),
    }
}

/// Compares a job with the one that had its key of `once`. Unless both have a digest, they count as equal.
fn conflict(
    txn: &TxnReader<'_>,
    expiry_row: &str,
    digest: Option<JobDigest>,
) -> Result<Option<EnqueueRefusal>, StepStop> {
    let Some(digest) = digest else { return Ok(None) };
    Ok(match txn.get(expiry_row, JobDigest::decode)? {
        QueueRow::Found(Some(earlier)) if !earlier.matches(digest) => {
            Some(EnqueueRefusal::Conflict)
        }
        QueueRow::Found(_) | QueueRow::Absent => None,
        QueueRow::Undecodable => Some(EnqueueRefusal::UndecodableKey),
    })
}

/// Stores the keys against duplicates.
fn remember(txn: &mut QueueTxn, new: &NewJob) {
    let job = &new.job;
    if let Some(key) = &job.unique {
        txn.put(rows::unique(key), &job.id);
    }

    // A resend repeats the key of `once`. So the key of its call is needed only if the queue forgets that one too early.
    let ttl_ms = txn.record.options.once_ttl_ms;
    let resend_key = new.resend_key.as_ref().filter(|_| ttl_ms < RESEND_TTL_MS);
    if let Some(key) = resend_key {
        remember_once(txn, new, key, RESEND_TTL_MS);
    }
    if let Some(key) = new.once.as_ref().filter(|key| Some(*key) != resend_key) {
        remember_once(txn, new, key, ttl_ms);
    }
}

fn remember_once(txn: &mut QueueTxn, new: &NewJob, key: &str, ttl_ms: u64) {
    // Keys that expire in the same second share a commit.
    let until_s = txn.now_ms().saturating_add(ttl_ms).div_ceil(1_000);
    let until_ms = until_s.saturating_mul(1_000);
    txn.put(rows::once(key), &JobOnceRow { job: new.job.id, until_ms });

    // A row of `once` is a tuple, which takes no further field. So the digest is in the index of expiries.
    let expiry_row = rows::expiry(until_ms, key);
    lower_to(&mut txn.record.next_expiry, &expiry_row);
    txn.set_row(expiry_row, Some(new.digest.as_ref().map(encode).unwrap_or_default()));

    // Both rows outlast the job, so they count against the quota by themselves.
    txn.count_added(2 * (ROW_KEY_LEN + key.len()));
}
