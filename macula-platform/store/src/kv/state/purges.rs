//! Replicated record of purges.
//!
//! Releases up to 0.3.0 ignore this record, in entries and in snapshots. So no result of a command depends on it.

use serde::{Deserialize, Serialize};

use crate::kv::command::Revision;

/// The last purge, and the next one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::kv) struct PurgeProgress {
    /// Position of the entry of the last purge, or 0. Each member scrubs its files after that entry.
    pub(in crate::kv) position: u64,
    /// Revision up to which deleted data has left the state.
    pub(in crate::kv) revision: Revision,
    pub(in crate::kv) planned: Option<PlannedPurge>,
}

/// Revision that is purged once it is old enough.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::kv) struct PlannedPurge {
    pub(in crate::kv) revision: Revision,
    /// Time at which a leader has seen the revision, in milliseconds since the Unix epoch.
    pub(in crate::kv) seen_at_ms: u64,
}

/// Change of the record, which a leader adds to an ordinary command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::kv) enum PurgeStep {
    Plan(PlannedPurge),
    /// With this entry, the data that was deleted up to the revision has left the state.
    Purge(Revision),
}

impl PurgeProgress {
    /// Applies the step of the entry at a position.
    pub(super) fn apply(&mut self, position: u64, step: PurgeStep) {
        match step {
            // A new leader may not have applied an earlier plan yet, and must not postpone it.
            PurgeStep::Plan(planned) => self.planned = self.planned.or(Some(planned)),
            PurgeStep::Purge(revision) => {
                self.position = position;
                self.revision = self.revision.max(revision);
            }
        }
        self.planned = self.planned.filter(|planned| planned.revision > self.revision);
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
