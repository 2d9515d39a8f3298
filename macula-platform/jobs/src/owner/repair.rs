//! Requests of operators to a queue.

use std::time::Duration;

use macula_platform_entity::Error;

use super::claims::LOST;
use super::lifecycle::{admit, release, report};
use super::txn::QueueTxn;
use crate::rows::{self, BLOCKED, JOB_TABLES, JobEntry, JobFailures, READY, decode_jobs};
use crate::status::{JobPage, JobState, StoredJob};
use crate::wire::JobRepair;

/// Maximum number of rows that a page reads.
const PAGE_ROWS: usize = 256;

const NO_TEXT: &str = "the error is empty, or had no space in the store: see the worker's log";

/// Reads a page. A cursor is the number of a job, a dot, and the key of its row with a slash in place of a tab.
pub(super) async fn list(
    txn: &mut QueueTxn,
    state: JobState,
    after: &str,
    max: usize,
) -> Result<JobPage, Error> {
    let table = JOB_TABLES.iter().find(|(of, _)| *of == state).map_or(READY, |(_, table)| table);
    let after = if after.is_empty() { (String::new(), 0) } else { parse_cursor(table, after)? };
    let read = txn.rows.range(table, &after.0, max.clamp(1, PAGE_ROWS) + 1).await?;
    let (mut jobs, mut last) = (Vec::new(), after.clone());
    let cursor = |(key, id): (String, u64)| format!("{id}.{}", key.replace('\t', "/"));
    for (key, value) in read.rows {
        let row = rows::number_of(&key);
        if state == JobState::Running && Some(row) > txn.record.last_claimed_row() {
            return Ok(JobPage { jobs, next: None });
        }
        let Some(mut entries) = txn.decode(&key, &value, decode_jobs) else {
            last = (key, u64::MAX);
            continue;
        };
        entries.sort_by_key(|job| job.id);
        for job in entries.into_iter().filter(|job| (&key, job.id) > (&after.0, after.1)) {
            if jobs.len() >= max.max(1) {
                return Ok(JobPage { jobs, next: Some(cursor(last)) });
            }
            last = (key.clone(), job.id);
            let runs =
                table == READY && txn.window.get(row, job.id).is_some_and(|it| it.is_claimed);
            if runs == (state == JobState::Running) {
                jobs.push(stored(&txn.name, state, key.clone(), job));
            }
        }
    }
    Ok(JobPage { jobs, next: read.has_more.then(|| cursor(last)) })
}

fn parse_cursor(table: &str, cursor: &str) -> Result<(String, u64), Error> {
    let (id, key) = cursor.split_once('.').unwrap_or_default();
    let is_key = key.starts_with(table) && !key.contains(char::is_control);
    let (Ok(id), Some((front, last))) = (id.parse(), key.rsplit_once('/').filter(|_| is_key))
    else {
        let reason = format!("{cursor:?} is no cursor of this list: use `next` of the page before");
        return Err(Error::Invalid(reason));
    };
    Ok(([front, last].join(if table == BLOCKED { "\t" } else { "/" }), id))
}

fn stored(queue: &str, state: JobState, row: String, job: JobEntry) -> StoredJob {
    let (failures, is_dead) = (&job.failures, state == JobState::Dead);
    let error = match failures.last_error.as_str() {
        "" if is_dead || failures.errors > 0 || failures.undecoded > 0 => Some(NO_TEXT),
        "" => (failures.losses > 0).then_some(LOST),
        text => Some(text),
    };
    StoredJob {
        id: rows::job_id(queue, job.id),
        state,
        attempts: job.attempts(),
        error: error.map(str::to_owned),
        report_to: job.report.filter(|_| !is_dead || failures.is_reported).map(|it| it.0),
        body: job.body,
        key: job.key,
        due_ms: job.due_ms.unwrap_or(job.at_ms),
        position: (row, job.id),
    }
}

/// Changes the first jobs of a list. Returns the numbers of those that it has looked at, and that it has changed.
pub(super) async fn change(
    txn: &mut QueueTxn,
    repair: JobRepair,
    jobs: Vec<(String, u64)>,
) -> Result<(usize, u64), Error> {
    let (mut seen, mut changed) = (0, 0);
    for (key, id) in jobs {
        let table = JOB_TABLES.into_iter().find(|(_, table)| key.starts_with(table));
        let Some((state, _)) = table.filter(|_| txn.has_capacity()) else { break };
        seen += 1;
        let is_wanted =
            |it: &JobEntry| it.id == id && repair.refusal(state, it.failures.is_reported).is_none();
        let Some(mut job) = txn.take(state, key, is_wanted).await? else { continue };
        changed += 1;
        if (repair, state) == (JobRepair::Retry, JobState::Delayed) {
            txn.place(JobEntry { due_ms: None, ..job });
            continue;
        }
        txn.record.bytes = txn.record.bytes.saturating_sub(job.len() as u64);
        if repair == JobRepair::Retry {
            admit(txn, JobEntry { due_ms: None, failures: JobFailures::default(), ..job }).await?;
        } else if state != JobState::Dead {
            job.unique.iter().for_each(|key| txn.rows.set(rows::unique(key), None));
            job.fail("an operator has deleted the job");
            report(txn, &job, None)?;
            if state != JobState::Blocked {
                release(txn, &job).await?;
            }
        }
    }
    Ok((seen, changed))
}

pub(super) fn remove(txn: &mut QueueTxn) -> Result<(), Error> {
    if !txn.record.unreadable_rows().is_empty() {
        return Err(Error::Conflict(format!(
            "the queue {:?} has rows that cannot be decoded: see `macula job rebuild --help`",
            txn.name
        )));
    }
    if txn.record.bytes > 0 || txn.record.next_expiry.is_some() {
        return Err(Error::Conflict(format!(
            "the queue {:?} still has jobs, or keys of `once`: delete the jobs, and wait for `once_ttl`",
            txn.name
        )));
    }
    txn.actions.expire(Some(Duration::ZERO));
    Ok(())
}
