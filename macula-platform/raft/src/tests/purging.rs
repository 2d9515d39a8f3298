//! Tests that purged entries are in a snapshot on disk.

use std::time::Duration;

use macula_platform_storage::harness::faulty::Faulty;
use macula_platform_storage::media::StoreError;
use openraft::storage::{RaftLogStorage as _, RaftLogStorageExt as _};

use super::{all, entry, log_id, open};
use crate::snapshots::Snapshots;
use crate::types::SnapshotMeta;

#[tokio::test]
async fn log_purges_entries_only_after_their_snapshot_is_on_disk() {
    let disk = Faulty::new(1);
    let mut log = open(&disk).unwrap();
    let snapshots = Snapshots::open(&disk).unwrap();
    log.attach_snapshots(&snapshots).unwrap();
    log.blocking_append((0..8).map(|index| entry(3, index))).await.unwrap();
    let image = snapshots.begin().end().unwrap();
    let mut other = log.clone();
    let mut purging = tokio::spawn(async move { other.purge(log_id(3, 5)).await });
    assert!(tokio::time::timeout(Duration::from_millis(50), &mut purging).await.is_err());
    log.flushed().await.unwrap();
    assert_eq!(all(&mut log).await.len(), 8);
    let meta = SnapshotMeta { last_log_id: Some(log_id(3, 5)), ..SnapshotMeta::default() };
    image.install(&meta).unwrap();
    purging.await.unwrap().unwrap();
    assert_eq!(all(&mut log).await.len(), 2);
    // A purge that waits for a failed snapshot returns an error.
    let mut other = log.clone();
    let purging = tokio::spawn(async move { other.purge(log_id(3, 6)).await });
    snapshots.fail();
    purging.await.unwrap().unwrap_err();
    assert_eq!(all(&mut log).await.len(), 2);
}

#[tokio::test]
async fn log_without_its_snapshot_is_damaged() {
    let (disk, other) = (Faulty::new(1), Faulty::new(2));
    let mut log = open(&disk).unwrap();
    log.blocking_append((0..8).map(|index| entry(3, index))).await.unwrap();
    log.purge(log_id(3, 5)).await.unwrap();
    log.flushed().await.unwrap();
    drop(log);
    disk.reboot();
    let log = open(&disk).unwrap();
    let damaged = log.attach_snapshots(&Snapshots::open(&other).unwrap()).unwrap_err();
    assert!(matches!(damaged, StoreError::Damaged { .. }), "{damaged}");
}

#[tokio::test]
async fn purge_of_all_entries_removes_the_ended_file() {
    let disk = Faulty::new(1);
    let mut log = open(&disk).unwrap();
    log.blocking_append((0..8).map(|index| entry(3, index))).await.unwrap();
    log.flushed().await.unwrap();
    log.end_file();
    log.purge(log_id(3, 7)).await.unwrap();
    log.blocking_append([entry(3, 8)]).await.unwrap();
    log.flushed().await.unwrap();
    assert_eq!(crate::log::names(&disk).unwrap(), ["raft-0000000002.seg"]);
    assert_eq!(all(&mut open(&disk).unwrap()).await.len(), 1);
}
