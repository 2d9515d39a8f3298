//! Moves of jobs whose destination depends on stored rows: the order of keys, delays and dead letters.
//!
//! A job with a key is *active* while it is ready, runs or is delayed. Up to `per_key_max` jobs of a key are active, and the
//! later ones are *blocked*.
//!
//! A job is *set aside* when it becomes delayed or a dead letter. The row of a key counts its active jobs, and has the numbers
//! `first..end` of the blocked ones. An active job *inherits* the priority of a more urgent one that is blocked behind it.

use std::collections::BTreeMap;
use std::mem;

use macula_platform_entity::Error;

use super::follow_up::{FreeOnce, FreeUnique, JoinKey, LeaveKey, SetAside, UnblockJobs};
use super::step::{OwnerStep, QueueRow, StepProgress, StepStop, TxnReader};
use super::txn::{QueueTxn, ROW_KEY_LEN, row_len};
use super::view::TableRange;
use super::window::ROW_LEN;
use super::{inheritance, uniqueness};
use crate::priority::Priority;
use crate::rows::{self, JobEntry, JobOnceRow, KeyRow, decode_jobs};
use crate::status::JobState;

/// Maximum length of the only error in a row that jobs share in a full store, in bytes.
const SHARED_ERROR_LEN_MAX: usize = 128;

/// Shortest step between the times of such rows, in milliseconds.
const SHARED_STEP_MIN_MS: u64 = 1_024;

/// State of the key of a new job.
pub(super) enum JoinedKey {
    Known(KeyRow),
    /// An earlier job of the key may still be active. So the new one is blocked with this number, until a rebuild.
    Undecodable {
        free_number: u64,
    },
}

/// Content of the first number among the blocked jobs of a key.
pub(super) enum NextBlocked {
    /// The key has enough active jobs, or no blocked one.
    NotNeeded,
    /// The jobs already have the priority that they inherit.
    Jobs(Vec<JobEntry>),
    Undecodable,
    /// An operator has deleted the job, and perhaps many after it. The next one has this number.
    Gap {
        end: u64,
    },
}

/// Row that a job joins when it is set aside.
pub(super) enum AsideRow {
    /// The job gets a row of its own. `retakes_unique` is true if its key of `unique` is free again.
    Own { retakes_unique: bool, priority: Priority },
    /// In a full store, a job must not need more space than before. So it joins the jobs in the shared row with this number.
    Shared { number: u64, jobs: Vec<JobEntry> },
}

/// Reads the rows that the ends of jobs with these keys need, in two round trips.
pub(super) fn prefetch_keys(txn: &TxnReader<'_>, keys: &[&str]) -> Result<(), StepStop> {
    txn.prefetch(keys.iter().map(|key| rows::key_row(key)))?;

    // With a `per_key_max` above one, several jobs of a key can end together.
    let mut ends = BTreeMap::<_, usize>::new();
    for key in keys {
        *ends.entry(*key).or_default() += 1;
    }

    let mut next_jobs = Vec::new();
    for (key, count) in ends {
        if let Some(row) = read_key(txn, key)? {
            let numbers = (row.first..row.end).take(count);
            next_jobs.extend(numbers.map(|number| rows::blocked(key, number)));
        }
    }
    txn.prefetch(next_jobs)
}

/// Returns the row of a key; `None` if it is undecodable.
fn read_key(txn: &TxnReader<'_>, key: &str) -> Result<Option<KeyRow>, StepStop> {
    Ok(txn.get(&rows::key_row(key), KeyRow::decode)?.writable())
}

impl OwnerStep for JoinKey {
    type Read = JoinedKey;
    type Reply = ();

    fn read(&self, txn: &TxnReader<'_>) -> Result<JoinedKey, StepStop> {
        if let Some(row) = read_key(txn, &self.key)? {
            return Ok(JoinedKey::Known(row));
        }

        // Ids grow at least as fast as the numbers within a key, so the last id is behind the jobs that wait.
        let mut free_number = txn.record.last_id;
        while txn.value(&rows::blocked(&self.key, free_number))?.is_some() {
            free_number += 1;
        }
        Ok(JoinedKey::Undecodable { free_number })
    }

    fn change(&mut self, txn: &mut QueueTxn, key: JoinedKey) -> Result<StepProgress<()>, Error> {
        let job = mem::take(&mut self.job);
        let mut row = match key {
            JoinedKey::Known(row) => row,
            JoinedKey::Undecodable { free_number } => {
                block(txn, &self.key, free_number, job);
                return Ok(StepProgress::Done(()));
            }
        };

        let is_next = row.first == row.end;
        if is_next && row.active < txn.record.options.per_key_max.max(1) {
            inheritance::activate(txn, &mut row, job);
        } else {
            row.note_blocked(row.end, job.priority);
            inheritance::raise_for(txn, &row, job.priority);
            block(txn, &self.key, row.end, job);
            row.end += 1;
        }
        txn.set_row(rows::key_row(&self.key), row.to_value());
        Ok(StepProgress::Done(()))
    }
}

fn block(txn: &mut QueueTxn, key: &str, number: u64, job: JobEntry) {
    txn.put_jobs(rows::blocked(key, number), &[job]);
    txn.record.count(JobState::Blocked, 1);
}

impl OwnerStep for LeaveKey {
    /// `None` if the row is undecodable. Then the next jobs stay blocked until a rebuild.
    type Read = Option<KeyRow>;
    type Reply = ();

    fn read(&self, txn: &TxnReader<'_>) -> Result<Option<KeyRow>, StepStop> {
        read_key(txn, &self.key)
    }

    fn change(
        &mut self,
        txn: &mut QueueTxn,
        row: Option<KeyRow>,
    ) -> Result<StepProgress<()>, Error> {
        if let Some(mut row) = row {
            // A step may write only a few rows. So after a raise of the limit, each end adds just one active job.
            let active_max = txn.record.options.per_key_max.clamp(1, row.active + 1);
            row.active = row.active.saturating_sub(1);
            txn.follow_up_first(UnblockJobs { key: mem::take(&mut self.key), row, active_max });
        }
        Ok(StepProgress::Done(()))
    }
}

impl OwnerStep for UnblockJobs {
    type Read = NextBlocked;
    type Reply = ();

    fn read(&self, txn: &TxnReader<'_>) -> Result<NextBlocked, StepStop> {
        let Self { key, row, active_max } = self;
        if row.active >= *active_max || row.first >= row.end {
            return Ok(NextBlocked::NotNeeded);
        }

        let first = rows::blocked(key, row.first);
        Ok(match txn.get(&first, decode_jobs)? {
            QueueRow::Found(mut jobs) => {
                for job in &mut jobs {
                    job.priority = inheritance::inherited(txn, key, row, job.priority)?;
                }
                NextBlocked::Jobs(jobs)
            }
            QueueRow::Undecodable => NextBlocked::Undecodable,
            QueueRow::Absent => {
                // One read skips the whole gap.
                let page =
                    txn.page(TableRange::new(&format!("{}{key}\t", rows::BLOCKED), &first, 1))?;
                let found = page.rows.first().and_then(|(next, _)| rows::blocked_number(next));
                NextBlocked::Gap { end: found.unwrap_or(row.end).max(row.first + 1) }
            }
        })
    }

    fn change(&mut self, txn: &mut QueueTxn, next: NextBlocked) -> Result<StepProgress<()>, Error> {
        let Self { key, row, .. } = self;
        match next {
            NextBlocked::NotNeeded => {
                txn.set_row(rows::key_row(key), row.to_value());
                return Ok(StepProgress::Done(()));
            }
            NextBlocked::Jobs(jobs) => {
                txn.set_row(rows::blocked(key, row.first), None);
                row.advance_to(row.first + 1);
                for job in jobs {
                    txn.record.count(JobState::Blocked, -1);
                    inheritance::activate(txn, row, job);
                }
            }
            // The job counts as active where it is, so that no later one overtakes or overwrites it.
            NextBlocked::Undecodable => {
                row.advance_to(row.first + 1);
                row.active += 1;
            }
            NextBlocked::Gap { end } => row.advance_to(end),
        }
        Ok(StepProgress::Continue)
    }
}

impl SetAside {
    /// Returns the time of the next attempt; `None` for a dead letter.
    fn due_ms(&self, txn: &QueueTxn) -> Option<u64> {
        // The clock is rounded down, and a delay must not end early.
        self.delay_ms.map(|delay_ms| delay_ms.saturating_add(txn.now_ms() + 1))
    }

    fn read_own(&self, txn: &TxnReader<'_>) -> Result<AsideRow, StepStop> {
        let is_dead = self.delay_ms.is_none();
        if is_dead {
            return Ok(AsideRow::Own { retakes_unique: false, priority: self.job.priority });
        }

        Ok(AsideRow::Own {
            retakes_unique: uniqueness::may_retake(txn, &self.job)?,
            priority: inheritance::inherited_by(txn, &self.job)?,
        })
    }

    /// Returns the key of a shared row. Jobs can share a row only if they share its time. So the time is rounded up, by a step
    /// that grows with the delay.
    fn shared_key(&self, txn: &QueueTxn, number: u64) -> String {
        let step_ms = (self.delay_ms.unwrap_or(0) / 8).next_power_of_two().max(SHARED_STEP_MIN_MS);
        rows::aside(self.due_ms(txn).map(|due_ms| due_ms | (step_ms - 1)), number)
    }
}

impl OwnerStep for SetAside {
    type Read = AsideRow;
    type Reply = ();

    fn read(&self, txn: &TxnReader<'_>) -> Result<AsideRow, StepStop> {
        if !txn.saves_space() {
            return self.read_own(txn);
        }

        // Undecodable rows are passed over.
        let mut number = txn.record.shared_row;
        loop {
            match txn.get(&self.shared_key(txn, number), decode_jobs)?.writable() {
                Some(jobs) => return Ok(AsideRow::Shared { number, jobs }),
                None => number += 1,
            }
        }
    }

    /// Stores the job as delayed or as a dead letter, in the row that the read phase has chosen.
    fn change(&mut self, txn: &mut QueueTxn, row: AsideRow) -> Result<StepProgress<()>, Error> {
        let due_ms = self.due_ms(txn);
        let mut job = mem::take(&mut self.job);
        job.due_ms = Some(due_ms.unwrap_or_else(|| txn.now_ms()));
        // A job without a due time is a dead letter, so the nodes that await its result have to ask again.
        if due_ms.is_none() {
            txn.record.note_end();
        }

        match row {
            AsideRow::Own { retakes_unique, priority } => {
                job.priority = priority;
                if retakes_unique {
                    uniqueness::retake(txn, &mut job);
                }
                txn.count_added(
                    ROW_KEY_LEN + job.failures.last_error.len() + job.history.latest_len(),
                );
                join_aside(txn, rows::aside(due_ms, job.id), Vec::new(), job);
            }
            AsideRow::Shared { number, jobs } => {
                // Only the first job of the row has an error.
                let error_len_max = if jobs.is_empty() { SHARED_ERROR_LEN_MAX } else { 0 };
                job.failures.last_error = rows::shortened(&job.failures.last_error, error_len_max);

                let fills_row = row_len(&jobs) + job.encoded_len() >= ROW_LEN;
                txn.record.shared_row = number + u64::from(fills_row);
                let key = self.shared_key(txn, number);
                join_aside(txn, key, jobs, job);
            }
        }
        Ok(StepProgress::Done(()))
    }
}

/// Writes a row of delayed jobs or of dead letters, with one further job.
fn join_aside(txn: &mut QueueTxn, key: String, mut jobs: Vec<JobEntry>, job: JobEntry) {
    txn.record.index.insert(&key, [job.id]);
    txn.record.retries.add(&key, &job, 1);
    txn.count_aside(&key);
    jobs.push(job);
    txn.rewrite_jobs(key, &jobs);
}

impl OwnerStep for FreeOnce {
    type Read = QueueRow<JobOnceRow>;
    type Reply = ();

    fn read(&self, txn: &TxnReader<'_>) -> Result<Self::Read, StepStop> {
        txn.get(&rows::once(&self.key), rows::decode)
    }

    fn change(&mut self, txn: &mut QueueTxn, row: Self::Read) -> Result<StepProgress<()>, Error> {
        if let QueueRow::Found(used) = row
            && used.job == self.job
        {
            txn.set_row(rows::once(&self.key), None);
            txn.set_row(rows::expiry(used.until_ms, &self.key), None);
        }
        Ok(StepProgress::Done(()))
    }
}

impl OwnerStep for FreeUnique {
    type Read = QueueRow<u64>;
    type Reply = ();

    fn read(&self, txn: &TxnReader<'_>) -> Result<Self::Read, StepStop> {
        txn.get(&rows::unique(&self.key), rows::decode)
    }

    fn change(&mut self, txn: &mut QueueTxn, row: Self::Read) -> Result<StepProgress<()>, Error> {
        if matches!(row, QueueRow::Found(job) if job == self.job) {
            txn.set_row(rows::unique(&self.key), None);
        }
        Ok(StepProgress::Done(()))
    }
}
