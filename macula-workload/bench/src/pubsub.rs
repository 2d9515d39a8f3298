//! The pub/sub suite: messages of 128 bytes from one node to others. They are compared with frames
//! of the same length on one raw QUIC stream in the same run. All nodes run in this process, over
//! verified connections.
//!
//! The baseline is the QUIC library alone: a task encodes frames and writes each to one stream
//! without waiting, and another task decodes them. That is one write for each frame.
//! `one_to_one_of_bulk` shows the remaining potential: the same bytes in writes of 256 frames,
//! neither encoded nor decoded. Such a stream has no message boundaries, so it is an upper bound
//! for any protocol, and no measurement of one.

mod flows;
mod nodes;

use macula_infra::transport::raw::QuicBaseline;
use macula_workload::identity::EphemeralRealm;
use macula_workload::pubsub::PublishOptions;
use macula_workload::telemetry;

use self::flows::Feed;
use self::nodes::{PubSubTestbed, Sharing};
use super::report::{Measure, Suite, quantile};
use super::{Amounts, recording};

/// Number of rounds of a measurement. The median counts.
const ROUNDS: usize = 5;

/// Length of a payload, in bytes.
const BODY_LEN: usize = 128;

/// Length of the frame of one message, in bytes: header and body.
const FRAME_LEN: usize = macula_core::wire::HEADER_LEN + BODY_LEN;

/// Number of frames in one write of the bulk baseline.
const FRAMES: usize = 256;

/// Number of subscribers in the fan-out measurement.
const FAN_OUT: usize = 32;

/// Number of subscriptions in the measurement with many.
const SUBSCRIPTIONS: usize = 100_000;

/// Runs the suite.
pub(super) fn run(amounts: Amounts) -> anyhow::Result<Suite> {
    let runtime = macula_terminal::process::runtime()?;
    let results = runtime.block_on(measure(amounts.scale))?;
    Ok(Suite::new("pubsub", results))
}

/// Measured samples, in messages per second; latencies in microseconds.
#[derive(Default)]
struct MessageSamples {
    frames: Vec<f64>,
    bulk: Vec<f64>,
    one_to_one: Vec<f64>,
    framed: Vec<f64>,
    written: Vec<f64>,
    acknowledged: Vec<f64>,
    wildcards: Vec<f64>,
    /// Median and 99th percentile of the latencies in each round, and its rate.
    latency: Vec<f64>,
    latency_p99: Vec<f64>,
    paced: Vec<f64>,
    fan_out: Vec<f64>,
}

#[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
fn rate(count: usize, seconds: f64) -> f64 {
    count as f64 / seconds
}

async fn measure(scale: usize) -> anyhow::Result<Vec<Measure>> {
    telemetry::install()?;
    let realm = EphemeralRealm::new()?;
    let raw = QuicBaseline::connect(&realm.issue()?, &realm.issue()?).await?;
    let nodes = PubSubTestbed::start(&realm, 1, Sharing::All).await?;

    let part = |whole: usize| (whole / scale / ROUNDS).max(100);
    let mut samples = MessageSamples::default();
    let count = part(5_000_000);
    let at_least_once = PublishOptions::at_least_once();
    let plain = PublishOptions::default();
    let mut feed = nodes.feed("feed").await?;
    feed.run(part(500_000), plain).await?;

    // The measurements alternate in each round, so that a slow phase of the machine affects all of
    // them.
    for _ in 0..ROUNDS {
        let took = raw.frames(count, BODY_LEN).await?;
        samples.frames.push(rate(count, took.as_secs_f64()));
        samples.one_to_one.push(feed.run(count, plain).await?);
        samples.acknowledged.push(feed.run(count, at_least_once).await?);
        let took = raw.bulk(1, count * FRAME_LEN, FRAMES * FRAME_LEN).await?;
        samples.bulk.push(rate(count, took.as_secs_f64()));
    }

    let half = quantile(&mut samples.one_to_one, 0.5) / 2.0;
    for _ in 0..ROUNDS {
        let (paced, mut latencies) = feed.latencies(count, half).await?;
        samples.paced.push(paced);
        samples.latency.push(quantile(&mut latencies, 0.5));
        samples.latency_p99.push(quantile(&mut latencies, 0.99));
    }

    let subscriptions = (SUBSCRIPTIONS / scale).max(100);
    let others = nodes.subscribe_unrelated(subscriptions)?;
    let mut wild = nodes.feed("w.feed.one").await?;
    for _ in 0..ROUNDS {
        samples.wildcards.push(wild.run(count / 2, at_least_once).await?);
    }
    drop((others, wild, feed));
    nodes.stop().await?;

    let count = part(1_000_000);
    samples.framed = unbatched(&realm, count, Sharing::Writes).await?;
    samples.written = unbatched(&realm, count, Sharing::Nothing).await?;
    fan_out(&realm, (FAN_OUT / scale).max(2), part(200_000), &mut samples).await?;

    let mut results = report(samples);
    results.push(with_metrics(&realm, part(2_000_000)).await?);
    Ok(results)
}

/// Measures the cost of metrics. Each variant has its own nodes, since they look up some metrics
/// only once.
async fn with_metrics(realm: &EphemeralRealm, count: usize) -> anyhow::Result<Measure> {
    telemetry::set_recording(false);
    let without = PubSubTestbed::start(realm, 1, Sharing::All).await?;
    telemetry::set_recording(true);
    let with = PubSubTestbed::start(realm, 1, Sharing::All).await?;

    let mut recorded = with.feed("feed").await?;
    let mut plain = without.feed("feed").await?;
    let measured = recording::compare(async |records| {
        let feed = if records { &mut recorded } else { &mut plain };
        feed.run(count, PublishOptions::default()).await
    });
    let measured = measured.await?;

    drop((recorded, plain));
    with.stop().await?;
    without.stop().await?;
    Ok(measured)
}

/// Measures the rates with one message in each batch.
async fn unbatched(
    realm: &EphemeralRealm,
    count: usize,
    sharing: Sharing,
) -> anyhow::Result<Vec<f64>> {
    let nodes = PubSubTestbed::start(realm, 1, sharing).await?;
    let mut feed: Feed = nodes.feed("feed").await?;
    let mut rates = Vec::new();
    for _ in 0..ROUNDS {
        rates.push(feed.run(count, PublishOptions::default()).await?);
    }
    drop(feed);
    nodes.stop().await?;
    Ok(rates)
}

async fn fan_out(
    realm: &EphemeralRealm,
    subscribers: usize,
    count: usize,
    samples: &mut MessageSamples,
) -> anyhow::Result<()> {
    let nodes = PubSubTestbed::start(realm, subscribers, Sharing::All).await?;
    let mut feed = nodes.feed("feed").await?;
    for _ in 0..ROUNDS {
        samples.fan_out.push(feed.run(count, PublishOptions::at_least_once()).await?);
    }
    drop(feed);
    nodes.stop().await
}

fn report(mut samples: MessageSamples) -> Vec<Measure> {
    let one_to_one = quantile(&mut samples.one_to_one, 0.5);
    let frames = quantile(&mut samples.frames, 0.5);
    let bulk = quantile(&mut samples.bulk, 0.5);
    let framed = quantile(&mut samples.framed, 0.5);
    let written = quantile(&mut samples.written, 0.5);
    let acknowledged = quantile(&mut samples.acknowledged, 0.5);
    let wildcards = quantile(&mut samples.wildcards, 0.5);
    let fan_out = quantile(&mut samples.fan_out, 0.5);
    let latency = quantile(&mut samples.latency, 0.5);
    let p99 = quantile(&mut samples.latency_p99, 0.5);
    let paced = quantile(&mut samples.paced, 0.5);

    let raw = "frames pipelined on one raw stream";
    vec![
        Measure::new("one_to_one", "1/s", one_to_one).against(raw, frames),
        Measure::new("acknowledged", "1/s", acknowledged).against(raw, frames),
        Measure::new("one_to_one_of_bulk", "1/s", one_to_one)
            .against("the same bytes on one raw stream, in writes of 256 frames", bulk)
            .note("the raw frames are neither encoded nor decoded"),
        Measure::new("latency", "us", latency).p99(p99).note("at half the rate of one_to_one"),
        Measure::new("latency_rate", "1/s", paced)
            .against("one_to_one", one_to_one)
            .note("the rate that was reached during the measurement of latency"),
        Measure::new("batching_gain", "1/s", one_to_one)
            .against("one write per message", written),
        Measure::new("batching_of_messages", "1/s", one_to_one)
            .against("one frame per message, with shared writes", framed),
        Measure::new("fan_out_32", "1/s", fan_out)
            .against("one subscriber, acknowledged", acknowledged)
            .note("deliveries to 32 nodes, acknowledged"),
        Measure::new("wildcards_100k", "1/s", wildcards)
            .against("one subscription, acknowledged", acknowledged)
            .note("acknowledged; one of 100,001 subscriptions matches, and the others differ only in the last segment"),
    ]
}
