//! Work of a queue that time causes. One reminder stands for all of it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_platform_entity::Error;

use super::census;
use super::claims::recover_one;
use super::erasure::ErasureOperation;
use super::txn::{QueueTxn, lower_to};
use super::view::{MissingRows, StepStop};
use super::{early_cancels, indexing, removal, retention, senders};
use crate::limits::{REQUEST_ROWS, ceil_ms};
use crate::rows::{self, decode_jobs};
use crate::status::JobState;
use crate::wire::Request;

const SECOND: Duration = Duration::from_secs(1);

/// Time between the repetitions of a reminder that is early.
const EARLY_PAUSE: Duration = Duration::from_millis(10);

/// Time of a reminder that fires at once, in milliseconds since the Unix epoch.
const AT_ONCE_MS: u64 = 1;

/// Counter of the seconds for which workers are silent.
#[derive(Default)]
pub(super) struct SilenceCounter {
    /// Time of the last count; `None` before the first request of an activation.
    counted_at: Option<Instant>,
    /// Workers for which the current request has read that they have no hold.
    pub(super) without_hold: BTreeSet<u64>,
}

impl SilenceCounter {
    /// Returns true if a request that begins now may count a second.
    pub(super) fn may_count(&self, now: Instant) -> bool {
        self.counted_at.is_none_or(|counted_at| now >= counted_at + SECOND)
    }

    /// Counts a second against each worker, if one has passed. An overdue worker is spared if it may have a hold.
    ///
    /// A longer gap counts as one second too, because workers could not reach an owner that did not run.
    pub(super) fn count(&mut self, txn: &mut QueueTxn, now: Instant) {
        // On a host at its `entities_max`, no activation may last for a second, and then no lease would ever end. So a new
        // activation goes on with the second that the record has begun.
        let mut counted_ms = txn.record.counted_ms.unwrap_or(txn.now_ms).min(txn.now_ms);
        let inherited = Duration::from_millis(txn.now_ms - counted_ms).min(SECOND);
        let counted_at =
            self.counted_at.get_or_insert_with(|| now.checked_sub(inherited).unwrap_or(now));

        // The first claim begins a whole second, so that a short job ends before any count needs a commit.
        if now >= *counted_at + SECOND || txn.record.workers.is_empty() {
            *counted_at = now;
            counted_ms = txn.now_ms;
            for (id, worker) in &mut txn.record.workers {
                if !worker.is_overdue() || self.without_hold.contains(id) {
                    worker.silent_s += 1;
                }
            }
        }

        // The record of an idle queue must not change, because each change is a write.
        txn.record.counted_ms = if txn.record.workers.is_empty() { None } else { Some(counted_ms) };
    }

    pub(super) fn time_to_next(&self, now: Instant) -> Duration {
        (self.counted_at.unwrap_or(now) + SECOND).saturating_duration_since(now)
    }
}

/// Stages of the reminder, in their order.
pub(super) enum TimerOperation {
    Begin,
    Pause { until: Instant },
    RecoverClaims,
    ReadyDelayed,
    CountRetries,
    SearchStalls,
    CollectSenders,
    ExpireKeys,
    Erase(ErasureOperation),
    ExpireResults,
    SweepDead,
    BuildIndex,
}

impl TimerOperation {
    pub(super) fn step(
        &mut self,
        txn: &mut QueueTxn,
        now: Instant,
    ) -> Result<Option<()>, StepStop> {
        match self {
            Self::Begin => {
                // The host learns a moment later that the clock was set back, and repeats the reminder until then.
                let due_ms = txn.record.timer_ms.take();
                let is_early = due_ms.is_some_and(|due_ms| due_ms > txn.now_ms);
                *self = if is_early {
                    Self::Pause { until: now + EARLY_PAUSE }
                } else {
                    Self::RecoverClaims
                };
            }
            Self::Pause { until } if now < *until => return Err(StepStop::Paused),
            Self::Pause { .. } => *self = Self::RecoverClaims,
            Self::RecoverClaims => {
                let has_recovered = txn.has_capacity() && recover_one(txn)?;
                if !has_recovered {
                    txn.record.remove_idle_workers();
                    *self = Self::ReadyDelayed;
                }
            }
            Self::ReadyDelayed => {
                let cursor = txn.record.next_delayed.clone();
                txn.record.next_delayed = take_due(txn, rows::DELAYED, cursor, make_ready)?;
                *self = Self::CountRetries;
            }
            Self::CountRetries => {
                census::count_retries(txn)?;
                *self = Self::SearchStalls;
            }
            Self::SearchStalls => {
                census::search_stalls(txn)?;
                *self = Self::CollectSenders;
            }
            Self::CollectSenders => {
                senders::collect(txn)?;
                *self = Self::ExpireKeys;
            }
            Self::ExpireKeys => {
                let cursor = txn.record.next_expiry.clone();
                txn.record.next_expiry = take_due(txn, rows::EXPIRY, cursor, expire_key)?;

                // The page has not shown the marks that were renewed.
                let written = txn.rows.writes().iter().filter(|(_, value)| value.is_some());
                for (row, _) in written.filter(|(row, _)| row.starts_with(rows::EXPIRY)) {
                    lower_to(&mut txn.record.next_expiry, row);
                }
                *self = Self::Erase(ErasureOperation::default());
            }
            Self::Erase(erasure) => {
                if erasure.step(txn)?.is_some() {
                    *self = Self::ExpireResults;
                }
            }
            Self::ExpireResults => {
                retention::expire_results(txn, txn.now_ms)?;
                *self = Self::SweepDead;
            }
            Self::SweepDead => {
                retention::sweep_dead(txn)?;
                *self = Self::BuildIndex;
            }
            Self::BuildIndex => {
                indexing::build(txn)?;
                removal::finish(txn);
                return Ok(Some(()));
            }
        }
        Ok(None)
    }
}

/// Handles the first rows of a table whose time has come, and returns its new cursor.
fn take_due(
    txn: &mut QueueTxn,
    table: &str,
    cursor: Option<String>,
    handle: fn(&mut QueueTxn, &str, &Bytes),
) -> Result<Option<String>, MissingRows> {
    let can_take =
        |txn: &QueueTxn, key: &str| rows::number_of(key) <= txn.now_ms && txn.has_capacity();
    let Some(from) = cursor.as_ref().filter(|from| can_take(txn, from)) else { return Ok(cursor) };

    let page = txn.rows.range(table, from, REQUEST_ROWS + 1)?;
    for (key, value) in &page.rows {
        if !can_take(txn, key) {
            return Ok(Some(key.clone()));
        }
        handle(txn, key, value);
    }
    Ok(rows::after_page(&page))
}

fn make_ready(txn: &mut QueueTxn, delayed_row: &str, value: &Bytes) {
    let Some(jobs) = txn.decode(delayed_row, value, decode_jobs) else { return };
    txn.rows.set(delayed_row.to_owned(), None);
    for job in jobs {
        txn.record.count(JobState::Delayed, -1);
        txn.record.retries.add(delayed_row, &job, -1);
        txn.place(job);
    }
}

fn expire_key(txn: &mut QueueTxn, expiry_row: &str, _digest: &Bytes) {
    // An expired key has no further use, even if it cannot be decoded.
    for row in [expiry_row.to_owned(), rows::once_of_expiry(expiry_row)] {
        txn.record.undecodable_rows.remove(&row);
        txn.rows.set(row, None);
    }
    early_cancels::renew(txn, expiry_row);
}

/// Sets the reminder, unless it fires early enough.
pub(super) fn set_reminder(txn: &mut QueueTxn, next_count: Duration) -> Result<(), Error> {
    let census_ms = census::plan(txn);
    let QueueTxn { record, actions, now_ms, .. } = txn;

    // If jobs wait for the rate, a parked worker has to be woken when the oldest starts no longer count.
    // Otherwise the reminder removes the last starts, so that no later pull of an idle worker has to write.
    let is_limited = record.capacity(*now_ms) == 0 && record.ready_since_ms.is_some();
    let starts = if is_limited { record.starts.front() } else { record.starts.back() };
    let rate = starts.map(|starts| starts.until_ms);

    // The clock is rounded down, and a reminder before the full second would count nothing.
    let count_ms = *now_ms + ceil_ms(next_count) + 1;
    let workers =
        record.workers.values().map(|worker| if worker.is_lost() { AT_ONCE_MS } else { count_ms });
    let tables =
        record.next_delayed.iter().chain(&record.next_expiry).map(|key| rows::number_of(key));

    // With the current time, a pass takes turns with the messages of entities.
    let pass_ms = if record.erasures.waits_for_worker { count_ms } else { *now_ms };
    let pass = (!record.erasures.is_empty()).then_some(pass_ms);

    let upkeep = [
        pass,
        census_ms,
        record.senders.cursor.is_some().then_some(*now_ms),
        record.removal.as_ref().map(|removal| removal.until_ms),
        retention::due_ms(record, *now_ms),
        indexing::due_ms(&record.index, *now_ms),
    ];
    let upkeep = upkeep.into_iter().flatten();

    let Some(next_ms) = workers.chain(tables).chain(rate).chain(upkeep).min() else {
        return Ok(());
    };
    if record.timer_ms.is_some_and(|set_ms| set_ms <= next_ms) {
        return Ok(());
    }
    record.timer_ms = Some(next_ms);
    actions.remind("timer", Duration::from_millis(next_ms), None, Request::Timer.message())
}
