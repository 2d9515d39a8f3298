//! Whole nodes publish and subscribe while links break, nodes crash, and connections and the actors of
//! pub/sub are killed one after the other: what is counted is what was seen, and what is promised
//! arrives. In half of the runs some of them reach each other only over relays, which are killed too.

#![expect(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test may panic"
)]

mod history;
mod invariants;
mod load;
mod plain;
mod seen;

use std::time::Duration;

use load::{Cast, Load, PATTERNS};
use macula_infra::pubsub::proto::PubSubDefect;
use macula_infra::relay::ClientMode;
use macula_tests::seeds::{self, FailedSeed};
use macula_tests::world::{self, Faults, Part, Run, World};
use macula_workload::Config;

/// Default number of seeds. Each takes some seconds of one core.
const SEEDS: u64 = 1;

/// Maximum number of seeds for finding a planted bug. Some bugs need a rare order of events.
const BUG_SEEDS: u64 = 40;

/// Maximum healing time. Longer than a node is suspect before it is declared gone.
const HEALING_MAX: Duration = Duration::from_secs(60);

/// As the storm of three nodes has them, for more links.
const CRASHES: Faults = Faults {
    loss: 0.01,
    part_every: Some(Duration::from_secs(1)),
    hold_every: Some(Duration::from_secs(2)),
    crash_every: Some(Duration::from_secs(3)),
    ..Faults::STORM
};

/// Faults without crashes. Partitions are shorter than the time for which peers wait.
const NO_CRASHES: Faults =
    Faults { crash_every: None, part_max: Duration::from_millis(1_500), ..CRASHES };

/// All connect directly.
const DIRECT: Load = Load {
    crashes: true,
    stops: false,
    cast: Cast { relays: 0, is_team: false },
    storm: Duration::from_secs(5),
    ending_max: ENDING_MAX,
    direct_max: None,
    kills: &[Part::PubSub, Part::Connection],
};

/// All are one queue group.
const TEAM: Load = Load { cast: Cast { relays: 0, is_team: true }, ..DIRECT };

/// The members of the group drain and stop in order. No actor is killed, so no job may be lost.
const STOPS: Load = Load { crashes: false, stops: true, kills: &[Part::Connection], ..TEAM };

/// Whatever has more than one subscriber goes over a broadcast tree.
const TREES: Load = Load { direct_max: Some(1), ..DIRECT };

/// Some of those that take part reach each other only over the first nodes, which relay.
const RELAYED: Load = Load {
    crashes: true,
    stops: false,
    cast: Cast { relays: 3, is_team: false },
    // Nodes take a while until all have relay reservations.
    storm: Duration::from_secs(12),
    ending_max: ENDING_MAX,
    direct_max: None,
    kills: &[Part::PubSub, Part::Connection, Part::Relay],
};

/// Maximum virtual time until all deliveries have ended. Longer than a node is suspect before it is
/// declared gone.
const ENDING_MAX: Duration = Duration::from_secs(50);

/// The same with a planted bug. Without crashes, no delivery takes that long.
const BUG_ENDING_MAX: Duration = Duration::from_secs(15);

/// Number of publishers and subscribers in the worlds with relays.
const EDGES: usize = 4;

/// The pairs of them that nothing gets between directly.
const APART: &[(usize, usize)] = &[(3, 4), (3, 5), (4, 6), (5, 6)];

/// Relays crash, and nothing else is wrong with the network.
const RELAYS_CRASH: Faults = Faults {
    latency_max: Duration::from_millis(30),
    crash_every: Some(Duration::from_secs(2)),
    down_max: Duration::from_millis(1_500),
    ..Faults::NONE
};

/// Makes the first nodes relays, and has the others keep reservations.
fn of_each(index: usize, config: &mut Config) {
    if index < RELAYED.cast.relays {
        config.relay.gives.serve = true;
    } else {
        config.relay.uses = ClientMode::Always;
    }
}

fn world(seed: u64, load: &Load) -> World {
    let world = World::builder(seed)
        .joins()
        .storm(load.storm)
        .healing_max(HEALING_MAX)
        .config(world::meet_quickly);
    if load.stops {
        return world.nodes(PATTERNS.len()).kills(load.kills).faults(NO_CRASHES);
    }
    if load.cast.relays == 0 {
        let world = world.nodes(PATTERNS.len()).kills(&[
            Part::PubSub,
            Part::PubSub,
            Part::PubSub,
            Part::Connection,
            Part::Connection,
        ]);
        return world.faults(if load.crashes { CRASHES } else { NO_CRASHES });
    }
    let world = world.nodes(load.cast.relays + EDGES).apart(APART).of_each(of_each).kills(&[
        Part::PubSub,
        Part::PubSub,
        Part::PubSub,
        Part::PubSub,
        Part::Connection,
        Part::Connection,
        Part::Relay,
    ]);
    match load.crashes {
        true => world.faults(CRASHES),
        false => world.faults(RELAYS_CRASH).crashing(load.cast.relays),
    }
}

fn run(seed: u64, load: &Load, bug: Option<PubSubDefect>) -> Result<Run<seen::Seen>, String> {
    let direct_max = load.direct_max;
    let world = world(seed, load).config(move |config| {
        config.pubsub.bug = bug;
        config.pubsub.direct_max = direct_max.unwrap_or(config.pubsub.direct_max);
    });
    world.run(load).map_err(|broken| broken.to_string())
}

fn holds(load: &Load) -> Result<(), FailedSeed> {
    world::check_all(SEEDS, |seed| {
        let run = run(seed, load, None)?;
        if seeds::is_replay() {
            seeds::tell(&format!("seed {seed} is whole after {:?}", run.healed_after));
        }
        Ok(())
    })
}

#[test]
fn delivery_reports_match_received_messages_during_crashes() -> Result<(), FailedSeed> {
    holds(&DIRECT)
}

#[test]
fn at_least_once_messages_arrive_without_crashes() -> Result<(), FailedSeed> {
    holds(&Load { crashes: false, ..DIRECT })
}

#[test]
fn queue_group_reports_match_received_messages_during_crashes() -> Result<(), FailedSeed> {
    holds(&TEAM)
}

#[test]
fn queue_group_receives_all_at_least_once_messages() -> Result<(), FailedSeed> {
    holds(&Load { crashes: false, ..TEAM })
}

#[test]
fn queue_group_handles_all_at_least_once_messages_during_orderly_stops() -> Result<(), FailedSeed> {
    holds(&STOPS)
}

#[test]
fn tree_reports_match_received_messages_during_crashes() -> Result<(), FailedSeed> {
    holds(&TREES)
}

#[test]
fn tree_delivers_all_at_least_once_messages() -> Result<(), FailedSeed> {
    holds(&Load { crashes: false, ..TREES })
}

#[test]
fn relay_reports_match_received_messages_during_crashes() -> Result<(), FailedSeed> {
    holds(&RELAYED)
}

#[test]
fn relays_deliver_all_at_least_once_messages() -> Result<(), FailedSeed> {
    holds(&Load { crashes: false, ..RELAYED })
}

#[test]
fn relayed_world_contains_all_fault_kinds() {
    let load = Load { crashes: false, storm: Duration::from_secs(6), ..RELAYED };
    let log = run(0, &load, None).unwrap().log;
    let lines = log.lines(usize::MAX);
    for word in ["Relayed", "Crashed", "Killed(Relay)", "Killed(Connection)", "Killed(PubSub)"] {
        assert!(lines.contains(word), "there is no {word}");
    }
}

/// Checks that an invariant finds a planted bug. The seeds start at `first`, which was the first to
/// find it when this was written.
fn finds(invariant: &str, (bug, first): (PubSubDefect, u64), load: &Load) {
    let seeds = first..first + BUG_SEEDS;
    let failed = seeds::must_find(seeds, bug, |seed| run(seed, load, Some(bug)).map(drop));
    let why = failed.why.lines().next().unwrap_or_default();
    assert!(why.starts_with(invariant), "{bug:?} is found by something else: {why}");
}

#[test]
fn injected_duplicate_delivery_is_detected() {
    let load = Load { crashes: false, ..DIRECT };
    finds("nothing_comes_twice", (PubSubDefect::ResendsWhatMayBeThere, 4), &load);
}

#[test]
fn injected_uncounted_messages_of_ended_actor_are_detected() {
    finds(
        "each_copy_ends",
        (PubSubDefect::ForgetsWhatItHad, 0),
        &Load { crashes: false, ending_max: BUG_ENDING_MAX, ..DIRECT },
    );
}

#[test]
fn injected_acknowledgement_of_unread_messages_is_detected() {
    finds("what_is_delivered_was_handled", (PubSubDefect::AcknowledgesUnread, 0), &STOPS);
}

#[test]
fn injected_uncounted_drop_is_detected() {
    let load = Load { crashes: false, ending_max: BUG_ENDING_MAX, ..DIRECT };
    finds("each_copy_ends", (PubSubDefect::ForgetsTheSlow, 0), &load);
}

#[test]
fn injected_duplicate_delivery_over_relays_is_detected() {
    finds("nothing_comes_twice", (PubSubDefect::ResendsWhatMayBeThere, 18), &RELAYED);
}
