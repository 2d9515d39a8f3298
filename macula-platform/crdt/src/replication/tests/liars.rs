//! A member that sends impossible data.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::random::SeededRng;
use macula_core::sim::Address;

use super::world::{Setup, World, config, elements};
use crate::context::DotSet;
use crate::replication::anti_entropy::riblt::Symbol;
use crate::replication::buffer::SeqSet;
use crate::replication::gc::epoch::{GcGeneration, GcRound, GroupAncestry};
use crate::replication::members::{BucketMemberEntry, BucketMemberStatus, BucketMemberTable};
use crate::replication::message::{CrdtHeader, Message, SymbolRange};
use crate::replication::{ConsistencyLevel, Event, KeyMutation, fragments};
use crate::types::OrSet;

const SECOND: Duration = Duration::from_secs(1);

fn three() -> World {
    let mut world =
        World::new(Setup { seed: 5, nodes: 3, config: config(), disk: |_| true, bug: None });
    world.run(2 * SECOND);
    add(&mut world, 0, 1);
    world
}

fn add(world: &mut World, at: u32, element: u64) {
    let change = KeyMutation::of(move |set: &OrSet, write| set.add(element.to_be_bytes(), write));
    let ticket = world.write(Address(at), "set", ConsistencyLevel::Local, change).unwrap();
    world.run(SECOND);
    assert!(world.is_good(ticket), "{:?}", world.ended.get(&ticket));
}

/// Returns invalid messages with the greatest possible numbers.
fn lies() -> Vec<Message> {
    let (most, all) = (u64::MAX, || {
        let mut numbers = SeqSet::default();
        numbers.insert_to(u64::MAX);
        numbers
    });
    let gc_round = GcRound { before: GcGeneration::numbered(most), by: most, departed: Vec::new() };
    let key = || Arc::from("set");
    let mut table = BucketMemberTable::default();
    for node in 1..5 {
        let entry = BucketMemberEntry { version: most, status: BucketMemberStatus::Holds(most) };
        table.join_entry(node, &entry, usize::MAX);
    }
    let mut ancestry = GroupAncestry::default();
    ancestry.add_current(most);
    let symbols = |keys, symbols| SymbolRange { from: most, keys, symbols };
    vec![
        Message::Hello {
            wants_reply: true,
            version: most,
            incarnation: most,
            members: most,
            summary: most,
            ancestry: ancestry.clone(),
        },
        Message::NotMember,
        Message::Push { changes: Vec::new(), numbers: all() },
        Message::Ack { start: most, numbers: all(), refused: all() },
        Message::Open { session: most, keys: most, summary: most, is_forced: true },
        Message::Equal { session: most },
        Message::Close { session: most, refused: true },
        Message::Symbols { session: most, symbols: symbols(most, Vec::new()) },
        Message::Symbols { session: most, symbols: symbols(0, vec![Symbol::default(); 3]) },
        Message::More { session: most, from: most, to: most, context: None },
        Message::More { session: most, from: most, to: 0, context: None },
        Message::Want { session: most, ids: vec![most; 100] },
        Message::Slots { session: most, first: most, slots: Vec::new() },
        Message::Page { session: most, after: Some(key()) },
        Message::Paged { session: most, after: None, slots: Vec::new(), last: false },
        Message::Offer { session: most, common: most, ids: vec![most; 100] },
        Message::Done { session: most, success: true },
        Message::Survey { round: most, members: most, departed: Vec::new() },
        Message::Collect { gc_round: gc_round.clone(), ancestry: ancestry.clone() },
        Message::Resync { gc_round, known: None, ancestry },
        Message::Members { table },
        Message::Begin { session: most, context: DotSet::default(), keys: most, pages: true },
        Message::Report { round: most, members: most, context: DotSet::default(), live: vec![] },
        Message::Read { read: most, key: key(), digests: Vec::new() },
        Message::ReadResult { read: most, other: None },
    ]
}

fn say(world: &mut World, to: u32, from: u64, frame: Bytes) {
    world.event(Address(to), Event::Frame { from, frame });
    world.run(Duration::from_millis(50));
}

#[test]
fn replicas_survive_messages_with_maximum_numbers() {
    for epoch in [0, 1, u64::MAX] {
        for lie in lies() {
            let mut world = three();
            let start = if epoch == 1 { 1 } else { u64::MAX };
            let message = lie.encode(CrdtHeader {
                epoch: GcGeneration::numbered(epoch),
                start,
                lineage: epoch,
            });
            for frame in fragments::split(&message, 512) {
                say(&mut world, 0, 3, frame);
            }
            add(&mut world, 0, 2);
            assert_eq!(elements(world.hosts().next().unwrap(), "set"), [1, 2], "{lie:?}");
        }
    }
}

#[test]
fn malformed_frames_are_counted_without_data_loss() {
    let mut world = three();
    let mut dice = SeededRng::from_seed(9);
    let hello =
        lies()[0].encode(CrdtHeader { epoch: GcGeneration::default(), start: 1, lineage: 0 });
    let sound = fragments::split(&hello, usize::MAX).remove(0);
    for _ in 0..2_000 {
        let mut frame = sound.to_vec();
        match dice.gen_range(3) {
            0 => frame.truncate(usize::try_from(dice.gen_range(frame.len() as u64)).unwrap()),
            1 => {
                let at = usize::try_from(dice.gen_range(frame.len() as u64)).unwrap();
                frame[at] ^= 1 << dice.gen_range(8);
            }
            _ => {
                frame = (0..dice.gen_range(200))
                    .map(|_| u8::try_from(dice.gen_range(256)).unwrap())
                    .collect();
            }
        }
        world.event(Address(0), Event::Frame { from: 3, frame: frame.into() });
    }
    world.run(SECOND);
    assert!(world.hosts().next().unwrap().replica.stats().malformed > 500);
    add(&mut world, 0, 2);
    world.heal(20 * SECOND).unwrap();
    for host in world.hosts() {
        assert_eq!(elements(host, "set"), [1, 2]);
    }
}
