//! Limits and contents of the archive.

use std::sync::Arc;

use macula_core::clock::{Clock as _, TokioClock};

use super::super::archive::Archive;
use super::super::config::ArchiveLimits;
use super::super::ids::SubId;
use super::super::message::ReplayRequest;
use super::super::retained::Version;
use super::super::stored::StoredMessage;
use super::scripted::{LAST, peer, stored};

/// Length that a message of 72 bytes counts with.
const LEN: usize = 200;

fn sequences(archive: &Archive) -> Vec<u64> {
    let request = ReplayRequest::new(SubId(1), "**".parse().unwrap(), LAST, 9);
    archive.replay(TokioClock.now(), &request).iter().map(|stored| stored.sequence).collect()
}

#[test]
fn archive_evicts_oldest_message_only_beyond_each_limit() {
    let usual = ArchiveLimits::default();
    for (limits, topics) in [
        (ArchiveLimits { topic_len_max: 2 * LEN, ..usual }, ["a", "a", "a"]),
        (ArchiveLimits { len_max: 2 * LEN, ..usual }, ["a", "a", "b"]),
        (ArchiveLimits { topics_max: 2, ..usual }, ["c", "b", "a"]),
    ] {
        let mut archive = Archive::new(limits);
        for (topic, sequence) in topics.into_iter().zip(1..) {
            archive.insert(&Arc::new(stored(topic, sequence, 72)), false, true);
        }
        assert_eq!((sequences(&archive), archive.len()), (vec![2, 3], 2 * LEN), "{limits:?}");
    }
}

#[test]
fn archive_distinguishes_values_deletions_and_kept_messages() {
    let (topic, version) = ("a".parse().unwrap(), Version::unknown(peer(1)));
    for (len, retain, has_messages) in [(1, true, true), (0, true, false), (1, false, true)] {
        let mut archive = Archive::new(ArchiveLimits::default());
        let message = StoredMessage { version: Some(Box::new(version)), ..stored("a", 1, len) };
        archive.insert(&Arc::new(message), retain, !retain);
        assert_eq!((archive.has_retained(), archive.has_messages(&topic)), (retain, has_messages));
        assert_eq!(archive.version(&topic), retain.then_some(version));
    }
}

/// Returns how many of 100 values of a sender the archive adopts.
fn adopt(archive: &mut Archive, sender: u32, len: usize) -> usize {
    let value = |number: u32| {
        let number = 1_000 * sender + number;
        Arc::new(stored(&format!("adopted.{number}"), number.into(), len))
    };
    (0..100).filter(|number| archive.insert_received(&value(*number), peer(sender))).count()
}

#[test]
fn archive_gives_adopted_values_fair_shares_of_its_half() {
    let usual = ArchiveLimits::default();
    for limits in
        [ArchiveLimits { len_max: 32 * LEN, ..usual }, ArchiveLimits { topics_max: 32, ..usual }]
    {
        let mut archive = Archive::new(limits);
        assert_eq!(
            [1, 2, 3].map(|sender| adopt(&mut archive, sender, 72)),
            [14, 2, 0],
            "{limits:?}"
        );
    }
}

#[test]
fn archive_never_evicts_own_messages_for_adopted_values() {
    let mut archive = Archive::new(ArchiveLimits { len_max: 8 * LEN, ..<_>::default() });
    let publish = |archive: &mut Archive, sequence| {
        archive.insert(&Arc::new(stored("own", sequence, 72)), false, true);
    };
    (1..=6).for_each(|sequence| publish(&mut archive, sequence));
    assert_eq!(adopt(&mut archive, 1, 72), 2);
    // A later value of an adopted topic is adopted too.
    assert!(!archive.insert_received(&Arc::new(stored("adopted.1000", 2_000, 3 * LEN)), peer(1)));
    (7..=8).for_each(|sequence| publish(&mut archive, sequence));
    assert_eq!((sequences(&archive), archive.len()), ((1..=8).collect(), 8 * LEN));
}

#[test]
fn archive_never_forgets_own_deletions_for_adopted_ones() {
    let mut archive = Archive::new(ArchiveLimits::default());
    archive.insert(&Arc::new(stored("own", 1, 0)), true, false);
    assert_eq!((1..=50).map(|sender| adopt(&mut archive, sender, 0)).sum::<usize>(), 5_000);
    assert!(archive.retained(&"own".parse().unwrap()).is_some());
}
