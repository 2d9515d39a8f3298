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
