//! Members that missed garbage collections.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use macula_core::sim::{Address, Faults};

use super::world::{FRAME, Setup, World, config, elements};
use super::{campaign, catches};
use crate::bucket::Bucket;
use crate::config::Config;
use crate::limits::Limits;
use crate::replication::buffer::SeqSet;
use crate::replication::gc::epoch::{GcGeneration, GroupAncestry};
use crate::replication::message::{CrdtHeader, Message};
use crate::replication::{ConsistencyLevel, Event, KeyMutation, ReplicationDefect, fragments};
use crate::types::OrSet;
use crate::write::MutationContext;

const SECOND: Duration = Duration::from_secs(1);

fn three(seed: u64, bug: Option<ReplicationDefect>) -> World {
    let setup = Setup { seed, nodes: 4, config: config(), disk: |n| n == 4, bug };
    let mut world = World::new(setup);
    world.run(2 * SECOND);
    world
}

fn add(element: u64) -> KeyMutation {
    let element = element.to_be_bytes();
    KeyMutation::of(move |set: &OrSet, write| set.add(element, write))
}

fn remove(element: u64) -> KeyMutation {
    let element = element.to_be_bytes();
    KeyMutation::of(move |set: &OrSet, _| Ok(set.remove(&element)))
}

/// Disconnects a member. Meanwhile the data that it knows is removed, and the node that wrote it
/// returns as a new incarnation.
fn one_is_away(world: &mut World) {
    let (gone, away) = (Address(2), Address(3));
    for element in 1..=9 {
        world.write(gone, "set", ConsistencyLevel::All, add(element));
    }
    world.run(SECOND);
    world.sim.partition(&[&[away]]);
    // Written while disconnected.
    world.write(away, "set", ConsistencyLevel::Local, add(100)).unwrap();
    world.write(away, "set", ConsistencyLevel::Local, remove(9)).unwrap();
    world.run(SECOND);
    world.sim.crash(gone);
    world.run(SECOND);
    world.sim.start(gone);
    world.run(4 * SECOND);
    for element in 1..=7 {
        world.write(Address(0), "set", ConsistencyLevel::Local, remove(element)).unwrap();
    }
    // The last incarnation that has written is not collected, so the new one writes something.
    world.write(gone, "set", ConsistencyLevel::Local, remove(8)).unwrap();
    world.write(Address(1), "set", ConsistencyLevel::Local, remove(9)).unwrap();
    world.run(4 * SECOND);
}

#[test]
fn garbage_collection_waits_for_disconnected_member() {
    let mut world = three(1, None);
    one_is_away(&mut world);
    assert!(world.hosts().all(|host| host.replica.stats().epoch == 0));
    let spans = |world: &World| world.hosts().map(|host| host.replica.stats().spans).max();
    assert_eq!(spans(&world), Some(4));
    world.heal(20 * SECOND).unwrap();
    world.run(10 * SECOND);
    for host in world.hosts() {
        assert_eq!(elements(host, "set"), [100]);
        let stats = host.replica.stats();
        assert!(stats.epoch >= 1 && stats.spans == 4 && stats.resyncs == 0, "{stats:?}");
    }
}

/// An evicted member that returns after several GC rounds must resynchronize, and brings nothing
/// back.
fn given_up(seed: u64, bug: Option<ReplicationDefect>) -> Result<World, String> {
    let mut world = three(seed, bug);
    one_is_away(&mut world);
    world.event(Address(0), Event::Retire(4));
    world.run(5 * SECOND);
    // Once more, so that more than one GC round was missed.
    world.sim.crash(Address(1));
    world.run(SECOND);
    world.sim.start(Address(1));
    world.run(SECOND);
    for change in [add(10), remove(10)] {
        world.write(Address(1), "set", ConsistencyLevel::Local, change).unwrap();
    }
    world.run(10 * SECOND);
    let epochs: Vec<u64> = world.hosts().map(|host| host.replica.stats().epoch).collect();
    if epochs[0] < 2 || epochs[3] != 0 {
        return Err(format!("the epochs are {epochs:?}"));
    }
    if world.dice.gen_bool(0.5) {
        world.sim.crash(Address(3));
        world.run(SECOND);
        world.sim.start(Address(3));
    }
    world.heal(30 * SECOND)?;
    for host in world.hosts() {
        let left = elements(host, "set");
        if left != [100] {
            return Err(format!("{left:?} is there"));
        }
    }
    let resyncs = world.sim.machine(Address(3)).unwrap().replica.stats().resyncs;
    if resyncs != 1 {
        return Err(format!("{resyncs} resyncs"));
    }
    // The node is an ordinary member.
    let ticket = world.write(Address(3), "set", ConsistencyLevel::All, add(101)).unwrap();
    world.run(3 * SECOND);
    if !world.is_good(ticket) {
        return Err(format!("{:?}", world.ended.get(&ticket)));
    }
    Ok(world)
}

#[test]
fn evicted_member_resurrects_no_data_and_keeps_its_own_writes() {
    campaign(4, |seed| given_up(seed, None));
}

/// An element is added on a disconnected node, and removed elsewhere later.
fn later_removal(seed: u64, bug: Option<ReplicationDefect>) -> Result<World, String> {
    let mut world = three(seed, bug);
    world.sim.partition(&[&[Address(3)]]);
    world.mark(Address(3), 1, true, ConsistencyLevel::Local);
    world.run(SECOND);
    world.mark(Address(0), 1, false, ConsistencyLevel::Local);
    world.run(5 * SECOND);
    world.heal(20 * SECOND)?;
    world.judge()?;
    world.run(5 * SECOND);
    world.judge()?;
    let left = world.hosts().next().unwrap().replica.bucket().len();
    if left > 0 {
        return Err("the removal is still remembered".to_owned());
    }
    Ok(world)
}

#[test]
fn removal_is_remembered_only_until_seen_by_all_members() {
    campaign(4, |seed| later_removal(seed, None));
}

#[test]
fn scenario_detects_early_garbage_collection() {
    catches(ReplicationDefect::EarlyGcRound, &["1 is true in the set"], 4, later_removal);
}

/// Causes `times` garbage collections. Each time a node writes an element, loses its data, returns
/// as a new incarnation, and removes the element.
pub(super) fn collected(world: &mut World, forgets: Address, times: u64) {
    for element in 0..times {
        world.write(forgets, "set", ConsistencyLevel::Local, add(element)).unwrap();
        world.run(SECOND);
        world.sim.crash(forgets);
        world.sim.start(forgets);
        world.run(4 * SECOND);
        world.write(forgets, "set", ConsistencyLevel::Local, remove(element)).unwrap();
        world.run(4 * SECOND);
    }
}

#[test]
fn member_groups_without_earlier_contact_converge() {
    let mut world = three(7, None);
    // Node 3 loses its memory twice, so that the group of most has collected.
    world.sim.partition(&[&[Address(3)]]);
    world.sim.crash(Address(3));
    world.event(Address(0), Event::Retire(4));
    collected(&mut world, Address(2), 2);
    world.sim.start(Address(3));
    world.heal(20 * SECOND).unwrap();
}

fn epoch_of(world: &World, at: u32) -> u64 {
    world.sim.machine(Address(at)).unwrap().replica.stats().epoch
}

/// Most members lose their data and start a new group, which runs `gc_rounds` garbage
/// collections. One member of the old group continues, and reconnects to one of the new group only.
/// Data that the others acknowledge meanwhile survives.
fn begun_anew(gc_rounds: u64) {
    let setup = Setup { seed: 11, nodes: 5, config: config(), disk: |n| n == 3, bug: None };
    let mut world = World::new(setup);
    world.run(2 * SECOND);
    collected(&mut world, Address(1), 3 + gc_rounds);
    assert!(epoch_of(&world, 2) >= 2 + gc_rounds, "{}", epoch_of(&world, 2));
    let others = [0, 1, 3, 4].map(Address);
    world.sim.partition(&[&[Address(2)]]);
    others.into_iter().for_each(|other| world.sim.crash(other));
    others.into_iter().for_each(|other| world.sim.start(other));
    world.run(2 * SECOND);
    collected(&mut world, Address(1), gc_rounds);
    assert_eq!(epoch_of(&world, 1), gc_rounds);
    world.write(Address(3), "set", ConsistencyLevel::Majority, add(8)).unwrap();
    world.run(4 * SECOND);
    world.sim.partition(&[&[Address(0), Address(2)]]);
    let written = world.write(Address(3), "set", ConsistencyLevel::Majority, add(7)).unwrap();
    world.run(4 * SECOND);
    assert!(world.is_good(written), "{:?}", world.ended.get(&written));
    let epochs = [0, 1, 2].map(|at| epoch_of(&world, at));
    assert!(epochs[0] == epochs[2] && epochs[1] == gc_rounds, "{epochs:?}");
    // The writer loses the data again.
    world.sim.crash(Address(3));
    world.heal(30 * SECOND).unwrap();
    for host in world.hosts() {
        assert_eq!(elements(host, "set"), [7, 8]);
    }
}

#[test]
fn restarted_group_loses_no_data_to_member_of_earlier_group() {
    (0..3).for_each(begun_anew);
}

/// Two parts of a group have given each other up, and each has collected once: not the same.
#[test]
fn separate_gc_rounds_of_partitioned_members_are_distinguished() {
    let setup = Setup { seed: 5, nodes: 5, config: config(), disk: |_| false, bug: None };
    let mut world = World::new(setup);
    world.run(2 * SECOND);
    for (at, element) in [(2, 1), (2, 2), (4, 11), (4, 12)] {
        world.write(Address(at), "set", ConsistencyLevel::All, add(element)).unwrap();
    }
    world.run(2 * SECOND);
    let (most, few) = ([0, 1, 2].map(Address), [3, 4].map(Address));
    world.sim.partition(&[&most, &few]);
    for (at, node) in [(0, 4), (0, 5), (3, 1), (3, 2), (3, 3)] {
        assert!(world.event(Address(at), Event::Retire(node)));
    }
    world.run(2 * SECOND);
    for (forgets, beside, elements) in [(2, 0, [1, 2]), (4, 3, [11, 12])] {
        world.sim.crash(Address(forgets));
        world.sim.start(Address(forgets));
        world.run(4 * SECOND);
        for element in elements {
            world
                .write(Address(beside), "set", ConsistencyLevel::Majority, remove(element))
                .unwrap();
        }
        world
            .write(Address(forgets), "set", ConsistencyLevel::Majority, add(elements[0] + 100))
            .unwrap();
    }
    world.run(10 * SECOND);
    let epochs = [0, 1, 2, 3, 4].map(|at| epoch_of(&world, at));
    assert!(epochs.iter().all(|epoch| *epoch == 1), "{epochs:?}");
    world.heal(30 * SECOND).unwrap();
    // The larger side continues, and its removals persist. The other members resynchronize.
    let resyncs: Vec<u64> = world.hosts().map(|host| host.replica.stats().resyncs).collect();
    assert_eq!(resyncs, [0, 0, 0, 1, 1]);
    world.hosts().for_each(|host| assert_eq!(elements(host, "set"), [11, 12, 101, 111]));
}

/// Two members restart without data, disconnected from other nodes that may be members. They do not
/// forget a removal until those nodes have reported.
#[test]
fn restarted_members_keep_removals_until_other_nodes_report() {
    let mut world = three(9, None);
    world.mark(Address(3), 1, true, ConsistencyLevel::All);
    world.run(SECOND);
    let new = [0, 1].map(Address);
    world.sim.partition(&[&new]);
    new.into_iter().for_each(|at| world.sim.crash(at));
    new.into_iter().for_each(|at| world.sim.start(at));
    world.run(SECOND);
    world.mark(Address(0), 1, false, ConsistencyLevel::N(2));
    // Long enough to forget it, and for less time than they are waited for.
    world.run(3 * SECOND);
    world.heal(20 * SECOND).unwrap();
    assert_eq!(world.latest[&1].iter().filter(|asked| world.is_good(asked.ticket)).count(), 2);
    world.judge().unwrap();
}

/// A message from an earlier incarnation arrives after all members have reported their contexts. It
/// is ignored, or it would bring back removed data.
#[test]
fn message_of_earlier_incarnation_is_ignored() {
    let setup = Setup { seed: 4, nodes: 3, config: config(), disk: |_| false, bug: None };
    let mut world = World::new(setup);
    world.run(2 * SECOND);
    let (here, gone) = (Address(1), Address(2));
    let replica = |world: &World, at| world.sim.machine(at).unwrap().replica.bucket().replica();
    let before = replica(&world, gone);
    // An element that stays, so that the earlier incarnation is not collected. Otherwise the
    // message would be ignored in any case.
    world.write(gone, "other", ConsistencyLevel::All, add(5)).unwrap();
    world.run(SECOND);
    // The node learns of the new incarnation from another node, not from the new incarnation
    // itself.
    world.sim.partition(&[&[here]]);
    world.sim.crash(gone);
    world.sim.start(gone);
    world.run(2 * SECOND);
    for at in [here, gone] {
        world.event(at, Event::Near([1].into()));
    }
    world.sim.set_faults(Faults::NONE);
    world.sim.heal();
    world.run(3 * SECOND);
    let now = replica(&world, gone);
    let known = world.sim.machine(here).unwrap().replica.group.members.incarnation(3);
    assert!(known == Some(now.incarnation) && now.incarnation > before.incarnation, "{known:?}");
    let mut bucket = Bucket::new(before, Limits::default()).unwrap();
    let add = |set: &OrSet, write: &mut MutationContext<'_>| set.add(1_u64.to_be_bytes(), write);
    bucket.update("other", SECOND, add).unwrap();
    let change = Arc::new(bucket.update("set", SECOND, add).unwrap());
    let mut numbers = SeqSet::default();
    numbers.insert(1);
    let (members, summary) = (0, 0);
    let ancestry = GroupAncestry::default();
    let incarnation = before.incarnation;
    // A hello message of the earlier incarnation does not change that either.
    for message in [
        Message::Hello { wants_reply: false, version: 1, incarnation, members, summary, ancestry },
        Message::Push { changes: vec![change], numbers },
    ] {
        let header =
            CrdtHeader { epoch: GcGeneration::default(), start: before.incarnation, lineage: 0 };
        for frame in fragments::split(&message.encode(header), FRAME) {
            world.event(here, Event::Frame { from: 3, frame });
        }
    }
    world.run(SECOND);
    let host = world.sim.machine(here).unwrap();
    assert_eq!((elements(host, "other"), host.replica.stats().epoch), (vec![5], 0));
    assert!(elements(host, "set").is_empty());
}

/// The wall clock of a node without a disk is set back between two starts.
#[test]
fn node_with_clock_set_back_rejoins_as_ordinary_member() {
    let mut world = three(6, None);
    collected(&mut world, Address(1), 2);
    assert!(epoch_of(&world, 0) > 0);
    // All other members know the earlier incarnation of the node.
    let (version, incarnation, members, summary) = (1, 1_000, 0, 0);
    let ancestry = GroupAncestry::default();
    let before =
        Message::Hello { wants_reply: false, version, incarnation, members, summary, ancestry };
    let header = CrdtHeader { epoch: GcGeneration::default(), start: 1_000, lineage: 0 };
    world.sim.crash(Address(2));
    for frame in fragments::split(&before.encode(header), FRAME) {
        for at in [0, 1, 3] {
            world.event(Address(at), Event::Frame { from: 3, frame: frame.clone() });
        }
    }
    world.sim.start(Address(2));
    world.heal(20 * SECOND).unwrap();
    let replica = world.sim.machine(Address(2)).unwrap().replica.bucket().replica();
    assert!(replica.incarnation > 1_000, "{replica:?}");
    let ticket = world.write(Address(2), "set", ConsistencyLevel::All, add(77)).unwrap();
    world.run(3 * SECOND);
    assert!(world.is_good(ticket), "{:?}", world.ended.get(&ticket));
}

/// Disconnects one of three members, checks which members are evicted, and reconnects it.
fn out_of_reach(lost: u32) {
    let config = Config { retire_ms: 3_000, ..config() };
    let mut world = World::new(Setup { seed: 3, nodes: 3, config, disk: |_| false, bug: None });
    world.run(2 * SECOND);
    let all: BTreeSet<u64> = (1..=3).collect();
    let number = u64::from(lost) + 1;
    let left: BTreeSet<u64> = all.iter().copied().filter(|other| *other != number).collect();
    let near = |world: &mut World, there: &BTreeSet<u64>, alone: &BTreeSet<u64>| {
        for at in 0..3 {
            let near = if at == lost { alone } else { there };
            world.event(Address(at), Event::Near(near.clone()));
        }
    };
    world.sim.partition(&[&[Address(lost)]]);
    near(&mut world, &left, &BTreeSet::new());
    world.run(2 * SECOND);
    assert!(world.hosts().all(|host| host.replica.members().len() == 3));
    world.run(4 * SECOND);
    let members =
        |world: &World, at: u32| world.sim.machine(Address(at)).unwrap().replica.members();
    for at in 0..3 {
        // A single disconnected member evicts no other, even if it is the first of all.
        let expected = if at == lost { &all } else { &left };
        assert!(members(&world, at).iter().eq(expected), "{at}: {:?}", members(&world, at));
    }
    world.sim.set_faults(Faults::NONE);
    near(&mut world, &all, &all);
    world.heal(20 * SECOND).unwrap();
    for at in 0..3 {
        assert!(members(&world, at).iter().eq(&all), "{at}: {:?}", members(&world, at));
    }
}

#[test]
fn long_unreachable_member_is_evicted_and_evicts_no_other() {
    (0..3).for_each(out_of_reach);
}
