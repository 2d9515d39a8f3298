//! Number of commits that a host has in flight at one server, which follows their measured time.
//!
//! A commit costs much more than an entity in it. So while commits are *short*, one is in flight, and the next one collects the
//! entities that get ready meanwhile. Behind a *long* commit, that wait would lower the rate, so a second one leaves at once.
//! Further commits leave only when they are *large*, and as far as the store finishes them in time.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::error::EntityStoreError;
use crate::limits::COMMIT_ROWS_MAX;

/// Time from which a commit is long. A commit that was expected to be short delays the next one by at most this time.
const LONG_COMMIT_MIN: Duration = Duration::from_millis(10);

/// Number of commits in flight from which another one waits until it is large.
pub(super) const SMALL_COMMITS_MAX: usize = 2;

/// Number of entities that make a commit large. They fill it, and so share the checks of their fences.
pub(in crate::proto) const LARGE_COMMIT_ENTITIES: usize = COMMIT_ROWS_MAX;

/// Maximum number of commits in flight.
pub(in crate::proto) const COMMITS_MAX: usize = 16;

/// Number of commits that may be in flight however slow the store is.
const COMMITS_MIN: usize = 3;

/// Time in which the store should finish the commits in flight.
///
/// Further commits would only wait in the network and at the voters. There they would delay the renewals of leases, and miss
/// their time limit, which costs a reload of their shards. At the host, the same wait makes callers slow down.
const COMMIT_DELAY_MAX: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct CommitWindow {
    /// Latest commits, the newest first, up to [`COMMIT_DELAY_MAX`] before that one.
    ended: VecDeque<EndedCommit>,
}

#[derive(Debug)]
struct EndedCommit {
    at: Instant,
    is_short: bool,
}

impl CommitWindow {
    pub(super) fn note_end(
        &mut self,
        now: Instant,
        sent_at: Instant,
        result: &Result<(), EntityStoreError>,
    ) {
        // A failure may come at once, however distant the store is.
        let is_short = result.is_ok() && now < sent_at + LONG_COMMIT_MIN;

        self.ended.retain(|commit| now < commit.at + COMMIT_DELAY_MAX);
        self.ended.push_front(EndedCommit { at: now, is_short });
        self.ended.truncate(COMMITS_MAX);
    }

    /// Returns the number of commits that may be in flight.
    pub(super) fn commits_max(&self) -> usize {
        // The commit beyond the recent number finds out whether the store can take more.
        (self.ended.len() + 1).clamp(COMMITS_MIN, COMMITS_MAX)
    }

    /// Returns the time until which no small commit joins one that has left at `sent_at`; `None` if one may do so at once.
    pub(super) fn alone_until(&self, sent_at: Instant) -> Option<Instant> {
        // The fastest commit shows the distance of the store. The others may have waited for a busy host or leader, and further
        // commits would only add to that load.
        let expects_short = self.ended.iter().any(|commit| commit.is_short);
        expects_short.then(|| sent_at + LONG_COMMIT_MIN)
    }
}
