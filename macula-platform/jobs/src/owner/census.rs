//! Passes of the reminder that derive the [waits](crate::waits) from the rows. Each request reads one page of each.
//!
//! One pass counts the *retries*: delayed jobs that have failed. The other searches for *stalls*: it finds the job that has been
//! blocked longest behind earlier jobs of its key. A pass keeps its cursor in the record.

use macula_platform_entity::RowPage;

use super::txn::QueueTxn;
use super::view::TableRange;
use crate::rows::{self, BLOCKED, DELAYED, decode_jobs};
use crate::status::JobState;
use crate::waits::{BlockedWait, RetryCount};

/// Number of rows that one request reads for a pass.
const PAGE_ROWS: usize = 256;

/// Shortest time from a change of the rows to the search for a stalled key, in milliseconds.
const SEARCH_DELAY_MS: u64 = 60_000;

/// Further time for each page of the last search, in milliseconds. So searches take a small share of any owner.
const PAGE_DELAY_MS: u64 = 500;

/// Plans the passes at the end of a request, and returns the time at which one needs the reminder.
pub(super) fn plan(txn: &mut QueueTxn) -> Option<u64> {
    if txn.record.count_of(JobState::Delayed) == 0 {
        txn.record.retries = RetryCount::default();
    }

    let search_ms = plan_search(txn);
    if txn.record.retries.cursor.is_some() { Some(txn.now_ms()) } else { search_ms }
}

fn plan_search(txn: &mut QueueTxn) -> Option<u64> {
    if txn.record.count_of(JobState::Blocked) == 0 {
        txn.record.stalls = None;
        return None;
    }

    // The result is a time and no age, so it stays right until a row changes.
    let is_outdated = txn.record.stalls.is_none() || !txn.writes().is_empty();
    let now_ms = txn.now_ms();
    let search = txn.record.stalls.get_or_insert_default();
    if is_outdated {
        // The planned time is the later one only if the clock was set back.
        let latest_ms = now_ms + delay_ms(search.pages);
        search.next_ms = Some(search.next_ms.map_or(latest_ms, |next_ms| next_ms.min(latest_ms)));
    }
    if search.cursor.is_some() { Some(now_ms) } else { search.next_ms }
}

const fn delay_ms(pages: u64) -> u64 {
    SEARCH_DELAY_MS + pages * PAGE_DELAY_MS
}

/// Returns the next delayed rows of an incomplete count.
pub(super) fn retries_range(txn: &QueueTxn) -> Option<TableRange> {
    let from = txn.record.retries.cursor.as_deref()?;
    Some(TableRange::new(DELAYED, from, PAGE_ROWS))
}

pub(super) fn count_retries(txn: &mut QueueTxn, page: &RowPage) {
    txn.record.retries.cursor = rows::after_page(page);
    for (row, value) in &page.rows {
        for job in txn.decode(row, value, decode_jobs).unwrap_or_default() {
            txn.record.retries.add(row, &job, 1);
        }
    }
}

/// Returns the next blocked rows, if a search runs or is due.
pub(super) fn stalls_range(txn: &QueueTxn) -> Option<TableRange> {
    let search = txn.record.stalls.as_ref()?;
    let is_due = search.next_ms.is_some_and(|next_ms| next_ms <= txn.now_ms());
    let from = search.cursor.as_deref().or_else(|| is_due.then_some(BLOCKED))?;
    Some(TableRange::new(BLOCKED, from, PAGE_ROWS))
}

/// Adds a page to the search for the longest blocked job. The last page moves the result from `found` to `longest`.
///
/// The rows are `blocked/KEY<tab>NUMBER`, so the jobs of a key are adjacent and in their order.
pub(super) fn search_stalls(txn: &mut QueueTxn, page: &RowPage) {
    let now_ms = txn.now_ms();
    let search = txn.record.stalls.get_or_insert_default();
    let begins = search.cursor.is_none();
    if begins {
        // `next_ms` is the time of the next search. `plan_search` sets it again only if a row changes from now on.
        search.next_ms = None;
        search.pages = 0;
    }

    let mut found = search.found;
    let mut is_last_due = false;
    for (row, value) in &page.rows {
        for job in txn.decode(row, value, decode_jobs).unwrap_or_default() {
            let wait = BlockedWait { since_ms: job.due_ms.unwrap_or(job.at_ms), job: job.id };
            found = Some(found.map_or(wait, |longest| longest.min(wait)));
            is_last_due = wait.since_ms <= now_ms;
        }
    }

    let search = txn.record.stalls.get_or_insert_default();
    search.pages += 1;
    search.found = found;
    search.cursor = rows::after_page(page).map(|next| match next.rsplit_once('\t') {
        // A job that is due stands for those behind it. A line feed sorts after the tab in all rows of its key.
        Some((key, _)) if is_last_due => format!("{key}\n"),
        _ => next,
    });
    if search.cursor.is_none() {
        search.longest = search.found.take();
        // The delay after a change during this pass begins now.
        if search.next_ms.is_some() {
            search.next_ms = Some(now_ms + delay_ms(search.pages));
        }
    }
}
