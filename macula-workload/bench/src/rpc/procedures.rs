//! Calls as a program makes them: by name, with the default settings, to three providers in processes of their own.

use anyhow::ensure;
use macula_core::clock::{Clock as _, TokioClock};
use macula_workload::Node;
use macula_workload::prelude::ServiceRequest;
use macula_workload::supervision::Worker;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use tokio::task::JoinSet;

use super::calls::{CALLERS, rate};
use super::nodes::{Echo, EchoRequest};
use super::{BODY_LEN, ROUNDS, named};
use crate::kv::cluster::{KvTestbed, VOTERS};
use crate::kv::disk::ScratchDir;
use crate::report::{Measure, quantile};

const PROCEDURE: &str = "bench.procedure";
const ACTOR: &str = "bench-actor";

#[derive(Serialize, Deserialize)]
struct EchoBody(ByteBuf);

impl ServiceRequest for EchoBody {
    const NAME: &str = "echo";
    type Reply = ByteBuf;
}

#[derive(Clone, Copy)]
enum BenchCallee {
    Procedure,
    Actor,
}

#[derive(Default)]
struct CalleeSamples {
    /// Latencies of one caller, in microseconds.
    times: Vec<f64>,
    /// Calls per second of many callers.
    rates: Vec<f64>,
}

/// Makes a node a provider of the actor and of the procedure.
pub(crate) async fn serve(node: &Node) -> macula_workload::Result<()> {
    let to_request = |EchoBody(request), reply| EchoRequest { request, reply, discard: false };
    let worker = Worker::new(ACTOR, || (Echo, ()))?;
    node.spawn_child(node.service(ACTOR).on(to_request).attach(worker)).await?;
    node.rpc().serve(PROCEDURE, |body: ByteBuf| async { Ok::<_, String>(body) }).await?;
    Ok(())
}

pub(super) async fn measure(scale: usize) -> anyhow::Result<Vec<Measure>> {
    let scratch = ScratchDir::temporary()?;
    let providers =
        KvTestbed::start(&scratch, &["--serve-bench-calls", "--set", "consensus.ballast_kib=0"])
            .await?;
    let node = providers.client();
    named::wait_for_providers(node, &[PROCEDURE], VOTERS).await?;

    let part = |whole: usize| (whole / scale / ROUNDS).max(1);
    let mut procedure = CalleeSamples::default();
    let mut actor = CalleeSamples::default();

    // Warm-up, which is not measured.
    for to in [BenchCallee::Procedure, BenchCallee::Actor] {
        call(node, to, CALLERS, part(500)).await?;
    }

    // The callees alternate in each round, so that a slow phase of the machine affects both.
    for _ in 0..ROUNDS {
        for (to, samples) in
            [(BenchCallee::Procedure, &mut procedure), (BenchCallee::Actor, &mut actor)]
        {
            samples.times.extend(call(node, to, 1, part(20_000)).await?);

            let begin = TokioClock.now();
            let calls = call(node, to, CALLERS, part(200_000 / CALLERS)).await?.len();
            samples.rates.push(rate(calls, TokioClock.now() - begin));
        }
    }
    providers.stop().await?;

    let baseline = "calls of an actor by name";
    Ok(vec![
        Measure::new("procedure", "us", quantile(&mut procedure.times, 0.5))
            .p99(quantile(&mut procedure.times, 0.99))
            .against(baseline, quantile(&mut actor.times, 0.5))
            .note("one call after the other, to providers in three other processes"),
        Measure::new("procedure_64", "1/s", quantile(&mut procedure.rates, 0.5))
            .against(baseline, quantile(&mut actor.rates, 0.5))
            .note("64 callers, to the same providers"),
    ])
}

/// Lets each caller call `each` times, and returns the durations of all calls in microseconds.
async fn call(
    from: &Node,
    to: BenchCallee,
    callers: usize,
    each: usize,
) -> anyhow::Result<Vec<f64>> {
    let mut calling = JoinSet::new();
    let mut all = Vec::new();
    for _ in 0..callers {
        let rpc = from.rpc().clone();
        let actor = from.client(ACTOR);
        calling.spawn(async move {
            let request = EchoBody(ByteBuf::from(vec![7; BODY_LEN]));
            let mut times = Vec::with_capacity(each);
            for _ in 0..each {
                let begin = TokioClock.now();
                let response: ByteBuf = match to {
                    BenchCallee::Procedure => rpc.request(PROCEDURE, &request.0).await?,
                    BenchCallee::Actor => actor.call(&request).await?,
                };
                times.push((TokioClock.now() - begin).as_secs_f64() * 1e6);
                ensure!(response == request.0, "unexpected response");
            }
            Ok(times)
        });
    }
    while let Some(times) = calling.join_next().await {
        all.extend(times??);
    }
    Ok(all)
}
