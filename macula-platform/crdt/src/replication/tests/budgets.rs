//! Limits for what the messages of other nodes make a replica hold.

use std::sync::Arc;

use macula_core::replica::ReplicaId;
use macula_core::settings::{KIB, MIB};

use super::probe::{Probe, START, WALL, dots, evicted, numbers, settings, writer};
use crate::config::Config;
use crate::context::DotSet;
use crate::dot::Dot;
use crate::limits::Limits;
use crate::replication::anti_entropy::riblt::Symbol;
use crate::replication::buffer::SeqSet;
use crate::replication::delta_sync::ACK_SPANS_MAX;
use crate::replication::fragments::split;
use crate::replication::members::{BucketMemberEntry, BucketMemberStatus};
use crate::replication::message::{KeyStates, Message, SymbolRange};
use crate::replication::replica::Timer;
use crate::replication::{Event, ReplicaBudgets};
use crate::types::{LwwRegister, OrSet};

/// Budget of one sender with the settings of the probe.
const SENDER_LEN_MAX: usize = 3 * MIB;

/// Returns a set of dots with a number of spans.
fn gaps(spans: usize) -> DotSet {
    let replica = ReplicaId { node: 0, incarnation: 0 };
    (1..).step_by(2).take(spans).map(|counter| Dot { replica, counter }).collect()
}

/// Returns replicas of several buckets on one node.
fn buckets<const N: usize>() -> [Probe; N] {
    let config = Config { frame_len_max: 64 * KIB, ..settings() };
    let budgets = ReplicaBudgets::new(&config, 0);
    std::array::from_fn(|_| {
        let mut probe = Probe::new(config).connect(&[2, 3]);
        probe.replica.budgets = budgets.clone();
        probe
    })
}

/// Sends all fragments of a long message but the last.
fn send_partial(probe: &mut Probe, from: u64) {
    for frame in split(&vec![7; 900 * KIB], 64 * KIB).into_iter().rev().skip(1) {
        probe.event(Event::Frame { from, frame });
    }
}

fn fragments_len(probe: &Probe, from: u64) -> usize {
    probe.replica.fragments.get(&from).map_or(0, |fragments| fragments.weight())
}

/// Begins a session of node 2, which has seen these updates.
fn begin_session(probe: &mut Probe, context: DotSet) {
    probe.say(2, Message::Open { session: 1, keys: 1, summary: 0, is_forced: false });
    probe.say(2, Message::More { session: 1, from: 0, to: 1, context: Some(context) });
}

#[test]
fn fragments_of_one_sender_have_one_budget_over_all_buckets() {
    let mut buckets = buckets::<6>();
    buckets.iter_mut().for_each(|probe| send_partial(probe, 9));
    let held: usize = buckets.iter().map(|probe| fragments_len(probe, 9)).sum();
    assert!((2 * MIB..=SENDER_LEN_MAX).contains(&held), "{held} bytes");
    send_partial(&mut buckets[5], 2);
    assert!(fragments_len(&buckets[5], 2) > 800 * KIB, "another sender has its own budget");
}

#[test]
fn partial_message_expires_and_frees_its_budget() {
    let [mut probe] = buckets();
    send_partial(&mut probe, 9);
    probe.fire(Timer::Fragments);
    assert!(fragments_len(&probe, 9) > 0);
    probe.fire(Timer::Fragments);
    assert!(probe.replica.fragments.is_empty() && probe.replica.buffer_shares.is_empty());
    assert_eq!(probe.due(Timer::Fragments), None);
}

#[test]
fn deferred_pushes_of_one_sender_have_one_budget_over_all_buckets() {
    let set = |register: &LwwRegister, write: &mut crate::write::MutationContext<'_>| {
        register.set(vec![7; 64 * KIB], write)
    };
    let change = writer(3, 1).update("a", WALL, set).unwrap();
    let mut buckets = buckets::<3>();
    for probe in &mut buckets {
        begin_session(probe, dots(3, 1, 2));
        (0..30).for_each(|_| probe.push(3, change.clone()));
    }
    let held: usize = buckets.iter().map(|probe| probe.replica.deferred.len()).sum();
    assert!((30..=SENDER_LEN_MAX / (64 * KIB)).contains(&held), "{held} pushes");
}

#[test]
fn contexts_of_sessions_count_for_budget_of_their_sender() {
    let mut buckets = buckets::<2>();
    buckets.iter_mut().for_each(|probe| begin_session(probe, gaps(40_000)));
    assert_eq!(buckets.map(|probe| probe.replica.responding.len()), [1, 0]);
}

#[test]
fn session_ends_with_more_ids_or_symbols_than_its_keys_allow() {
    let mut probe = Probe::connected(&[2]);
    begin_session(&mut probe, DotSet::default());
    probe.say(2, Message::Offer { session: 1, common: 0, ids: (0..9_000).collect() });
    assert!(probe.replica.responding.is_empty());
    let session = probe.session_with(2);
    probe.say(2, Message::Begin { session, context: DotSet::default(), keys: 1, pages: false });
    let symbols = vec![Symbol { sum: 1, check: 0, count: 2 }; 9_000];
    probe.say(2, Message::Symbols { session, symbols: SymbolRange { from: 0, keys: 1, symbols } });
    assert!(probe.replica.initiated.is_none());
}

#[test]
fn acknowledgements_with_too_many_gaps_give_way_to_anti_entropy() {
    for (spans, kept) in [(ACK_SPANS_MAX, ACK_SPANS_MAX), (ACK_SPANS_MAX + 1, 0)] {
        let mut probe = Probe::connected(&[2]);
        let (numbers, refused) = (SeqSet(gaps(spans)), numbers(&[]));
        probe.say(2, Message::Ack { start: START, numbers, refused });
        let peer = &probe.replica.peers[&2];
        assert_eq!((peer.acked.0.spans_len(), peer.settled.0.spans_len()), (kept, kept));
        assert_eq!(peer.needs_sync, kept == 0);
    }
}

#[test]
fn claim_beyond_spans_limit_is_refused() {
    for (spans, response, kept) in [(8, "Done", 8), (9, "Close", 0)] {
        let limits = Limits { spans_max: 8, ..Limits::default() };
        let mut probe = Probe::new(Config { limits, ..settings() }).connect(&[2]);
        begin_session(&mut probe, gaps(spans));
        probe.say(2, Message::Offer { session: 1, common: 0, ids: Vec::new() });
        probe.expect(response, &[2]);
        assert_eq!(probe.context().spans_len(), kept);
    }
}

#[test]
fn member_table_with_too_many_spans_is_refused() {
    let limits = Limits { spans_max: 8, ..Limits::default() };
    let mut probe = Probe::new(Config { limits, ..settings() }).connect(&[2]);
    let long = BucketMemberEntry { version: 1, status: BucketMemberStatus::Retired(gaps(40_000)) };
    for (node, entry) in [(7, long.clone()), (8, long), (9, evicted(1))] {
        probe.report_members(2, &[(node, entry)]);
    }
    let has_entry = |node| probe.replica.group.members.entry(node).is_some();
    assert_eq!([7, 8, 9].map(has_entry), [true, false, true]);
}

#[test]
fn adopted_replica_counts_context_without_states() {
    let limits = Limits { weight_max: MIB, ..Limits::default() };
    let config = Config { limits, ..settings() };
    let mut probe = Probe::new(config).connect(&[2]);
    probe.replica.budgets = ReplicaBudgets::new(&config, 1);
    assert!(probe.replica.adopt(2));
    let mut removal = super::probe::increment(&mut writer(2, 1), "a");
    (removal.delta.state, removal.delta.context) = (removal.delta.state.bottom(), gaps(30_000));
    probe.push(2, removal);
    assert!(probe.context().is_empty() && probe.replica.has_left());
    assert_eq!(probe.take("Close"), [(2, Message::Close { session: 0, refused: true })]);
}

#[test]
fn message_decodes_with_largest_state_and_not_with_more_elements() {
    let limits = Limits { key_weight_max: 256 * KIB, spans_max: 8, ..Limits::default() };
    let mut probe = Probe::new(Config { limits, ..settings() }).connect(&[2]);
    let mut bucket = writer(2, 1);
    // Four replicas have each filled the key with the smallest elements.
    for element in 0..u16::MAX {
        if bucket.weight() < 4 * limits.key_weight_max {
            let added = bucket
                .update("a", WALL, |set: &OrSet, write| set.add(element.to_be_bytes(), write));
            added.unwrap();
        }
    }
    let empty = KeyStates { key: Arc::from("a"), states: Vec::new() };
    let slots = |slots| Message::Slots { session: 1, first: 0, slots };
    for (message, malformed) in [
        (slots(vec![KeyStates::of(&bucket, "a".into())]), 0),
        (slots(vec![empty; 20_000]), 1),
        (
            Message::ReadResult {
                read: 1,
                other: Some((KeyStates::of(&bucket, "b".into()), gaps(70_000))),
            },
            2,
        ),
    ] {
        probe.say(2, message);
        assert_eq!(probe.replica.stats().malformed, malformed);
    }
}
