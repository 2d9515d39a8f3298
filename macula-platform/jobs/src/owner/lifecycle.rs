//! Beginning and end of a job in its queue, and its report. Nothing here reads: what depends on a row is left as a follow-up.
//!
//! A *report* is the message that tells an entity of the end of its job. A *dead letter* is a job that was given up, and is kept
//! for the operator. A job is *active* for its key unless it is blocked or dead. A *follow-up* is a later step of the same request.

use bytes::Bytes;
use macula_platform_entity::{EntityMessage, Error};

use super::follow_up::{FreeOnce, FreeUnique, JoinKey, LeaveKey, SetAside};
use super::notices::JobNotice;
use super::retention;
use super::txn::QueueTxn;
use crate::encoding::encode_report;
use crate::rows::{self, JobEntry, KeptResult};
use crate::status::JobState;

/// Reason why a job leaves its queue.
#[derive(Clone, Copy)]
pub(super) enum JobEnd<'a> {
    /// The handler has returned this output.
    Done(&'a [u8]),
    /// The job was given up with its last error, and needs no dead letter, or none any more.
    Failed,
    /// The job was cancelled or deleted. Its last error says by whom.
    Cancelled,
    /// The entity of the job was deleted.
    Erased,
}

/// Result of the attempt to report the end of a job.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReportOutcome {
    Sent,
    /// The job has no report, its entity is deleted, or this node lacks the right.
    NotSent,
}

/// Stores a job behind all others with its key.
pub(super) fn admit(txn: &mut QueueTxn, job: JobEntry) {
    txn.record.bytes += job.len() as u64;
    match job.key.clone() {
        Some(key) => txn.follow_up(JoinKey { key, job }),
        None => txn.place(job),
    }
}

/// Unblocks the next job with the key of an active job that has ended.
pub(super) fn release(txn: &mut QueueTxn, key: Option<String>) {
    if let Some(key) = key {
        txn.follow_up(LeaveKey { key });
    }
}

/// Ends a job as its handler has chosen: with an output, or else with its last error.
pub(super) fn finish(
    txn: &mut QueueTxn,
    mut job: JobEntry,
    output: Option<&[u8]>,
) -> Result<(), Error> {
    if let Some(target) = &job.report
        && let Err(error) = txn.check_access(&target.entity)
    {
        job.note_error(&format!("the job has ended, and its report is refused: {error}"));
        return dead_letter(txn, job);
    }

    // A failure that no entity learns of is kept for the operator.
    let is_reported = report(txn, &job, output)? == ReportOutcome::Sent;
    if output.is_none() && !is_reported {
        return dead_letter(txn, job);
    }

    txn.record.done += 1;
    end(txn, JobState::Running, job, output.map_or(JobEnd::Failed, JobEnd::Done));
    Ok(())
}

/// Ends the job of a deleted entity, which was taken from its row, without a report or a dead letter.
pub(super) fn discard(txn: &mut QueueTxn, state: JobState, mut job: JobEntry) {
    if let Some(key) = job.once.take() {
        txn.follow_up(FreeOnce { key, job: job.id });
    }
    end(txn, state, job, JobEnd::Erased);
}

/// Ends a job that was taken from its row as cancelled, and reports the reason as its error.
pub(super) fn cancel(
    txn: &mut QueueTxn,
    state: JobState,
    mut job: JobEntry,
    reason: &str,
) -> Result<(), Error> {
    // A dead letter has failed before, and owes no report.
    if state == JobState::Dead {
        end(txn, state, job, JobEnd::Failed);
        return Ok(());
    }

    job.is_cancelled = false;
    job.note_error(reason);
    report(txn, &job, None)?;
    end(txn, state, job, JobEnd::Cancelled);
    Ok(())
}

/// Frees the space and the keys of a job that was taken from its row, and keeps its result. Each job leaves its queue here.
pub(super) fn end(txn: &mut QueueTxn, state: JobState, mut job: JobEntry, end: JobEnd<'_>) {
    txn.record.bytes = txn.record.bytes.saturating_sub(job.len() as u64);
    txn.count_freed(job.encoded_len());
    txn.record.index.remove(job.id);
    txn.record.note_end();

    if let Some(key) = job.unique.take() {
        txn.follow_up(FreeUnique { key, job: job.id });
    }
    let is_active = !matches!(state, JobState::Blocked | JobState::Dead);
    if is_active {
        release(txn, job.key.clone());
    }

    let mut result = KeptResult::default();
    match end {
        JobEnd::Done(output) => {
            result.output = Some(Bytes::copy_from_slice(output));
            job.failures.last_error.clear();
        }
        JobEnd::Failed => {}
        JobEnd::Cancelled => result.is_cancelled = true,
        JobEnd::Erased => return,
    }
    retention::keep(txn, job, result);
}

/// Ends a job as a dead letter, and reports its last error.
pub(super) fn dead_letter(txn: &mut QueueTxn, mut job: JobEntry) -> Result<(), Error> {
    job.failures.is_reported = report(txn, &job, None)? == ReportOutcome::Sent;
    txn.notices.push(JobNotice::GivenUp {
        job: rows::job_id(txn.name(), job.id),
        failures: job.failures.errors,
        losses: job.failures.losses,
        error: job.failures.last_error.clone(),
    });

    release(txn, job.key.clone());
    txn.follow_up(SetAside { job, delay_ms: None });
    Ok(())
}

/// Sends the output or the last error to the job's entity.
fn report(
    txn: &mut QueueTxn,
    job: &JobEntry,
    output: Option<&[u8]>,
) -> Result<ReportOutcome, Error> {
    let Some(target) = &job.report else { return Ok(ReportOutcome::NotSent) };
    if txn.check_access(&target.entity).is_err() || txn.record.erasures.of(job).is_some() {
        return Ok(ReportOutcome::NotSent);
    }

    let result = output.ok_or(job.failures.last_error.as_str());
    let body = encode_report(&rows::job_id(txn.name(), job.id), &job.body, result);
    let message = EntityMessage { name: target.request.clone(), body };
    txn.tell(target.entity.clone(), message)?;
    Ok(ReportOutcome::Sent)
}
