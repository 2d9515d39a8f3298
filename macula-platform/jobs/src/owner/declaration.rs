//! Options and schedules, as nodes declare them.
//!
//! Each node repeats its declaration, and the first one after a tick fires it. So a schedule ends with its last node, and no
//! node removes that of another. Of two values, the one that has started last counts, as long as a node repeats it.
//! An option gives way only to another value for that option, so it outlasts its nodes.
//!
//! A node [rests](crate::rest) between ticks while all nodes agree. Before a value gives way, its count changes the record. That
//! change ends the rest of the nodes that still have the value, so they repeat it in time.
//!
//! A *tick* is a due time of a schedule, and *fires* by adding a job. A value is *confirmed* if a node has lately declared it, and
//! *gives way* when another one replaces it. `is_start` marks the declaration of a node that starts. The *source* of an option is
//! the node that has set it.

use std::collections::BTreeMap;
use std::mem;
use std::time::{Duration, Instant};

use macula_platform_entity::Error;

use super::step::{OwnerStep, StepProgress, StepStop, TxnReader};
use super::ticks::{self, TickKeys, TickRules, advance_schedule};
use super::txn::QueueTxn;
use crate::limits::{SCHEDULES_MAX, ceil_ms};
use crate::options::QueueOption;
use crate::proto::DECLARE_INTERVAL;
use crate::record::{QueueOptionSource, QueueRecord, UnconfirmedTime};
use crate::status::ScheduleStatus;
use crate::wire::{DeclareReply, DeclaredSchedule, QueueDeclaration};

/// Time in which a running node repeats its declaration, with a margin.
const REPEAT_TIME: Duration = DECLARE_INTERVAL.saturating_mul(2);

/// Further time without a repetition after which a value gives way to another one, in milliseconds.
const UNCONFIRMED_MAX_MS: u64 = 40_000;

/// Longest time from the end of the last node with a value until that value gives way, in milliseconds.
const GIVE_WAY_MS: u64 = UNCONFIRMED_MAX_MS + 3_000 * DECLARE_INTERVAL.as_secs();

/// Maximum number of stored schedules. Versions of a program may have different ones.
const STORED_MAX: usize = 3 * SCHEDULES_MAX;

/// Prefix that tells the name of an option from those of schedules, which have no control characters.
const OPTION_PREFIX: char = '\t';

/// Time after its tick for which a schedule without a node is kept, in milliseconds.
const UNUSED_TTL_MS: u64 = 7 * 86_400_000;

/// Step back of the clock from which ticks are computed again, in milliseconds. A shorter one repeats no tick.
const CLOCK_STEP_MS: u64 = 86_400_000;

/// Time after which a tick that has found no space is tried again, in milliseconds.
const FULL_DELAY_MS: u64 = 1_000;

/// Times at which nodes have declared the stored values to this activation. So a repetition needs no write.
#[derive(Default)]
pub(super) struct DeclarationTimes {
    /// Values that a node has declared within [`REPEAT_TIME`], by their names.
    confirmed: BTreeMap<String, Instant>,
    /// Time at which a node has last repeated other values than the stored ones.
    contested_at: Option<Instant>,
}

/// Declaration of one node.
pub(super) struct DeclareStep<'a> {
    pub(super) times: &'a mut DeclarationTimes,
    pub(super) declared: &'a mut QueueDeclaration,
    pub(super) now: Instant,
}

/// Fate of a stored value that a declaration lacks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StoredValueFate {
    Stays,
    GivesWay,
}

impl OwnerStep for DeclareStep<'_> {
    type Read = TickKeys;
    type Reply = DeclareReply;

    fn read(&self, txn: &TxnReader<'_>) -> Result<TickKeys, StepStop> {
        ticks::read_keys(txn, self.declared)
    }

    fn change(
        &mut self,
        txn: &mut QueueTxn,
        keys: TickKeys,
    ) -> Result<StepProgress<DeclareReply>, Error> {
        self.times.declare(txn, mem::take(self.declared), &keys, self.now).map(StepProgress::Done)
    }
}

impl DeclarationTimes {
    /// Applies the options and schedules of a node, fires the ticks that are due, and returns the time until the next one.
    fn declare(
        &mut self,
        txn: &mut QueueTxn,
        declared: QueueDeclaration,
        tick_keys: &TickKeys,
        now: Instant,
    ) -> Result<DeclareReply, Error> {
        declared.check(txn.name())?;
        if txn.is_stored() && !declared.is_start && !matches_record(&txn.record, &declared) {
            self.contested_at = Some(now);
        }

        // A removed queue keeps its record for a while, and counts as present again after a declaration.
        if let Some(removal) = &mut txn.record.removal {
            removal.version = None;
        }

        self.confirmed.retain(|_, at| now < *at + REPEAT_TIME);
        self.declare_options(txn, &declared, now);

        let QueueDeclaration { is_start, schedules, unmerged, .. } = declared;
        let now_ms = txn.now_ms();
        // No node has fired a schedule while its times were giving way.
        let since_ms = if is_start { now_ms } else { now_ms.saturating_sub(GIVE_WAY_MS) };
        let mut all: BTreeMap<_, _> =
            txn.record.schedules.drain(..).map(|stored| (stored.name.clone(), stored)).collect();
        let mut tick_delays = Vec::new();
        for declared in schedules {
            // A tick that was computed by a clock far ahead of this one would come much too late, so it counts as absent.
            let stored =
                all.get(&declared.name).filter(|stored| stored.set_ms < now_ms + CLOCK_STEP_MS);
            if stored.is_some_and(|stored| stored.cron != declared.cron) {
                // If the stored tick waits for space, nothing below evaluates the new expression. So it is checked here.
                declared.cron.next_ms(now_ms)?;
                let replaces_stored = is_start
                    || self.count_unconfirmed(txn, &declared.name) == StoredValueFate::GivesWay;
                if !replaces_stored {
                    continue;
                }
            }
            self.confirmed.insert(declared.name.clone(), now);

            let rules = TickRules {
                key: tick_keys.get(&declared.name),
                merges: !unmerged.contains(&declared.name),
                since_ms,
            };
            let schedule = advance_schedule(txn, declared, stored, rules)?;
            let waits_for_space = schedule.next_ms <= now_ms;
            let delay_ms = if waits_for_space { FULL_DELAY_MS } else { schedule.next_ms - now_ms };
            tick_delays.push(Duration::from_millis(delay_ms));
            all.insert(schedule.name.clone(), schedule);
        }

        self.store_schedules(txn, all, now)?;
        Ok(DeclareReply { tick_delay: tick_delays.into_iter().min() })
    }

    /// Returns true if a node need not repeat its declaration before the next tick.
    pub(super) fn is_settled(
        &self,
        record: &QueueRecord,
        declared: &QueueDeclaration,
        now: Instant,
        now_ms: u64,
    ) -> bool {
        let is_contested = self.contested_at.is_some_and(|at| now < at + REPEAT_TIME);
        let schedules = declared.schedules.iter().map(|own| own.name.clone());
        let mut names = schedules.chain(declared.own_options().map(option_key));
        let is_unconfirmed = names.any(|name| record.unconfirmed.contains_key(&name));
        // Only declarations remove a schedule that no node has any more.
        let has_unused =
            record.schedules.iter().any(|stored| now_ms >= stored.next_ms + UNUSED_TTL_MS);

        // After a removal, only the options that nodes repeat stay.
        let needs_repetition =
            is_contested || is_unconfirmed || has_unused || record.removal.is_some();
        matches_record(record, declared) && !needs_repetition
    }

    /// Stores the options that a node sets. A repetition replaces another value only once that value gives way.
    fn declare_options(&mut self, txn: &mut QueueTxn, declared: &QueueDeclaration, now: Instant) {
        let Some(values) = &declared.options else { return };
        for option in declared.own_options() {
            let key = option_key(option);
            let differs = !option.is_equal(&txn.record.options, values);
            let is_contested = differs && !declared.is_start && option.is_set(&txn.record);
            if is_contested && self.count_unconfirmed(txn, &key) == StoredValueFate::Stays {
                continue;
            }
            self.confirmed.insert(key, now);

            if differs && txn.is_stored() {
                tracing::info!(
                    queue = txn.name(),
                    option = option.name,
                    from = (option.show)(&txn.record.options),
                    to = (option.show)(values),
                    by = declared.node.as_deref(),
                    "changed an option of a queue"
                );
            }
            (option.copy)(&mut txn.record.options, values);

            // A worker takes no job before its declaration is stored, so a source must not need space in a full store.
            if differs {
                txn.record.option_sources.remove(option.name);
            }
            if !txn.saves_space() && !txn.record.option_sources.contains_key(option.name) {
                let source =
                    QueueOptionSource { node: declared.node.clone(), set_ms: txn.now_ms() };
                txn.record.option_sources.insert(option.name.to_owned(), source);
            }
        }
    }

    /// Puts the schedules back into the record, without those that no node has any more.
    fn store_schedules(
        &mut self,
        txn: &mut QueueTxn,
        mut all: BTreeMap<String, ScheduleStatus>,
        now: Instant,
    ) -> Result<(), Error> {
        // At the limit, schedules without a node give way at once.
        if all.len() > STORED_MAX {
            all.retain(|name, _| self.confirmed.contains_key(name));
        }
        if all.len() > STORED_MAX {
            // The error discards the transaction, but not these times. So those of this request are removed here.
            self.confirmed.retain(|_, at| *at < now);
            return Err(Error::Full(format!(
                "all nodes may have {STORED_MAX} schedules for a queue"
            )));
        }

        all.retain(|name, schedule| {
            let is_recent = txn.now_ms() < schedule.next_ms + UNUSED_TTL_MS;
            is_recent || self.count_unconfirmed(txn, name) == StoredValueFate::Stays
        });

        let is_stored = |name: &str| name.starts_with(OPTION_PREFIX) || all.contains_key(name);
        txn.record
            .unconfirmed
            .retain(|name, _| is_stored(name) && !self.confirmed.contains_key(name));
        txn.record.schedules = all.into_values().collect();
        Ok(())
    }

    /// Counts the time for which no node has repeated a value.
    ///
    /// The count is in the record, so it outlasts an activation. A time without an owner counts as one interval.
    fn count_unconfirmed(&self, txn: &mut QueueTxn, name: &str) -> StoredValueFate {
        if self.confirmed.contains_key(name) {
            return StoredValueFate::Stays;
        }

        let now_ms = txn.now_ms();
        let first = UnconfirmedTime { sum_ms: 0, counted_ms: now_ms };
        let time = txn.record.unconfirmed.entry(name.into()).or_insert(first);
        time.sum_ms += now_ms.saturating_sub(time.counted_ms).min(ceil_ms(DECLARE_INTERVAL));
        time.counted_ms = now_ms;
        if time.sum_ms < UNCONFIRMED_MAX_MS {
            StoredValueFate::Stays
        } else {
            StoredValueFate::GivesWay
        }
    }
}

/// Gives an option its default, as if no node had set it.
pub(super) fn unset_option(txn: &mut QueueTxn, name: &str) -> Result<(), Error> {
    let option = QueueOption::named(name)?;
    option.reset(&mut txn.record.options);
    txn.record.option_sources.remove(name);
    txn.record.unconfirmed.remove(&option_key(option));
    tracing::info!(queue = txn.name(), option = name, "unset an option of a queue");
    Ok(())
}

fn option_key(option: &QueueOption) -> String {
    format!("{OPTION_PREFIX}{}", option.name)
}

/// Returns true if the record has the declared options and schedules.
fn matches_record(record: &QueueRecord, declared: &QueueDeclaration) -> bool {
    let has_schedule = |own: &DeclaredSchedule| {
        record.schedules.iter().any(|stored| stored.name == own.name && stored.cron == own.cron)
    };
    let values = declared.options.unwrap_or_default();
    declared.own_options().all(|option| option.is_equal(&record.options, &values))
        && declared.schedules.iter().all(has_schedule)
}
