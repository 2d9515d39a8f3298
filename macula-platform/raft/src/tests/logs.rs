//! Tests of reads from a log that is longer than its cache.

use bytes::Bytes;
use macula_platform_storage::harness::faulty::Faulty;
use macula_platform_storage::media::{FileStorage as _, Memory};
use openraft::storage::{RaftLogStorage as _, RaftLogStorageExt as _};
use openraft::{EntryPayload, RaftLogReader as _};

use super::{all, log_id, open, vote};
use crate::log::{LogStore, names};
use crate::types::{Command, RaftEntry};

/// More than the cache holds.
const ENTRIES: u64 = 100;
const LEN: usize = 200 << 10;

fn long(index: u64) -> RaftEntry {
    let body = Bytes::from(vec![u8::try_from(index % 251).unwrap(); LEN]);
    RaftEntry { log_id: log_id(1, index), payload: EntryPayload::Normal(Command(body)) }
}

#[tokio::test]
async fn long_log_is_read_completely_during_writes() {
    let mut log = open(&Memory::default()).unwrap();
    let mut reader = log.get_log_reader().await;
    for index in 0..ENTRIES {
        log.blocking_append([long(index)]).await.unwrap();
        let there = reader.try_get_log_entries(..).await.unwrap();
        assert_eq!(there.len() as u64, index + 1);
        assert_eq!(there.last(), Some(&long(index)));
    }
    let indexes =
        |entries: Vec<RaftEntry>| entries.iter().map(|e| e.log_id.index).collect::<Vec<_>>();
    assert_eq!(indexes(all(&mut log).await), (0..ENTRIES).collect::<Vec<_>>());
    // Each read has a limited size, and is never empty.
    let (mut next, mut parts) = (0, 0);
    while next < ENTRIES {
        let part = indexes(log.limited_get_log_entries(next, ENTRIES).await.unwrap());
        assert_eq!(part.first(), Some(&next));
        assert!(part.is_sorted_by(|one, other| one + 1 == *other) && part.len() < 20, "{part:?}");
        (next, parts) = (part.last().unwrap() + 1, parts + 1);
    }
    assert!(parts > 10, "{parts} parts");
    log.purge(log_id(1, 49)).await.unwrap();
    assert_eq!(indexes(all(&mut log).await), (50..ENTRIES).collect::<Vec<_>>());
    log.truncate(log_id(1, 70)).await.unwrap();
    assert_eq!(indexes(all(&mut log).await), (50..70).collect::<Vec<_>>());
}

/// Appends an entry, and waits until it is on disk.
async fn append(log: &mut LogStore, index: u64) {
    log.blocking_append([long(index)]).await.unwrap();
    log.save_vote(&vote(index)).await.unwrap();
}

/// Purges entries, and waits until their files are removed.
async fn purge(log: &mut LogStore, to: u64) {
    log.purge(log_id(1, to)).await.unwrap();
    log.save_vote(&vote(ENTRIES + to)).await.unwrap();
}

#[tokio::test]
async fn log_opens_after_a_purged_file_could_not_be_removed() {
    let disk = Faulty::new(1);
    let mut log = open(&disk).unwrap();
    for index in 0..ENTRIES {
        append(&mut log, index).await;
    }
    let count = names(&disk).unwrap().len();
    assert!(count > 4, "{count} files");
    disk.fail_removal_after(1);
    purge(&mut log, 50).await;
    let after_failure = names(&disk).unwrap().len();
    purge(&mut log, 90).await;
    assert!(names(&disk).unwrap().len() < after_failure, "no file was removed later");
    drop(log);
    disk.close_all();
    assert_eq!(all(&mut open(&disk).unwrap()).await.len() as u64, ENTRIES - 91);
}

#[tokio::test]
async fn purge_removes_later_files_when_oldest_is_already_gone() {
    let disk = Faulty::new(1);
    let mut log = open(&disk).unwrap();
    for index in 0..4 {
        append(&mut log, index).await;
    }
    let mut files = names(&disk).unwrap();
    files.sort();
    let [oldest, next, ..] = files.as_slice() else { panic!("{files:?}") };
    disk.rename(oldest, None).unwrap();
    purge(&mut log, 2).await;
    assert!(!disk.has(next).unwrap(), "{next} was not removed");
}

/// The file before the newest one says that another follows, also if the disk was full at first.
#[tokio::test]
async fn log_detects_loss_of_newest_file_after_a_full_disk() {
    let disk = Faulty::new(2);
    let mut log = open(&disk).unwrap();
    for index in 0..3 {
        append(&mut log, index).await;
    }
    drop(log);
    disk.close_all();
    let mut files = names(&disk).unwrap();
    files.sort();
    let [.., before, newest] = files.as_slice() else { panic!("{files:?}") };
    // As if the disk had been full at the end of the file before.
    let mut bytes = disk.bytes(before);
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap() / 512 * 512;
    bytes[used..].fill(0);
    disk.put(before, &bytes);
    drop(open(&disk).unwrap());
    disk.close_all();
    disk.rename(newest, None).unwrap();
    let damaged = open(&disk).map(drop).expect_err("the loss was not detected");
    assert!(damaged.is_damage(), "{damaged}");
}
