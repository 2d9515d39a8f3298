//! A bit on disk is not what was written.

use macula_platform_storage::checksummed;
use macula_platform_storage::harness::faulty::Faulty;
use macula_platform_storage::media::{FileStorage as _, archive};
use openraft::RaftSnapshotBuilder as _;
use openraft::storage::{RaftLogStorage as _, RaftLogStorageExt as _, RaftStateMachine as _};
use test_needs::needs;

use super::{LOG, Sum, all, entry, log_id, open, vote};
use crate::machine::StateMachineStore;
use crate::snapshots::Snapshots;
use crate::types::{RaftEntry, Vote};

/// Distance between damaged bytes. In the header every byte is damaged.
const STEP: usize = 97;

/// The copy of the header, the header of the file and its two commits, in bytes.
const HEADER_LEN: usize = 4_096 + 320;

async fn written() -> (Faulty, Vec<RaftEntry>, Vote) {
    let disk = Faulty::new(1);
    {
        let mut log = open(&disk).unwrap();
        log.save_vote(&vote(3)).await.unwrap();
        for index in 0..8 {
            log.blocking_append([entry(3, index)]).await.unwrap();
        }
        log.flushed().await.unwrap();
        let mut machine =
            StateMachineStore::<Sum>::open(Snapshots::open(&disk).unwrap(), None).unwrap();
        machine.apply((0..8).map(|index| entry(3, index))).await.unwrap();
        machine.build_snapshot().await.unwrap();
    }
    // The writer still holds the file for a moment.
    disk.reboot();
    (disk, (0..8).map(|index| entry(3, index)).collect(), vote(3))
}

/// Bytes, and which of their bits are turned over: each of a header, one of others.
fn places(len: usize) -> impl Iterator<Item = (usize, u8)> {
    let copied = (0..len.min(HEADER_LEN)).filter(|at| *at < 600 || *at >= 4_096);
    let header = copied.flat_map(|at| (0..8).map(move |bit| (at, 1 << bit)));
    header.chain((HEADER_LEN..len).step_by(STEP).map(|at| (at, 1 << (at % 8))))
}

/// Returns the end of the last byte of a file that is not zero.
fn used(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

#[tokio::test]
async fn log_with_flipped_bit_is_rejected_or_unchanged() {
    let (disk, entries, vote) = written().await;
    let whole = disk.bytes(LOG);
    let used = used(&whole);
    let (mut refused, mut unchanged) = (0, 0);
    for at in (0..used).chain((used..whole.len()).step_by(STEP)) {
        let mut bytes = whole.clone();
        bytes[at] ^= 1 << (at % 8);
        disk.put(LOG, &bytes);
        disk.reboot();
        match open(&disk) {
            Err(error) => {
                assert!(error.is_damage(), "byte {at}: {error}");
                refused += 1;
            }
            Ok(mut log) => {
                assert_eq!(all(&mut log).await, entries, "byte {at}");
                assert_eq!(log.read_vote().await.unwrap(), Some(vote), "byte {at}");
                unchanged += 1;
            }
        }
    }
    // Sectors are filled with zeros after the last record, which has no meaning.
    assert!(refused > 2_000 && unchanged > 100, "{refused} refused, {unchanged} unchanged");
}

#[tokio::test]
async fn shortened_or_missing_log_file_is_damage() {
    let (disk, ..) = written().await;
    let mut log = open(&disk).unwrap();
    // More than one file has room for.
    for index in 8..400 {
        log.blocking_append([entry(3, index)]).await.unwrap();
        log.flushed().await.unwrap();
    }
    drop(log);
    disk.reboot();
    let names = disk.names().unwrap();
    let logs: Vec<&String> = names.iter().filter(|name| name.starts_with("raft-")).collect();
    assert!(logs.len() > 2, "{names:?}");
    for name in logs {
        let whole = disk.bytes(name);
        for len in [0, 1, 511, 512, 4_096, used(&whole) / 2, used(&whole), whole.len() - 1] {
            disk.put(name, &whole[..len]);
            let damaged = open(&disk).map(drop).expect_err("a shortened file was opened");
            assert!(damaged.is_damage(), "{name}, {len} bytes: {damaged}");
        }
        disk.put(name, &whole);
        disk.rename(name, Some("elsewhere")).unwrap();
        let damaged = open(&disk).map(drop).expect_err("a log was opened without one of its files");
        assert!(damaged.is_damage(), "without {name}: {damaged}");
        disk.rename("elsewhere", Some(name)).unwrap();
    }
    assert_eq!(all(&mut open(&disk).unwrap()).await.len(), 400);
}

#[tokio::test]
async fn missing_oldest_log_file_is_damage_if_no_entry_follows() {
    let (disk, ..) = written().await;
    let mut log = open(&disk).unwrap();
    for term in 4.. {
        log.save_vote(&vote(term)).await.unwrap();
        if disk.has("raft-0000000002.seg").unwrap() {
            break;
        }
    }
    drop(log);
    disk.reboot();
    disk.rename(LOG, None).unwrap();
    let damaged = open(&disk).map(drop).expect_err("a log was opened without its entries");
    assert!(damaged.is_damage(), "{damaged}");
}

#[tokio::test]
async fn log_format_is_stable() {
    let disk = Faulty::new(1);
    let mut log = open(&disk).unwrap();
    log.set_cluster_id(log.member()).await.unwrap();
    for index in 0..3 {
        log.blocking_append([entry(3, index)]).await.unwrap();
        log.flushed().await.unwrap();
    }
    log.truncate(log_id(3, 2)).await.unwrap();
    log.purge(log_id(3, 0)).await.unwrap();
    log.flushed().await.unwrap();
    log.save_committed(Some(log_id(3, 1))).await.unwrap();
    log.save_vote(&vote(4)).await.unwrap();
    // Files of this format exist. Another digest needs a migration.
    insta::assert_snapshot!(blake3::hash(&disk.bytes(LOG)));
}

#[tokio::test]
async fn damaged_header_copy_is_rewritten() {
    let (disk, ..) = written().await;
    let whole = disk.bytes("snapshots.redb");
    let is_sound = |bytes: &[u8]| {
        checksummed::open_bytes("copy", b"header", &bytes[..512 + checksummed::OVERHEAD]).is_ok()
    };
    assert!(is_sound(&whole));
    for at in (0..512 + checksummed::OVERHEAD).step_by(37) {
        let mut bytes = whole.clone();
        // The version of the copy is not checked, but its checksum is.
        let at = at.max(1);
        bytes[at] ^= 1;
        disk.put("snapshots.redb", &bytes);
        disk.reboot();
        let (meta, _) = Snapshots::open(&disk).unwrap().current().unwrap();
        assert_eq!(meta.last_log_id.map(|last| last.index), Some(7), "byte {at}");
        assert!(is_sound(&disk.bytes("snapshots.redb")), "byte {at}");
    }
}

#[test]
fn damaged_files_that_were_set_aside_are_never_overwritten() {
    let disk = Faulty::new(1);
    for content in ["first", "second", "third"] {
        disk.put("log.redb", content.as_bytes());
        archive(&disk, ["log.redb", "never.redb"], "damaged-7").unwrap();
    }
    let names = ["log.redb.damaged-7", "log.redb.damaged-7-2", "log.redb.damaged-7-3"];
    let kept = names.map(|name| disk.bytes(name));
    assert_eq!(kept, [&b"first"[..], b"second", b"third"]);
    assert!(!disk.has("log.redb").unwrap());
}

#[needs(slow_tier)]
#[tokio::test]
async fn snapshot_with_flipped_bit_is_rejected_or_unchanged() {
    let (disk, ..) = written().await;
    let whole = disk.bytes("snapshots.redb");
    let before = StateMachineStore::<Sum>::open(Snapshots::open(&disk).unwrap(), None).unwrap();
    let expected = before.state().clone();
    assert_eq!(expected.1, 7);
    for (at, bit) in places(whole.len()) {
        let mut bytes = whole.clone();
        bytes[at] ^= bit;
        disk.put("snapshots.redb", &bytes);
        disk.reboot();
        if let Ok(snapshots) = Snapshots::open(&disk)
            && let Ok(machine) = StateMachineStore::<Sum>::open(snapshots, None)
        {
            assert_eq!(*machine.state(), expected, "byte {at}, bit {bit}");
        }
    }
}
