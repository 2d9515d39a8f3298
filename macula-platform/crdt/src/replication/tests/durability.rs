//! Checkpoints, incarnations after a restart, and outputs that wait for the disk.

use bytes::Bytes;

use super::probe::{Probe, START, WALL, settings, writer};
use crate::replication::journal::{Journal, ReplicaMetadata, restore};
use crate::replication::replica::BLOCKED_MAX;
use crate::replication::{ConsistencyLevel, Output, SavedBucket};
use crate::types::LwwRegister;

#[test]
fn restart_begins_later_incarnation_if_clock_stands_still() {
    let probe = Probe::connected(&[]);
    assert_eq!(probe.replica.bucket().replica().incarnation, START);
    assert!(probe.restart().replica.bucket().replica().incarnation > START);
}

#[test]
fn journal_writes_checkpoint_when_restored_and_new_records_fill_log() {
    let (mut bucket, group) = (writer(2, 1), ReplicaMetadata::default());
    let change = bucket
        .update("a", WALL, |register: &LwwRegister, write| register.set(vec![7; 64 << 10], write))
        .unwrap();
    let mut journal = Journal::new(true);
    journal.change(&change);
    let saved = SavedBucket {
        records: journal.next(&bucket, &group).unwrap().records,
        ..SavedBucket::default()
    };
    let mut journal = Journal::new(true);
    restore(&mut journal, &mut bucket, &saved).unwrap();
    for record in 2..=65 {
        journal.change(&change);
        let batch = journal.next(&bucket, &group).unwrap();
        assert_eq!(batch.checkpoint.is_some(), record == 64, "record {record}");
        journal.on_written(batch.ticket);
    }
}

#[test]
fn busy_disk_drops_messages_beyond_limit_but_no_results() {
    // The first batch of a new replica is not written yet.
    let mut probe = Probe::new(settings());
    for _ in 0..=BLOCKED_MAX {
        probe.replica.emit(Output::Send { to: 2, frame: Bytes::new() });
    }
    probe.remove("a", ConsistencyLevel::Local);
    assert_eq!((probe.invited.len(), probe.replica.stats().dropped), (BLOCKED_MAX, 1));
    assert_eq!(probe.results, [Ok((1, 1))]);
}
