//! Cost of a handle: casts and calls through one, compared with a raw reference.

use std::sync::Arc;
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::supervision::{Mailbox, Supervisor, TreeOptions, Worker};
use ractor::Actor;
use tokio::sync::Notify;

use super::actors::{CastCount, CountingActor, CountingMessage};
use super::{ROUNDS, per_second};
use crate::report::{Measure, quantile};

const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Rates of one kind of message in each round.
#[derive(Default)]
struct RoundRates {
    raw: Vec<f64>,
    hand_written: Vec<f64>,
    typed: Vec<f64>,
}

pub(super) async fn measure(casts: usize, calls: usize) -> anyhow::Result<Vec<Measure>> {
    let done = Arc::new(Notify::new());
    let arguments = (casts as u64, Arc::clone(&done));
    let raw = Actor::spawn(None, CountingActor, arguments.clone()).await?.0;

    let mailbox = Mailbox::default().capacity(casts).timeout(CALL_TIMEOUT);
    let (typed_spec, typed) =
        CastCount::worker("typed", casts as u64, Arc::clone(&done))?.mailbox(mailbox).split();
    let (spec, handle) =
        Worker::new("sink", move || (CountingActor, arguments.clone()))?.mailbox(mailbox).split();
    let root =
        Supervisor::new("top")?.child(spec).child(typed_spec).start(TreeOptions::default()).await?;

    let mut cast = RoundRates::default();
    let mut call = RoundRates::default();
    // The measurements alternate in each round, so that a slow phase of the machine affects all.
    for _ in 0..ROUNDS {
        cast.raw.push(
            cast_rate(&raw, casts, &done, |raw| Ok(raw.cast(CountingMessage::Count)?)).await?,
        );
        cast.hand_written.push(
            cast_rate(&handle, casts, &done, |handle| Ok(handle.cast(CountingMessage::Count)?))
                .await?,
        );
        cast.typed.push(cast_rate(&typed, casts, &done, |typed| Ok(typed.count().cast()?)).await?);

        let (raw, handle, typed) = (raw.clone(), handle.clone(), typed.clone());
        let echo = |number| move |port| CountingMessage::Echo(number, port);
        let raw_calls = call_rate(calls, async move |number| {
            Ok(raw.call(echo(number), Some(CALL_TIMEOUT)).await?.unwrap_or(u64::MAX))
        });
        call.raw.push(tokio::spawn(raw_calls).await??);
        let handle_calls =
            call_rate(calls, async move |number| Ok(handle.call(echo(number)).await?));
        call.hand_written.push(tokio::spawn(handle_calls).await??);
        let typed_calls = call_rate(calls, async move |number| Ok(typed.echo(number).await?));
        call.typed.push(tokio::spawn(typed_calls).await??);
    }

    raw.stop(None);
    root.stop().await;

    let raw_cast = quantile(&mut cast.raw, 0.5);
    let raw_call = quantile(&mut call.raw, 0.5);
    let hand_written_call = quantile(&mut call.hand_written, 0.5);
    let casts = |name, rates| {
        Measure::new(name, "1/s", quantile(rates, 0.5)).against("cast to a raw ActorRef", raw_cast)
    };
    let calls =
        |name, rate| Measure::new(name, "1/s", rate).against("call of a raw ActorRef", raw_call);
    Ok(vec![
        casts("cast", &mut cast.hand_written),
        casts("actor_cast", &mut cast.typed),
        calls("call", hand_written_call),
        calls("actor_call", quantile(&mut call.typed, 0.5)),
        Measure::new("call_round_trip", "us", 1e6 / hand_written_call)
            .against("call of a raw ActorRef", 1e6 / raw_call),
    ])
}

/// Casts from a task, and waits until the actor has handled all messages.
async fn cast_rate<H: Clone + Send + 'static>(
    actor: &H,
    casts: usize,
    done: &Notify,
    cast: impl Fn(&H) -> anyhow::Result<()> + Send + 'static,
) -> anyhow::Result<f64> {
    let actor = actor.clone();
    let begin = TokioClock.now();
    tokio::spawn(async move { (0..casts).try_for_each(|_| cast(&actor)) }).await??;
    done.notified().await;
    Ok(per_second(casts, TokioClock.now() - begin))
}

/// Makes one call after the other.
async fn call_rate(
    calls: usize,
    echo: impl AsyncFn(u64) -> anyhow::Result<u64>,
) -> anyhow::Result<f64> {
    let begin = TokioClock.now();
    for number in 0..calls as u64 {
        anyhow::ensure!(echo(number).await? == number, "unexpected response");
    }
    Ok(per_second(calls, TokioClock.now() - begin))
}
