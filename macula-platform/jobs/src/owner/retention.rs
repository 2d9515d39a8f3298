//! Results of jobs that have ended, and the expiry of results and dead letters.
//!
//! A result is a job without its body. Those of one request share rows, whose keys begin with the time of their expiry.
//!
//! A *dead letter* is a job that was given up, and a *sweep* is a pass over all of those. `dead_since_ms` is no later than the
//! end of any that the sweep has passed. A result is *dropped* if the queue has no space to keep it for its whole time. A request
//! *saves space* if the store is full or the quota has refused it.

use std::mem;

use bytes::Bytes;
use macula_platform_entity::RowPage;

use super::follow_up::PagePass;
use super::indexing;
use super::lifecycle::{self, JobEnd};
use super::txn::{QueueTxn, ROW_KEY_LEN, lower_to};
use super::view::TableRange;
use super::window::ROW_LEN;
use crate::limits::REQUEST_ROWS;
use crate::record::QueueRecord;
use crate::rows::{self, DEAD, JobEntry, KeptResult, RESULT, decode_jobs, encode_jobs};
use crate::status::JobState;

/// Number of times that the dead letters are read within one `dead_ttl`, at most.
const SWEEPS_MAX: u64 = 16;

/// Shortest time between two sweeps, in milliseconds.
const SWEEP_INTERVAL_MIN_MS: u64 = 1_000;

const PAGE_ROWS: usize = 64;

/// Has some results or stale pages of the index deleted, in a queue that is emptied.
pub(super) fn purge(txn: &mut QueueTxn) {
    if txn.record.retention.next_result.is_some() {
        txn.follow_up(PagePass::ExpireResults { by_ms: u64::MAX });
    } else {
        // The pass deletes the stale pages, and may find results that the record does not know.
        txn.follow_up(PagePass::BuildIndex);
    }
}

/// Keeps the result of a job, if the queue has a `result_ttl`.
pub(super) fn keep(txn: &mut QueueTxn, job: JobEntry, result: KeptResult) {
    if !txn.keeps_results() || txn.record.erasures.of(&job).is_some() {
        return;
    }

    // The end of a job has to free space.
    if txn.saves_space() {
        let until_ms = txn.now_ms().saturating_add(txn.record.options.result_ttl_ms);
        txn.record.retention.note_dropped(job.id, until_ms, txn.now_ms());
        return;
    }

    let has_output = result.output.is_some();
    let job = JobEntry {
        body: Bytes::new(),
        due_ms: Some(txn.now_ms()),
        once: None,
        result: Some(Box::new(result)),
        unknown: rows::UnknownFields::default(),
        ..job
    };

    // A worker repeats a pull that a quota refuses. An operator could not repeat a deletion, so its short result is free.
    let len = job.encoded_len();
    if has_output {
        let key_len = if txn.results.jobs.is_empty() { ROW_KEY_LEN } else { 0 };
        txn.count_added(len + key_len);
    }

    txn.results.len += len;
    txn.results.jobs.push(job);
    if txn.results.len >= ROW_LEN {
        write_results(txn);
    }
}

/// Gives a row to the results that have none.
pub(super) fn write_results(txn: &mut QueueTxn) {
    let jobs = mem::take(&mut txn.results).jobs;
    let Some(first) = jobs.first() else { return };

    // Results that expire in the same second share a commit. A job ends once, so its number makes the key unique.
    let until_s = txn.now_ms().saturating_add(txn.record.options.result_ttl_ms).div_ceil(1_000);
    let row = format!("{RESULT}{:016x}-{:016x}", until_s.saturating_mul(1_000), first.id);
    lower_to(&mut txn.record.retention.next_result, &row);
    txn.record.index.insert(&row, jobs.iter().map(|job| job.id));
    replace_row(txn, &row, 0, &jobs);
}

/// Returns the first results, if any expire by a time or are beyond the size of the queue.
pub(super) fn expired_range(txn: &QueueTxn, by_ms: u64) -> Option<TableRange> {
    let from = txn.record.retention.next_result.as_deref()?;
    can_expire(txn, from, by_ms).then(|| TableRange::new(RESULT, from, REQUEST_ROWS))
}

fn can_expire(txn: &QueueTxn, row: &str, by_ms: u64) -> bool {
    txn.has_capacity() && (rows::number_of(row) <= by_ms || has_too_many_results(&txn.record))
}

/// Deletes such results from a page.
pub(super) fn expire_results(txn: &mut QueueTxn, page: RowPage, by_ms: u64) {
    txn.record.retention.next_result = rows::after_page(&page);
    for (row, value) in page.rows {
        if !can_expire(txn, &row, by_ms) {
            txn.record.retention.next_result = Some(row);
            break;
        }

        replace_row(txn, &row, value.len(), &[]);
        if let Ok(jobs) = decode_jobs(&row, &value) {
            let until_ms = rows::number_of(&row);
            for job in jobs {
                txn.record.index.remove(job.id);
                if until_ms > by_ms {
                    txn.record.retention.note_dropped(job.id, until_ms, txn.now_ms());
                }
            }
        } else {
            // The row does not tell which entries of the index name it.
            txn.record.undecodable_rows.remove(&row);
            indexing::reset(&mut txn.record);
        }
    }
}

/// Returns the results in which a deletion looks for those of its entities; `None` if the queue has no results.
pub(super) fn erased_range(record: &QueueRecord, from: &str) -> Option<TableRange> {
    // Until the index is complete, the record may not know of the results.
    let may_have_results = record.retention.next_result.is_some() || record.index.cursor.is_some();
    may_have_results.then(|| TableRange::new(RESULT, from, PAGE_ROWS))
}

/// Removes the results of deleted entities from a page. Returns the cursor of the next page.
pub(super) fn erase_results(txn: &mut QueueTxn, page: &RowPage) -> Option<String> {
    for (row, value) in &page.rows {
        if !txn.has_capacity() {
            return Some(row.clone());
        }

        let jobs = txn.decode(row, value, decode_jobs).unwrap_or_default();
        let (erased, kept): (Vec<_>, Vec<_>) =
            jobs.into_iter().partition(|job| txn.record.erasures.of(job).is_some());
        if !erased.is_empty() {
            replace_row(txn, row, value.len(), &kept);
        }
        for job in erased {
            txn.record.index.remove(job.id);
        }
    }
    rows::after_page(page)
}

/// Returns true if a queue without jobs may still have results or pages of the index.
pub(super) fn has_rows(record: &QueueRecord) -> bool {
    record.retention.next_result.is_some() || record.index.has_work()
}

/// Returns the next dead letters, if a sweep runs or is due. Their keys lack the time of their end, so a sweep reads them all.
pub(super) fn dead_range(txn: &QueueTxn) -> Option<TableRange> {
    let is_due = sweep_ms(&txn.record)? <= txn.now_ms();
    let from = txn.record.retention.dead_cursor.as_deref().unwrap_or(DEAD);
    is_due.then(|| TableRange::new(DEAD, from, PAGE_ROWS))
}

/// Deletes the expired dead letters of a page.
pub(super) fn sweep_dead(txn: &mut QueueTxn, page: RowPage) {
    debug_assert!(txn.record.options.dead_ttl_ms.is_some(), "a sweep runs without a `dead_ttl`");
    let ttl_ms = txn.record.options.dead_ttl_ms.unwrap_or(u64::MAX);
    let now_ms = txn.now_ms();

    let retention = &mut txn.record.retention;
    if retention.dead_cursor.is_none() {
        // This bound is also true for the dead letters that appear behind the cursor.
        retention.dead_since_ms = now_ms;
    }
    retention.dead_cursor = rows::after_page(&page);

    let ended_ms = |job: &JobEntry| job.due_ms.unwrap_or(job.at_ms);
    for (row, value) in page.rows {
        if !txn.has_capacity() {
            txn.record.retention.dead_cursor = Some(row);
            break;
        }

        let jobs = txn.decode(&row, &value, decode_jobs).unwrap_or_default();
        let (expired, kept): (Vec<_>, Vec<_>) =
            jobs.into_iter().partition(|job| ended_ms(job).saturating_add(ttl_ms) <= now_ms);
        let since_ms = &mut txn.record.retention.dead_since_ms;
        *since_ms = kept.iter().map(ended_ms).fold(*since_ms, u64::min);

        if !expired.is_empty() {
            txn.rewrite_jobs(row, &kept);
        }
        for job in expired {
            txn.record.count(JobState::Dead, -1);
            lifecycle::end(txn, JobState::Dead, job, JobEnd::Failed);
        }
    }
}

/// Returns the time at which the timer has to delete results or dead letters.
pub(super) fn due_ms(record: &QueueRecord, now_ms: u64) -> Option<u64> {
    let expiry_ms = |row| if has_too_many_results(record) { 0 } else { rows::number_of(row) };
    let results_ms = record.retention.next_result.as_deref().map(expiry_ms);

    // With the current time, this work alternates with the messages of entities.
    results_ms.into_iter().chain(sweep_ms(record)).min().map(|due_ms| due_ms.max(now_ms))
}

fn sweep_ms(record: &QueueRecord) -> Option<u64> {
    let ttl_ms = record.options.dead_ttl_ms?;
    if record.count_of(JobState::Dead) == 0 {
        return None;
    }
    if record.retention.dead_cursor.is_some() {
        return Some(0);
    }

    let interval_ms = (ttl_ms / SWEEPS_MAX).max(SWEEP_INTERVAL_MIN_MS);
    Some(record.retention.dead_since_ms.saturating_add(ttl_ms).saturating_add(interval_ms))
}

const fn has_too_many_results(record: &QueueRecord) -> bool {
    record.retention.results_len > record.options.bytes_max
}

/// Writes a row of results in place of one with the length `stored_len`.
fn replace_row(txn: &mut QueueTxn, row: &str, stored_len: usize, jobs: &[JobEntry]) {
    txn.note_senders(jobs);
    let value = encode_jobs(jobs);
    if indexing::has_counted(&txn.record.index, row) {
        let sum = &mut txn.record.retention.results_len;
        *sum = sum.saturating_sub(stored_len as u64) + value.as_ref().map_or(0, Bytes::len) as u64;
    }
    txn.count_freed(stored_len);
    txn.set_row(row.to_owned(), value);
}
