//! Messages from other epochs, and the data that a replica keeps when it resynchronizes.

use macula_core::replica::ReplicaId;

use super::probe::{COLLECT_MS, NODE, Probe, START, dots, increment, lineage, writer};
use crate::context::DotSet;
use crate::replication::ConsistencyLevel;
use crate::replication::gc::epoch::{GcGeneration, GcRound};
use crate::replication::members::known_of_member;
use crate::replication::message::Message;

/// The probed node without an incarnation.
const UNNAMED: ReplicaId = ReplicaId { node: NODE, incarnation: 0 };

fn gc_round(before: GcGeneration) -> GcRound {
    GcRound { before, by: 2, departed: Vec::new() }
}

fn collect(probe: &mut Probe, before: GcGeneration) {
    probe.say(2, Message::Collect { gc_round: gc_round(before), ancestry: lineage(1) });
}

fn resync(probe: &mut Probe, known: Option<DotSet>) {
    let gc_round = gc_round(GcGeneration::numbered(1));
    probe.say(2, Message::Resync { gc_round, known, ancestry: lineage(1) });
    assert_eq!(probe.replica.stats().resyncs, 1);
}

#[test]
fn replica_applies_only_next_gc_round_and_aborts_its_session() {
    let mut probe = Probe::connected(&[2]);
    probe.session_with(2);
    for (before, applied) in [(1, 0), (0, 1), (0, 1)] {
        collect(&mut probe, GcGeneration::numbered(before));
        let stats = probe.replica.stats();
        assert_eq!((stats.epoch, stats.given_up), (applied, applied));
    }
}

#[test]
fn push_from_other_epoch_is_answered_but_not_joined() {
    let first = gc_round(GcGeneration::default()).epoch();
    for (epoch, response) in [
        (GcGeneration::default(), "Hello"),
        (first, "Collect"),
        (GcGeneration::numbered(3), "Hello"),
    ] {
        let mut probe = Probe::connected(&[2, 3]);
        collect(&mut probe, GcGeneration::default());
        collect(&mut probe, first);
        probe.sent.clear();
        probe.header.epoch = epoch;
        probe.push(3, increment(&mut writer(3, 1), "a"));
        probe.expect(response, &[3]);
        assert!(probe.keys().is_empty());
    }
}

#[test]
fn hello_from_previous_epoch_is_answered_with_gc_round() {
    let mut probe = Probe::connected(&[2, 3]);
    collect(&mut probe, GcGeneration::default());
    for start in [1, 0] {
        probe.header.start = start;
        probe.hello(3);
        probe.expect("Collect", &[3]);
    }
}

#[test]
fn replica_requests_no_resync_while_it_catches_up_itself() {
    let mut probe = Probe::connected(&[2, 3]);
    resync(&mut probe, None);
    for (ms, requests) in [(COLLECT_MS - 1, 0), (1, 1)] {
        probe.pass(ms);
        probe.hello(3);
        assert_eq!(probe.take("Resync").len(), requests);
    }
}

#[test]
fn resync_keeps_only_own_updates_that_others_do_not_know() {
    let up_to = |incarnation| Some(known_of_member(&dots(NODE, incarnation, 1), UNNAMED));
    let in_table = |incarnation| {
        Some(known_of_member(&DotSet::default(), ReplicaId { node: NODE, incarnation }))
    };
    for (known, kept) in [
        (Some(dots(NODE, 2, 1)), vec!["1", "3", "current"]),
        (up_to(2), vec!["3", "current"]),
        (up_to(START + 1), vec!["current"]),
        (None, Vec::new()),
        // The others have no update of the node, and name the incarnation in their table.
        (in_table(4), vec!["current"]),
        (in_table(3), vec!["1", "2", "3", "current"]),
    ] {
        let mut probe = Probe::connected(&[2]);
        probe.push(2, increment(&mut writer(2, 1), "foreign"));
        for incarnation in 1..=3 {
            probe.push(2, increment(&mut writer(NODE, incarnation), &incarnation.to_string()));
        }
        probe.write("current");
        resync(&mut probe, known);
        assert_eq!(probe.restart().keys(), kept);
    }
}

#[test]
fn removal_before_resync_is_repeated_after_restart_and_next_session() {
    let (mut probe, change) = (Probe::connected(&[2]), increment(&mut writer(2, 1), "a"));
    probe.push(2, change.clone());
    probe.remove("a", ConsistencyLevel::Local);
    resync(&mut probe, Some(known_of_member(&DotSet::default(), UNNAMED)));
    let mut probe = probe.restart();
    probe.header.epoch = probe.replica.group.epoch;
    let session = probe.session_with(2);
    probe.push(2, change);
    assert_eq!(probe.keys(), ["a"]);
    probe.say(2, Message::Equal { session });
    assert!(probe.keys().is_empty());
    probe.expect("Push", &[2]);
}
