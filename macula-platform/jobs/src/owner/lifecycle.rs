//! Beginning and end of a job: duplicates, the turns of keys, reports and dead letters.

use macula_platform_entity::{EntityMessage, Error};

use super::txn::{QueueRow, QueueTxn, ROW_KEY_LEN, lower_to};
use crate::limits::{BATCH_LEN, REQUEST_ROWS};
use crate::record::JobClaim;
use crate::rows::{self, JobDigest, JobEntry, JobFailures, KeyTurns, decode, decode_jobs, encode};
use crate::status::JobState;
use crate::wire::{EnqueueRefusal, EnqueueReply, NewJob};

/// Decision about one job of a batch.
enum JobAdmission {
    New,
    /// The job with this number has the same key of `once` or `unique`.
    Duplicate(u64),
    Refused(EnqueueRefusal),
}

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
    // Only the last job may exceed the length.
    let len: usize = jobs.iter().rev().skip(1).map(|new| new.job.encoded_len()).sum();
    if jobs.iter().map(NewJob::rows).sum::<usize>() > REQUEST_ROWS || len >= BATCH_LEN {
        return Err(Error::Invalid(format!(
            "the batch has too many jobs: at most {REQUEST_ROWS} rows and {BATCH_LEN} bytes are allowed"
        )));
    }
    txn.rows.prefetch(keys).await?;
    let first_id = (txn.record.last_id + 1).max(txn.now_ms.saturating_mul(1_000));
    let mut reply = EnqueueReply { first_id, ..EnqueueReply::default() };
    for ((index, mut new), id) in jobs.into_iter().enumerate().zip(first_id..) {
        // The clock is rounded down.
        new.begin_delay(txn.now_ms + 1);
        new.job.id = id;
        new.job.at_ms = new.job.due_ms.unwrap_or(txn.now_ms);
        new.job.failures = JobFailures::default();

        let fits = txn.record.bytes == 0 || txn.record.bytes + new.job.len() as u64 <= bytes_max;
        let refusal = match admission(txn, &new).await? {
            JobAdmission::Duplicate(earlier) => {
                reply.skipped.push((index, Some(earlier)));
                continue;
            }
            JobAdmission::New if fits => {
                txn.record.last_id = id;
                remember(txn, &new);
                admit(txn, new.job).await?;
                continue;
            }
            JobAdmission::New => EnqueueRefusal::Full(txn.record.options.bytes_max),
            // A refused message would hold up all later ones. So the operator decides whether this job is a duplicate.
            JobAdmission::Refused(refusal) if fits && !has_caller => {
                let mut job = JobEntry { unique: None, ..new.job };
                job.fail(&refusal.error(&txn.name).to_string());
                txn.record.last_id = id;
                txn.record.bytes += job.len() as u64;
                txn.set_aside(job, None).await?;
                continue;
            }
            JobAdmission::Refused(refusal) => refusal,
        };
        reply.skipped.push((index, None));
        reply.refusals.insert(index, refusal);
    }
    Ok(reply)
}

/// Compares a job with the stored keys against duplicates, and removes an expired key of `once`.
async fn admission(txn: &mut QueueTxn, new: &NewJob) -> Result<JobAdmission, Error> {
    if new.requires_queue && !txn.is_stored {
        return Ok(JobAdmission::Refused(EnqueueRefusal::NoQueue));
    }

    if let Some(key) = &new.once {
        match txn.get(&rows::once(key), decode::<(u64, u64)>).await? {
            QueueRow::Found((earlier, until_ms)) if until_ms > txn.now_ms => {
                let refusal = conflict(txn, &rows::expiry(until_ms, key), new.digest).await?;
                return Ok(refusal.map_or(JobAdmission::Duplicate(earlier), JobAdmission::Refused));
            }
            QueueRow::Found((_, until_ms)) => {
                txn.rows.set(rows::once(key), None);
                txn.rows.set(rows::expiry(until_ms, key), None);
            }
            QueueRow::Undecodable => {
                return Ok(JobAdmission::Refused(EnqueueRefusal::UndecodableKey));
            }
            QueueRow::Absent => {}
        }
    }

    let Some(key) = &new.job.unique else { return Ok(JobAdmission::New) };
    Ok(match txn.get(&rows::unique(key), decode).await? {
        QueueRow::Found(earlier) => JobAdmission::Duplicate(earlier),
        QueueRow::Undecodable => JobAdmission::Refused(EnqueueRefusal::UndecodableKey),
        QueueRow::Absent => JobAdmission::New,
    })
}

/// Compares a job with the one that had its key of `once`. Unless both have a digest, they count as equal.
async fn conflict(
    txn: &mut QueueTxn,
    expiry_row: &str,
    digest: Option<JobDigest>,
) -> Result<Option<EnqueueRefusal>, Error> {
    let Some(digest) = digest else { return Ok(None) };
    Ok(match txn.get(expiry_row, JobDigest::decode).await? {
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
    job.unique.iter().for_each(|key| txn.put(rows::unique(key), &job.id));
    let Some(key) = &new.once else { return };

    // Keys that expire in the same second share a commit.
    let until_s = txn.now_ms.saturating_add(txn.record.options.once_ttl_ms).div_ceil(1_000);
    let until_ms = until_s.saturating_mul(1_000);
    txn.put(rows::once(key), &(job.id, until_ms));

    // Release 0.3.0 cannot decode a longer row of `once`, and ignores the values of the index. So the digest goes there.
    let expiry_row = rows::expiry(until_ms, key);
    lower_to(&mut txn.record.next_expiry, &expiry_row);
    txn.rows.set(expiry_row, Some(new.digest.as_ref().map(encode).unwrap_or_default()));

    // Both rows outlast the job, so they count against the quota by themselves.
    txn.added_len += 2 * (ROW_KEY_LEN + key.len());
}

/// Stores a job behind all others with its key.
pub(super) async fn admit(txn: &mut QueueTxn, job: JobEntry) -> Result<(), Error> {
    txn.record.bytes += job.len() as u64;
    let Some(key) = job.key.clone() else {
        txn.place(job);
        return Ok(());
    };
    let Some(mut turns) = txn.get(&rows::turns(&key), KeyTurns::decode).await?.writable() else {
        return block_until_rebuild(txn, &key, job).await;
    };
    if turns.first == turns.end && turns.active < txn.record.options.per_key_max.max(1) {
        turns.active += 1;
        txn.place(job);
    } else {
        txn.put_jobs(rows::blocked(&key, turns.end), &[job]);
        txn.record.count(JobState::Blocked, 1);
        turns.end += 1;
    }
    txn.rows.set(rows::turns(&key), turns.to_row());
    Ok(())
}

/// Stores a job whose key has an undecodable row, so that an earlier job of the key may still have its turn.
async fn block_until_rebuild(txn: &mut QueueTxn, key: &str, job: JobEntry) -> Result<(), Error> {
    // Ids grow at least as fast as the numbers within a key, so the last id is behind the jobs that wait.
    let mut number = txn.record.last_id;
    while txn.rows.get(&rows::blocked(key, number)).await?.is_some() {
        number += 1;
    }
    txn.put_jobs(rows::blocked(key, number), &[job]);
    txn.record.count(JobState::Blocked, 1);
    Ok(())
}

/// Reads the rows that the ends of these claims need, in two round trips.
pub(super) async fn prefetch_turns(txn: &mut QueueTxn, claims: Vec<JobClaim>) -> Result<(), Error> {
    let keys = claims.iter().filter_map(|claim| txn.window.get(claim.0, claim.1)?.key.clone());
    let keys: Vec<_> = keys.take(REQUEST_ROWS).collect();
    txn.rows.prefetch(keys.iter().map(|key| rows::turns(key)).collect()).await?;
    let mut next = Vec::new();
    for key in keys {
        let turns = txn.get(&rows::turns(&key), KeyTurns::decode).await?.writable();
        next.extend(turns.filter(|it| it.first < it.end).map(|it| rows::blocked(&key, it.first)));
    }
    txn.rows.prefetch(next).await
}

/// Ends a job that has had its key's turn, and gives the turn to the next one.
pub(super) async fn release(txn: &mut QueueTxn, job: &JobEntry) -> Result<(), Error> {
    let Some(key) = &job.key else { return Ok(()) };
    let Some(mut turns) = txn.get(&rows::turns(key), KeyTurns::decode).await?.writable() else {
        return Ok(());
    };
    // After a raise of the limit, each end adds one job.
    let active_max = txn.record.options.per_key_max.clamp(1, turns.active + 1);
    turns.active = turns.active.saturating_sub(1);
    give_turns(txn, key, turns, active_max).await
}

/// Unblocks the next jobs of a key until `active_max` have their turn, and stores the row of the key.
pub(super) async fn give_turns(
    txn: &mut QueueTxn,
    key: &str,
    mut turns: KeyTurns,
    active_max: usize,
) -> Result<(), Error> {
    while turns.active < active_max && turns.first < turns.end {
        let first = rows::blocked(key, turns.first);
        turns.first += 1;
        match txn.get(&first, decode_jobs).await? {
            QueueRow::Found(jobs) => {
                txn.rows.set(first, None);
                for next in jobs {
                    turns.active += 1;
                    txn.record.count(JobState::Blocked, -1);
                    txn.place(next);
                }
            }
            // The job takes its turn where it is, so that no later one overtakes or overwrites it.
            QueueRow::Undecodable => turns.active += 1,
            QueueRow::Absent => {
                let page = txn.rows.range(&format!("{}{key}\t", rows::BLOCKED), &first, 1).await?;
                let found = page.rows.first().and_then(|(row, _)| rows::blocked_number(row));
                turns.first = found.unwrap_or(turns.end).max(turns.first);
            }
        }
    }
    txn.rows.set(rows::turns(key), turns.to_row());
    Ok(())
}

/// Ends a job as its handler has chosen: with an output, or else with its last error.
pub(super) async fn finish(
    txn: &mut QueueTxn,
    mut job: JobEntry,
    output: Option<&[u8]>,
) -> Result<(), Error> {
    if let Some(error) = job.report.as_ref().and_then(|it| txn.entities.check_access(&it.0).err()) {
        job.fail(&format!("the job has ended, and its report is refused: {error}"));
    } else if report(txn, &job, output)? || output.is_some() {
        txn.record.done += 1;
        txn.record.bytes = txn.record.bytes.saturating_sub(job.len() as u64);
        return release(txn, &job).await;
    }
    dead_letter(txn, job).await
}

/// Ends a job as a dead letter, and reports its last error.
pub(super) async fn dead_letter(txn: &mut QueueTxn, mut job: JobEntry) -> Result<(), Error> {
    job.failures.is_reported = report(txn, &job, None)?;
    release(txn, &job).await?;
    txn.set_aside(job, None).await
}

/// Sends the output or the last error to the job's entity. Returns false without a report, or without the right to send it.
pub(super) fn report(
    txn: &mut QueueTxn,
    job: &JobEntry,
    output: Option<&[u8]>,
) -> Result<bool, Error> {
    let allowed = job.report.as_deref().filter(|(to, _)| txn.entities.check_access(to).is_ok());
    let Some((to, name)) = allowed else { return Ok(false) };
    let error = || [b"\xa3Err", &*encode(&job.failures.last_error)].concat();
    let result = output.map_or_else(error, |output| [b"\xa2Ok", output].concat());
    // The owner knows neither type, so it joins their encodings to the map `{id, job, result: {Ok or Err}}`.
    let id = encode(&rows::job_id(&txn.name, job.id));
    let body = [b"\x83\xa2id", &*id, b"\xa3job", &job.body, b"\xa6result\x81", &result].concat();
    txn.reports = (txn.reports.0 + 1, txn.reports.1 + body.len());
    txn.actions.tell(to.clone(), EntityMessage { name: name.clone(), body: body.into() })?;
    Ok(true)
}
