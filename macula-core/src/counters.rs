//! Counters that only grow, also across restarts: incarnations and sequence numbers.
//!
//! The wall clock can be set back, so a time alone is no version number. A counter returns
//! `max(now, last + 1)`. The last number is stored in a file of the node, and includes numbers that
//! peers report.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::identity::file::{read_public, write_public};
use crate::os::FileVersion;

/// Greatest number that is accepted from a peer. As many greater numbers remain.
pub const OBSERVED_MAX: u64 = u64::MAX / 2;

/// The counter of a node's incarnations, in milliseconds since the Unix epoch.
pub const INCARNATION: &str = "incarnation";

/// The counters of one node, by name. Clones are the same counters.
///
/// Open a file once in a process: two handles would each miss what the other one gives.
///
/// ```
/// use macula_core::counters::{Counters, INCARNATION};
///
/// let counters = Counters::in_memory();
/// assert_eq!(counters.next(INCARNATION, 1_000), 1_000);
/// // The clock was set back.
/// assert_eq!(counters.next(INCARNATION, 400), 1_001);
/// // A peer remembers an incarnation that this node has forgotten.
/// counters.observe(INCARNATION, 5_000);
/// assert_eq!(counters.next(INCARNATION, 2_000), 5_001);
/// ```
#[derive(Debug, Clone, Default)]
pub struct Counters(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    path: Option<PathBuf>,
    /// Locked for moments only.
    counters: Mutex<BTreeMap<String, Counter>>,
    /// Locked while the file is written. Lock it before `counters`.
    file: Mutex<FileWriteState>,
}

#[derive(Debug, Default)]
struct Counter {
    last: u64,
    /// Last number that can be returned without a write, once it is in the file.
    reserved: u64,
    /// Number in the file, or that would be there if the file were writable.
    stored: u64,
}

#[derive(Debug, Default)]
struct FileWriteState {
    /// True if the last write failed. Only the first failure is logged.
    has_failed: bool,
    /// Version of the file after the last write.
    version: Option<FileVersion>,
}

impl FileWriteState {
    /// Returns true if another program has deleted or changed the file.
    fn is_displaced(&self, path: &Path) -> bool {
        self.version.is_some() && FileVersion::of(path).ok() != self.version
    }
}

impl Counters {
    /// Creates counters that end with the process.
    #[must_use]
    pub fn in_memory() -> Self {
        Self::default()
    }

    /// Opens the counters of a file. A missing file is created with the first number.
    ///
    /// A file that cannot be read is logged and replaced: its counters begin again with the time and
    /// with what peers report. While the file cannot be written, the counters are in memory only; the
    /// first failure is logged.
    #[must_use]
    pub fn open(path: PathBuf) -> Self {
        let counters = Mutex::new(read(&path));
        Self(Arc::new(Inner { path: Some(path), counters, file: Mutex::default() }))
    }

    /// Returns the next number, `max(now, last + 1)`, and stores it first.
    ///
    /// `now` is the wall clock, in the unit of this counter. Waits for the disk: for starts and other
    /// rare events.
    #[must_use]
    pub fn next(&self, name: &str, now: u64) -> u64 {
        self.next_reserving(name, now, 0)
    }

    /// Returns the next number as [`next`](Self::next) does, and reserves the `ahead` numbers after
    /// it.
    ///
    /// Reserved numbers are returned without a write. After a restart the counter continues after
    /// them. For a counter of milliseconds, `ahead` is the shortest time between two writes.
    #[must_use]
    pub fn next_reserving(&self, name: &str, now: u64, ahead: u64) -> u64 {
        let (number, is_stored) = {
            let mut counters = self.0.counters.lock();
            let counter = counters.entry(name.to_owned()).or_default();
            counter.last = now.max(counter.last.saturating_add(1));
            let is_stored = counter.last <= counter.stored;
            if !is_stored {
                counter.reserved = counter.last.saturating_add(ahead);
            }
            (counter.last, is_stored)
        };

        if !is_stored {
            self.save();
        }
        number
    }

    /// Records a number that a peer has seen of this node, so that the next one is greater.
    ///
    /// Never waits for the disk; the next write stores it. A number above [`OBSERVED_MAX`] is
    /// ignored, so that no peer can exhaust a counter.
    pub fn observe(&self, name: &str, seen: u64) {
        if seen > OBSERVED_MAX {
            return;
        }
        let mut counters = self.0.counters.lock();
        let counter = counters.entry(name.to_owned()).or_default();
        counter.last = counter.last.max(seen);
    }

    /// Returns the last number that was given or observed, or 0.
    #[must_use]
    pub fn last(&self, name: &str) -> u64 {
        self.0.counters.lock().get(name).map_or(0, |counter| counter.last)
    }

    /// Returns `true` if the counters are stored in a file.
    #[must_use]
    pub fn is_stored(&self) -> bool {
        self.0.path.is_some()
    }

    /// Writes the file again, if another program has deleted or changed it. Waits for the disk.
    pub fn restore(&self) {
        if self.0.path.as_ref().is_some_and(|path| self.0.file.lock().is_displaced(path)) {
            self.save();
        }
    }

    /// Writes the file if it does not have all numbers yet. Waits for the disk.
    pub fn save(&self) {
        let Some(path) = &self.0.path else { return };
        let mut file = self.0.file.lock();
        let is_current = !file.has_failed && !file.is_displaced(path);

        let numbers: BTreeMap<String, u64> = {
            let counters = self.0.counters.lock();
            let is_stored = counters.values().all(|counter| counter.to_store() <= counter.stored);
            if is_stored && is_current {
                return;
            }
            counters.iter().map(|(name, counter)| (name.clone(), counter.to_store())).collect()
        };

        let written = serde_json::to_vec(&numbers).map_err(|error| error.to_string());
        let written =
            written.and_then(|bytes| write_public(path, &bytes).map_err(|error| error.to_string()));
        if let Err(error) = &written
            && !file.has_failed
        {
            tracing::warn!(
                error,
                "cannot save the node's counters, kept in memory for now: make the file writable, or set node.counters_file to another path"
            );
        }
        file.has_failed = written.is_err();
        file.version = FileVersion::of(path).ok().or(file.version);

        // The numbers count as stored after a failure too, so that reserved ones cause no further
        // write. `has_failed` makes the next save try again.
        let mut counters = self.0.counters.lock();
        for (name, number) in numbers {
            let counter = counters.entry(name).or_default();
            counter.stored = counter.stored.max(number);
        }
    }
}

impl Counter {
    fn to_store(&self) -> u64 {
        self.last.max(self.reserved)
    }
}

fn read(path: &Path) -> BTreeMap<String, Counter> {
    if path.symlink_metadata().is_err() {
        return BTreeMap::new();
    }

    let text = read_public(path).map_err(|error| error.to_string());
    let numbers = text.and_then(|text| {
        serde_json::from_str::<BTreeMap<String, u64>>(&text)
            .map_err(|error| format!("{}: {error}", path.display()))
    });
    let numbers = numbers.unwrap_or_else(|error| {
        tracing::warn!(
            error,
            "cannot read the node's counters, new ones start at the current time: make sure that the clock is right"
        );
        BTreeMap::new()
    });

    let counter = |last| Counter { last, reserved: last, stored: last };
    numbers.into_iter().map(|(name, last)| (name, counter(last))).collect()
}

#[cfg(test)]
mod tests;
