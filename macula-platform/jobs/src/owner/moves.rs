//! Moves of jobs whose destination depends on stored rows: the turns of keys, delays and dead letters.
//!
//! A move may stop for a read and run again, as a step does. So each function takes its job only after its last read.

use std::collections::BTreeMap;
use std::mem;

use super::txn::{JobMove, QueueRow, QueueTxn, ROW_KEY_LEN, ROW_LEN, row_len};
use super::uniqueness;
use super::view::MissingRows;
use crate::rows::{self, JobEntry, JobOnceRow, KeyTurns, decode_jobs};
use crate::status::JobState;

/// Maximum length of the only error in a row that jobs share in a full store, in bytes.
const SHARED_ERROR_LEN_MAX: usize = 128;

/// Shortest step between the times of such rows, in milliseconds.
const SHARED_STEP_MIN_MS: u64 = 1_024;

/// Does the moves that the last step has left, in their order.
pub(super) fn complete(txn: &mut QueueTxn) -> Result<(), MissingRows> {
    while let Some(mut next) = txn.moves.pop_front() {
        let moved = match &mut next {
            JobMove::JoinKey { key, job } => join_key(txn, key, job),
            JobMove::EndTurn { key } => end_turn(txn, key),
            JobMove::GiveTurns { key, turns, active_max } => {
                give_turns(txn, key, turns, *active_max)
            }
            JobMove::Delay { job, delay_ms } => {
                uniqueness::retake(txn, job).and_then(|()| set_aside(txn, job, Some(*delay_ms)))
            }
            JobMove::DeadLetter(job) => set_aside(txn, job, None),
            JobMove::FreeOnce { key, job } => free_once(txn, key, *job),
            JobMove::FreeUnique { key, job } => free_unique(txn, key, *job),
        };
        if let Err(missing) = moved {
            txn.moves.push_front(next);
            return Err(missing);
        }
    }
    Ok(())
}

/// Reads the rows that the ends of turns of these keys need, in two round trips.
pub(super) fn prefetch_turns(txn: &mut QueueTxn, keys: &[String]) -> Result<(), MissingRows> {
    txn.rows.prefetch(keys.iter().map(|key| rows::turns(key)).collect())?;

    // With a `per_key_max` above one, several turns of a key can end together.
    let mut ends = BTreeMap::<_, usize>::new();
    for key in keys {
        *ends.entry(key).or_default() += 1;
    }

    let mut next_jobs = Vec::new();
    for (key, count) in ends {
        if let Some(turns) = read_turns(txn, key)? {
            let numbers = (turns.first..turns.end).take(count);
            next_jobs.extend(numbers.map(|number| rows::blocked(key, number)));
        }
    }
    txn.rows.prefetch(next_jobs)
}

/// Returns the turns of a key; `None` if its row is undecodable.
fn read_turns(txn: &mut QueueTxn, key: &str) -> Result<Option<KeyTurns>, MissingRows> {
    Ok(txn.get(&rows::turns(key), KeyTurns::decode)?.writable())
}

fn free_once(txn: &mut QueueTxn, key: &str, job: u64) -> Result<(), MissingRows> {
    if let QueueRow::Found(used) = txn.get(&rows::once(key), rows::decode::<JobOnceRow>)?
        && used.job == job
    {
        txn.rows.set(rows::once(key), None);
        txn.rows.set(rows::expiry(used.until_ms, key), None);
    }
    Ok(())
}

fn join_key(txn: &mut QueueTxn, key: &str, job: &mut JobEntry) -> Result<(), MissingRows> {
    let Some(mut turns) = read_turns(txn, key)? else {
        return block_until_rebuild(txn, key, job);
    };

    let is_next = turns.first == turns.end;
    if is_next && turns.active < txn.record.options.per_key_max.max(1) {
        turns.active += 1;
        txn.place(mem::take(job));
    } else {
        block(txn, key, turns.end, mem::take(job));
        turns.end += 1;
    }
    txn.rows.set(rows::turns(key), turns.to_row());
    Ok(())
}

/// Stores a job whose key has an undecodable row, so that an earlier job of the key may still have its turn.
fn block_until_rebuild(
    txn: &mut QueueTxn,
    key: &str,
    job: &mut JobEntry,
) -> Result<(), MissingRows> {
    // Ids grow at least as fast as the numbers within a key, so the last id is behind the jobs that wait.
    let mut number = txn.record.last_id;
    while txn.rows.get(&rows::blocked(key, number))?.is_some() {
        number += 1;
    }

    block(txn, key, number, mem::take(job));
    Ok(())
}

fn block(txn: &mut QueueTxn, key: &str, number: u64, job: JobEntry) {
    txn.put_jobs(rows::blocked(key, number), &[job]);
    txn.record.count(JobState::Blocked, 1);
}

fn free_unique(txn: &mut QueueTxn, key: &str, job: u64) -> Result<(), MissingRows> {
    let row = rows::unique(key);
    if matches!(txn.get(&row, rows::decode::<u64>)?, QueueRow::Found(holder) if holder == job) {
        txn.rows.set(row, None);
    }
    Ok(())
}

fn end_turn(txn: &mut QueueTxn, key: &mut String) -> Result<(), MissingRows> {
    let Some(mut turns) = read_turns(txn, key)? else { return Ok(()) };

    // A step may write only a few rows. So after a raise of the limit, each end adds just one active job.
    let active_max = txn.record.options.per_key_max.clamp(1, turns.active + 1);
    turns.active = turns.active.saturating_sub(1);
    txn.moves.push_front(JobMove::GiveTurns { key: mem::take(key), turns, active_max });
    Ok(())
}

/// Unblocks jobs one by one. `turns` has the progress, so a second run goes on with the row that was missing.
fn give_turns(
    txn: &mut QueueTxn,
    key: &str,
    turns: &mut KeyTurns,
    active_max: usize,
) -> Result<(), MissingRows> {
    while turns.active < active_max && turns.first < turns.end {
        let first = rows::blocked(key, turns.first);
        match txn.get(&first, decode_jobs)? {
            QueueRow::Found(jobs) => {
                turns.first += 1;
                txn.rows.set(first, None);
                for next in jobs {
                    turns.active += 1;
                    txn.record.count(JobState::Blocked, -1);
                    txn.place(next);
                }
            }
            // The job takes its turn where it is, so that no later one overtakes or overwrites it.
            QueueRow::Undecodable => {
                turns.first += 1;
                turns.active += 1;
            }
            // An operator has deleted the job, and perhaps many after it. One read skips the whole gap.
            QueueRow::Absent => {
                let page = txn.rows.range(&format!("{}{key}\t", rows::BLOCKED), &first, 1)?;
                let found = page.rows.first().and_then(|(row, _)| rows::blocked_number(row));
                turns.first = found.unwrap_or(turns.end).max(turns.first + 1);
            }
        }
    }

    txn.rows.set(rows::turns(key), turns.to_row());
    Ok(())
}

/// Stores a job as delayed, or without a delay as a dead letter.
///
/// In a full store, the job must not need more space than before. So it joins a row, of which only the first job has an error.
fn set_aside(
    txn: &mut QueueTxn,
    job: &mut JobEntry,
    delay_ms: Option<u64>,
) -> Result<(), MissingRows> {
    // The clock is rounded down, and a delay must not end early.
    let due_ms = delay_ms.map(|delay_ms| delay_ms.saturating_add(txn.now_ms + 1));

    let (key, mut jobs) = if txn.saves_space {
        // Jobs can share a row only if they share its time. So the time is rounded up, by a step that grows with the delay.
        let step_ms = (delay_ms.unwrap_or(0) / 8).next_power_of_two().max(SHARED_STEP_MIN_MS);
        let (key, jobs) = read_shared_row(txn, due_ms.map(|due_ms| due_ms | (step_ms - 1)))?;

        let error_len_max = if jobs.is_empty() { SHARED_ERROR_LEN_MAX } else { 0 };
        job.failures.last_error = rows::shortened(&job.failures.last_error, error_len_max);
        if row_len(&jobs) + job.encoded_len() >= ROW_LEN {
            txn.record.shared_row += 1;
        }
        (key, jobs)
    } else {
        txn.added_len += ROW_KEY_LEN + job.failures.last_error.len() + job.history.latest_len();
        (rows::aside(due_ms, job.id), Vec::new())
    };

    if due_ms.is_none() {
        txn.record.note_end();
    }
    job.due_ms = Some(due_ms.unwrap_or(txn.now_ms));
    txn.record.index.insert(&key, [job.id]);
    txn.record.retries.add(&key, job, 1);
    jobs.push(mem::take(job));
    txn.count_aside(&key);
    txn.rewrite_jobs(key, &jobs);
    Ok(())
}

/// Returns the key and the jobs of the shared row for a time. Undecodable rows are passed over.
fn read_shared_row(
    txn: &mut QueueTxn,
    due_ms: Option<u64>,
) -> Result<(String, Vec<JobEntry>), MissingRows> {
    loop {
        let key = rows::aside(due_ms, txn.record.shared_row);
        match txn.get(&key, decode_jobs)?.writable() {
            Some(jobs) => return Ok((key, jobs)),
            None => txn.record.shared_row += 1,
        }
    }
}
