//! Labels in a record, and the rows that they need.

use bytes::Bytes;

use super::{ENTRY_OVERHEAD, EntityRecord};
use crate::address::EntityAddress;
use crate::label_value::{EntityLabels, StateLabels, name_of};
use crate::rows;

impl EntityRecord {
    /// Returns the value that the row of a label must have; `None` if the entity lacks the label.
    pub(crate) fn label_row(&self, label: &str) -> Option<Bytes> {
        let summary = || self.summaries.get(name_of(label)).cloned().unwrap_or_default();
        self.labels.contains(label).then(summary)
    }

    /// Returns the labels whose rows differ between this record and a state.
    pub(crate) fn changed_labels(&self, new: &StateLabels) -> EntityLabels {
        let with_new_summary = new.values.iter().filter(|label| {
            let name = name_of(label);
            self.summaries.get(name) != new.summaries.get(name)
        });
        self.labels.symmetric_difference(&new.values).chain(with_new_summary).cloned().collect()
    }

    /// Replaces the labels. Returns the writes for those that change, and for the suspect ones.
    pub(crate) fn set_labels(
        &mut self,
        address: &EntityAddress,
        labels: StateLabels,
        suspects: &EntityLabels,
    ) -> Vec<(String, Option<Bytes>)> {
        if self.labels == labels.values && self.summaries == labels.summaries && suspects.is_empty()
        {
            return Vec::new();
        }

        let changed = self.changed_labels(&labels);
        self.labels = labels.values;
        self.summaries = labels.summaries;

        let write = |label: &String| (rows::label(address, label), self.label_row(label));
        changed.union(suspects).map(write).collect()
    }

    /// Removes the labels, and returns the deletions of their rows.
    pub(crate) fn clear_labels(&mut self, address: &EntityAddress) -> Vec<(String, Option<Bytes>)> {
        self.set_labels(address, StateLabels::default(), &EntityLabels::new())
    }

    /// Returns an upper bound of the stored length of the summaries: of those in `new`, or else of the record's own.
    pub(crate) fn summaries_len(&self, new: Option<&StateLabels>) -> usize {
        let labels = new.map_or(&self.labels, |new| &new.values);
        let summaries = new.map_or(&self.summaries, |new| &new.summaries);

        // A summary is in the record, and in the row of each value of its label.
        let lens = summaries.iter().map(|(name, summary)| {
            let rows = labels.iter().filter(|label| name_of(label) == name.as_str()).count();
            (1 + rows) * summary.len() + ENTRY_OVERHEAD
        });
        lens.sum()
    }
}
