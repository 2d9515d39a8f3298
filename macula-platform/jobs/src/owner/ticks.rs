//! Ticks of one schedule: which one is due, also after a change of its times, and whether that one adds a job.
//!
//! The job of a tick has a key of `unique`, which the owner frees when the job starts or is deleted.
//!
//! A *tick* is a due time of a schedule, and *fires* by adding a job. A request *saves space* if the store is full or the quota has
//! refused it. Then a due tick waits.

use std::collections::BTreeMap;

use macula_platform_entity::Error;

use super::admission::{TickOutcome, add_tick};
use super::step::{QueueRow, StepStop, TxnReader};
use super::txn::QueueTxn;
use crate::cron::Cron;
use crate::rows::{self, JobEntry};
use crate::status::{ReplacedTimes, ScheduleStatus};
use crate::wire::{DeclaredSchedule, QueueDeclaration};

/// Time for which a due tick still fires under other times, in milliseconds.
const OWED_TTL_MS: u64 = 86_400_000;

/// Circumstances in which a node declares a schedule.
#[derive(Clone, Copy)]
pub(super) struct TickRules<'a> {
    /// Row of the key of the tick; `None` if the tick cannot be due.
    pub(super) key: Option<&'a QueueRow<u64>>,
    /// True if a tick adds no job while that of an earlier one waits.
    pub(super) merges: bool,
    /// Time from which the declared times count, if they replace others.
    pub(super) since_ms: u64,
}

/// Rows of the keys of ticks, by the names of their schedules.
pub(super) type TickKeys = BTreeMap<String, QueueRow<u64>>;

/// Reads the keys of the ticks that a declaration may fire.
pub(super) fn read_keys(
    txn: &TxnReader<'_>,
    declared: &QueueDeclaration,
) -> Result<TickKeys, StepStop> {
    let may_fire = |stored: &&ScheduleStatus| {
        let own = declared.schedules.iter().find(|own| own.name == stored.name);
        own.is_some_and(|own| stored.next_ms <= txn.now_ms() || stored.cron != own.cron)
    };
    let due = || txn.record.schedules.iter().filter(may_fire).map(|stored| &stored.name);
    let row_of = |name: &String| rows::unique(&unique_key(name));

    txn.prefetch(due().map(row_of))?;
    due().map(|name| Ok((name.clone(), txn.get(&row_of(name), rows::decode)?))).collect()
}

/// Fires the tick of a schedule if it is due, and returns the schedule with its next tick.
pub(super) fn advance_schedule(
    txn: &mut QueueTxn,
    declared: DeclaredSchedule,
    stored: Option<&ScheduleStatus>,
    rules: TickRules<'_>,
) -> Result<ScheduleStatus, Error> {
    if let Some(stored) = stored {
        let pending = if stored.cron == declared.cron {
            stored.clone()
        } else {
            let mut changed = change_times(stored, &declared.cron, rules.since_ms, txn.now_ms())?;
            // A worker takes no job before its declaration is stored, and a full store refuses a longer record.
            if txn.saves_space() {
                changed.replaced = None;
            }
            changed
        };
        let may_fire = pending.next_ms <= txn.now_ms() && !txn.saves_space() && txn.has_capacity();
        let has_fired =
            may_fire && matches!(fire(txn, &declared, pending.next_ms, rules), TickOutcome::Fired);
        if !has_fired {
            return Ok(pending);
        }
    }

    // Ticks up to the stored time may have fired, so a clock that is behind must not compute them again.
    let set_ms = stored.map_or(0, |stored| stored.set_ms).max(txn.now_ms());
    let DeclaredSchedule { name, cron, .. } = declared;
    let next_ms = cron.next_ms(set_ms)?;
    Ok(ScheduleStatus { name, cron, next_ms, set_ms, replaced: None })
}

/// Returns a stored schedule with other times.
fn change_times(
    stored: &ScheduleStatus,
    cron: &Cron,
    since_ms: u64,
    now_ms: u64,
) -> Result<ScheduleStatus, Error> {
    let mut next_ms = first_tick_ms(stored, cron, since_ms, now_ms)?;

    // No job was added since these times were replaced. So a rollback to them finds their tick where it was.
    let current = || ReplacedTimes { cron: stored.cron.clone(), next_ms: stored.next_ms };
    let replaced = stored.replaced.clone().unwrap_or_else(current);
    if replaced.cron == *cron {
        next_ms = next_ms.min(replaced.next_ms);
    }
    Ok(ScheduleStatus { cron: cron.clone(), next_ms, replaced: Some(replaced), ..stored.clone() })
}

/// Returns the tick with which other times begin. A tick in the past fires at once.
fn first_tick_ms(
    stored: &ScheduleStatus,
    cron: &Cron,
    since_ms: u64,
    now_ms: u64,
) -> Result<u64, Error> {
    // A recent tick has fallen into the deploy. An older one is of a schedule that was removed, so only the new times count.
    if stored.next_ms <= now_ms {
        let is_owed = now_ms <= stored.next_ms + OWED_TTL_MS;
        return if is_owed { Ok(stored.next_ms) } else { cron.next_ms(stored.next_ms - 1) };
    }

    // A move from 03:00 to 02:00 that is deployed at 02:30 would skip a day. So a tick that has passed fires too, if it is
    // nearer to the stored tick than the coming one is.
    let coming_ms = cron.next_ms(since_ms.max(stored.set_ms))?;
    let postponed_ms = coming_ms.saturating_sub(stored.next_ms);
    let nearer_from_ms = stored.next_ms.saturating_sub(postponed_ms);
    cron.next_ms(nearer_from_ms.min(since_ms).max(stored.set_ms))
}

/// Adds the job of a tick, unless a waiting job stands for it.
fn fire(
    txn: &mut QueueTxn,
    declared: &DeclaredSchedule,
    tick_ms: u64,
    rules: TickRules<'_>,
) -> TickOutcome {
    debug_assert!(rules.key.is_some(), "the key of a due tick was not read");
    let takes_key = match rules.key {
        Some(QueueRow::Found(_)) if rules.merges => return TickOutcome::Fired,
        Some(QueueRow::Absent) => rules.merges,
        // A further job does less harm than a schedule that stops.
        Some(QueueRow::Found(_) | QueueRow::Undecodable) | None => false,
    };

    let job = JobEntry {
        body: declared.body.clone(),
        at_ms: tick_ms,
        due_ms: Some(tick_ms),
        unique: takes_key.then(|| unique_key(&declared.name)),
        schedule: Some(declared.name.as_str().into()),
        ..JobEntry::default()
    };
    add_tick(txn, job)
}

/// Returns a key that no producer can use, because it has a control character.
fn unique_key(schedule: &str) -> String {
    format!("tick\t{schedule}")
}
