//! Removal of a queue whose options running nodes may still have.
//!
//! The next job creates the queue again, and must not run before those nodes have repeated their options. So the record stays
//! for a while with the options alone, and counts as absent until a job or a declaration arrives. At the end of that time, the
//! options that no node has repeated get their defaults.

use std::time::Duration;

use macula_core::clock::millis;

use super::repair::check_removable;
use super::txn::QueueTxn;
use crate::options::OPTIONS;
use crate::proto::DECLARE_INTERVAL;
use crate::record::{QueueOptions, QueueRemoval};

/// Time in which each running node repeats its options, with a margin.
const REPEAT_TIME: Duration = DECLARE_INTERVAL.saturating_mul(3);

/// Removes a queue that has no rows. `has_nodes` is false if no node runs that could repeat an option.
pub(super) fn begin(txn: &mut QueueTxn, has_nodes: bool) {
    if !has_nodes || txn.record.options == QueueOptions::default() {
        txn.delete_queue();
        return;
    }

    let until_ms = txn.now_ms() + millis(REPEAT_TIME);
    let record = &mut txn.record;
    record.option_sources.clear();
    record.schedules.clear();
    record.unconfirmed.clear();
    record.is_paused = false;
    record.done = 0;
    record.undecodable = None;
    record.retention.dropped = None;

    record.removal = Some(QueueRemoval { until_ms, version: Some(record.version) });
}

/// Ends a removal whose time is over.
pub(super) fn finish(txn: &mut QueueTxn) {
    let now_ms = txn.now_ms();
    let saves_space = txn.saves_space();
    let Some(removal) = &mut txn.record.removal else { return };
    if now_ms < removal.until_ms {
        return;
    }

    // Nodes could not reach an owner that did not run. In a full store, their repetitions leave no sources.
    let is_late = now_ms > removal.until_ms + millis(DECLARE_INTERVAL);
    if is_late || saves_space {
        removal.until_ms = now_ms + millis(REPEAT_TIME);
        return;
    }

    if txn.record.is_removed() && check_removable(txn).is_ok() {
        txn.delete_queue();
    }

    let record = &mut txn.record;
    record.removal = None;
    for option in OPTIONS.iter().filter(|option| !record.option_sources.contains_key(option.name)) {
        option.reset(&mut record.options);
    }
}
