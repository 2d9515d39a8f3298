//! Part of a record that says which rows its entity has, and which of them still have to be moved or deleted.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::limits::COLLECTIONS_MAX;
use crate::rows::reference;

/// Index beyond all rows of a log or a map.
pub(crate) const ALL_ENTRIES: u64 = u64::MAX;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RowInventory {
    /// Ids of the collections to which the state refers.
    pub(crate) collections: BTreeSet<u64>,
    /// Collections with rows that no state refers to, each with the index before which that is so.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) garbage: BTreeMap<u64, u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) journal: Option<JournalPhase>,
    /// True if the rows of stored replies may still have content from before a deletion.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) erases_replies: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum JournalPhase {
    /// The writes have no effect. Unless their turn still runs, the journal is deleted.
    Incomplete,
    Valid,
}

impl RowInventory {
    pub(crate) fn is_empty(&self) -> bool {
        self.collections.is_empty() && !self.has_work()
    }

    /// Returns the number of collections that can be added. The limit keeps the inventory small beside the largest state.
    pub(crate) fn free_count(&self) -> usize {
        let removed = self.garbage.values().filter(|end| **end == ALL_ENTRIES).count();
        COLLECTIONS_MAX.saturating_sub(self.collections.len() + removed)
    }

    /// Returns true if rows have to be moved or deleted.
    pub(crate) fn has_work(&self) -> bool {
        self.blocks_turns() || !self.garbage.is_empty()
    }

    /// Returns true if a turn could read rows that do not match the record yet.
    pub(crate) const fn blocks_turns(&self) -> bool {
        self.journal.is_some() || self.erases_replies
    }

    /// Turns the collections that a new state does not refer to into garbage.
    pub(super) fn release(&mut self, state: Option<&[u8]>) {
        if self.collections.is_empty() {
            return;
        }

        let kept: BTreeSet<_> = reference::all_in(state).iter().map(|found| found.id).collect();
        for id in self.collections.extract_if(.., |id| !kept.contains(id)) {
            self.garbage.insert(id, ALL_ENTRIES);
        }

        // The journal would only add garbage, for which a full store has no space.
        if self.collections.is_empty() && self.journal.is_some() {
            self.journal = Some(JournalPhase::Incomplete);
        }
    }
}
