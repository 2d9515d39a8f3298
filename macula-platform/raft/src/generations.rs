//! Generations of a voter's files, by which other voters show that the files were restored.
//!
//! No property of a file shows every restore: a snapshot of the file system resets them all. So a
//! voter has a counter for each other voter. It raises the counter after each start, and after its
//! log has changed. The new generation is on the voter's own disk before the other voter learns and
//! stores it. Files with an earlier generation than the other voter has seen were restored.
//!
//! A voter raises a generation only after the other voter has confirmed the current one. Otherwise
//! restored files would reach the lost generation again, and hide the restore.

use std::collections::{BTreeSet, VecDeque};
use std::io::{Error, Result};
use std::sync::Arc;

use macula_core::wire::decode_next;
use macula_platform_storage::checksummed;
use macula_platform_storage::media::FileStorage;
use parking_lot::Mutex;
use redb::StorageBackend;
use serde::{Deserialize, Serialize};

use super::types::MemberId;

/// Name of the file.
const FILE: &str = "generations";

/// Length of the file: one sector, which a disk writes completely or not at all.
const FILE_LEN: usize = 512;

/// Maximum number of other voters, whose generations fit into the file. A further one evicts the
/// voter whose generations have not changed for the longest time.
pub(super) const PEERS_MAX: usize = 16;

/// Generations of two voters, as one of them knows them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct GenerationPair {
    /// Generation of this voter's files.
    pub(super) own: u64,
    /// Latest generation that the other voter has reported of its files.
    pub(super) seen: u64,
}

/// Content of the file. The fields are stored by position.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
struct GenerationTable {
    /// True from the detection of a restore until the voter has all that it has promised.
    is_restored: bool,
    /// Incarnation of the voter's log, and the last index that it had applied when it raised a generation.
    applied: (u64, u64),
    /// Generations by the [key](Generations::key) of the other voter, the last changed one last.
    peers: VecDeque<(u64, GenerationPair)>,
}

impl GenerationTable {
    fn get(&self, key: u64) -> GenerationPair {
        let found = self.peers.iter().find(|(peer, _)| *peer == key);
        found.map(|(_, pair)| *pair).unwrap_or_default()
    }

    fn update(&mut self, key: u64, change: impl FnOnce(&mut GenerationPair)) {
        let mut pair = self.get(key);
        change(&mut pair);
        self.peers.retain(|(peer, _)| *peer != key);
        if self.peers.len() >= PEERS_MAX {
            self.peers.pop_front();
        }
        self.peers.push_back((key, pair));
    }

    fn read(file: &dyn StorageBackend) -> Option<Self> {
        let mut sector = [0; FILE_LEN];
        file.read(0, &mut sector).ok()?;
        let mut body = checksummed::open_bytes(FILE, FILE.as_bytes(), &sector).ok()?;
        decode_next(&mut body).ok()
    }

    fn write(&self, GenerationsFile { storage, open }: &mut GenerationsFile) -> Result<()> {
        let mut body = rmp_serde::to_vec(self).map_err(Error::other)?;
        body.resize(FILE_LEN - checksummed::OVERHEAD, 0);

        let file = match open {
            Some(file) => file,
            None => open.insert(storage.file(FILE)?),
        };
        if file.len()? != FILE_LEN as u64 {
            file.set_len(FILE_LEN as u64)?;
            // The call brings the name of the new file to disk.
            storage.names()?;
        }

        file.write(0, &checksummed::seal_bytes(FILE.as_bytes(), &body))?;
        Ok(file.sync_data()?)
    }
}

/// File of the generations. It stays open once it exists, so that its storage can write it again after a deletion.
#[derive(Debug)]
struct GenerationsFile {
    storage: Arc<dyn FileStorage>,
    open: Option<Box<dyn StorageBackend>>,
}

/// Generations that a member has on disk. Clones share them.
#[derive(Debug, Clone)]
pub(super) struct Generations {
    member: MemberId,
    table: Arc<Mutex<GenerationTable>>,
    /// The file, until the member stops. Locked while the file is written.
    file: Arc<tokio::sync::Mutex<Option<GenerationsFile>>>,
}

impl Generations {
    /// Reads the generations of a member. Waits for the disk.
    ///
    /// A missing or damaged file counts as generation 0. The other voters then report a restore, which is safe.
    pub(super) fn open(storage: &dyn FileStorage, member: MemberId) -> Self {
        let exists = storage.has(FILE).unwrap_or(false);
        let open = if exists { storage.file(FILE).ok() } else { None };
        let table = open.as_deref().and_then(GenerationTable::read).unwrap_or_default();
        let file = Some(GenerationsFile { storage: storage.again(), open });
        Self { member, table: Arc::new(table.into()), file: Arc::new(file.into()) }
    }

    /// Returns the key of another member. The key changes with the log of either member.
    fn key(&self, peer: MemberId) -> u64 {
        let mut hash = blake3::Hasher::new();
        for member in [self.member, peer] {
            hash.update(member.node_bytes()).update(&member.incarnation().to_be_bytes());
        }
        hash.finalize().as_bytes().first_chunk().map_or(0, |first| u64::from_be_bytes(*first))
    }

    /// Returns the generations of this member and another one.
    pub(super) fn with(&self, peer: MemberId) -> GenerationPair {
        let key = self.key(peer);
        self.table.lock().get(key)
    }

    /// Returns true if a restore was detected, and the member has not caught up since.
    pub(super) fn is_restored(&self) -> bool {
        self.table.lock().is_restored
    }

    /// Returns true if a log that ends at this index is older than this file. A backup without the file
    /// was then copied over the folder.
    pub(super) fn is_ahead_of(&self, last: u64) -> bool {
        let (incarnation, applied) = self.table.lock().applied;
        incarnation == self.member.incarnation() && last < applied
    }

    /// Raises the generation of this member's files for other voters. The files have the entries up to `applied`.
    pub(super) async fn raise(&self, peers: &BTreeSet<MemberId>, applied: u64) -> Result<()> {
        self.store(|table| {
            for peer in peers {
                table.applied = (self.member.incarnation(), applied);
                table.update(self.key(*peer), |pair| pair.own = pair.own.saturating_add(1));
            }
        })
        .await
    }

    /// Records the generation that another voter reports of its files.
    pub(super) async fn record(&self, peer: MemberId, generation: u64) -> Result<()> {
        if generation <= self.with(peer).seen {
            return Ok(());
        }
        let change = |pair: &mut GenerationPair| pair.seen = pair.seen.max(generation);
        self.store(|table| table.update(self.key(peer), change)).await
    }

    /// Records a restore, and continues with the generation that another voter has seen.
    pub(super) async fn begin_restore(&self, peer: MemberId, generation: u64) -> Result<()> {
        self.store(|table| {
            table.is_restored = true;
            table.update(self.key(peer), |pair| pair.own = pair.own.max(generation));
        })
        .await
    }

    /// Records a restore that the member has detected by itself.
    pub(super) async fn set_restored(&self) -> Result<()> {
        self.store(|table| table.is_restored = true).await
    }

    /// Records that the member has all that it has promised.
    pub(super) async fn end_restore(&self) -> Result<()> {
        self.store(|table| {
            if std::mem::take(&mut table.is_restored) {
                table.applied = (0, 0);
            }
        })
        .await
    }

    /// Waits for a pending write, and refuses further ones.
    pub(super) async fn close(&self) {
        let file = self.file.lock().await.take();
        drop(macula_core::threads::spawn_blocking(move || drop(file)).await);
    }

    /// Changes the table on disk, and then in memory.
    async fn store(&self, change: impl FnOnce(&mut GenerationTable)) -> Result<()> {
        let mut file = Arc::clone(&self.file).lock_owned().await;
        let shared = Arc::clone(&self.table);
        let mut table = self.table.lock().clone();
        change(&mut table);
        if table == *shared.lock() {
            return Ok(());
        }

        // The lock moves to the blocking thread, so writes keep their order even if this future is dropped.
        let written = macula_core::threads::spawn_blocking(move || {
            table.write(file.as_mut().ok_or_else(|| Error::other("the member has stopped"))?)?;
            *shared.lock() = table;
            Ok(())
        });
        written.await.map_err(Error::other)?
    }
}

#[cfg(test)]
mod tests {
    use macula_platform_storage::media::Memory;

    use super::{GenerationPair, Generations, PEERS_MAX};
    use crate::types::MemberId;

    #[tokio::test]
    async fn generations_of_latest_voters_fit_into_file_and_belong_to_one_log() {
        let (storage, own, last) = (Memory::default(), MemberId::from(u64::MAX), PEERS_MAX as u64);
        let generations = Generations::open(&storage, own);
        for peer in (0..=last).map(MemberId::from) {
            generations.record(peer, u64::MAX).await.unwrap();
            generations.begin_restore(peer, u64::MAX - 2).await.unwrap();
            generations.raise(&[peer].into(), u64::MAX).await.unwrap();
        }
        let read = Generations::open(&storage, own);
        assert!(read.is_restored() && read.is_ahead_of(7));
        assert_eq!(read.with(0.into()), GenerationPair::default(), "the oldest was not evicted");
        for peer in (1..=last).map(MemberId::from) {
            assert_eq!(read.with(peer), GenerationPair { own: u64::MAX - 1, seen: u64::MAX });
        }
        let next_log = Generations::open(&storage, MemberId::from(101));
        assert!(!next_log.is_ahead_of(7));
        assert_eq!(next_log.with(1.into()), GenerationPair::default());
    }
}
