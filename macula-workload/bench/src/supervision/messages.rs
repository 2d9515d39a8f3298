//! Cost of a handle: casts and calls through one, compared with a raw reference.

use std::sync::Arc;
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::supervision::{Handle, Mailbox, Supervisor, TreeOptions, Worker};
use ractor::rpc::CallResult;
use ractor::{Actor, ActorRef};
use tokio::sync::Notify;

use super::ROUNDS;
use super::actors::{CountingActor, CountingMessage};
use crate::report::{Measure, quantile};

const CALL_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn measure(casts: usize, calls: usize) -> anyhow::Result<Vec<Measure>> {
    let done = Arc::new(Notify::new());
    let arguments = (casts as u64, Arc::clone(&done));
    let raw = Actor::spawn(None, CountingActor, arguments.clone()).await?.0;

    let worker = Worker::new("sink", move || (CountingActor, arguments.clone()))?;
    let worker = worker.mailbox(Mailbox { capacity: casts, ..Mailbox::default() });
    let (spec, handle) = worker.split();
    let root = Supervisor::new("top")?.child(spec).start(TreeOptions::default()).await?;

    let mut cast = Vec::new();
    let mut raw_cast = Vec::new();
    let mut call = Vec::new();
    let mut raw_call = Vec::new();
    // The measurements alternate in each round, so that a slow phase of the machine affects both.
    for _ in 0..ROUNDS {
        raw_cast.push(raw_casts(&raw, casts, &done).await?);
        cast.push(handle_casts(&handle, casts, &done).await?);
        raw_call.push(raw_calls(&raw, calls).await?);
        call.push(handle_calls(&handle, calls).await?);
    }

    raw.stop(None);
    root.stop().await;

    let median = quantile(&mut call, 0.5);
    let raw_median = quantile(&mut raw_call, 0.5);
    Ok(vec![
        Measure::new("cast", "1/s", quantile(&mut cast, 0.5))
            .against("cast to a raw ActorRef", quantile(&mut raw_cast, 0.5)),
        Measure::new("call", "1/s", median).against("call of a raw ActorRef", raw_median),
        Measure::new("call_round_trip", "us", 1e6 / median)
            .against("call of a raw ActorRef", 1e6 / raw_median),
    ])
}

fn rate(count: usize, elapsed: Duration) -> f64 {
    #[expect(clippy::cast_precision_loss, reason = "a count far below 2^52")]
    let count = count as f64;
    count / elapsed.as_secs_f64()
}

async fn raw_casts(
    raw: &ActorRef<CountingMessage>,
    casts: usize,
    done: &Arc<Notify>,
) -> anyhow::Result<f64> {
    let raw = raw.clone();
    let begin = TokioClock.now();
    let sender = tokio::spawn(async move {
        for _ in 0..casts {
            raw.cast(CountingMessage::Count)?;
        }
        anyhow::Ok(())
    });
    done.notified().await;
    sender.await??;
    Ok(rate(casts, TokioClock.now() - begin))
}

async fn handle_casts(
    handle: &Handle<CountingMessage>,
    casts: usize,
    done: &Arc<Notify>,
) -> anyhow::Result<f64> {
    let handle = handle.clone();
    let begin = TokioClock.now();
    let sender = tokio::spawn(async move {
        for _ in 0..casts {
            handle.cast(CountingMessage::Count)?;
        }
        anyhow::Ok(())
    });
    done.notified().await;
    sender.await??;
    Ok(rate(casts, TokioClock.now() - begin))
}

async fn raw_calls(raw: &ActorRef<CountingMessage>, calls: usize) -> anyhow::Result<f64> {
    let raw = raw.clone();
    let begin = TokioClock.now();
    tokio::spawn(async move {
        for number in 0..calls as u64 {
            let response =
                raw.call(|port| CountingMessage::Echo(number, port), Some(CALL_TIMEOUT)).await?;
            anyhow::ensure!(response == CallResult::Success(number), "unexpected response");
        }
        anyhow::Ok(())
    })
    .await??;
    Ok(rate(calls, TokioClock.now() - begin))
}

async fn handle_calls(handle: &Handle<CountingMessage>, calls: usize) -> anyhow::Result<f64> {
    let handle = handle.clone();
    let begin = TokioClock.now();
    tokio::spawn(async move {
        for number in 0..calls as u64 {
            let response = handle
                .timeout(CALL_TIMEOUT)
                .call(|port| CountingMessage::Echo(number, port))
                .await?;
            anyhow::ensure!(response == number, "unexpected response");
        }
        anyhow::Ok(())
    })
    .await??;
    Ok(rate(calls, TokioClock.now() - begin))
}
