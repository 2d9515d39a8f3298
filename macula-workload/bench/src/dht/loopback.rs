//! Real nodes: operations per second, and the effects of batching, the cache and a fixed delay.

use std::ops::Range;
use std::time::Duration;

use anyhow::Context as _;
use macula_workload::dht::Dht;
use macula_workload::dht::proto::records::RecordCondition;
use macula_workload::dht::proto::requests;
use macula_workload::dht::rules::space;
use macula_workload::dht::wire::{CONTACTS_MAX, DhtReply, KademliaRpc, OpResult, Request};
use macula_workload::identity::EphemeralRealm;
use macula_workload::remote::RemoteHandle;
use serde_bytes::ByteBuf;

use super::ROUNDS;
use super::cluster::DhtTestbed;
use super::load::{DhtOperation, call, name, run_operations};
use crate::report::{Measure, quantile};
use crate::round_count;

/// Number of concurrent callers.
const CALLERS: usize = 64;

/// Number of concurrent callers to measure the effect of batching: about the capacity of one node,
/// which queues up to 256 operations for each peer.
const MANY: usize = 256;

/// Number of concurrent callers to measure latency.
const FEW: usize = 4;

/// Delay for which older systems held back all operations, to batch them.
const FIXED_DELAY: Duration = Duration::from_millis(100);

/// Operations of one kind per second, with a sample for each round.
#[derive(Default)]
struct OperationRates {
    batched: Vec<f64>,
    unbatched: Vec<f64>,
    plain: Vec<f64>,
}

/// Measured samples; latencies are in microseconds.
#[derive(Default)]
struct DhtSamples {
    put: OperationRates,
    get: OperationRates,
    find: OperationRates,
    lookup: OperationRates,
    changed: Vec<f64>,
    cached: Vec<f64>,
    latency: Vec<f64>,
    fixed_latency: Vec<f64>,
}

/// Length of a request and of its response, in bytes.
#[derive(Clone, Copy)]
struct MessageSizes {
    request: usize,
    response: usize,
}

pub(super) async fn measure(scale: usize) -> anyhow::Result<Vec<Measure>> {
    let realm = EphemeralRealm::new()?;
    let usual = requests::Config::default();
    let batched = DhtTestbed::start(&realm, usual).await?;
    let unbatched = requests::Config { batch_max: 1, ..usual };
    let unbatched = DhtTestbed::start(&realm, unbatched).await?;
    let fixed = requests::Config { fixed_delay: Some(FIXED_DELAY), ..usual };
    let fixed = DhtTestbed::start(&realm, fixed).await?;

    for cluster in [&batched, &unbatched, &fixed] {
        prepare(cluster).await?;
    }
    let samples = rounds([&batched, &unbatched, &fixed], scale).await?;

    for cluster in [batched, unbatched, fixed] {
        cluster.stop().await;
    }
    Ok(report(samples))
}

/// Puts all records, and makes the nodes that serve provide under all names.
async fn prepare(cluster: &DhtTestbed) -> anyhow::Result<()> {
    run_operations(cluster.dht(), DhtOperation::Put { before: 0 }, CALLERS, 1).await?;
    for server in cluster.servers() {
        run_operations(server, DhtOperation::Provide, CALLERS, 1).await?;
    }
    Ok(())
}

/// Alternates the measurements in each round, so that a slow phase of the machine affects all of
/// them.
async fn rounds(
    [batched, unbatched, fixed]: [&DhtTestbed; 3],
    scale: usize,
) -> anyhow::Result<DhtSamples> {
    let part = |whole: usize, callers: usize| (whole / scale / ROUNDS / callers).max(1);
    let [put, get, find] = sizes(batched.dht()).await?;
    let plain_put = PlainCalls::new(batched, put)?;
    let plain_get = PlainCalls::new(batched, get)?;
    let plain_find = PlainCalls::new(batched, find)?;
    let pair = [batched.dht(), unbatched.dht()];

    let mut samples = DhtSamples::default();
    // Number of puts of each record so far. `prepare` has made the first.
    let mut before = 1;
    for _ in 0..round_count(scale, ROUNDS) {
        let each = part(4_000, CALLERS);
        samples.put.plain.push(plain_put.rate(part(80_000, CALLERS)).await?);
        samples.put.both(pair, DhtOperation::Put { before }, CALLERS, each).await?;
        before += each as u64;

        let changes = part(2_000, CALLERS) as u64;
        samples.changed.push(get_changed(batched.dht(), before..before + changes).await?);
        // Each put names the sequence number that it replaces, so the other cluster needs as many puts.
        run_operations(
            unbatched.dht(),
            DhtOperation::Put { before },
            CALLERS,
            part(2_000, CALLERS),
        )
        .await?;
        before += changes;

        samples.get.plain.push(plain_get.rate(part(80_000, CALLERS)).await?);
        samples.get.both(pair, DhtOperation::Get, CALLERS, part(16_000, CALLERS)).await?;
        samples.find.plain.push(plain_find.rate(part(80_000, CALLERS)).await?);
        samples.find.both(pair, DhtOperation::Find, CALLERS, part(8_000, CALLERS)).await?;
        samples.lookup.both(pair, DhtOperation::Lookup, MANY, part(20_000, MANY)).await?;

        let cached =
            run_operations(batched.dht(), DhtOperation::GetCached, CALLERS, part(400_000, CALLERS))
                .await?;
        samples.cached.push(cached.rate());

        let times = run_operations(batched.dht(), DhtOperation::Get, FEW, part(400, FEW)).await?;
        samples.latency.extend(micros(times.each));
        let times = run_operations(fixed.dht(), DhtOperation::Get, FEW, part(400, FEW)).await?;
        samples.fixed_latency.extend(micros(times.each));
    }
    Ok(samples)
}

/// Returns the rate of gets whose records have changed since the last get: by the puts after these sequence numbers.
async fn get_changed(dht: &Dht, sequences: Range<u64>) -> anyhow::Result<f64> {
    let mut rates = Vec::new();
    for before in sequences {
        run_operations(dht, DhtOperation::Put { before }, CALLERS, 1).await?;
        rates.push(run_operations(dht, DhtOperation::Get, CALLERS, 1).await?.rate());
    }
    Ok(quantile(&mut rates, 0.5))
}

impl OperationRates {
    /// Runs the same operations on both clusters.
    async fn both(
        &mut self,
        [batched, unbatched]: [&Dht; 2],
        operation: DhtOperation,
        callers: usize,
        each: usize,
    ) -> anyhow::Result<()> {
        self.batched.push(run_operations(batched, operation, callers, each).await?.rate());
        self.unbatched.push(run_operations(unbatched, operation, callers, each).await?.rate());
        Ok(())
    }

    /// Compares the rate with that of plain calls.
    fn against_plain(&mut self, name: &'static str, plain: &'static str) -> Measure {
        Measure::new(name, "1/s", quantile(&mut self.batched, 0.5))
            .against(plain, quantile(&mut self.plain, 0.5))
    }

    /// Compares the rate with that of one operation in each request.
    fn against_unbatched(&mut self, name: &'static str) -> Measure {
        Measure::new(name, "1/s", quantile(&mut self.batched, 0.5))
            .against("one operation per request", quantile(&mut self.unbatched, 0.5))
    }
}

/// Plain calls with the sizes of a DHT request and its response.
struct PlainCalls {
    handles: Vec<RemoteHandle<ByteBuf, ByteBuf>>,
    len: usize,
}

impl PlainCalls {
    fn new(
        cluster: &DhtTestbed,
        MessageSizes { request, response }: MessageSizes,
    ) -> anyhow::Result<Self> {
        Ok(Self { handles: cluster.plain(response)?, len: request })
    }

    async fn rate(&self, each: usize) -> anyhow::Result<f64> {
        Ok(call(&self.handles, self.len, CALLERS, each).await?.rate())
    }
}

/// Returns the encoded lengths of one request and its response: for a put, for a get, and for
/// providers.
async fn sizes(dht: &Dht) -> anyhow::Result<[MessageSizes; 3]> {
    let name = name(0);
    let key = dht.key(space::ANY, &name);
    let found = dht.lookup(key).await?;
    let contacts: Vec<_> = found.closest.iter().map(|peer| peer.contact().clone()).collect();
    let record = dht
        .entry(space::ANY, &name)
        .fresh()
        .get()
        .await?
        .record
        .context("the record was not found")?;
    let record = record.signed().clone();
    let providers = dht.entry(space::ANY, &name).providers(CONTACTS_MAX).await?.providers;
    let providers: Vec<_> = providers.iter().map(|found| found.signed().clone()).collect();

    let sized = |op: KademliaRpc, result: OpResult| {
        let request = Request { ops: vec![op] }.encode()?.len();
        let response = DhtReply { results: vec![result] }.encode()?.len();
        anyhow::Ok(MessageSizes { request, response })
    };
    let total = providers.len() as u64;
    Ok([
        sized(
            KademliaRpc::Store { record: record.clone(), condition: RecordCondition::Any },
            OpResult::Kept { already: false },
        )?,
        sized(
            KademliaRpc::FindValue { key },
            OpResult::Value { record, contacts: contacts.clone() },
        )?,
        sized(
            KademliaRpc::FindProviders { key, max: CONTACTS_MAX },
            OpResult::Providers { providers, total, contacts },
        )?,
    ])
}

fn micros(times: Vec<Duration>) -> impl Iterator<Item = f64> {
    times.into_iter().map(|time| time.as_secs_f64() * 1e6)
}

fn report(mut samples: DhtSamples) -> Vec<Measure> {
    let latency = quantile(&mut samples.latency, 0.5);
    let fixed = quantile(&mut samples.fixed_latency, 0.5);
    let request = "a plain call with a request and a response of the same size";
    let cached = quantile(&mut samples.cached, 0.5);
    vec![
        samples.put.against_plain("put", "a plain call with the size of one STORE request").note(
            "64 callers on one node; each put queries the five other nodes and stores the record on all of them; without the rate limit per peer",
        ),
        samples
            .get
            .against_plain("get", request)
            .note("without the cache; each get queries three nodes at once; the records do not change, so their signatures are verified once"),
        Measure::new("get_changed", "1/s", quantile(&mut samples.changed, 0.5))
            .against("gets of unchanged records", quantile(&mut samples.get.batched, 0.5))
            .note("each get verifies a signature"),
        samples.find.against_plain("find_providers", request).note(
            "each call queries three nodes at once, and verifies the signatures of the five providers in the first response",
        ),
        samples.put.against_unbatched("put_batching"),
        samples.get.against_unbatched("get_batching").note(
            "queued operations are cancelled when another response suffices, so the unbatched side sends fewer operations in total",
        ),
        samples.find.against_unbatched("find_batching").note("likewise"),
        samples
            .lookup
            .against_unbatched("batching_gain")
            .note("lookups of 256 callers on one node, with the same operations on both sides"),
        Measure::new("cache_gain", "1/s", cached)
            .against("gets without the cache", quantile(&mut samples.get.batched, 0.5)),
        Measure::new("get_latency", "us", latency)
            .p99(quantile(&mut samples.latency, 0.99))
            .against("gets with a fixed delay of 100 ms", fixed),
        Measure::new("latency_vs_fixed_delay", "% lower", 100.0 * (1.0 - latency / fixed))
            .note("median of gets without the cache, of 4 callers on one node"),
    ]
}
