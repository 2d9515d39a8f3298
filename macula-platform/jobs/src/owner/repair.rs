//! Requests of operators to a queue.

use std::time::Duration;

use macula_platform_entity::Error;

use super::lifecycle::{admit, release, report};
use super::txn::QueueTxn;
use crate::rows::{self, BLOCKED, DEAD, DELAYED, JobEntry, READY, decode};
use crate::status::{JobPage, JobState, StoredJob};
use crate::wire::JobRepair;

/// Maximum number of rows that a page reads.
const PAGE_ROWS: usize = 256;

const TABLES: [(JobState, &str); 4] = [
    (JobState::Ready, READY),
    (JobState::Delayed, DELAYED),
    (JobState::Blocked, BLOCKED),
    (JobState::Dead, DEAD),
];

/// Reads a page. A cursor is the number of a job, a dot, and the key of its row with a slash in place of a tab.
pub(super) async fn list(
    txn: &mut QueueTxn,
    state: JobState,
    after: &str,
    max: usize,
) -> Result<JobPage, Error> {
    let table = TABLES.iter().find(|(of, _)| *of == state).map_or(READY, |(_, table)| table);
    let cursor = after
        .split_once('.')
        .filter(|(_, key)| key.starts_with(table) && !key.contains(char::is_control));
    let after =
        match cursor.and_then(|(id, key)| Some((id.parse::<u64>().ok()?, key.rsplit_once('/')?))) {
            Some((id, (front, last))) => {
                ([front, last].join(if table == BLOCKED { "\t" } else { "/" }), id)
            }
            None if after.is_empty() => (String::new(), 0),
            None => {
                return Err(Error::Invalid(format!(
                    "{after:?} is no cursor of this list: use `next` of the page before"
                )));
            }
        };
    let read = txn.rows.range(table, &after.0, max.clamp(1, PAGE_ROWS) + 1).await?;
    let last_claimed =
        txn.record.workers.values().filter_map(|worker| Some(worker.claims.last()?.0)).max();
    let (mut jobs, mut last) = (Vec::new(), after.clone());
    let cursor = |(key, id): (String, u64)| format!("{id}.{}", key.replace('\t', "/"));
    for (key, value) in read.rows {
        let (row, mut entries) = (rows::number_of(&key), decode::<Vec<JobEntry>>(&key, &value)?);
        if state == JobState::Running && Some(row) > last_claimed {
            return Ok(JobPage { jobs, next: None });
        }
        entries.sort_by_key(|job| job.id);
        for job in entries.into_iter().filter(|job| (&key, job.id) > (&after.0, after.1)) {
            if jobs.len() >= max.max(1) {
                return Ok(JobPage { jobs, next: Some(cursor(last)) });
            }
            last = (key.clone(), job.id);
            let runs =
                table == READY && txn.window.get(row, job.id).is_some_and(|it| it.is_claimed);
            jobs.extend((runs == (state == JobState::Running)).then(|| {
                StoredJob {
                    id: rows::job_id(&txn.name, job.id),
                    state,
                    attempts: job.attempts(),
                    report_to: job
                        .report
                        .as_ref()
                        .filter(|_| table != DEAD || job.is_reported())
                        .map(|it| it.0.clone()),
                    body: job.body,
                    key: job.key,
                    due_ms: job.due_ms.unwrap_or(job.at_ms),
                    error: job.failures.map(|it| it.last_error),

                    position: last.clone(),
                }
            }));
        }
    }
    Ok(JobPage { jobs, next: read.has_more.then(|| cursor(last)) })
}

/// Changes the first jobs of a list. Returns the numbers of those that it has looked at, and that it has changed.
pub(super) async fn change(
    txn: &mut QueueTxn,
    repair: JobRepair,
    jobs: Vec<(String, u64)>,
) -> Result<(usize, u64), Error> {
    let (mut seen, mut changed) = (0, 0);
    for (key, id) in jobs {
        let table = TABLES.into_iter().find(|(_, table)| key.starts_with(table));
        let Some((state, _)) = table.filter(|_| txn.has_capacity()) else { break };
        seen += 1;
        let is_wanted =
            |job: &JobEntry| job.id == id && repair.refusal(state, job.is_reported()).is_none();
        let Some(job) = txn.take(state, key, is_wanted).await? else { continue };
        changed += 1;
        if (repair, state) == (JobRepair::Retry, JobState::Delayed) {
            txn.place(JobEntry { due_ms: None, ..job });
            continue;
        }
        txn.record.bytes = txn.record.bytes.saturating_sub(job.len() as u64);
        if repair == JobRepair::Retry {
            admit(txn, JobEntry { due_ms: None, failures: None, ..job }).await?;
        } else if state != JobState::Dead {
            job.unique.iter().for_each(|key| txn.rows.set(rows::unique(key), None));
            report(txn, &job, Err("an operator has deleted the job"))?;
            if state != JobState::Blocked {
                release(txn, &job).await?;
            }
        }
    }
    Ok((seen, changed))
}

pub(super) fn remove(txn: &mut QueueTxn) -> Result<(), Error> {
    if txn.record.bytes > 0 || txn.record.next_expiry.is_some() {
        return Err(Error::Conflict(format!(
            "the queue {:?} still has jobs, or keys of `once`: delete the jobs, and wait for `once_ttl`",
            txn.name
        )));
    }
    txn.actions.expire(Some(Duration::ZERO));
    Ok(())
}
