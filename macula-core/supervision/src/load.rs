//! Load of workers: mailboxes, rates of messages, and running handlers.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::path::Path;
use crate::record::WorkerLoad;

/// Maximum number of labels with their own series.
pub(crate) const LABELS_MAX: usize = 256;

/// Label of all further workers.
const OTHER: &str = "other";

/// Load of an actor with a mailbox.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ActorLoad {
    /// Number of waiting messages. The actor counts those to its own `ActorRef` between two handlers, so a handler that
    /// does not end hides them.
    pub mailbox_len: usize,
    /// Capacity of the mailbox.
    pub mailbox_capacity: usize,
    /// Number of messages whose handlers have begun, in all incarnations.
    pub messages: u64,
    /// Growth of `messages` per second during the measurement.
    pub messages_per_s: f64,
    /// Time for which the current handler has run, in milliseconds. An idle actor has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub busy_ms: Option<u64>,
}

impl ActorLoad {
    /// Returns a key that orders actors by their waiting messages, then by the time of their handlers, then by their rates.
    #[must_use]
    pub const fn sort_key(&self) -> impl Ord + Copy + use<> {
        // The bits of numbers that are not negative have the order of those numbers.
        (self.mailbox_len, self.busy_ms, self.messages_per_s.to_bits())
    }
}

/// Load of the workers that share a label of the metrics.
#[derive(Debug, Clone, Copy, Default)]
pub struct LoadSeries {
    /// Sum of the waiting messages.
    pub mailbox_len: usize,
    /// Number of messages in all samples.
    pub messages: u64,
    /// Number of messages since the previous sample.
    pub new_messages: u64,
    /// Longest time for which a current handler has run.
    pub busy_for: Duration,
    has_workers: bool,
}

/// Sums of the loads of a tree by label.
///
/// A sum of the workers' own counts would fall when a worker is removed. So each sample adds the growth of each count.
#[derive(Debug, Default)]
pub(crate) struct LoadMeter {
    series: BTreeMap<String, LoadSeries>,
    /// Counts of the previous sample, if there was one.
    previous: Option<HashMap<Path, u64>>,
    current: HashMap<Path, u64>,
}

impl LoadMeter {
    /// Begins a sample.
    pub(crate) fn begin(&mut self) {
        for series in self.series.values_mut() {
            *series = LoadSeries { messages: series.messages, ..LoadSeries::default() };
        }
    }

    /// Adds a worker to the sample.
    pub(crate) fn add(&mut self, label: &str, path: Path, incarnation: u64, load: WorkerLoad) {
        let new_messages = match self.previous.as_ref().map(|previous| previous.get(&path)) {
            // A lower count is that of another worker at the same path.
            Some(Some(before)) => load.handled.checked_sub(*before).unwrap_or(load.handled),
            // The worker may have been counted before its supervisor was restarted.
            Some(None) if incarnation > 1 => 0,
            Some(None) | None => load.handled,
        };
        self.current.insert(path, load.handled);

        let has_series = self.series.len() < LABELS_MAX || self.series.contains_key(label);
        let label = if has_series { label } else { OTHER };
        let series = self.series.entry(label.to_owned()).or_default();
        series.mailbox_len += load.mailbox_len;
        series.messages += new_messages;
        series.new_messages += new_messages;
        series.busy_for = series.busy_for.max(load.busy_for.unwrap_or_default());
        series.has_workers = true;
    }

    /// Ends the sample. Only a complete sample shows that a missing worker was removed.
    pub(crate) fn end(&mut self, is_complete: bool) {
        let current = std::mem::take(&mut self.current);
        match &mut self.previous {
            Some(previous) if !is_complete => previous.extend(current),
            _ => self.previous = Some(current),
        }
    }

    /// Ends the series that had no worker in the sample.
    pub(crate) fn remove_unused(&mut self) {
        self.series.retain(|_, series| series.has_workers);
    }

    pub(crate) const fn series(&self) -> &BTreeMap<String, LoadSeries> {
        &self.series
    }
}
