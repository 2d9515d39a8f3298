//! Random loss, lost connections and kills of either end: what is counted is what was seen.
//!
//! `MACULA_SEED=N cargo test -p macula-infra-pubsub proto::tests::faults -- --include-ignored` replays one seed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_core::random::SeededRng;
use macula_core::sim::{Address, Faults};
use test_needs::needs;

use super::world::{World, ms, node};
use crate::message::{DropReason, Message, Priority, PublishOptions, Qos};
use crate::proto::PubSubDefect;

const PUBLISHERS: [Address; 2] = [Address(0), Address(1)];
const SUBSCRIBERS: [Address; 3] = [Address(2), Address(3), Address(4)];
const TOPICS: [&str; 4] = ["a", "a.b", "a.c", "d.e.f"];
const PATTERNS: [&str; 3] = ["**", "a.**", "*.e.f"];

/// Nodes whose actors are killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kills {
    None,
    Subscribers,
    Anybody,
}

/// Faults of a run.
#[derive(Debug, Clone, Copy)]
struct Scenario {
    kills: Kills,
    bug: Option<PubSubDefect>,
}

/// Result of a run.
struct Outcome {
    world: World,
    /// Number of published messages by publisher and topic.
    published: BTreeMap<(Address, &'static str), u64>,
}

/// Publishes messages that form a run. Messages with an expiry form none.
fn publish_run(
    world: &mut World,
    (publisher, topic): (Address, &str),
    options: PublishOptions,
    count: u64,
) -> bool {
    let payloads = vec![Bytes::from_static(b"hello"); usize::try_from(count).unwrap()];
    world.publish_run(publisher, topic, options, &payloads)
}

/// Faults of the network while messages are published.
fn lossy() -> Faults {
    Faults {
        loss: 0.03,
        duplication: 0.02,
        reordering: 0.05,
        reordering_max: ms(50),
        delay_max: ms(20),
        early_wake: 0.05,
        ..Faults::NONE
    }
}

fn simulate(seed: u64, scenario: Scenario) -> Outcome {
    let mut entropy = SeededRng::from_seed(seed);
    let mut world = World::new(seed, 5, lossy());
    if let Some(bug) = scenario.bug {
        world.inject(bug);
    }
    for (address, pattern) in SUBSCRIBERS.into_iter().zip(PATTERNS) {
        let capacity = 16 << entropy.gen_range(6);
        world.subscribe(address, pattern, None, capacity);
    }
    for topic in TOPICS {
        for publisher in PUBLISHERS {
            world.open(publisher, topic);
        }
    }
    world.run(ms(10_000));
    let mut published = BTreeMap::new();
    for _ in 0..200 {
        for publisher in PUBLISHERS {
            for _ in 0..entropy.gen_range(40) {
                let topic = TOPICS[usize::try_from(entropy.gen_range(4)).unwrap()];
                let is_at_least_once = entropy.gen_bool(0.5);
                let options = PublishOptions {
                    qos: if is_at_least_once { Qos::AtLeastOnce } else { Qos::AtMostOnce },
                    priority: Priority::ALL[usize::try_from(entropy.gen_range(4)).unwrap()],
                    expiry: entropy.gen_bool(0.1).then_some(ms(30)),
                    ..PublishOptions::default()
                };
                let count = 1 + if options.expiry.is_none() { entropy.gen_range(3) } else { 0 };
                if publish_run(&mut world, (publisher, topic), options, count) {
                    *published.entry((publisher, topic)).or_default() += count;
                }
            }
        }
        world.sim.run_until(world.sim.now() + ms(10)).unwrap();
        for subscriber in SUBSCRIBERS {
            let max = usize::try_from(entropy.gen_range(60)).unwrap();
            world.read(subscriber, max);
        }
        let pick = |entropy: &mut SeededRng, of: &[Address]| {
            of[usize::try_from(entropy.gen_range(u64::try_from(of.len()).unwrap())).unwrap()]
        };
        if entropy.gen_bool(0.05) {
            let (one, other) = (pick(&mut entropy, &PUBLISHERS), pick(&mut entropy, &SUBSCRIBERS));
            world.reconnect(one, other);
        }
        if scenario.kills != Kills::None && entropy.gen_bool(0.02) {
            let all = [PUBLISHERS.as_slice(), &SUBSCRIBERS].concat();
            let is_spared = scenario.kills == Kills::Subscribers;
            let victim = pick(&mut entropy, if is_spared { &SUBSCRIBERS } else { &all });
            let whole_node = PUBLISHERS.contains(&victim) && entropy.gen_bool(0.5);
            world.restart(victim, whole_node);
        }
    }
    world.sim.set_faults(Faults::NONE);
    for _ in 0..70 {
        world.run(ms(1_000));
        if PUBLISHERS.iter().all(|publisher| world.report(*publisher).pending() == 0) {
            break;
        }
    }
    // Gap notifications may arrive last.
    world.run(ms(3_000));
    Outcome { world, published }
}

/// Returns the duplicates that subscriptions have discarded.
fn duplicates(world: &World) -> Vec<Message> {
    let records = world.records.borrow();
    let subs = records.values().flat_map(|record| record.subs.values());
    subs.flat_map(|sub| sub.duplicates.clone()).collect()
}

/// All that subscribers of a run have seen, each with its node.
fn seen(world: &World) -> Vec<(Address, Vec<Message>)> {
    let records = world.records.borrow();
    let of = |(address, record): (&Address, &super::world::NodeRecord)| {
        let subs = record.subs.values().map(|sub| sub.seen.clone());
        subs.map(|seen| (*address, seen)).collect::<Vec<_>>()
    };
    records.iter().flat_map(of).collect()
}

/// Checks that the delivery reports match the received messages, and that the delivery guarantees
/// hold.
fn check(outcome: &Outcome, scenario: Scenario) -> Result<(), String> {
    let Outcome { world, published } = outcome;
    let seen = seen(world);
    let duplicates = duplicates(world);
    if let Some(message) = duplicates.iter().find(|message| message.qos == Qos::AtMostOnce) {
        return Err(format!("{message:?} was sent again, and is not promised"));
    }
    let has_no_kills = scenario.kills == Kills::None;
    if let (true, Some(message)) = (has_no_kills, duplicates.first()) {
        return Err(format!("{message:?} was sent again, and nobody was killed"));
    }
    for (address, messages) in &seen {
        let mut last: BTreeMap<(NodeId, &str, Priority, Qos), u64> = BTreeMap::new();
        let mut all = BTreeSet::new();
        for message in messages {
            let Message { topic, publisher, sequence, qos, priority, .. } = message;
            let is_new = all.insert((*publisher, *sequence));
            if !is_new {
                return Err(format!("{address:?} has got {message:?} twice"));
            }
            let last = last.entry((*publisher, topic.as_str(), *priority, *qos)).or_default();
            if is_new && *sequence < *last {
                return Err(format!("{address:?} has got {message:?} after {last}"));
            }
            *last = (*last).max(*sequence);
        }
    }
    for publisher in PUBLISHERS {
        let report = world.report(publisher);
        if report.pending() != 0 {
            return Err(format!("{publisher:?} has not ended: {report:?}"));
        }
        let distinct: BTreeSet<(Address, u64)> = seen
            .iter()
            .flat_map(|(address, messages)| {
                let own = messages.iter().filter(|message| message.publisher == node(publisher));
                own.map(|message| (*address, message.sequence))
            })
            .collect();
        let got = u64::try_from(distinct.len()).unwrap();
        let of = |reason| report.dropped.get(&reason).copied().unwrap_or_default();
        let unknown = of(DropReason::NodeLost) + of(DropReason::Restarted);
        if got < report.delivered || got > report.delivered + unknown {
            return Err(format!("{publisher:?}: {got} were got, and counted are {report:?}"));
        }
        if has_no_kills && (unknown > 0 || got != report.delivered) {
            return Err(format!("{publisher:?}: nobody was killed, and {report:?}"));
        }
        let of = published.iter().filter(|((by, _), _)| *by == publisher);
        if has_no_kills && of.map(|(_, count)| count).sum::<u64>() < 1_000 {
            return Err(format!("{publisher:?} has published only {published:?}"));
        }
    }
    check_gaps(outcome, scenario)
}

/// Checks that each subscription has received or was notified of every message. Skipped if
/// publishers may be killed.
fn check_gaps(Outcome { world, published }: &Outcome, scenario: Scenario) -> Result<(), String> {
    if scenario.kills == Kills::Anybody {
        return Ok(());
    }
    let records = world.records.borrow();
    for (address, sub) in records.iter().flat_map(|(at, of)| of.subs.values().map(move |s| (at, s)))
    {
        let is_for = |topic: &str| sub.spec.interest.pattern.matches(&topic.parse().unwrap());
        let all = published.iter().filter(|((_, topic), _)| is_for(topic));
        let all: u64 = all.map(|(_, count)| count).sum();
        let got = u64::try_from(sub.seen.len()).unwrap();
        let is_exact = scenario.kills == Kills::None && got + sub.gaps != all;
        if is_exact || got + sub.gaps < all {
            let missed = &sub.missed;
            return Err(format!("{address:?} has got {got} of {all}, and was told of {missed:?}"));
        }
    }
    Ok(())
}

fn run(seed: u64, scenario: Scenario) -> Result<(), String> {
    let outcome = simulate(seed, scenario);
    check(&outcome, scenario).map_err(|reason| format!("seed {seed}: {reason}"))
}

#[needs(slow_tier)]
#[test]
fn messages_are_delivered_once_over_unstable_connections() {
    for seed in macula_core::sim::seeds(4) {
        run(seed, Scenario { kills: Kills::None, bug: None }).unwrap();
    }
}

#[needs(slow_tier)]
#[test]
fn each_delivery_ends_once_when_actors_are_killed() {
    for seed in macula_core::sim::seeds(6) {
        run(seed, Scenario { kills: Kills::Anybody, bug: None }).unwrap();
    }
}

#[needs(slow_tier)]
#[test]
fn subscriber_is_notified_of_gap_after_actor_restart() {
    for seed in macula_core::sim::seeds(4) {
        run(seed, Scenario { kills: Kills::Subscribers, bug: None }).unwrap();
    }
}

/// Returns `true` if a run with one of 20 seeds detects an injected bug.
fn is_found(bug: PubSubDefect, kills: Kills) -> bool {
    (0..20).any(|seed| run(seed, Scenario { kills, bug: Some(bug) }).is_err())
}

#[needs(slow_tier)]
#[test]
fn simulation_detects_resend_of_possibly_delivered_message() {
    assert!(is_found(PubSubDefect::ResendsWhatMayBeThere, Kills::Anybody));
}

#[test]
fn simulation_detects_missing_resend() {
    assert!(is_found(PubSubDefect::NeverSendsAgain, Kills::None));
}

#[test]
fn simulation_detects_uncounted_drop() {
    assert!(is_found(PubSubDefect::ForgetsTheSlow, Kills::None));
}

#[test]
fn simulation_detects_missing_gap_notification() {
    assert!(is_found(PubSubDefect::ForgetsGaps, Kills::Subscribers));
}
