//! Work of a queue that time causes. One reminder stands for all of it.

use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_platform_entity::Error;

use super::claims::recover;
use super::txn::QueueTxn;
use crate::limits::{REQUEST_ROWS, ceil_ms};
use crate::rows::{self, decode_jobs};
use crate::status::JobState;
use crate::wire::Request;

const SECOND: Duration = Duration::from_secs(1);

/// Time between the repetitions of a reminder that is early.
const EARLY_PAUSE: Duration = Duration::from_millis(10);

/// Counts a second against each worker, if one has passed. Returns the time until the next one.
///
/// A longer gap counts as one second too, because workers could not reach an owner that did not run.
pub(super) fn count_silence(
    txn: &mut QueueTxn,
    counted_at: &mut Option<Instant>,
    now: Instant,
) -> Duration {
    let (record, now_ms) = (&mut txn.record, txn.now_ms);
    let mut counted_ms = record.counted_ms.unwrap_or(now_ms).min(now_ms);
    // On a host at its `entities_max`, no activation may last for a second.
    let inherited = Duration::from_millis(now_ms - counted_ms).min(SECOND);
    let counted_at = counted_at.get_or_insert_with(|| now.checked_sub(inherited).unwrap_or(now));
    if now >= *counted_at + SECOND {
        (*counted_at, counted_ms) = (now, now_ms);
        record.workers.values_mut().for_each(|worker| worker.silent_s += 1);
    }
    record.counted_ms = (!record.workers.is_empty()).then_some(counted_ms);
    (*counted_at + SECOND).saturating_duration_since(now)
}

pub(super) async fn fire(txn: &mut QueueTxn) -> Result<(), Error> {
    // The host learns a moment later that the clock was set back, and repeats the reminder until then.
    if txn.record.timer_ms.take() > Some(txn.now_ms) {
        tokio::time::sleep(EARLY_PAUSE).await;
    }
    recover(txn).await?;
    let cursor = txn.record.next_delayed.take();
    txn.record.next_delayed = take_due(txn, rows::DELAYED, cursor, |txn, key, value| {
        let Some(jobs) = txn.decode(key, value, decode_jobs) else { return };
        txn.rows.set(key.to_owned(), None);
        for job in jobs {
            txn.record.count(JobState::Delayed, -1);
            txn.place(job);
        }
    })
    .await?;
    let cursor = txn.record.next_expiry.take();
    txn.record.next_expiry = take_due(txn, rows::EXPIRY, cursor, |txn, key, _| {
        // An expired key has no further use, even if it cannot be decoded.
        for row in [key.to_owned(), rows::once_of_expiry(key)] {
            txn.record.undecodable_rows.remove(&row);
            txn.rows.set(row, None);
        }
    })
    .await?;
    Ok(())
}

/// Handles the first rows of a table whose time has come, and returns its new cursor.
async fn take_due(
    txn: &mut QueueTxn,
    table: &str,
    cursor: Option<String>,
    handle: fn(&mut QueueTxn, &str, &Bytes),
) -> Result<Option<String>, Error> {
    let is_next =
        |txn: &QueueTxn, key: &str| rows::number_of(key) <= txn.now_ms && txn.has_capacity();
    let Some(from) = cursor.as_ref().filter(|from| is_next(txn, from)) else { return Ok(cursor) };
    let mut page = txn.rows.range(table, from, REQUEST_ROWS + 1).await?;
    for (key, value) in &page.rows {
        if !is_next(txn, key) {
            return Ok(Some(key.clone()));
        }
        handle(txn, key, value);
    }
    Ok(page.rows.pop().filter(|_| page.has_more).map(|(key, _)| rows::after(&key)))
}

/// Sets the reminder, unless it fires early enough.
pub(super) fn set_reminder(txn: &mut QueueTxn, next_count: Duration) -> Result<(), Error> {
    let QueueTxn { record, actions, now_ms, .. } = txn;
    let count_ms = *now_ms + ceil_ms(next_count) + 1;
    let is_limited = record.ready_since_ms.is_some() && record.capacity(*now_ms) == 0;
    let workers =
        record.workers.values().map(|it| if it.silent_s > it.lease_s { 1 } else { count_ms });
    let tables =
        record.next_delayed.iter().chain(&record.next_expiry).map(|key| rows::number_of(key));
    let rate = record.starts.front().filter(|_| is_limited).map(|(until_ms, _)| *until_ms);
    let next_ms = workers.chain(tables).chain(rate).min();
    let Some(next_ms) =
        next_ms.filter(|next_ms| record.timer_ms.is_none_or(|set_ms| *next_ms < set_ms))
    else {
        return Ok(());
    };
    record.timer_ms = Some(next_ms);
    actions.remind("timer", Duration::from_millis(next_ms), None, Request::Timer.message())
}
