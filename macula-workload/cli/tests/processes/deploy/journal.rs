//! Files by which the programs and the test inform each other.

use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::Path;

use serde::{Deserialize, Serialize};

const JOURNAL: &str = "journal";

/// Event of a program. All programs append to one file, one line for each event.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Record {
    /// The process with this number has completed a cycle of its load, or a pause.
    Cycle(u32),
    Published(u64),
    Handled(u64),
    Incremented,
    /// A provider has answered a request with the variant of version B.
    NewVariant,
    /// The elected task has written with this token.
    Led(u64),
    Failed(String),
}

impl Record {
    pub(super) fn append(&self, folder: &Path) {
        let mut file =
            OpenOptions::new().create(true).append(true).open(folder.join(JOURNAL)).unwrap();
        let line = serde_json::to_string(self).unwrap() + "\n";
        file.write_all(line.as_bytes()).unwrap();
    }

    /// Returns the jobs that have a record of one kind.
    pub(super) fn jobs(records: &[Self], kind: fn(u64) -> Self) -> BTreeSet<u64> {
        let job = |record: &Self| match record {
            Self::Published(job) | Self::Handled(job) if kind(*job) == *record => Some(*job),
            _ => None,
        };
        records.iter().filter_map(job).collect()
    }
}

/// Returns all complete records.
pub(super) fn read(folder: &Path) -> Vec<Record> {
    let journal = std::fs::read_to_string(folder.join(JOURNAL)).unwrap_or_default();
    let lines = journal.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    lines.map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Behaviour of the programs that the test turns on and off.
#[derive(Debug, Clone, Copy)]
pub(super) enum Switch {
    Load,
    /// Programs of version B use the variant that version A lacks.
    NewVariant,
}

impl Switch {
    pub(super) fn set(self, folder: &Path, is_on: bool) {
        let file = folder.join(format!("{self:?}"));
        if is_on { std::fs::write(file, "") } else { std::fs::remove_file(file) }.unwrap();
    }

    pub(super) fn is_on(self, folder: &Path) -> bool {
        folder.join(format!("{self:?}")).exists()
    }
}
