//! Options and schedules, which belong to the nodes that run.
//!
//! Each node repeats its declaration, and the first one after a tick fires it. So a schedule ends with its last node, and no
//! node removes that of another. Of two values, the one that has started last holds, as long as a node repeats it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use macula_platform_entity::{Error, check_name};

use super::lifecycle::enqueue;
use super::txn::QueueTxn;
use crate::limits::SCHEDULES_MAX;
use crate::status::ScheduleStatus;
use crate::wire::{NewJob, QueueDeclaration};

/// Time without a repetition after which a value gives way to another one.
const DECLARATION_TTL: Duration = Duration::from_secs(60);

/// Time after its tick for which a schedule without a node is kept, in milliseconds.
const UNUSED_TTL_MS: u64 = 7 * 86_400_000;

/// Step back of the clock from which ticks are computed again, in milliseconds. A shorter one repeats no tick.
const CLOCK_STEP_MS: u64 = 86_400_000;

/// Time after which a tick that has found no space is tried again, in milliseconds.
const FULL_DELAY_MS: u64 = 1_000;

/// Times at which nodes have last declared the stored values.
pub(super) struct DeclarationTimes {
    options: Instant,
    schedules: BTreeMap<String, Instant>,
}

impl DeclarationTimes {
    pub(super) const fn new(now: Instant) -> Self {
        Self { options: now, schedules: BTreeMap::new() }
    }

    /// Returns the time until the next tick of the declared schedules, in milliseconds.
    pub(super) async fn declare(
        &mut self,
        txn: &mut QueueTxn,
        declared: QueueDeclaration,
        now: Instant,
    ) -> Result<u64, Error> {
        let QueueDeclaration { is_start, options, schedules } = declared;
        let (now_ms, mut wait_ms) = (txn.now_ms, u64::MAX);
        let is_unused = |at: Instant| at + DECLARATION_TTL <= now;
        if options.is_some_and(|it| is_start || it == txn.record.options) || is_unused(self.options)
        {
            txn.record.options = options.unwrap_or_default();
            self.options = options.map_or(self.options, |_| now);
        }
        let mut all: BTreeMap<_, _> =
            txn.record.schedules.drain(..).map(|it| (it.name.clone(), it)).collect();
        for (name, cron, body) in schedules.into_iter().take(SCHEDULES_MAX) {
            check_name("the name of a schedule", &name)?;
            let declared_at = self.schedules.entry(name.clone()).or_insert(now);
            let stored = all.get(&name).filter(|it| it.set_ms < now_ms + CLOCK_STEP_MS);
            if stored.is_some_and(|it| it.cron != cron) && !is_start && !is_unused(*declared_at) {
                continue;
            }
            *declared_at = now;
            let mut kept = stored
                .filter(|it| it.cron == cron || it.next_ms <= now_ms)
                .map(|it| (it.next_ms, it.set_ms));
            if let Some((tick_ms, _)) = kept
                && tick_ms <= now_ms
                && !txn.rows.is_store_full
            {
                let mut tick = NewJob::new(body);
                tick.job.due_ms = Some(tick_ms);
                let is_full = !enqueue(txn, vec![tick], false).await?.skipped.is_empty();
                kept = kept.filter(|_| is_full);
            }
            let set_ms = stored.map_or(now_ms, |it| it.set_ms.max(now_ms));
            let (next_ms, set_ms) =
                kept.map_or_else(|| cron.next_ms(set_ms).map(|next_ms| (next_ms, set_ms)), Ok)?;
            wait_ms = wait_ms.min(if next_ms > now_ms { next_ms - now_ms } else { FULL_DELAY_MS });
            all.insert(name.clone(), ScheduleStatus { name, cron, next_ms, set_ms });
        }
        // Two versions of a program may have different schedules.
        let is_crowded = all.len() > 2 * SCHEDULES_MAX;
        all.retain(|name, it| {
            !is_unused(*self.schedules.entry(name.clone()).or_insert(now))
                || (!is_crowded && now_ms < it.next_ms + UNUSED_TTL_MS)
        });
        self.schedules.retain(|name, _| all.contains_key(name));
        txn.record.schedules = all.into_values().collect();
        Ok(wait_ms)
    }
}
