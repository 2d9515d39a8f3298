//! Surveys of the members, and the GC rounds and compactions that their reports allow.

use macula_core::replica::ReplicaId;

use super::probe::{
    COLLECT_MS, NODE, Probe, STEP_MS, dots, evicted, increment, left, lineage, writer,
};
use crate::context::DotSet;
use crate::replication::Event;
use crate::replication::gc::epoch::{GcGeneration, GcRound};
use crate::replication::gc::{KEYS_MAX, SCAN_PAUSE_MS};
use crate::replication::message::Message;
use crate::replication::replica::Timer;

const DEPARTED: ReplicaId = ReplicaId { node: 9, incarnation: 1 };

/// Returns a replica that has begun to survey nodes 6 and 7 about a writer without live dots.
fn surveying() -> Probe {
    let (mut probe, mut departed) = (Probe::connected(&[6, 7]), writer(9, 1));
    increment(&mut departed, "a");
    probe.push(6, departed.remove("a").unwrap().remove(0));
    probe.fire(Timer::Survey);
    probe.expect("Survey", &[6, 7]);
    probe
}

/// Delivers a report for the first round.
fn report(probe: &mut Probe, from: u64, context: &DotSet, live: &[ReplicaId]) {
    let (members, context) = (probe.replica.group.members.hash(), context.clone());
    probe.say(from, Message::Report { round: 1, members, context, live: live.to_vec() });
}

fn next_round(probe: &mut Probe) -> u64 {
    probe.fire(Timer::Survey);
    let Some((_, Message::Survey { round, .. })) = probe.take("Survey").pop() else {
        panic!("expected a survey")
    };
    round
}

#[test]
fn only_first_member_surveys_and_begins_soon_after_finding_its_mesh() {
    let mut probe = Probe::connected(&[2, 7]);
    probe.event(Event::KnowsMesh(true));
    assert_eq!(probe.due(Timer::Survey), None);
    probe.report_members(2, &[left(2)]);
    assert_eq!(probe.due(Timer::Survey), Some(COLLECT_MS));
    probe.event(Event::KnowsMesh(true));
    probe.pass(50);
    probe.event(Event::KnowsMesh(true));
    probe.expect_after(STEP_MS - 50, "Survey", &[7]);
}

#[test]
fn survey_begins_new_round_after_timeout_or_change_of_members() {
    let mut probe = surveying();
    assert_eq!([(); 5].map(|()| next_round(&mut probe)), [1, 1, 1, 1, 2]);
    probe.event(Event::Retire(7));
    assert_eq!(next_round(&mut probe), 3);
}

#[test]
fn surveyed_member_reports_and_sends_table_if_it_differs() {
    let mut probe = Probe::connected(&[2]);
    probe.push(2, increment(&mut writer(9, 1), "a"));
    let members = probe.replica.group.members.hash();
    for (theirs, tables) in [(members, 0), (!members, 1)] {
        probe.say(2, Message::Survey { round: 4, members: theirs, departed: vec![DEPARTED] });
        let report =
            Message::Report { round: 4, members, context: dots(9, 1, 1), live: vec![DEPARTED] };
        assert_eq!(probe.take("Report"), [(2, report)]);
        assert_eq!(probe.take("Members").len(), tables);
    }
}

#[test]
fn gc_round_follows_complete_reports_of_all_members() {
    let (mut probe, all) = (surveying(), dots(9, 1, 2));
    let members = probe.replica.group.members.hash();
    report(&mut probe, 6, &all, &[]);
    report(&mut probe, 7, &dots(9, 1, 1), &[]);
    for (round, members) in [(0, members), (1, !members)] {
        probe.say(7, Message::Report { round, members, context: all.clone(), live: Vec::new() });
    }
    probe.expect_after(STEP_MS, "Survey", &[7]);
    probe.expect("Collect", &[]);
    report(&mut probe, 7, &all, &[]);
    let gc_round =
        GcRound { before: GcGeneration::default(), by: 3, departed: vec![(DEPARTED, 2)] };
    let collect = Message::Collect { gc_round, ancestry: lineage(1) };
    assert_eq!(probe.take("Collect"), [(6, collect.clone()), (7, collect)]);
    assert_eq!(probe.due(Timer::Survey), Some(COLLECT_MS));
    assert_eq!(next_round(&mut probe), 2);
    let probe = probe.restart();
    assert_eq!((probe.replica.stats().epoch, probe.context()), (1, DotSet::default()));
}

#[test]
fn gc_round_waits_until_surveyor_has_seen_reported_updates() {
    let (mut probe, mut ahead) = (surveying(), dots(9, 1, 2));
    report(&mut probe, 6, &ahead, &[]);
    // Only the first complete report counts, so a busy writer cannot delay the GC round forever.
    for last in [1, 2] {
        ahead.join(&dots(7, 1, last));
        report(&mut probe, 7, &ahead, &[]);
    }
    probe.push(7, increment(&mut writer(7, 1), "b"));
    probe.expect_after(STEP_MS, "Collect", &[6, 7]);
}

#[test]
fn gc_round_spares_replica_with_live_or_later_dots() {
    for (last, live) in [(2, vec![DEPARTED]), (3, Vec::new())] {
        let mut probe = surveying();
        probe.replica.claim(&dots(9, 1, last)).unwrap();
        report(&mut probe, 6, &dots(9, 1, 2), &[]);
        report(&mut probe, 7, &dots(9, 1, last), &live);
        assert_eq!((probe.replica.stats().epoch, probe.due(Timer::Survey)), (0, Some(COLLECT_MS)));
    }
}

#[test]
fn gc_round_is_skipped_in_last_epoch() {
    let (mut probe, all, last) = (surveying(), dots(9, 1, 2), GcGeneration::numbered(u64::MAX));
    (probe.replica.group.epoch, probe.header.epoch) = (last, last);
    report(&mut probe, 6, &all, &[]);
    report(&mut probe, 7, &all, &[]);
    assert_eq!(probe.due(Timer::Survey), Some(COLLECT_MS), "the survey has not ended");
    probe.expect("Collect", &[]);
    assert_eq!((probe.replica.group.epoch, probe.context()), (last, all));
}

#[test]
fn gc_round_of_another_member_restarts_survey() {
    let mut probe = surveying();
    probe.say(6, Message::Collect { gc_round: GcRound::default(), ancestry: lineage(1) });
    assert_eq!(next_round(&mut probe), 2);
}

#[test]
fn compaction_folds_counts_of_restarted_and_departed_nodes_but_not_of_evicted_ones() {
    for (node, tidied) in [(NODE, 1), (8, 1), (9, 0)] {
        let mut probe = Probe::connected(&[6]);
        probe.report_members(6, &[left(8), (9, evicted(2))]);
        for incarnation in [1, 2] {
            probe.push(6, increment(&mut writer(node, incarnation), "a"));
        }
        probe.fire(Timer::Survey);
        let context = probe.context();
        report(&mut probe, 6, &context, &[]);
        assert_eq!(probe.replica.stats().tidied, tidied, "node {node}");
        assert_eq!(probe.take("Push").is_empty(), tidied == 0);
    }
}

#[test]
fn compaction_pauses_after_full_batch_and_ends_when_another_member_is_first() {
    let mut probe = Probe::connected(&[]);
    (0..KEYS_MAX).for_each(|key| probe.write(&key.to_string()));
    probe.fire(Timer::Survey);
    assert_eq!(probe.due(Timer::Compact), Some(SCAN_PAUSE_MS));
    probe.hello(2);
    assert_eq!(probe.due(Timer::Compact), None);
}
