//! Metrics of a host's commits.

use std::time::Duration;

use metrics::{Counter, Histogram};

use crate::error::EntityStoreError;
use crate::metrics::{COMMIT_DURATION, COMMITS};

/// Handles of the series that a successful commit changes, so that it looks up none.
#[derive(Debug)]
pub(super) struct CommitMetrics {
    duration: Histogram,
    succeeded: Counter,
}

impl CommitMetrics {
    pub(super) fn new() -> Self {
        Self {
            duration: metrics::histogram!(COMMIT_DURATION),
            succeeded: metrics::counter!(COMMITS, "outcome" => "ok"),
        }
    }

    pub(super) fn record(&self, took: Duration, result: &Result<(), EntityStoreError>) {
        self.duration.record(took);

        let outcome = match result {
            Ok(()) => return self.succeeded.increment(1),
            Err(EntityStoreError::Fenced) => "fenced",
            Err(EntityStoreError::Full(_)) => "full",
            Err(EntityStoreError::Failed(_)) => "failed",
            Err(EntityStoreError::Moved) => "moved",
        };
        metrics::counter!(COMMITS, "outcome" => outcome).increment(1);
    }
}
