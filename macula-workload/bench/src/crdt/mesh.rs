//! Replicas of one bucket on a simulated network.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use macula_core::machine::Machine;
use macula_core::sim::{Address, Faults, MachineAdapter, NodeStart, NodeTime, OutputEffect, Sim};
use macula_workload::crdt::ConsistencyLevel;
use macula_workload::crdt::config::Config;
use macula_workload::crdt::proto::{Event, Input, KeyMutation, Output, Replica, ReplicaParts};
use macula_workload::crdt::state::Kinds;
use macula_workload::crdt::types::PnCounter;

use super::number;
use crate::Amounts;
use crate::report::Measure;

/// Number of replicas.
const NODES: u32 = 100;

/// Number of replicas that write concurrently.
const WRITERS: u32 = 10;

/// Maximum time to converge, in virtual time.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Replica without storage on disk.
#[derive(Debug)]
pub(super) struct BenchReplica(pub(super) Replica);

impl Machine for BenchReplica {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        self.0.handle(now, input);
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.0.handle_timeout(now);
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.0.poll_output()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.0.poll_timeout()
    }
}

/// Adapter of replicas to the simulated network.
#[derive(Debug)]
pub(super) struct ReplicaSim;

const fn number_of(address: Address) -> u64 {
    address.0 as u64 + 1
}

impl MachineAdapter for ReplicaSim {
    type Machine = BenchReplica;
    type Message = Bytes;
    type Seen = ();

    fn received(from: Address, frame: Bytes, moment: NodeTime) -> Input {
        let event = Event::Frame { from: number_of(from), frame };
        Input { wall: moment.since_epoch, event }
    }

    fn bytes(frame: &Bytes) -> usize {
        frame.len()
    }

    fn effect(output: Output) -> OutputEffect<Bytes, ()> {
        let Output::Send { to, frame } = output else { return OutputEffect::Nothing };
        let address = to.checked_sub(1).and_then(|index| u32::try_from(index).ok());
        address.map_or(OutputEffect::Nothing, |address| OutputEffect::Send(Address(address), frame))
    }
}

/// Returns a simulation of replicas that are all connected.
pub(super) fn group(seed: u64, nodes: u32, config: Config) -> anyhow::Result<Sim<ReplicaSim>> {
    config.check()?;

    let near: BTreeSet<u64> = (1..=u64::from(nodes)).collect();
    let make = move |mut start: NodeStart<BenchReplica>| {
        let parts = ReplicaParts {
            config,
            kinds: Arc::new(Kinds::default()),
            node: number_of(start.address),
            life: start.life,
            seed: start.entropy.next_u64(),
            saved: None,
        };
        #[expect(clippy::expect_used, reason = "the configuration was checked")]
        let mut replica = Replica::new(parts).expect("the configuration of the replica is valid");
        let wall = start.moment.since_epoch;
        replica.handle(start.moment.now, Input { wall, event: Event::Near(near.clone()) });
        BenchReplica(replica)
    };
    Ok(Sim::new(seed, nodes, Faults::NONE, make))
}

/// Changes a key at a replica.
pub(super) fn write(sim: &mut Sim<ReplicaSim>, at: Address, key: &str, change: KeyMutation) {
    let event = Event::Write {
        ticket: 0,
        key: key.into(),
        change,
        level: ConsistencyLevel::Local,
        within: TIMEOUT,
    };
    sim.input(at, |moment| Input { wall: moment.since_epoch, event });
}

/// Returns true if all replicas have the same causal context, and know all members.
fn is_equal(sim: &Sim<ReplicaSim>) -> bool {
    let nodes = sim.addresses().len();
    let knows_all = |replica: &Replica| replica.members().len() == nodes;

    let mut replicas = sim.machines().map(|(_, member)| &member.0);
    let Some(first) = replicas.next() else { return true };
    let context = first.bucket().context();
    knows_all(first)
        && replicas.all(|other| other.bucket().context() == context && knows_all(other))
}

/// Runs until all replicas are equal, and returns the virtual time that it took.
pub(super) fn converged(sim: &mut Sim<ReplicaSim>) -> anyhow::Result<Duration> {
    sim.run_until_holds(TIMEOUT, is_equal)?.context("the replicas did not converge in time")
}

/// Measures the time until concurrent writes of ten among a hundred replicas have reached all of
/// them.
pub(super) fn measure(amounts: Amounts) -> anyhow::Result<Measure> {
    let scale = u32::try_from(amounts.scale).unwrap_or(u32::MAX);
    let nodes = (NODES / scale).max(5);
    let mut sim = group(amounts.seed, nodes, Config::default())?;
    converged(&mut sim)?;

    let mut times = Vec::new();
    for round in 0..20 {
        for writer in 0..WRITERS.min(nodes) {
            let key = format!("bench/{}", writer % 4);
            let count = KeyMutation::of(|sum: &PnCounter, write| sum.increment(1, write));
            write(&mut sim, Address((writer * 7 + round) % nodes), &key, count);
        }
        times.push(converged(&mut sim)?.as_secs_f64() * 1e3);
    }

    let median = crate::report::quantile(&mut times, 0.5);
    Ok(Measure::new("converge_100", "ms", median)
        .p99(crate::report::quantile(&mut times, 0.99))
        .against("the latency of one message", number(1))
        .note(
            "simulated: ten of a hundred replicas write concurrently, and the states are compared every 10 ms",
        ))
}
