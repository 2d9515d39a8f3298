//! From the message that makes a child panic to its replacement having started, which is its
//! `pre_start`: where OTP's start function returns too.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::supervision::{ChildSpec, RunningTree, Supervisor, TreeOptions, Worker};
use ractor::{Actor, ActorRef};
use tokio::sync::mpsc;

use super::actors::{Crash, Fragile, Respawner, TypedFragile};
use super::{ROUNDS, per_second};
use crate::report::{Measure, quantile};

type Started = mpsc::Receiver<(ActorRef<Crash>, Instant)>;

pub(super) async fn measure(crashes: usize) -> anyhow::Result<Vec<Measure>> {
    let mut raw = Vec::new();
    let mut hand_written = Vec::new();
    let mut typed = Vec::new();
    let mut elapsed = Duration::ZERO;
    // The measurements alternate in each round, so that a slow phase of the machine affects all.
    for _ in 0..ROUNDS {
        raw.extend(tokio::spawn(raw_restarts(crashes / ROUNDS)).await??);
        let begin = TokioClock.now();
        hand_written.extend(tokio::spawn(hand_written_restarts(crashes / ROUNDS)).await??);
        elapsed += TokioClock.now() - begin;
        typed.extend(tokio::spawn(typed_restarts(crashes / ROUNDS)).await??);
    }

    let rate = per_second(hand_written.len(), elapsed);
    let raw_median = quantile(&mut raw, 0.5);
    let beside_raw = |name, samples: &mut Vec<f64>| {
        Measure::new(name, "us", quantile(samples, 0.5))
            .p99(quantile(samples, 0.99))
            .against("raw ractor, logged and respawned by its parent", raw_median)
    };
    Ok(vec![
        beside_raw("restart_to_ready", &mut hand_written),
        beside_raw("actor_restart", &mut typed),
        Measure::new("restarts", "1/s", rate),
    ])
}

async fn raw_restarts(crashes: usize) -> anyhow::Result<Vec<f64>> {
    let (sender, started) = mpsc::channel(4);
    let parent = Actor::spawn(None, Respawner, sender).await?.0;
    let samples = crash(crashes, started).await?;
    parent.stop_and_wait(None, None).await.ok();
    Ok(samples)
}

async fn hand_written_restarts(crashes: usize) -> anyhow::Result<Vec<f64>> {
    let (sender, started) = mpsc::channel(4);
    let root = supervise(Worker::new("fragile", move || (Fragile, sender.clone()))?.into()).await?;
    let samples = crash(crashes, started).await?;
    root.stop().await;
    Ok(samples)
}

async fn typed_restarts(crashes: usize) -> anyhow::Result<Vec<f64>> {
    let (sender, mut started) = mpsc::channel(4);
    let (spec, fragile) = TypedFragile::worker("fragile", sender)?.split();
    let root = supervise(spec).await?;
    started.recv().await.context("the child did not start")?;

    let mut samples = Vec::with_capacity(crashes);
    for _ in 0..crashes {
        fragile.wait_running().await;
        let sent = TokioClock.now();
        fragile.crash().cast()?;
        samples
            .push(microseconds(sent, started.recv().await.context("the child was not restarted")?));
    }
    root.stop().await;
    Ok(samples)
}

async fn supervise(child: ChildSpec) -> anyhow::Result<RunningTree> {
    let root = Supervisor::new("top")?.intensity(u32::MAX, Duration::from_millis(1)).child(child);
    Ok(root.start(TreeOptions::default()).await?)
}

fn microseconds(from: Instant, to: Instant) -> f64 {
    to.saturating_duration_since(from).as_secs_f64() * 1e6
}

/// Crashes a child again and again; each sample is in microseconds.
async fn crash(crashes: usize, mut started: Started) -> anyhow::Result<Vec<f64>> {
    let mut samples = Vec::with_capacity(crashes);
    let (mut child, _) = started.recv().await.context("the child did not start")?;
    for _ in 0..crashes {
        let sent = TokioClock.now();
        child.send_message(Crash).ok().context("the child is not running")?;
        let (next, at) = started.recv().await.context("the child was not restarted")?;
        samples.push(microseconds(sent, at));
        child = next;
    }
    Ok(samples)
}
