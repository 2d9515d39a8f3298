//! Cancellations that arrive before their jobs.
//!
//! Only the messages of one entity keep their order, so the cancellation by another entity can overtake a job. The queue cannot
//! tell such a job from one that has ended. So it leaves a *mark* for each job of an entity that a cancellation does not find,
//! and cancels the job when it arrives.
//!
//! A mark is a key of `once` that no program can have, so an owner of release 0.4.0 lets it expire too.

use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::millis;

use super::step::{StepStop, TxnReader};
use super::txn::{QueueTxn, lower_to};
use crate::record::QueueRecord;
use crate::rows::{self, ENTITY_NUMBERS, JobOnceRow};

/// Beginning of the key of a mark. The number of the job follows. Other keys have no control characters.
const KEY_PREFIX: &str = "\tcancelled/";

/// Largest difference between the clocks of two hosts, and so between the stamps of a cancellation and of its job.
const CLOCK_MARGIN: Duration = Duration::from_secs(300);

/// Time after which a mark expires, unless messages from its time still wait.
const MARK_TTL: Duration = CLOCK_MARGIN.saturating_mul(2);

/// Returns false if the queue has no mark. Then the admission of a job needs no read.
pub(super) fn may_have_marks(record: &QueueRecord) -> bool {
    let first_ms = record.next_expiry.as_deref().map(rows::number_of);
    first_ms.is_some_and(|first_ms| first_ms <= record.marks_until_ms)
}

/// Returns the row in which a job may have a mark.
pub(super) fn row_of(record: &QueueRecord, job: u64) -> Option<String> {
    let may_be_marked = ENTITY_NUMBERS.contains(&job) && may_have_marks(record);
    may_be_marked.then(|| rows::once(&format!("{KEY_PREFIX}{job}")))
}

pub(super) fn is_marked(txn: &TxnReader<'_>, job: u64) -> Result<bool, StepStop> {
    let Some(row) = row_of(&txn.record, job) else { return Ok(false) };
    Ok(txn.value(&row)?.is_some())
}

/// Returns true if a job that a cancellation has not found may still arrive, and has no mark yet.
pub(super) fn needs_mark(txn: &TxnReader<'_>, job: u64) -> Result<bool, StepStop> {
    // The job may be the one that creates its queue, but a mistaken id must create none.
    let may_arrive = txn.is_stored() || txn.waiting_since_ms().is_some();
    Ok(may_arrive && ENTITY_NUMBERS.contains(&job) && !is_marked(txn, job)?)
}

/// Writes an expired mark again if its job may be among the waiting messages, as it can be in a full queue.
pub(super) fn renew(txn: &mut QueueTxn, expiry_row: &str) {
    let job = expiry_row.split_once(KEY_PREFIX).and_then(|(_, job)| job.parse().ok());
    let sent_by_ms = rows::number_of(expiry_row).saturating_sub(millis(CLOCK_MARGIN));
    if let Some(job) = job
        && txn.waiting_since_ms().is_some_and(|since_ms| since_ms <= sent_by_ms)
    {
        mark(txn, job);
    }
}

pub(super) fn mark(txn: &mut QueueTxn, job: u64) {
    // Marks that expire in the same second share a commit.
    let until_ms = (txn.now_ms() + millis(MARK_TTL)).next_multiple_of(1_000);
    let key = format!("{KEY_PREFIX}{job}");
    txn.put(rows::once(&key), &JobOnceRow { job, until_ms });

    let expiry_row = rows::expiry(until_ms, &key);
    lower_to(&mut txn.record.next_expiry, &expiry_row);
    txn.set_row(expiry_row, Some(Bytes::new()));
    txn.record.marks_until_ms = txn.record.marks_until_ms.max(until_ms);
}
