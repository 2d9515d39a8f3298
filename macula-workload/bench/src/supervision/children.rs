//! Cost of many dynamic children: to start, in memory, and to stop.

use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::supervision::{ChildSpec, Restart, RunningTree, Supervisor, TreeOptions, Worker};
use ractor::{Actor, ActorRef};

use super::actors::{NoopActor, Parent, ParentMsg, TypedNoop};
use super::{ROUNDS, per_second};
use crate::report::{Measure, quantile, resident_bytes};

/// Number of concurrent starts: enough to keep the supervisor busy. Of 8, 64 and 1,024, measured on
/// two cores, this was fastest. The ratio depends on it, and is the best case.
const STARTERS: usize = 8;

pub(super) async fn measure(children: usize) -> anyhow::Result<Vec<Measure>> {
    // Later cycles reuse freed memory, so this comes first.
    let memory = memory(children / 3).await?;

    let mut rates = Vec::new();
    let mut raw_rates = Vec::new();
    let mut stops = Vec::new();
    let mut growths = Vec::new();
    // The measurements alternate in each round, so that a slow phase of the machine affects both.
    for _ in 0..ROUNDS {
        raw_rates.push(raw_start_rate(children).await?);
        let whole = cycle(children).await?;
        let small = cycle(children / 10).await?;
        rates.push(whole.start_rate);
        stops.push(whole.stop.as_secs_f64());
        growths.push(small.stop_rate / whole.stop_rate);
    }

    let start = Measure::new("dynamic_start", "1/s", quantile(&mut rates, 0.5))
        .against("raw spawn_linked, on request to one parent", quantile(&mut raw_rates, 0.5));
    let stop = [
        Measure::new("dynamic_stop", "s", quantile(&mut stops, 0.5)),
        Measure::new("dynamic_stop_growth", "x per child", quantile(&mut growths, 0.5)),
    ];
    Ok([start].into_iter().chain(memory).chain(stop).collect())
}

/// Measures the memory of idle children of each kind. All run at the same time, so that none reuses the memory of another.
async fn memory(children: usize) -> anyhow::Result<[Measure; 2]> {
    let before = resident_bytes()?;
    let parent = start_raw(children).await?;
    let with_raw = resident_bytes()?;
    let hand_written = start_supervised(children, hand_written_child).await?;
    let with_hand_written = resident_bytes()?;
    let typed = start_supervised(children, || {
        TypedNoop::unnamed_worker().restart(Restart::Temporary).into()
    })
    .await?;
    let with_typed = resident_bytes()?;

    stop_raw(parent).await;
    hand_written.stop().await;
    typed.stop().await;

    #[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
    let per_child = |from: u64, to: u64| to.saturating_sub(from) as f64 / children as f64;
    let beside_raw = |name, bytes| {
        Measure::new(name, "B/child", bytes)
            .against("raw ractor, linked to a parent", per_child(before, with_raw))
    };
    Ok([
        beside_raw("dynamic_memory", per_child(with_raw, with_hand_written)),
        beside_raw("actor_memory", per_child(with_hand_written, with_typed)),
    ])
}

struct Cycle {
    start_rate: f64,
    stop: Duration,
    stop_rate: f64,
}

async fn raw_start_rate(children: usize) -> anyhow::Result<f64> {
    let begin = TokioClock.now();
    let parent = start_raw(children).await?;
    let rate = per_second(children, TokioClock.now() - begin);
    stop_raw(parent).await;
    Ok(rate)
}

async fn cycle(children: usize) -> anyhow::Result<Cycle> {
    let begin = TokioClock.now();
    let root = start_supervised(children, hand_written_child).await?;
    let start_rate = per_second(children, TokioClock.now() - begin);

    let active = root.handle().count_children().await?.active;
    anyhow::ensure!(active == children, "only {active} of {children} children are running");

    let begin = TokioClock.now();
    root.stop().await;
    let stop = TokioClock.now() - begin;
    Ok(Cycle { start_rate, stop, stop_rate: per_second(children, stop) })
}

fn hand_written_child() -> ChildSpec {
    Worker::unnamed(|| (NoopActor, ())).restart(Restart::Temporary).into()
}

async fn start_supervised(
    children: usize,
    child: fn() -> ChildSpec,
) -> anyhow::Result<RunningTree> {
    let root = Supervisor::dynamic("many", children)?.start(TreeOptions::default()).await?;
    let supervisor = root.handle().clone();
    start_all(children, move || {
        let supervisor = supervisor.clone();
        async move { Ok(supervisor.start_child(child()).await.map(drop)?) }
    })
    .await?;
    Ok(root)
}

async fn start_raw(children: usize) -> anyhow::Result<ActorRef<ParentMsg>> {
    let parent = Actor::spawn(None, Parent, ()).await?.0;
    let asked = parent.clone();
    start_all(children, move || {
        let parent = asked.clone();
        async move { Ok(parent.call(ParentMsg::Start, None).await.map(drop)?) }
    })
    .await?;
    Ok(parent)
}

async fn stop_raw(parent: ActorRef<ParentMsg>) {
    parent.stop_children_and_wait(None, None).await;
    parent.stop_and_wait(None, None).await.ok();
}

/// Requests each start, and waits for it, in several tasks.
async fn start_all<F: Future<Output = anyhow::Result<()>> + Send>(
    children: usize,
    start: impl Fn() -> F + Clone + Send + 'static,
) -> anyhow::Result<()> {
    let starters: Vec<_> = (0..STARTERS)
        .map(|starter| {
            let start = start.clone();
            // The shares differ by at most one, and add up to `children`.
            let share = (children + starter) / STARTERS;
            tokio::spawn(async move {
                for _ in 0..share {
                    start().await?;
                }
                anyhow::Ok(())
            })
        })
        .collect();
    for starter in starters {
        starter.await??;
    }
    Ok(())
}
