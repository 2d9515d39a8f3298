//! Invariants that hold for any faults and kills.

use std::time::Duration;

use macula_infra::dht::proto::records::RecordCondition;
use macula_tests::world::{Entry, Part};

use super::history::{History, Invocation, Put};
use super::observation::{Observation, Operation};

/// Timeout of an operation.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum delay of an operation's end after its deadline.
const LATE_MAX: Duration = Duration::from_millis(5);

/// Maximum delay between the end of the DHT actor and the end of its operations. They notice it at
/// once and do not wait for their deadlines.
const NOTIFICATION_DELAY_MAX: Duration = Duration::from_millis(500);

/// Maximum delay between a kill and the next incarnation.
const RESTART_DELAY_MAX: Duration = Duration::from_millis(500);

type Verdict = Result<(), String>;

/// Checks all invariants.
pub(crate) fn check(entries: &[Entry<Observation>]) -> Verdict {
    let history = History::of(entries);
    operations_end_in_time(&history)?;
    operations_end_at_restart(&history)?;
    every_actor_was_killed_and_restarted(&history)?;
    no_peer_is_blamed(&history)?;
    found_values_were_stored(&history)?;
    sequence_numbers_only_grow(&history)?;
    operations_succeed_after_healing(&history)
}

/// Returns the timeout of an operation. A put that first has to read the current value takes two
/// steps.
const fn within(operation: Operation) -> Duration {
    match operation {
        Operation::Put { condition: RecordCondition::Any, .. } => {
            Duration::from_secs(2 * TIMEOUT.as_secs())
        }
        _ => TIMEOUT,
    }
}

/// All operations end with an answer or an error, in time.
fn operations_end_in_time(history: &History<'_>) -> Verdict {
    for invocation in history.invocations.values() {
        let last = invocation.requested + within(invocation.operation) + LATE_MAX;
        let lived_until = history.crashed.get(&invocation.by).copied().unwrap_or(history.end);
        let over = invocation.ended.map_or(lived_until, |(at, _)| at);
        if over > last {
            return Err(format!("{invocation:x?} took until {over:?}"));
        }
    }
    Ok(())
}

/// Operations under way end when the DHT actor dies.
fn operations_end_at_restart(history: &History<'_>) -> Verdict {
    let kills = history.killed.iter().filter(|(_, part, _)| *part == Part::Dht);
    for (by, _, at) in kills {
        let lived_until = history.crashed.get(by).copied().unwrap_or(history.end);
        let under_way = |invocation: &&Invocation<'_>| {
            let ended = invocation.ended.map_or(lived_until, |(at, _)| at);
            invocation.by == *by
                && invocation.requested <= *at
                && ended > *at + NOTIFICATION_DELAY_MAX
        };
        if let Some(invocation) = history.invocations.values().find(under_way) {
            return Err(format!(
                "{invocation:x?} was not notified that the table was restarted at {at:?}"
            ));
        }
    }
    Ok(())
}

/// The kills have really happened: at least one of each actor on each node, and supervision has seen
/// each of them.
fn every_actor_was_killed_and_restarted(history: &History<'_>) -> Verdict {
    for part in [Part::Membership, Part::Dht] {
        for node in history.nodes() {
            let kills =
                history.killed.iter().filter(|((of, _), event, _)| (*of, *event) == (node, part));
            if kills.count() == 0 {
                return Err(format!("{part:?} of node {node} was never killed"));
            }
        }
    }
    for (by, part, at) in &history.killed {
        let name = match part {
            Part::Membership => "/membership",
            Part::Dht => "/dht",
            Part::PubSub => "/pubsub",
            Part::Relay => "/relay",
            Part::Replicator => "/crdt",
            // A connection is not restarted by supervision.
            Part::Connection => continue,
        };
        let last = *at + RESTART_DELAY_MAX;
        let seen = history.restarted.iter().any(|(of, event, when)| {
            of == by && event.ends_with(name) && (*at..=last).contains(when)
        });
        let has_crashed = history.crashed.get(by).is_some_and(|crashed| *crashed <= last);
        if !seen && !has_crashed {
            return Err(format!("no supervisor has restarted {part:?} of {by:?} after {at:?}"));
        }
    }
    Ok(())
}

/// All nodes are honest, so none is blamed.
fn no_peer_is_blamed(history: &History<'_>) -> Verdict {
    match history.blamed {
        Some((by, at)) => Err(format!("the table of {by:?} blames a peer, at {at:?}")),
        None => Ok(()),
    }
}

/// Lookups return only values that were stored.
fn found_values_were_stored(history: &History<'_>) -> Verdict {
    let authors = history.authors();
    for (invocation, value) in history.got() {
        if authors.get(&value.op) != Some(&value.by) {
            return Err(format!("{invocation:x?} found a value that no node has stored"));
        }
    }
    Ok(())
}

/// Within one incarnation of its DHT, a node accepts no second value with the same sequence number,
/// and none with a smaller one. Compare-and-set depends on that. Two successful writes from one
/// sequence number have no node in common. In a mesh where both reach all nodes, only one of them
/// has a majority.
fn sequence_numbers_only_grow(history: &History<'_>) -> Verdict {
    let puts: Vec<Put<'_>> = history.puts().collect();
    for one in &puts {
        for other in puts.iter().filter(|other| other.key == one.key && other.op != one.op) {
            let is_older = other.sequence < one.sequence && one.ended < other.requested;
            if other.sequence != one.sequence && !is_older {
                continue;
            }
            let (since, until) = (one.requested.min(other.requested), one.ended.max(other.ended));
            let both = one.kept.iter().filter(|node| other.kept.contains(node));
            if let Some(node) = both.copied().find(|node| history.has_kept(*node, since, until)) {
                return Err(format!("node {node} has taken {one:x?} and then {other:x?}"));
            }
        }
    }
    Ok(())
}

/// Once the mesh is whole, no operation fails, and all find all.
fn operations_succeed_after_healing(history: &History<'_>) -> Verdict {
    let healed = history.healed.ok_or("it has not healed")?;
    for invocation in
        history.invocations.values().filter(|invocation| invocation.requested > healed)
    {
        if let Some(fault) = history.fault(invocation) {
            return Err(format!("{invocation:x?} after the mesh had healed: {fault}"));
        }
    }
    Ok(())
}
