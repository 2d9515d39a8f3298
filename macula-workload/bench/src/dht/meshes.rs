//! Simulated meshes: how many lookups find exactly the closest nodes, and what they cost.

use std::time::Duration;

use anyhow::Context as _;
use macula_infra::dht::simulated::{DhtSimMesh, DhtSimPlan, Figures, quantile};

use crate::Amounts;
use crate::report::{Measure, resident_bytes};

const HOUR: Duration = Duration::from_secs(3_600);

/// Duration of a partition, in which nodes look themselves up three times, and of the recovery
/// after it.
const PARTITION_DURATION: Duration = Duration::from_secs(1_800);
const RECOVERY_DURATION: Duration = Duration::from_secs(1_200);

/// Number of lookups behind each figure.
const LOOKUPS: usize = 1_000;

/// Minimum number of nodes and lookups for a meaningful figure.
const SAMPLE_MIN: usize = 40;

/// Minimum time that a mesh is simulated for.
const SPAN_MIN: Duration = Duration::from_secs(120);

/// Fraction of the nodes that is replaced each hour.
const CHURN: f64 = 0.2;

/// Fraction of hostile nodes.
const HOSTILE: f64 = 0.25;

/// Settings of all simulated meshes.
const SETTINGS: &str = "routing tables and lookups as in a real node, but with fixed timeouts: a request is slow after 200 ms and lost after 1 s, while a real node adapts to measured round trips";

/// The amounts of one run.
#[derive(Clone, Copy)]
struct Sizes {
    seed: u64,
    scale: usize,
}

impl Sizes {
    fn plan(self, nodes: usize) -> DhtSimPlan {
        let nodes = (nodes / self.scale).max(SAMPLE_MIN);
        DhtSimPlan::honest(self.seed, u32::try_from(nodes).unwrap_or(u32::MAX))
    }

    fn lookups(self) -> usize {
        (LOOKUPS / self.scale).max(SAMPLE_MIN)
    }

    fn span(self, whole: Duration) -> Duration {
        let scale = u32::try_from(self.scale).unwrap_or(u32::MAX);
        (whole / scale).max(SPAN_MIN)
    }
}

pub(super) fn measure(amounts: Amounts) -> anyhow::Result<Vec<Measure>> {
    let sizes = Sizes { seed: amounts.seed, scale: amounts.scale };
    // The memory of this mesh is measured before anything else is on the heap.
    let (mut mesh, memory) = join_and_measure_memory(&sizes.plan(10_000))?;

    // A simulation uses one thread, so the other meshes run on a second.
    let (honest, others) = std::thread::scope(|scope| {
        let others = scope.spawn(move || others(sizes));
        (honest(&mut mesh, sizes), others.join())
    });
    drop(mesh);

    let mut results =
        others.map_err(|_panic| anyhow::anyhow!("a simulated mesh has panicked"))??;
    results.extend(honest?);
    results.push(memory);
    if amounts.large {
        results.extend(large(sizes)?);
    }
    Ok(results)
}

/// Joins all nodes, and measures the growth of the process for each.
#[expect(clippy::cast_precision_loss, reason = "bytes far below 2^52")]
fn join_and_measure_memory(plan: &DhtSimPlan) -> anyhow::Result<(DhtSimMesh, Measure)> {
    let before = resident_bytes()?;
    let mesh = join_mesh(plan)?;
    let grown = resident_bytes()?.saturating_sub(before) as f64;
    let memory = Measure::new("node_memory", "B", grown / f64::from(plan.nodes))
        .against("the counted size of tables and lookups", mesh.memory() as f64)
        .note("growth of the process for each node that joined, including the simulator");
    Ok((mesh, memory))
}

fn join_mesh(plan: &DhtSimPlan) -> anyhow::Result<DhtSimMesh> {
    let mut mesh = DhtSimMesh::new(plan);
    mesh.join_all()?;
    Ok(mesh)
}

/// Measures the mesh without hostile nodes: at rest, under churn, and after a partition.
fn honest(mesh: &mut DhtSimMesh, sizes: Sizes) -> anyhow::Result<Vec<Measure>> {
    let figures = run_lookups(mesh, sizes)?;
    let mut results = vec![
        exact("exact_10k", &figures).note(SETTINGS),
        spread("hops_10k", "hops", &figures.hops)?,
        spread("messages_10k", "messages", &figures.messages)?,
        spread("bytes_10k", "B", &figures.bytes)?
            .note("encoded requests and responses, without the overhead of QUIC"),
    ];

    mesh.churn(CHURN, sizes.span(HOUR))?;
    results.push(exact("exact_churn", &run_lookups(mesh, sizes)?).note(
        "the same mesh, right after an hour in which 20 % of the nodes crashed and were replaced",
    ));

    mesh.part(sizes.span(PARTITION_DURATION))?;
    mesh.run(sizes.span(RECOVERY_DURATION))?;
    results.push(
        exact("exact_healed", &run_lookups(mesh, sizes)?)
            .note("then a partition into halves for 30 minutes, and 20 minutes of recovery"),
    );
    Ok(results)
}

/// Measures the smaller mesh, and the one with hostile nodes.
fn others(sizes: Sizes) -> anyhow::Result<Vec<Measure>> {
    let mut small = join_mesh(&sizes.plan(1_000))?;
    let small = run_lookups(&mut small, sizes)?;
    let mut hostile = join_mesh(&DhtSimPlan { hostile: HOSTILE, ..sizes.plan(10_000) })?;
    let hostile = run_lookups(&mut hostile, sizes)?;
    Ok(vec![
        exact("exact_1k", &small),
        exact("exact_hostile", &hostile).note(
            "25 % of 10,000 nodes are hostile from the start: three of four return only hostile nodes, and the fourth returns random nodes",
        ),
        spread("messages_hostile", "messages", &hostile.messages)?,
    ])
}

fn large(sizes: Sizes) -> anyhow::Result<Vec<Measure>> {
    let mut mesh = join_mesh(&sizes.plan(100_000))?;
    let figures = run_lookups(&mut mesh, sizes)?;
    Ok(vec![
        exact("exact_100k", &figures),
        spread("hops_100k", "hops", &figures.hops)?,
        spread("messages_100k", "messages", &figures.messages)?,
        spread("bytes_100k", "B", &figures.bytes)?,
    ])
}

fn run_lookups(mesh: &mut DhtSimMesh, sizes: Sizes) -> anyhow::Result<Figures> {
    let figures = mesh.measure(sizes.lookups())?;
    anyhow::ensure!(figures.lookups == sizes.lookups(), "some lookups did not end");
    Ok(figures)
}

/// Returns the percentage of lookups that found exactly the k closest nodes.
fn exact(name: &'static str, figures: &Figures) -> Measure {
    Measure::new(name, "%", figures.exact_percent())
        .against("the share of the closest nodes that was found", figures.found_percent())
}

/// Returns the median and the 99th percentile.
fn spread(name: &'static str, unit: &'static str, sorted: &[usize]) -> anyhow::Result<Measure> {
    let at = |part| u32::try_from(quantile(sorted, part)).context("the count exceeds 32 bits");
    Ok(Measure::new(name, unit, at(0.5)?.into()).p99(at(0.99)?.into()))
}
