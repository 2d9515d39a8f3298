//! History of a job: its latest failed attempts, and its retries by operators. The history is a stored format.
//!
//! A job that succeeds at once has none, and so pays nothing.

use macula_core::identity::NodeId;
use serde::{Deserialize, Serialize};

use crate::limits::{HISTORY_ERROR_LEN_MAX, HISTORY_MAX};

/// Upper bound of the encoding of an entry without its error, in bytes.
const ENTRY_OVERHEAD: usize = 96;

/// Failed attempt of a job, or a retry by an operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobHistoryEntry {
    /// Time at which the queue has learned of the event, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The event.
    pub kind: JobHistoryKind,
    /// Node of the attempt, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// First [`HISTORY_ERROR_LEN_MAX`] bytes of the error of the attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Event in the history of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum JobHistoryKind {
    /// The handler has failed, panicked or timed out.
    Failed,
    /// The worker could not decode the job.
    Undecodable,
    /// The worker was silent for a whole lease, or has cancelled the attempt because it could not renew the lease.
    Lost,
    /// An operator has retried the job.
    Retried,
    /// An event that only a later release knows.
    #[serde(other)]
    Other,
}

/// The last [`HISTORY_MAX`] entries of a job, the oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct JobHistory(Vec<JobHistoryEntry>);

impl JobHistoryEntry {
    pub(crate) fn new(
        at_ms: u64,
        kind: JobHistoryKind,
        node: Option<NodeId>,
        error: Option<&str>,
    ) -> Self {
        let shortened = |error: &str| {
            let (start, _) = error.split_at(error.floor_char_boundary(HISTORY_ERROR_LEN_MAX));
            start.to_owned()
        };
        Self { at_ms, kind, node, error: error.map(shortened) }
    }

    fn encoded_len(&self) -> usize {
        ENTRY_OVERHEAD + self.error.as_ref().map_or(0, String::len)
    }
}

impl JobHistory {
    pub(crate) fn push(&mut self, entry: JobHistoryEntry) {
        self.0.push(entry);
        self.0.drain(..self.0.len().saturating_sub(HISTORY_MAX));
    }

    /// Returns about the length of the encoding.
    pub(crate) fn encoded_len(&self) -> usize {
        self.0.iter().map(JobHistoryEntry::encoded_len).sum()
    }

    /// Returns about the length that the latest entry has added.
    pub(crate) fn latest_len(&self) -> usize {
        self.0.last().map_or(0, JobHistoryEntry::encoded_len)
    }

    pub(crate) fn into_entries(self) -> Vec<JobHistoryEntry> {
        self.0
    }
}
