//! A seed repeats a simulated mesh. `.ci/seeds` runs this test with the flag that seeds Tokio.

#![expect(clippy::unwrap_used, clippy::panic, reason = "a test may panic")]

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{join, join_all};
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::random::SeededRng;
use macula_workload::entity::EntityContext;
use macula_workload::supervision::WorkerPool;
use macula_workload::test::{self, LocalMesh};
use macula_workload::{Node, entity};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

/// Node that does not vote, and has no faults.
const CLIENT: usize = 3;

#[derive(Default, Serialize, Deserialize)]
struct SeededTally {
    callers: Vec<usize>,
}

#[entity(kind = "tally")]
impl SeededTally {
    async fn note(&mut self, caller: usize, cx: &EntityContext<Self>) -> Vec<usize> {
        self.callers.push(caller);
        cx.expire(Duration::from_secs(2));
        self.callers.clone()
    }

    async fn fail(&self) {
        panic!("this request always fails");
    }
}

async fn start(node: Node) -> macula_workload::Result<()> {
    node.spawn_entities(SeededTally::entities()).await?;
    Ok(())
}

async fn inject_faults(mesh: &LocalMesh, first: usize) -> Result<(), test::StartFailed> {
    sleep(Duration::from_secs(1)).await;
    mesh.crash(first).await;
    sleep(Duration::from_secs(4)).await;
    mesh.restart(first).await?;
    sleep(Duration::from_secs(1)).await;
    mesh.isolate((first + 1) % CLIENT).await;
    sleep(Duration::from_secs(2)).await;
    mesh.heal_all().await;
    Ok(())
}

fn timed(result: impl std::fmt::Debug) -> String {
    format!("{:?} {result:?}", TokioClock.since_epoch())
}

async fn call(node: Node, caller: usize) -> Vec<String> {
    let pool = WorkerPool::blocking(format!("double{caller}"), 1, |number: usize| 2 * number);
    let (pool, mut lines) = (node.spawn_pool(pool.unwrap()).await.unwrap(), Vec::new());
    for round in 0..16 {
        let tally = node.entity::<SeededTally>(&(round % 5).to_string());
        lines.push(timed(node.kv().put(format!("key/{}", round % 3), caller.to_string()).await));
        lines.push(timed(tally.note(caller).await));
        lines.push(timed(node.crdt().counter("c/calls").increment(1).await));
        lines.push(timed(pool.call(round).await));
        if (caller, round) == (0, 1) {
            lines.push(timed(tally.fail().await));
        }
        sleep(Duration::from_millis(400)).await;
    }
    lines
}

/// Returns the results of concurrent calls under faults, each with its virtual time.
///
/// The delays of all datagrams share a generator. So a single further datagram changes all later times.
fn trace(seed: usize) -> Vec<String> {
    let mesh =
        LocalMesh::simulated(CLIENT + 1).seed(seed as u64).program(start).config(|_, config| {
            // The real time at which each runtime is created must not matter.
            std::thread::sleep(Duration::from_micros(SeededRng::from_process().next_u64() % 5_000));
            config.crdt.settings.durable = vec!["c".into()];
            config.crdt.settings.hold = vec!["c".into()];
        });
    let traced = mesh.run(async move |mesh| {
        let calls = (0..3).map(|caller| mesh.run_on(CLIENT, move |node| call(node, caller)));
        let (injected, lines) = join(inject_faults(&mesh, seed % CLIENT), join_all(calls)).await;
        injected?;
        Ok(lines.into_iter().flat_map(Result::unwrap).collect())
    });
    traced.unwrap()
}

#[cfg_attr(not(tokio_unstable), ignore = "needs --cfg tokio_unstable: run .ci/seeds")]
#[test]
fn seed_gives_same_trace_twice() {
    let seeds = std::env::var("MACULA_SEEDS").map_or(20, |seeds| seeds.parse().unwrap());
    let from = std::env::var("MACULA_SEED").map_or(0, |seed| seed.parse().unwrap());
    let mut traces = BTreeSet::new();
    for seed in (from..).take(seeds) {
        let (first, second) = (trace(seed), trace(seed));
        let difference =
            first.iter().zip(&second).enumerate().find(|(_, (one, other))| one != other);
        assert_eq!(difference, None, "seed {seed} gave two traces");
        let failures = first.iter().filter(|line| !line.contains(" Ok(")).count();
        assert!(failures < first.len() / 8, "too many calls failed: {first:#?}");
        assert!(traces.insert(first), "seed {seed} gave the trace of another seed");
    }
}
