//! Files of the history, with one JSON object a line.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead as _, Cursor, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::json_lines::JsonLines;
use macula_core::rate_limit::{TokenBucket, TokenRate};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Maximum length of a file of the history, in bytes. One earlier file of each kind is kept.
pub const FILE_LEN_MAX: u64 = 256 << 10;

/// Rate of the lines of one file. A failure that repeats without an end must not wear a disk.
const LINE_RATE: TokenRate = TokenRate { per_s: 1, burst: 500 };

/// Kind of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum HistoryFile {
    Events,
    Members,
    Log,
    Samples,
}

/// Writer of the files in a folder.
#[derive(Debug)]
pub(super) struct HistoryFiles {
    lines: JsonLines,
    budgets: Mutex<BTreeMap<HistoryFile, TokenBucket>>,
}

impl HistoryFile {
    const fn name(self) -> &'static str {
        match self {
            Self::Events => "events.jsonl",
            Self::Members => "members.jsonl",
            Self::Log => "log.jsonl",
            Self::Samples => "samples.jsonl",
        }
    }

    /// Returns the latest entries, the oldest first.
    pub(super) fn read<T: DeserializeOwned>(
        self,
        folder: &Path,
    ) -> impl Iterator<Item = T> + use<T> {
        // Samples take far less memory than their lines.
        let len_max = if self == Self::Samples { 2 * FILE_LEN_MAX } else { FILE_LEN_MAX };
        read_latest(folder, self.name(), len_max)
    }
}

impl HistoryFiles {
    pub(super) fn open(folder: PathBuf) -> Option<Self> {
        // The writer logs its failures.
        let lines = JsonLines::open(folder, FILE_LEN_MAX, || {}).inspect_err(|error| {
            tracing::warn!(%error, "the history is only in memory: the system starts no thread");
        });
        Some(Self { lines: lines.ok()?, budgets: Mutex::default() })
    }

    /// Appends an entry without waiting for the disk. An entry beyond the rate stays only in memory.
    pub(super) fn append(&self, file: HistoryFile, entry: &impl Serialize) {
        let now = TokioClock.now();
        let mut budgets = self.budgets.lock();
        let budget = budgets.entry(file).or_insert_with(|| TokenBucket::full(now, LINE_RATE));
        if budget.take(now, LINE_RATE, 1).is_ok() {
            self.lines.append(file.name(), entry);
        }
    }
}

/// Returns the entries in the last `len_max` bytes of a file and of the one before it, the oldest first.
///
/// Lines that do not parse are left out: a crash may have cut off the last one, and the limit cuts off the first one.
pub(super) fn read_latest<T: DeserializeOwned>(
    folder: &Path,
    name: &str,
    len_max: u64,
) -> impl Iterator<Item = T> + use<T> {
    let current = read_end(&folder.join(name), len_max).unwrap_or_default();
    let len_left = len_max.saturating_sub(current.len() as u64);
    let earlier = read_end(&folder.join(format!("{name}.1")), len_left).unwrap_or_default();

    // Parsed lines take many times the memory of their text, so only one is parsed at a time.
    let lines = [earlier, current].into_iter().flat_map(|bytes| Cursor::new(bytes).split(b'\n'));
    lines.filter_map(|line| serde_json::from_slice(&line.ok()?).ok())
}

fn read_end(path: &Path, len_max: u64) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let start = file.metadata()?.len().saturating_sub(len_max);
    file.seek(SeekFrom::Start(start))?;

    let mut bytes = Vec::new();
    file.take(len_max).read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use test_needs::needs;

    use super::*;
    use crate::tests::{NO_THREADS, TestFolder, in_own_process, logged};

    #[needs(linux)]
    #[test]
    fn history_has_no_files_if_the_system_refuses_a_thread() {
        in_own_process(NO_THREADS, async || {
            let folder = TestFolder::new();
            assert!(HistoryFiles::open(folder.0.clone()).is_none());
            assert_eq!(logged("the history is only in memory").len(), 1);
        });
    }

    #[tokio::test(start_paused = true)]
    async fn history_file_omits_entries_beyond_its_rate() {
        let folder = TestFolder::new();
        let files = HistoryFiles::open(folder.0.clone()).unwrap();
        let mut budget = TokenBucket::full(TokioClock.now(), LINE_RATE);
        while budget.take(TokioClock.now(), LINE_RATE, 1).is_ok() {}
        files.budgets.lock().insert(HistoryFile::Log, budget);

        files.append(HistoryFile::Log, &1);
        tokio::time::advance(std::time::Duration::from_secs(2)).await;
        files.append(HistoryFile::Log, &2);

        // The writer has a thread of its own, so the wait needs real time.
        tokio::time::resume();
        let entries = || HistoryFile::Log.read::<u64>(&folder.0).collect::<Vec<_>>();
        crate::tests::until(async || entries().contains(&2)).await;
        assert_eq!(entries(), [2]);
    }
}
