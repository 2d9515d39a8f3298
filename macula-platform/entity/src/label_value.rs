//! Labels of a state, and their limits. [`key`](crate::key) has the stored form of their values.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::error::Error;
use crate::key::LabelValue;
use crate::limits::{LABEL_LEN_MAX, LABEL_PARTS_MAX, LABEL_SUMMARY_LEN_MAX, LABELS_MAX};

/// Labels of an entity, in their stored form.
pub(crate) type EntityLabels = BTreeSet<String>;

/// Encoded summaries, by the names of their labels.
pub(crate) type LabelSummaries = BTreeMap<String, Bytes>;

/// Labels that one state has, with their summaries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StateLabels {
    pub(crate) values: EntityLabels,
    pub(crate) summaries: LabelSummaries,
}

impl StateLabels {
    /// Adds a value of the label `name`.
    pub fn insert(&mut self, name: &str, value: &LabelValue) {
        self.values.insert(value.stored(name));
    }

    /// Sets the encoded summary that is stored with each value of the label `name`.
    pub fn set_summary(&mut self, name: &str, summary: Bytes) {
        self.summaries.insert(name.to_owned(), summary);
    }

    /// Checks the limits of the values and of the summaries.
    pub(crate) fn checked(self) -> Result<Self, Error> {
        for (name, summary) in &self.summaries {
            let len = summary.len();
            if len > LABEL_SUMMARY_LEN_MAX {
                return Err(Error::Invalid(format!(
                    "the summary of the label {name:?} has {len} bytes, and at most {LABEL_SUMMARY_LEN_MAX} are allowed: shorten its texts"
                )));
            }
        }
        Ok(Self { values: check_labels(self.values)?, summaries: self.summaries })
    }

    /// Returns the values and the summaries that are within the limits.
    pub(crate) fn into_valid(mut self) -> Self {
        let values = valid_labels(self.values);
        self.summaries.retain(|name, summary| {
            summary.len() <= LABEL_SUMMARY_LEN_MAX
                && values.iter().any(|label| name_of(label) == name.as_str())
        });
        Self { values, summaries: self.summaries }
    }
}

/// Returns the name in the stored form of a label.
pub(crate) fn name_of(label: &str) -> &str {
    label.split('/').next().unwrap_or_default()
}

/// Checks the limits of the labels of one entity.
pub(crate) fn check_labels(labels: EntityLabels) -> Result<EntityLabels, Error> {
    if let Some(label) = labels.iter().find(|label| !is_valid(label)) {
        let name = name_of(label);
        return Err(Error::Invalid(format!(
            "the label {name:?} has a control character, more than {LABEL_PARTS_MAX} parts, or more than {LABEL_LEN_MAX} bytes with its value"
        )));
    }
    if labels.len() > LABELS_MAX {
        let count = labels.len();
        return Err(Error::Invalid(format!(
            "an entity may have {LABELS_MAX} labels, and not {count}"
        )));
    }
    Ok(labels)
}

/// Returns the labels that are within the limits. Those with the fewest values come first, so that one label displaces no other.
fn valid_labels(labels: EntityLabels) -> EntityLabels {
    let valid: Vec<_> = labels.into_iter().filter(|label| is_valid(label)).collect();
    let mut by_name: Vec<_> = valid.chunk_by(|a, b| name_of(a) == name_of(b)).collect();
    by_name.sort_by_key(|values| values.len());
    by_name.into_iter().flatten().take(LABELS_MAX).cloned().collect()
}

fn is_valid(label: &str) -> bool {
    let parts = label.split_once('/').and_then(|(_, value)| value.strip_prefix('p'));
    if parts.is_some_and(|parts| parts.matches(' ').count() > LABEL_PARTS_MAX) {
        return false;
    }

    // The stored form adds a slash and a tag.
    label.len() <= LABEL_LEN_MAX + 2 && !label.contains(char::is_control)
}
