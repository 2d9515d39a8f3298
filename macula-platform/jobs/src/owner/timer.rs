//! Work of a queue that time causes. One reminder stands for all of it.
//!
//! A *pass* works through a table, a page at a time, and keeps its cursor in the record. The *census* is the passes that count
//! retries and find the longest blocked job. An *outranked* job has a more urgent one blocked behind it. The *senders* are the
//! kinds of the entities that have jobs here, and an *erasure* removes the jobs of deleted entities. A worker is *lost* after a
//! whole lease of silence.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_platform_entity::{Error, RowPage};

use super::claims::{ClaimRecovery, recover_one};
use super::erasure::{ErasureOperation, ErasureStep};
use super::follow_up::PagePass;
use super::inheritance::{RaiseOperation, RaiseStep};
use super::step::{OwnerStep, StepProgress, StepStop, TxnReader};
use super::txn::{QueueTxn, lower_to};
use super::view::TableRange;
use super::{census, early_cancels, indexing, removal, retention};
use crate::limits::{REQUEST_ROWS, ceil_ms};
use crate::rows::{self, decode_jobs};
use crate::status::JobState;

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
    /// Workers for which the current request has read that they have no lease at the voters.
    pub(super) without_lease: BTreeSet<u64>,
}

impl SilenceCounter {
    /// Returns true if a request that begins now may count a second.
    pub(super) fn may_count(&self, now: Instant) -> bool {
        self.counted_at.is_none_or(|counted_at| now >= counted_at + SECOND)
    }

    /// Counts a second against each worker, if one has passed. An overdue worker is spared if it may have a lease at the voters.
    ///
    /// A longer gap counts as one second too, because workers could not reach an owner that did not run.
    pub(super) fn count(&mut self, txn: &mut QueueTxn, now: Instant) {
        // On a host at its `entities_max`, no activation may last for a second, and then no lease would ever end. So a new
        // activation goes on with the second that the record has begun.
        let mut counted_ms =
            txn.record.counted_ms.unwrap_or_else(|| txn.now_ms()).min(txn.now_ms());
        let inherited = Duration::from_millis(txn.now_ms() - counted_ms).min(SECOND);
        let counted_at =
            self.counted_at.get_or_insert_with(|| now.checked_sub(inherited).unwrap_or(now));

        // The first claim begins a whole second, so that a short job ends before any count needs a commit.
        if now >= *counted_at + SECOND || txn.record.workers.is_empty() {
            *counted_at = now;
            counted_ms = txn.now_ms();
            for (id, worker) in &mut txn.record.workers {
                if !worker.is_overdue() || self.without_lease.contains(id) {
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

/// Work of the reminder.
pub(super) struct TimerOperation {
    /// Time before which an early reminder does nothing.
    paused_until: Option<Instant>,
    /// Stages that have not ended, in their order.
    stages: VecDeque<TimerStage>,
    raise: RaiseOperation,
    erasure: ErasureOperation,
}

#[derive(Clone, Copy)]
enum TimerStage {
    RecoverClaims,
    Raise,
    Pass(PagePass),
    Erase,
}

/// Next step of the reminder.
pub(super) enum TimerStep {
    RecoverClaim,
    Raise(Box<RaiseStep>),
    Pass(PagePass),
    Erase(Box<ErasureStep>),
    Finish,
}

impl TimerOperation {
    pub(super) fn begin(txn: &mut QueueTxn, now: Instant) -> Self {
        // The host learns a moment later that the clock was set back, and repeats the reminder until then.
        let due_ms = txn.record.timer_ms.take();
        let is_early = due_ms.is_some_and(|due_ms| due_ms > txn.now_ms());

        let stages = [
            TimerStage::RecoverClaims,
            TimerStage::Pass(PagePass::ReadyDelayed),
            TimerStage::Raise,
            TimerStage::Pass(PagePass::CountRetries),
            TimerStage::Pass(PagePass::SearchStalls),
            TimerStage::Pass(PagePass::CollectSenders),
            TimerStage::Pass(PagePass::ExpireKeys),
            TimerStage::Erase,
            TimerStage::Pass(PagePass::ExpireResults { by_ms: txn.now_ms() }),
            TimerStage::Pass(PagePass::SweepDead),
            TimerStage::Pass(PagePass::BuildIndex),
        ];
        Self {
            paused_until: is_early.then(|| now + EARLY_PAUSE),
            stages: stages.into(),
            raise: RaiseOperation::default(),
            erasure: ErasureOperation::default(),
        }
    }

    pub(super) const fn paused_until(&self) -> Option<Instant> {
        self.paused_until
    }

    /// Ends the pause of an early reminder, or stops until then.
    pub(super) fn resume(&mut self, now: Instant) -> Result<(), StepStop> {
        if self.paused_until.is_some_and(|until| now < until) {
            return Err(StepStop::Paused);
        }
        self.paused_until = None;
        Ok(())
    }
}

impl OwnerStep for TimerOperation {
    type Read = TimerStep;
    type Reply = ();

    fn read(&self, txn: &TxnReader<'_>) -> Result<TimerStep, StepStop> {
        Ok(match self.stages.front() {
            Some(TimerStage::RecoverClaims) => TimerStep::RecoverClaim,
            Some(TimerStage::Pass(pass)) => TimerStep::Pass(*pass),
            Some(TimerStage::Raise) => TimerStep::Raise(Box::new(self.raise.read(txn)?)),
            Some(TimerStage::Erase) => TimerStep::Erase(Box::new(self.erasure.read(txn)?)),
            None => TimerStep::Finish,
        })
    }

    fn change(&mut self, txn: &mut QueueTxn, step: TimerStep) -> Result<StepProgress<()>, Error> {
        let stage = match step {
            TimerStep::RecoverClaim => recover_claim(txn)?,
            TimerStep::Pass(pass) => {
                txn.follow_up(pass);
                StepProgress::Done(())
            }
            TimerStep::Raise(step) => self.raise.change(txn, *step)?,
            TimerStep::Erase(step) => self.erasure.change(txn, *step)?,
            TimerStep::Finish => {
                removal::finish(txn);
                return Ok(StepProgress::Done(()));
            }
        };

        if matches!(stage, StepProgress::Done(())) {
            self.stages.pop_front();
        }
        Ok(StepProgress::Continue)
    }
}

fn recover_claim(txn: &mut QueueTxn) -> Result<StepProgress<()>, Error> {
    if txn.has_capacity() && recover_one(txn)? == ClaimRecovery::Recovered {
        return Ok(StepProgress::Continue);
    }
    txn.record.remove_idle_workers();
    Ok(StepProgress::Done(()))
}

/// Returns the rows from the cursor of a table that is ordered by time, if the first one is due.
pub(super) fn due_range(txn: &QueueTxn, table: &str, cursor: Option<&str>) -> Option<TableRange> {
    let from = cursor?;
    can_take(txn, from).then(|| TableRange::new(table, from, REQUEST_ROWS + 1))
}

pub(super) fn ready_delayed(txn: &mut QueueTxn, page: &RowPage) {
    txn.record.next_delayed = take_due(txn, page, make_ready);
}

pub(super) fn expire_keys(txn: &mut QueueTxn, page: &RowPage) {
    let mut cursor = take_due(txn, page, expire_key);

    // The page has not shown the marks that were renewed.
    let written = txn.writes().iter().filter(|(_, value)| value.is_some());
    for (row, _) in written.filter(|(row, _)| row.starts_with(rows::EXPIRY)) {
        lower_to(&mut cursor, row);
    }
    txn.record.next_expiry = cursor;
}

fn can_take(txn: &QueueTxn, key: &str) -> bool {
    rows::number_of(key) <= txn.now_ms() && txn.has_capacity()
}

/// Handles the first rows of a page whose time has come, and returns the new cursor of their table.
fn take_due(
    txn: &mut QueueTxn,
    page: &RowPage,
    handle: fn(&mut QueueTxn, &str, &Bytes),
) -> Option<String> {
    for (key, value) in &page.rows {
        if !can_take(txn, key) {
            return Some(key.clone());
        }
        handle(txn, key, value);
    }
    rows::after_page(page)
}

fn make_ready(txn: &mut QueueTxn, delayed_row: &str, value: &Bytes) {
    let Some(jobs) = txn.decode(delayed_row, value, decode_jobs) else { return };
    txn.set_row(delayed_row.to_owned(), None);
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
        txn.set_row(row, None);
    }
    early_cancels::renew(txn, expiry_row);
}

/// Sets the reminder, unless it fires early enough.
pub(super) fn set_reminder(txn: &mut QueueTxn, next_count: Duration) -> Result<(), Error> {
    let census_ms = census::plan(txn);
    let now_ms = txn.now_ms();
    let record = &mut txn.record;

    // If jobs wait for the rate, a parked worker has to be woken when the oldest starts no longer count.
    // Otherwise the reminder removes the last starts, so that no later pull of an idle worker has to write.
    let is_limited = record.capacity(now_ms) == 0 && record.ready_since_ms.is_some();
    let starts = if is_limited { record.starts.front() } else { record.starts.back() };
    let rate = starts.map(|starts| starts.until_ms);

    // The clock is rounded down, and a reminder before the full second would count nothing.
    let count_ms = now_ms + ceil_ms(next_count) + 1;
    let workers =
        record.workers.values().map(|worker| if worker.is_lost() { AT_ONCE_MS } else { count_ms });
    let tables =
        record.next_delayed.iter().chain(&record.next_expiry).map(|key| rows::number_of(key));

    // With the current time, a pass alternates with the messages of entities.
    let pass_ms = if record.erasures.waits_for_worker { count_ms } else { now_ms };
    let pass = (!record.erasures.is_empty()).then_some(pass_ms);

    let upkeep = [
        pass,
        census_ms,
        (!record.outranked.is_empty()).then_some(now_ms),
        record.senders.cursor.is_some().then_some(now_ms),
        record.removal.as_ref().map(|removal| removal.until_ms),
        retention::due_ms(record, now_ms),
        indexing::due_ms(&record.index, now_ms),
    ];
    let upkeep = upkeep.into_iter().flatten();

    let Some(next_ms) = workers.chain(tables).chain(rate).chain(upkeep).min() else {
        return Ok(());
    };
    if record.timer_ms.is_some_and(|set_ms| set_ms <= next_ms) {
        return Ok(());
    }
    txn.set_reminder(next_ms)
}
