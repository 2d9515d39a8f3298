//! Partitions that heal, and a mesh that is replaced over and over.

use std::time::Duration;

use macula_core::sim::{Address, Sim};
use test_needs::needs;

use super::mesh::full;
use super::{Config, Input, MembershipDefect, Mesh, Plan, is_whole, secs};

const WEEK: Duration = Duration::from_secs(7 * 86_400);

/// Splits a mesh into halves, and returns the time from the end of the partition until the mesh is
/// whole again.
///
/// The days in between are simulated with sparse timers, which are configured on all nodes for that
/// time. The test shows that nothing needed for healing is forgotten by then.
fn heals_after(plan: Plan, apart: Duration) -> Option<Duration> {
    let (nodes, config) = (plan.nodes, plan.config.clone());
    let mut sim = plan.begin();
    sim.run_until(secs(5)).unwrap();
    let (one, other): (Vec<Address>, Vec<Address>) =
        sim.addresses().into_iter().partition(|address| address.0 % 2 == 0);
    sim.partition(&[&one, &other]);
    let begin = sim.now();
    let half = usize::try_from(nodes / 2).unwrap();
    let parted = |sim: &Sim<Mesh>| sim.machines().all(|(_, swim)| swim.members.len() + 1 == half);
    let took = sim.run_until_holds(secs(120), parted).unwrap();
    println!("{nodes} nodes: each half is alone after {took:?}");
    assert!(took.is_some(), "the halves do not notice");
    let sparse = Config {
        probe_interval: secs(600),
        sync_interval: secs(3_600),
        reconnect_interval: secs(3_600),
        ..config.clone()
    };
    let reconfigure = |sim: &mut Sim<Mesh>, config: &Config| {
        for address in sim.addresses() {
            sim.input(address, |_| Input::Reconfigure(config.clone()));
        }
    };
    if apart > secs(600) {
        reconfigure(&mut sim, &sparse);
        sim.run_until(begin + apart - secs(20)).unwrap();
        reconfigure(&mut sim, &config);
    }
    sim.run_until(begin + apart).unwrap();
    assert!(parted(&sim));
    sim.heal_partition();
    let before = sim.sent();
    let healed = sim.run_until_holds(secs(60), is_whole).unwrap();
    let messages = (sim.sent().messages - before.messages) / u64::from(nodes);
    let bytes = (sim.sent().bytes - before.bytes) / u64::from(nodes);
    println!(
        "apart for {apart:?}: whole after {healed:?}, {messages} messages, {bytes} bytes each"
    );
    healed
}

/// Restarts a node whose clock was set back since its last start, and returns when all nodes are
/// members again.
fn joins_again_with_lower_incarnation(
    seed: u64,
    bug: Option<MembershipDefect>,
) -> Option<Duration> {
    let numbered = |incarnation| 1_000_000_000 / incarnation;
    let plan = Plan { acquainted: false, numbered, bug, ..Plan::new(seed, 10) };
    let mut sim = plan.begin();
    sim.run_until_holds(secs(30), is_whole).unwrap().expect("the nodes do not join");
    sim.crash(Address(5));
    sim.start(Address(5));
    sim.run_until_holds(secs(30), is_whole).unwrap()
}

#[test]
fn node_rejoins_within_seconds_after_restart_with_lower_incarnation() {
    for seed in 0..20 {
        let took = joins_again_with_lower_incarnation(seed, None);
        assert!(took.is_some_and(|took| took < secs(5)), "seed {seed}: {took:?}");
        let planted =
            joins_again_with_lower_incarnation(seed, Some(MembershipDefect::KeepsIncarnation));
        assert_eq!(planted, None, "seed {seed}: the planted bug is not found");
    }
}

#[needs(slow_tier)]
#[test]
fn mesh_heals_within_a_minute_after_partition_of_a_week() {
    let nodes = if full() { 1_000 } else { 60 };
    let healed = heals_after(Plan::new(1, nodes), WEEK);
    let healed = healed.expect("the halves do not find each other");
    assert!(healed < secs(60));
}

#[needs(slow_tier)]
#[test]
fn mesh_heals_within_a_minute_after_partition_of_a_minute() {
    let nodes = if full() { 1_000 } else { 60 };
    let healed = heals_after(Plan::new(2, nodes), secs(60));
    assert!(healed.is_some());
}

#[needs(slow_tier)]
#[test]
fn simulation_detects_refutation_without_new_version() {
    let plan = Plan { bug: Some(MembershipDefect::RefutesWithTheSameVersion), ..Plan::new(1, 20) };
    assert_eq!(heals_after(plan, secs(60)), None, "the planted bug is not found");
}
