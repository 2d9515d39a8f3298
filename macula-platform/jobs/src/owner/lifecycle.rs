//! Beginning and end of a job: duplicates, the turns of keys, reports and dead letters.

use bytes::Bytes;
use macula_platform_entity::{EntityMessage, Error};

use super::txn::{QueueTxn, lower_to};
use crate::limits::REQUEST_ROWS;
use crate::rows::{self, JobEntry, KeyTurns, encode};
use crate::status::JobState;
use crate::wire::{EnqueueReply, NewJob};

/// Adds jobs. Those without a caller who could be refused have a reserve, so that no caller can starve them.
pub(super) async fn enqueue(
    txn: &mut QueueTxn,
    jobs: Vec<NewJob>,
    has_caller: bool,
) -> Result<EnqueueReply, Error> {
    let bytes_max = txn.record.options.bytes_max.saturating_mul(if has_caller { 1 } else { 2 });
    let mut keys = Vec::new();
    for new in &jobs {
        new.check()?;
        keys.extend(new.job.key.as_deref().map(rows::turns));
        keys.extend(new.job.unique.as_deref().map(rows::unique));
        keys.extend(new.once.as_deref().map(rows::once));
    }
    if jobs.iter().map(NewJob::rows).sum::<usize>() > REQUEST_ROWS {
        return Err(Error::Invalid("the batch has too many jobs".to_owned()));
    }
    txn.rows.prefetch(keys).await?;
    let first_id = (txn.record.last_id + 1).max(txn.now_ms.saturating_mul(1_000));
    let mut skipped = Vec::new();
    for ((index, NewJob { mut job, delay_ms, once }), id) in
        jobs.into_iter().enumerate().zip(first_id..)
    {
        // The clock is rounded down.
        job.due_ms =
            job.due_ms.max(delay_ms.map(|delay_ms| delay_ms.saturating_add(txn.now_ms + 1)));
        (job.id, job.at_ms, job.failures) = (id, job.due_ms.unwrap_or(txn.now_ms), None);
        let earlier = earlier_job(txn, once.as_deref(), job.unique.as_deref()).await?;
        if earlier.is_none()
            && (txn.record.bytes == 0 || txn.record.bytes + job.len() as u64 <= bytes_max)
        {
            txn.record.last_id = id;
            remember(txn, &job, once);
            admit(txn, job).await?;
            continue;
        }
        skipped.push((index, earlier));
    }
    Ok(EnqueueReply { first_id, skipped })
}

async fn earlier_job(
    txn: &mut QueueTxn,
    once: Option<&str>,
    unique: Option<&str>,
) -> Result<Option<u64>, Error> {
    if let Some(key) = once
        && let Some((id, until_ms)) = txn.get::<(u64, u64)>(&rows::once(key)).await?
    {
        if until_ms > txn.now_ms {
            return Ok(Some(id));
        }
        txn.rows.set(rows::once(key), None);
        txn.rows.set(rows::expiry(until_ms, key), None);
    }
    let Some(key) = unique else { return Ok(None) };
    txn.get(&rows::unique(key)).await
}

/// Stores the keys against duplicates.
fn remember(txn: &mut QueueTxn, job: &JobEntry, once: Option<String>) {
    job.unique.iter().for_each(|key| txn.put(rows::unique(key), &job.id));
    let Some(key) = once else { return };
    // Keys that expire in the same second share a commit.
    let until_ms = txn
        .now_ms
        .saturating_add(txn.record.options.once_ttl_ms)
        .div_ceil(1_000)
        .saturating_mul(1_000);
    txn.put(rows::once(&key), &(job.id, until_ms));
    lower_to(&mut txn.record.next_expiry, &rows::expiry(until_ms, &key));
    txn.rows.set(rows::expiry(until_ms, &key), Some(Bytes::new()));
}

/// Stores a job behind all others with its key.
pub(super) async fn admit(txn: &mut QueueTxn, job: JobEntry) -> Result<(), Error> {
    txn.record.bytes += job.len() as u64;
    let Some(key) = job.key.clone() else {
        txn.place(job);
        return Ok(());
    };
    let mut turns: KeyTurns = txn.get(&rows::turns(&key)).await?.unwrap_or_default();
    if turns.first == turns.end && turns.active < txn.record.options.per_key_max.max(1) {
        turns.active += 1;
        txn.place(job);
    } else {
        txn.put(rows::blocked(&key, turns.end), &[job]);
        txn.record.count(JobState::Blocked, 1);
        turns.end += 1;
    }
    txn.put(rows::turns(&key), &turns);
    Ok(())
}

/// Reads the rows that the ends of jobs with these keys need, in two round trips.
pub(super) async fn prefetch_turns(txn: &mut QueueTxn, keys: Vec<String>) -> Result<(), Error> {
    txn.rows.prefetch(keys.iter().map(|key| rows::turns(key)).collect()).await?;
    let mut next = Vec::new();
    for key in keys {
        let turns = txn.get::<KeyTurns>(&rows::turns(&key)).await?;
        next.extend(turns.filter(|it| it.first < it.end).map(|it| rows::blocked(&key, it.first)));
    }
    txn.rows.prefetch(next).await
}

/// Ends a job that has had its key's turn, and gives the turn to the next one.
pub(super) async fn release(txn: &mut QueueTxn, job: &JobEntry) -> Result<(), Error> {
    let Some(key) = &job.key else { return Ok(()) };
    let mut turns: KeyTurns = txn.get(&rows::turns(key)).await?.unwrap_or_default();
    // After a raise of the limit, each end adds one job.
    let active_max = txn.record.options.per_key_max.clamp(1, turns.active + 1);
    turns.active = turns.active.saturating_sub(1);
    while turns.active < active_max && turns.first < turns.end {
        let first = rows::blocked(key, turns.first);
        turns.first += 1;
        if let Some(next) = txn.take(JobState::Blocked, first.clone(), |_| true).await? {
            turns.active += 1;
            txn.place(next);
        } else {
            let page = txn.rows.range(&format!("{}{key}\t", rows::BLOCKED), &first, 1).await?;
            let found = page
                .rows
                .first()
                .and_then(|(row, _)| u64::from_str_radix(row.rsplit('\t').next()?, 16).ok());
            turns.first = found.unwrap_or(turns.end).max(turns.first);
        }
    }
    txn.rows.set(rows::turns(key), (turns.active > 0).then(|| encode(&turns)));
    Ok(())
}

/// Ends a job with the outcome that its handler has chosen.
pub(super) async fn finish(
    txn: &mut QueueTxn,
    mut job: JobEntry,
    result: Result<&[u8], &str>,
) -> Result<(), Error> {
    let refusal = job.report.as_ref().and_then(|report| txn.entities.check_access(&report.0).err());
    match (result, refusal) {
        (_, Some(error)) => {
            job.fail(&format!("the job has ended, and its report is refused: {error}"))
        }
        (Err(error), None) if job.report.is_none() => job.fail(error),
        _ => {
            txn.record.done += 1;
            txn.record.bytes = txn.record.bytes.saturating_sub(job.len() as u64);
            report(txn, &job, result)?;
            return release(txn, &job).await;
        }
    };
    dead_letter(txn, job).await
}

/// Ends a job as a dead letter, and reports its last error.
pub(super) async fn dead_letter(txn: &mut QueueTxn, mut job: JobEntry) -> Result<(), Error> {
    let error = job.failures.as_ref().map_or("", |it| &it.last_error);
    job.failures.get_or_insert_default().is_reported = report(txn, &job, Err(error))?;
    release(txn, &job).await?;
    txn.record.count(JobState::Dead, 1);
    txn.put(rows::numbered(rows::DEAD, job.id), &[JobEntry { due_ms: Some(txn.now_ms), ..job }]);
    Ok(())
}

/// Sends a `Finished` to the job's entity. Returns false if that has not asked for it, or this node may not call it.
pub(super) fn report(
    txn: &mut QueueTxn,
    job: &JobEntry,
    result: Result<&[u8], &str>,
) -> Result<bool, Error> {
    let Some((to, name)) =
        job.report.as_deref().filter(|(to, _)| txn.entities.check_access(to).is_ok())
    else {
        return Ok(false);
    };
    let result = result.map_or_else(
        |error| [b"\xa3Err", &*encode(&error)].concat(),
        |output| [b"\xa2Ok", output].concat(),
    );
    // The owner knows neither type, so it joins their encodings to the map `{id, job, result: {Ok or Err}}`.
    let id = encode(&rows::job_id(&txn.name, job.id));
    let body = [b"\x83\xa2id", &*id, b"\xa3job", &job.body, b"\xa6result\x81", &result].concat();
    txn.reports = (txn.reports.0 + 1, txn.reports.1 + body.len());
    txn.actions.tell(to.clone(), EntityMessage { name: name.clone(), body: body.into() })?;
    Ok(true)
}
