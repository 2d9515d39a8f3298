//! Cost of many dynamic children: to start, in memory, and to stop.

use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::supervision::{Restart, RunningTree, Supervisor, TreeOptions, Worker};
use ractor::Actor;

use super::ROUNDS;
use super::actors::{NoopActor, Parent, ParentMsg};
use crate::report::{Measure, quantile, resident_bytes};

/// Number of concurrent starts: enough to keep the supervisor busy. Of 8, 64 and 1,024, measured on
/// two cores, this was fastest. The ratio depends on it, and is the best case.
const STARTERS: usize = 8;

pub(super) async fn measure(children: usize) -> anyhow::Result<Vec<Measure>> {
    // Later cycles reuse the memory of the first.
    let bytes_per_child = cycle(children).await?.bytes_per_child;

    let mut rates = Vec::new();
    let mut raw_rates = Vec::new();
    let mut stops = Vec::new();
    let mut growths = Vec::new();
    // The measurements alternate in each round, so that a slow phase of the machine affects both.
    for _ in 0..ROUNDS {
        raw_rates.push(raw_start(children).await?);
        let whole = cycle(children).await?;
        let small = cycle(children / 10).await?;
        rates.push(whole.start_rate);
        stops.push(whole.stop.as_secs_f64());
        growths.push(whole.stop_per_child / small.stop_per_child);
    }

    let raw_rate = quantile(&mut raw_rates, 0.5);
    Ok(vec![
        Measure::new("dynamic_start", "1/s", quantile(&mut rates, 0.5))
            .against("raw spawn_linked, one parent in sequence", raw_rate),
        Measure::new("dynamic_memory", "B/child", bytes_per_child),
        Measure::new("dynamic_stop", "s", quantile(&mut stops, 0.5)),
        Measure::new("dynamic_stop_growth", "x per child", quantile(&mut growths, 0.5)),
    ])
}

struct Cycle {
    start_rate: f64,
    bytes_per_child: f64,
    stop: Duration,
    stop_per_child: f64,
}

async fn raw_start(children: usize) -> anyhow::Result<f64> {
    let parent = Actor::spawn(None, Parent, ()).await?.0;
    let begin = TokioClock.now();
    parent.call(|port| ParentMsg::Start(children, port), None).await?;
    let elapsed = TokioClock.now() - begin;
    parent.stop_children_and_wait(None, None).await;
    parent.stop_and_wait(None, None).await.ok();
    Ok(per_second(children, elapsed))
}

#[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
fn per_second(count: usize, elapsed: Duration) -> f64 {
    count as f64 / elapsed.as_secs_f64()
}

#[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
async fn cycle(children: usize) -> anyhow::Result<Cycle> {
    let root = Supervisor::dynamic("many", children)?.start(TreeOptions::default()).await?;
    let before = resident_bytes()?;
    let begin = TokioClock.now();
    start_all(&root, children).await?;
    let start_rate = per_second(children, TokioClock.now() - begin);
    let bytes = resident_bytes()?.saturating_sub(before);

    let counts = root.handle().count_children().await?;
    anyhow::ensure!(
        counts.active == children,
        "only {} of {children} children are running",
        counts.active
    );

    let begin = TokioClock.now();
    root.stop().await;
    let stop = TokioClock.now() - begin;

    Ok(Cycle {
        start_rate,
        bytes_per_child: bytes as f64 / children as f64,
        stop,
        stop_per_child: stop.as_secs_f64() / children as f64,
    })
}

async fn start_all(root: &RunningTree, children: usize) -> anyhow::Result<()> {
    let starters: Vec<_> = (0..STARTERS)
        .map(|starter| {
            let supervisor = root.handle().clone();
            // The shares differ by at most one, and add up to `children`.
            let share = (children + starter) / STARTERS;
            tokio::spawn(async move {
                for _ in 0..share {
                    let worker = Worker::unnamed(|| (NoopActor, ())).restart(Restart::Temporary);
                    supervisor.start_child(worker).await?;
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
