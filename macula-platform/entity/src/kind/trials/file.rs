//! File of the trials that have not ended.
//!
//! The first byte is 1 while a process uses the file. Slots of four little-endian `u64` follow: the hash of an address, and the
//! fields of its [`TrialEntry`]. A slot without crashes is free. Any content is valid, so a damaged file stops no start.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::Path;

use bytes::Buf as _;

use super::hash;
use crate::address::EntityAddress;

const HEADER_LEN: usize = 1;
const SLOT_LEN: usize = 32;

/// Maximum number of slots. Each one that stays in use has cost a crash.
const SLOTS_MAX: usize = 4_096;

/// State whose trial runs, or has ended its process.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TrialEntry {
    /// Hash of the state.
    pub(super) state: u64,
    /// Hash of the version of the program.
    pub(super) version: u64,
    pub(super) crashes: u64,
}

#[derive(Debug, Clone, Copy)]
struct TrialSlot {
    index: usize,
    entry: TrialEntry,
}

#[derive(Debug)]
pub(super) struct TrialFile {
    file: File,
    /// True if the last process has not closed the file.
    follows_crash: bool,
    /// Slots in use, by the hash of their address.
    used: BTreeMap<u64, TrialSlot>,
    /// Indices of the other slots of the file.
    free: Vec<usize>,
}

impl TrialFile {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let file =
            File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        let mut content = Vec::new();
        (&file).take(offset_of(SLOTS_MAX)).read_to_end(&mut content)?;

        let mut used = BTreeMap::new();
        let mut free = Vec::new();
        let slots = content.get(HEADER_LEN..).unwrap_or_default();
        for (index, slot) in slots.as_chunks::<SLOT_LEN>().0.iter().enumerate() {
            let mut slot = slot.as_slice();
            let key = slot.get_u64_le();
            let entry = TrialEntry {
                state: slot.get_u64_le(),
                version: slot.get_u64_le(),
                crashes: slot.get_u64_le(),
            };
            // The last slot is always reused, so that a full file has a place for the running trial.
            if entry.crashes == 0 || index + 1 == SLOTS_MAX {
                free.push(index);
            } else {
                used.insert(key, TrialSlot { index, entry });
            }
        }

        let follows_crash = content.first().is_some_and(|is_open| *is_open != 0);
        let mut opened = Self { file, follows_crash, used, free };
        opened.write(0, &[1]);
        Ok(opened)
    }

    pub(super) fn close(mut self) {
        self.write(0, &[0]);
    }

    /// Returns true if the state of an entity may have ended an earlier process.
    pub(super) fn needs_trial(&self, address: &EntityAddress) -> bool {
        self.follows_crash || (!self.used.is_empty() && self.get(address).is_some())
    }

    pub(super) fn get(&self, address: &EntityAddress) -> Option<TrialEntry> {
        self.used.get(&key_of(address)).map(|slot| slot.entry)
    }

    pub(super) fn insert(&mut self, address: &EntityAddress, entry: TrialEntry) {
        let key = key_of(address);
        let index = match self.used.get(&key) {
            Some(slot) => slot.index,
            None => self.free.pop().unwrap_or(self.used.len()),
        };
        self.used.insert(key, TrialSlot { index, entry });

        let fields = [key, entry.state, entry.version, entry.crashes].map(u64::to_le_bytes);
        self.write(offset_of(index), fields.as_flattened());
    }

    pub(super) fn remove(&mut self, address: &EntityAddress) {
        if let Some(slot) = self.used.remove(&key_of(address)) {
            self.free.push(slot.index);
            self.write(offset_of(slot.index), &[0; SLOT_LEN]);
        }
    }

    /// Writes as far as the disk allows. A failing disk must not stop entities, whose data is elsewhere.
    fn write(&mut self, offset: u64, bytes: &[u8]) {
        let sought = self.file.seek(SeekFrom::Start(offset));
        if let Err(error) = sought.and_then(|_| self.file.write_all(bytes)) {
            tracing::debug!(%error, "failed to record a trial read");
        }
    }
}

fn key_of(address: &EntityAddress) -> u64 {
    hash(address.to_string().as_bytes())
}

fn offset_of(index: usize) -> u64 {
    u64::try_from(HEADER_LEN + index * SLOT_LEN).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use macula_platform_storage::harness::Files;

    use super::*;

    const CRASHED: TrialEntry = TrialEntry { state: 1, version: 2, crashes: 3 };

    fn address(id: &str) -> EntityAddress {
        EntityAddress::new("cart", id).unwrap()
    }

    fn crashes(trials: &TrialFile, id: &str) -> Option<u64> {
        trials.get(&address(id)).map(|entry| entry.crashes)
    }

    #[test]
    fn next_process_reuses_the_slot_of_a_trial_that_has_ended() {
        let files = Files::new("trial-slots");
        fs::create_dir_all(&files.0).unwrap();
        let path = files.0.join("trials");

        let mut trials = TrialFile::open(&path).unwrap();
        trials.insert(&address("a"), CRASHED);
        trials.insert(&address("b"), CRASHED);
        trials.remove(&address("a"));
        trials.remove(&address("absent"));
        trials.close();

        let mut trials = TrialFile::open(&path).unwrap();
        trials.insert(&address("c"), CRASHED);
        trials.close();
        assert_eq!(fs::metadata(&path).unwrap().len(), offset_of(2));

        let trials = TrialFile::open(&path).unwrap();
        assert_eq!(["a", "b", "c"].map(|id| crashes(&trials, id)), [None, Some(3), Some(3)]);
    }

    #[test]
    fn trial_stays_in_memory_if_the_file_cannot_be_written() {
        let files = Files::new("trial-failing-disk");
        fs::create_dir_all(&files.0).unwrap();
        let path = files.0.join("trials");

        let mut trials = TrialFile::open(&path).unwrap();
        // This handle is only for reading.
        trials.file = File::open(&path).unwrap();
        trials.insert(&address("a"), CRASHED);

        assert_eq!(crashes(&trials, "a"), Some(3));
        assert_eq!(fs::metadata(&path).unwrap().len(), offset_of(0));
    }
}
