//! Calls: one after the other, many at a time, over a new connection each, and long ones.

use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_infra::transport::raw::QuicBaseline;
use macula_workload::identity::EphemeralRealm;
use macula_workload::remote::RemoteHandle;
use macula_workload::telemetry;
use serde_bytes::ByteBuf;
use tokio::task::JoinSet;

use super::nodes::RpcTestbed;
use super::{BODY_LEN, ROUNDS, named};
use crate::recording;
use crate::report::{Measure, quantile};

/// Number of concurrent callers.
pub(super) const CALLERS: usize = 64;

/// Length of a long body, in bytes.
const BULK_LEN: usize = 1024 * 1024;

/// Length of a very long body, in bytes.
const HUGE_LEN: usize = 16 * 1024 * 1024;

/// Number of long bodies in transfer at once.
const BULK_CALLERS: usize = 4;

/// Measured samples.
#[derive(Default)]
struct RpcSamples {
    sequential: Vec<f64>,
    raw_sequential: Vec<f64>,
    callers: Vec<f64>,
    raw_callers: Vec<f64>,
    connects: Vec<f64>,
    bulk: Vec<f64>,
    huge: Vec<f64>,
    raw_bulk: Vec<f64>,
    named: Vec<f64>,
    streaming: Vec<f64>,
    raw_streaming: Vec<f64>,
    relayed: Relayed,
}

/// Samples between two nodes that a relay connects.
#[derive(Default)]
struct Relayed {
    sequential: Vec<f64>,
    callers: Vec<f64>,
    bulk: Vec<f64>,
}

pub(super) async fn measure(scale: usize) -> anyhow::Result<Vec<Measure>> {
    let realm = EphemeralRealm::new()?;
    let nodes = RpcTestbed::direct(&realm).await?;
    let relayed = Box::pin(RpcTestbed::relayed(&realm)).await?;
    let mut raw = QuicBaseline::connect(&realm.issue()?, &realm.issue()?).await?;
    let mut samples = RpcSamples::default();
    let part = |whole: usize| (whole / scale / ROUNDS).max(1);

    // Warm-up, which is not measured.
    sequential(&nodes.echo, part(2_000)).await?;
    sequential(&relayed.echo, part(2_000)).await?;

    // The measurements alternate in each round, so that a slow phase of the machine affects both.
    for _ in 0..ROUNDS {
        samples.raw_sequential.extend(micros(raw.ping_pong(part(20_000), BODY_LEN).await?));
        samples.sequential.extend(micros(sequential(&nodes.echo, part(20_000)).await?));
        samples.named.extend(micros(named::sequential(&nodes.one, part(20_000)).await?));

        let items = part(1_000_000);
        let raw_time = raw.bulk(1, items * BODY_LEN, BULK_LEN).await?;
        samples.raw_streaming.push(rate(items, raw_time));
        samples.streaming.push(rate(items, named::stream(&nodes.one, items).await?));

        let each = (part(400_000) / CALLERS).max(1);
        let raw_time = raw.stream_per_request(CALLERS, each, BODY_LEN).await?;
        samples.raw_callers.push(rate(each * CALLERS, raw_time));
        samples.callers.push(rate(each * CALLERS, concurrent(&nodes.echo, each).await?));

        let calls = part(2_000);
        samples.connects.push(rate(calls, raw.connect_per_call(calls, BODY_LEN).await?));

        // All three transfers have the same number of bytes.
        let bodies = (part(200) / BULK_CALLERS).max(1);
        let each = bodies * HUGE_LEN;
        let len = each * BULK_CALLERS;
        samples.raw_bulk.push(gigabits(len, raw.bulk(BULK_CALLERS, each, BULK_LEN).await?));
        let bulk_bodies = bodies * HUGE_LEN / BULK_LEN;
        samples.bulk.push(gigabits(len, bulk(&nodes.discard, bulk_bodies, BULK_LEN).await?));
        samples.huge.push(gigabits(len, bulk(&nodes.discard, bodies, HUGE_LEN).await?));

        measure_relayed(&relayed, &part, &mut samples.relayed).await?;
    }

    // Nodes look up some metrics only once, so the runs without metrics have nodes of their own.
    telemetry::set_recording(false);
    let plain = RpcTestbed::direct(&realm).await?;
    let each = (part(200_000) / CALLERS).max(1);
    let metrics = recording::compare(async |records| {
        let echo = if records { &nodes.echo } else { &plain.echo };
        Ok(rate(each * CALLERS, concurrent(echo, each).await?))
    });
    let metrics = metrics.await?;

    plain.stop().await?;
    nodes.stop().await?;
    relayed.stop().await?;

    let mut results = report(samples);
    results.push(metrics);
    Ok(results)
}

/// Measures one round over a relay, with a tenth of the calls.
async fn measure_relayed(
    nodes: &RpcTestbed,
    part: &impl Fn(usize) -> usize,
    samples: &mut Relayed,
) -> anyhow::Result<()> {
    samples.sequential.extend(micros(sequential(&nodes.echo, part(2_000)).await?));

    let each = (part(40_000) / CALLERS).max(1);
    samples.callers.push(rate(each * CALLERS, concurrent(&nodes.echo, each).await?));

    let bodies = (part(200) / BULK_CALLERS).max(1);
    let len = bodies * BULK_CALLERS * BULK_LEN;
    samples.bulk.push(gigabits(len, bulk(&nodes.discard, bodies, BULK_LEN).await?));
    Ok(())
}

fn report(mut samples: RpcSamples) -> Vec<Measure> {
    let p99 = quantile(&mut samples.sequential, 0.99);
    let sequential = quantile(&mut samples.sequential, 0.5);
    let raw_sequential = quantile(&mut samples.raw_sequential, 0.5);
    let callers = quantile(&mut samples.callers, 0.5);
    let connects = quantile(&mut samples.connects, 0.5);
    let raw_bulk = quantile(&mut samples.raw_bulk, 0.5);
    let bulk = quantile(&mut samples.bulk, 0.5);
    let named_p99 = quantile(&mut samples.named, 0.99);
    let named = quantile(&mut samples.named, 0.5);
    let streaming = quantile(&mut samples.streaming, 0.5);
    let raw_streaming = quantile(&mut samples.raw_streaming, 0.5);
    let relayed = &mut samples.relayed;
    let relayed_p99 = quantile(&mut relayed.sequential, 0.99);

    let direct = "directly";
    let connection = "a new connection for each call";
    vec![
        Measure::new("sequential", "us", sequential)
            .p99(p99)
            .against("ping-pong on one raw stream", raw_sequential),
        Measure::new("discovered_call", "us", named)
            .p99(named_p99)
            .against("a call to the actor by node id", sequential)
            .note("from the name to the response, with a cached lookup"),
        Measure::new("streaming", "1/s", streaming)
            .against("the same bytes on one raw stream", raw_streaming),
        Measure::new("callers_64", "1/s", callers)
            .against("a raw stream for each request", quantile(&mut samples.raw_callers, 0.5)),
        Measure::new("connect_per_call", "1/s", connects),
        Measure::new("pooled_gain_sequential", "1/s", 1e6 / sequential)
            .against(connection, connects),
        Measure::new("pooled_gain_64", "1/s", callers).against(connection, connects),
        Measure::new("bulk", "Gbit/s", bulk).against("the same number of raw streams", raw_bulk),
        Measure::new("bulk_16_mib", "Gbit/s", quantile(&mut samples.huge, 0.5))
            .against("the same number of raw streams", raw_bulk),
        Measure::new("relayed_sequential", "us", quantile(&mut relayed.sequential, 0.5))
            .p99(relayed_p99)
            .against(direct, sequential),
        Measure::new("relayed_64", "1/s", quantile(&mut relayed.callers, 0.5))
            .against(direct, callers),
        Measure::new("relayed_bulk", "Gbit/s", quantile(&mut relayed.bulk, 0.5))
            .against(direct, bulk),
    ]
}

pub(super) fn micros(times: Vec<Duration>) -> impl Iterator<Item = f64> {
    times.into_iter().map(|time| time.as_secs_f64() * 1e6)
}

#[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
pub(super) fn rate(count: usize, time: Duration) -> f64 {
    count as f64 / time.as_secs_f64()
}

fn gigabits(len: usize, time: Duration) -> f64 {
    rate(len * 8, time) / 1e9
}

pub(super) async fn sequential(
    echo: &RemoteHandle<ByteBuf, ByteBuf>,
    calls: usize,
) -> anyhow::Result<Vec<Duration>> {
    let echo = echo.clone();
    tokio::spawn(async move {
        let request = ByteBuf::from(vec![7; BODY_LEN]);
        let mut times = Vec::with_capacity(calls);
        for _ in 0..calls {
            let begin = TokioClock.now();
            let response = echo.call(&request).await?;
            times.push(TokioClock.now() - begin);
            anyhow::ensure!(response == request, "unexpected response");
        }
        Ok(times)
    })
    .await?
}

pub(super) async fn concurrent(
    echo: &RemoteHandle<ByteBuf, ByteBuf>,
    each: usize,
) -> anyhow::Result<Duration> {
    let begin = TokioClock.now();
    let mut callers = JoinSet::new();
    for _ in 0..CALLERS {
        let echo = echo.clone();
        callers.spawn(async move {
            let request = ByteBuf::from(vec![7; BODY_LEN]);
            for _ in 0..each {
                let response = echo.call(&request).await?;
                anyhow::ensure!(response.len() == BODY_LEN, "unexpected response");
            }
            anyhow::Ok(())
        });
    }
    while let Some(done) = callers.join_next().await {
        done??;
    }
    Ok(TokioClock.now() - begin)
}

async fn bulk(
    discard: &RemoteHandle<ByteBuf, ByteBuf>,
    bodies: usize,
    len: usize,
) -> anyhow::Result<Duration> {
    let timeout = Duration::from_secs(60);
    let begin = TokioClock.now();
    let mut callers = JoinSet::new();
    for _ in 0..BULK_CALLERS {
        let discard = discard.clone();
        callers.spawn(async move {
            let body = ByteBuf::from(vec![7; len]);
            for _ in 0..bodies {
                discard.timeout(timeout).call(&body).await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(done) = callers.join_next().await {
        done??;
    }
    Ok(TokioClock.now() - begin)
}
