//! Calls through gateways: a bootstrap node, a gateway,
//! and three edges that cannot reach each other.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use macula_core::topic::Topic;
use macula_infra::relay::ClientMode;
use macula_infra::remote::{CallError, Unavailability};
use macula_infra::rpc::CallOptions;
use macula_infra::transport::overlay::is_overlay;
use macula_tests::world::{Faults, Incarnation, Log, LogEvent, Scenario, View, World};
use macula_workload::Config;
use test_needs::needs;

/// No edge reaches another.
const APART: &[(usize, usize)] = &[(2, 3), (2, 4), (3, 4)];

/// The edge that provides.
const PROVIDER: usize = 4;

/// Number of nodes.
const NODES: usize = 5;

/// Timeout of a call.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Observation {
    /// The sum of two numbers, as an edge has it from another, and whether it came over a gateway.
    Sum { sum: u64, relayed: bool },
    /// The procedure has no provider.
    NoProvider,
    /// The provider has not answered in time.
    TimedOut,
    /// Something else.
    Other(String),
}

#[derive(Clone)]
struct Hops;

fn topic(name: &str) -> Topic {
    name.parse().unwrap()
}

fn provide(incarnation: &Incarnation<Observation>) {
    let rpc = incarnation.node.mesh().rpc();
    let add = |(a, b): (u64, u64)| async move { Ok::<_, Infallible>(a + b) };
    rpc.serve("test.calculator.add", add).scoped().unwrap().keep();
    let never = |(): ()| async move {
        std::future::pending::<()>().await;
        Ok::<_, Infallible>(())
    };
    rpc.serve("test.calculator.never", never).scoped().unwrap().keep();
}

async fn call(incarnation: &Incarnation<Observation>) {
    let rpc = incarnation.node.mesh().rpc().clone();
    let options = CallOptions { within: TIMEOUT, ..CallOptions::default() };
    let add = topic("test.calculator.add");
    let sum = loop {
        match rpc.request::<_, u64>(&add, &(5_u64, 3_u64)).options(options.clone()).await {
            Ok(sum) => break sum,
            // The provider, or the way to it, is not known yet.
            Err(CallError::Unavailable(_)) => tokio::time::sleep(Duration::from_millis(100)).await,
            Err(error) => return incarnation.record(Observation::Other(error.to_string())),
        }
    };
    let provider = incarnation.ids.get(PROVIDER).copied();
    let links = incarnation.node.mesh().links();
    let link = links.iter().find(|link| Some(link.node()) == provider);
    let relayed = link.is_some_and(|link| is_overlay(link.peer().address));
    incarnation.record(Observation::Sum { sum, relayed });
    let none = rpc.request::<_, u64>("test.nothing", &()).options(options.clone()).await;
    incarnation.record(match none {
        Err(CallError::Unavailable(Unavailability::NoProvider(_))) => Observation::NoProvider,
        other => Observation::Other(format!("{other:?}")),
    });
    let never = topic("test.calculator.never");
    let short = CallOptions { within: Duration::from_secs(1), ..CallOptions::default() };
    let late = rpc.request::<_, ()>(&never, &()).options(short.clone()).await;
    incarnation.record(match late {
        Err(CallError::TimedOut { .. }) => Observation::TimedOut,
        other => Observation::Other(format!("{other:?}")),
    });
}

impl Scenario for Hops {
    type Observation = Observation;

    async fn run_node(&self, incarnation: Incarnation<Observation>) {
        match incarnation.index {
            0 | 1 => {}
            PROVIDER => provide(&incarnation),
            _ => call(&incarnation).await,
        }
    }

    fn healed(&self, view: &View<'_, Observation>) -> bool {
        view.log().read(|log| log.iter().filter(|entry| is_seen(&entry.event)).count() >= 6)
    }

    fn check(&self, log: &Log<Observation>) -> Result<(), String> {
        let expected = [
            Observation::Sum { sum: 8, relayed: true },
            Observation::NoProvider,
            Observation::TimedOut,
        ];
        let expected: BTreeSet<String> = expected.iter().map(|seen| format!("{seen:?}")).collect();
        log.read(|log| {
            for edge in [2, 3] {
                let of_edge = log.iter().filter(|entry| entry.node == edge);
                let seen: BTreeSet<String> = of_edge
                    .filter_map(|entry| match &entry.event {
                        LogEvent::Observation(seen) => Some(format!("{seen:?}")),
                        _ => None,
                    })
                    .collect();
                if seen != expected {
                    return Err(format!("edge {edge} has seen {seen:?}"));
                }
            }
            Ok(())
        })
    }
}

const fn is_seen(event: &LogEvent<Observation>) -> bool {
    matches!(event, LogEvent::Observation(_))
}

/// The bootstrap node and the gateway relay, and the edges use them.
fn configure_node(index: usize, config: &mut Config) {
    if index < 2 {
        config.relay.gives.serve = true;
    } else {
        config.relay.uses = ClientMode::Always;
    }
}

#[needs(slow_tier)]
#[test]
fn multi_hop_rpc_through_gateways() {
    for seed in macula_core::sim::seeds(5) {
        let world = World::builder(seed).nodes(NODES).joins().storm(Duration::ZERO);
        let world = world
            .faults(Faults::NONE)
            .apart(APART)
            .configure_node(configure_node)
            .config(macula_tests::world::meet_quickly);
        let run = world.healing_max(Duration::from_secs(60)).run(&Hops);
        let healed_after = run.unwrap().healed_after;
        assert!(healed_after < Duration::from_secs(30), "seed {seed}: {healed_after:?}");
    }
}
