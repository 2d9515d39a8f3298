//! Parts of a queue's record that tell what its jobs wait for. Both are a stored format.
//!
//! If a record lacks them, the owner derives them from the rows.

use serde::{Deserialize, Serialize};

use crate::rows::{DELAYED, JobEntry};

/// Number of the delayed jobs that have failed before.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RetryCount {
    pub(crate) count: u64,
    /// Key from which the delayed rows are not in the count yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cursor: Option<String>,
}

impl RetryCount {
    /// Returns the value for a stored record without this field.
    pub(crate) fn uncounted() -> Self {
        Self { count: 0, cursor: Some(DELAYED.to_owned()) }
    }

    /// Counts a job that joins or leaves a row of any table.
    pub(crate) fn add(&mut self, row: &str, job: &JobEntry, change: i64) {
        let is_counted = self.cursor.as_deref().is_none_or(|cursor| row < cursor);
        if row.starts_with(DELAYED) && is_counted && job.has_failed() {
            self.count = self.count.saturating_add_signed(change);
        }
    }

    /// Returns the count among so many delayed jobs; `None` while it is incomplete.
    pub(crate) fn among(&self, delayed: u64) -> Option<u64> {
        (self.cursor.is_none() || delayed == 0).then_some(self.count.min(delayed))
    }
}

/// Search for the blocked job that has been due for the longest time. Only a queue with blocked jobs has one.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StallSearch {
    /// Result of the last pass.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) longest: Option<BlockedWait>,
    /// Number of pages that the current or last pass has read.
    pub(crate) pages: u64,
    /// Time of the next pass; `None` if no row has changed since the last one began.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) next_ms: Option<u64>,
    /// Key at which the current pass goes on, and its result so far.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cursor: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) found: Option<BlockedWait>,
}

/// Wait of a job for the earlier ones of its key. The longest wait is the least value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct BlockedWait {
    pub(crate) since_ms: u64,
    /// Number of the job. Its key is not stored here, because that may name a deleted entity.
    pub(crate) job: u64,
}
