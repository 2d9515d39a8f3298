//! Announcements, comparisons and offers of retained values.

use std::collections::BTreeSet;
use std::sync::Arc;

use macula_core::hlc::Timestamp;

use super::super::api::{Input, PossibleLoss};
use super::super::config::{ArchiveLimits, Config};
use super::super::message::SessionMessage;
use super::super::retained::{ReplicaMessage, Version};
use super::super::stored::StoredMessage;
use super::scripted::{Scripted, interest, peer, stored};
use super::world::ms;
use crate::message::{PublishOptions, Replay};

/// Returns the timestamp of a number of milliseconds after the start.
fn at(after_ms: u64) -> Timestamp {
    Timestamp { wall_ms: 1_800_000_000_000 + after_ms, counter: 0 }
}

/// Returns the timestamp of a value that replaces another. The clock observes the earlier one first.
fn replaced_at(after_ms: u64) -> Timestamp {
    Timestamp { counter: 1, ..at(after_ms) }
}

fn announce(at: Timestamp) -> SessionMessage {
    SessionMessage::Retained(ReplicaMessage::Announce { at })
}

fn have(topic: &str, at: Timestamp, is_offer: bool) -> SessionMessage {
    let versions = vec![(topic.parse().unwrap(), at, peer(0))];
    SessionMessage::Retained(ReplicaMessage::Have { versions, is_offer })
}

fn want(topic: &str) -> SessionMessage {
    let topics = vec![topic.parse().unwrap()];
    SessionMessage::Retained(ReplicaMessage::Want { topics, forbidden: Vec::new() })
}

/// Publishes a value of the feed 5 ms from now, which expires after a minute.
fn retain(node: &mut Scripted) {
    node.wait(ms(5));
    node.publish(1, PublishOptions { retain: true, expiry: Some(ms(60_000)), ..<_>::default() });
}

/// Returns a node with a value of the time 5, and connections to some peers.
fn replica(peers: u32) -> Scripted {
    let mut node = Scripted::new();
    retain(&mut node);
    for other in (1..=peers).map(peer) {
        node.input(Input::Connected { node: other });
        assert_eq!(node.take_sent(other), [announce(at(5))]);
    }
    node
}

#[test]
fn replica_announces_advanced_clock_at_most_once_a_second() {
    let mut node = replica(1);
    retain(&mut node);
    node.wait_silently(peer(1), 995);
    assert_eq!(node.take_sent(peer(1)), [announce(replaced_at(10))]);
    node.wait(ms(1_000));
    retain(&mut node);
    assert_eq!(node.take_sent(peer(1)), [announce(replaced_at(2_010))]);
}

#[test]
fn replica_announces_quick_changes_as_one() {
    let mut node = replica(1);
    node.receive(peer(1), announce(at(0)));
    assert_eq!(node.take_sent(peer(1)), [have("feed", at(5), false)]);
    retain(&mut node);
    node.wait_silently(peer(1), 15);
    assert_eq!(node.take_sent(peer(1)), [have("feed", replaced_at(10), false)]);
}

#[test]
fn replica_requests_later_and_offered_values_and_reports_its_own() {
    for (received, response) in [
        (have("feed", at(4), false), Some(have("feed", at(5), false))),
        (have("feed", at(5), false), None),
        (have("feed", at(5), true), Some(have("feed", at(5), false))),
        (have("feed", at(6), false), Some(want("feed"))),
        (have("other", at(6), false), None),
        (have("other", at(6), true), Some(want("other"))),
    ] {
        let mut node = replica(1);
        node.receive(peer(1), received.clone());
        assert_eq!(node.take_sent(peer(1)), response.as_slice(), "{received:?}");
    }
}

#[test]
fn replica_sends_no_payload_of_forbidden_or_expired_value() {
    for (is_forbidden, age_ms, len) in [(false, 59_999, 5), (false, 60_000, 0), (true, 0, 0)] {
        let mut node = replica(1);
        node.wait(ms(age_ms));
        let topics = vec!["feed".parse().unwrap()];
        let forbidden = if is_forbidden { topics.clone() } else { Vec::new() };
        node.receive(peer(1), SessionMessage::Retained(ReplicaMessage::Want { topics, forbidden }));
        let sent = node.take_sent(peer(1));
        let [SessionMessage::Retained(ReplicaMessage::Value(value))] = &sent[..] else {
            panic!("{sent:?}")
        };
        assert_eq!((value.payload.len(), value.withheld), (len, is_forbidden));
    }
}

#[test]
fn draining_replica_offers_value_to_two_other_nodes_each_time() {
    let mut node = replica(6);
    let mut peers: Vec<_> = (1..=6).map(peer).collect();
    peers.sort();
    node.input(Input::Draining { is_draining: true });
    for pair in peers.chunks(2) {
        for other in &peers {
            let offer = pair.contains(other).then(|| have("feed", at(5), true));
            assert_eq!(node.take_sent(*other), offer.as_slice());
        }
        node.wait(ms(200));
    }
}

#[test]
fn draining_replica_waits_until_staying_node_has_its_version() {
    for (version, is_offer, holds) in [(4, false, true), (5, true, true), (5, false, false)] {
        let mut node = replica(1);
        node.input(Input::Draining { is_draining: true });
        node.receive(peer(1), have("feed", at(version), is_offer));
        assert_eq!(node.state.holds_drain(), holds, "version {version}, offer: {is_offer}");
    }
}

#[test]
fn retained_value_is_collected_for_two_intervals() {
    let mut node = replica(0);
    node.subscribe(1, interest("feed", None), 9, Replay { retained: true, ..<_>::default() });
    node.wait(ms(299));
    assert_eq!(node.delivered(), []);
    node.wait(ms(1));
    assert_eq!(node.delivered(), [Ok(1)]);
}

/// Deletes 10,000 values while a replica is away. Returns the node, and the number of topics that it compares at the return.
fn after_absence(topics_max: usize) -> (Scripted, usize) {
    let kept = ArchiveLimits { topics_max, ..ArchiveLimits::default() };
    let mut node = Scripted::with(Config { kept, ..Config::default() });
    retain(&mut node);
    node.input(Input::Connected { node: peer(1) });
    node.receive(peer(1), announce(at(0)));
    node.input(Input::Disconnected { node: peer(1) });
    node.take_sent(peer(1));

    for number in 0..10_000 {
        let version = Some(Box::new(Version { at: at(6), by: peer(0) }));
        let deletion = stored(&format!("job.{number}"), 100 + number, 0);
        node.archive.lock().insert(&Arc::new(StoredMessage { version, ..deletion }), true, false);
    }

    node.input(Input::Connected { node: peer(1) });
    node.receive(peer(1), announce(at(0)));
    node.wait(ms(1_000));
    let mut compared = BTreeSet::new();
    for message in node.take_sent(peer(1)) {
        if let SessionMessage::Retained(ReplicaMessage::Have { versions, .. }) = message {
            compared.extend(versions.into_iter().map(|(topic, ..)| topic));
        }
    }
    (node, compared.len())
}

#[test]
fn returning_replica_learns_of_all_deletions_that_fit_into_the_archive() {
    let (node, compared) = after_absence(ArchiveLimits::default().topics_max);
    assert_eq!(compared, 10_001);
    assert_eq!(node.warnings(), []);
}

#[test]
fn replica_warns_if_returning_one_has_missed_forgotten_deletions() {
    let (node, compared) = after_absence(5_000);
    assert_eq!(node.warnings(), [(peer(1), PossibleLoss::Deletions)]);
    assert_eq!(compared, 5_000);
}
