//! Cost of `node.isolated`: the same calls between nodes with threads of their own, and between nodes without.

use macula_core::clock::{Clock as _, TokioClock};
use macula_workload::identity::EphemeralRealm;
use macula_workload::{Config, Node};
use serde_bytes::ByteBuf;
use tokio::task::JoinSet;

use super::calls::{CALLERS, concurrent, micros, rate, sequential};
use super::nodes::RpcTestbed;
use super::{BODY_LEN, ROUNDS, named};
use crate::report::{Measure, quantile};

/// Procedure whose handler is a function.
const FUNCTION: &str = "bench.function";

/// Names and units of the measures, in the order of the samples.
const MEASURES: [(&str, &str); 4] = [
    ("isolated_sequential", "us"),
    ("isolated_64", "1/s"),
    ("isolated_function", "1/s"),
    ("isolated_function_64", "1/s"),
];

pub(super) async fn measure(scale: usize) -> anyhow::Result<Vec<Measure>> {
    let realm = EphemeralRealm::new()?;
    let testbeds = [testbed(&realm, true).await?, testbed(&realm, false).await?];
    let mut samples: [[Vec<f64>; 4]; 2] = Default::default();
    let part = |whole: usize| (whole / scale / ROUNDS).max(1);
    let each = (part(200_000) / CALLERS).max(1);
    // The nodes alternate in each round, so that a slow phase of the machine affects both.
    for _ in 0..ROUNDS {
        for (nodes, [one, many, function, functions]) in testbeds.iter().zip(&mut samples) {
            one.extend(micros(sequential(&nodes.echo, part(20_000)).await?));
            many.push(rate(each * CALLERS, concurrent(&nodes.echo, each).await?));
            function.push(function_rate(&nodes.one, 1, part(20_000)).await?);
            functions.push(function_rate(&nodes.one, CALLERS, each).await?);
        }
    }
    for nodes in testbeds {
        nodes.stop().await?;
    }
    let [isolated, shared] = samples.map(|all| all.map(|mut samples| quantile(&mut samples, 0.5)));
    let measures = MEASURES.into_iter().zip(isolated.into_iter().zip(shared));
    let measure = |((name, unit), (isolated, shared))| {
        Measure::new(name, unit, isolated).against("with `node.isolated = false`", shared)
    };
    Ok(measures.map(measure).collect())
}

async fn testbed(realm: &EphemeralRealm, is_isolated: bool) -> anyhow::Result<RpcTestbed> {
    let mut config = Config::default();
    config.runtime.isolated = is_isolated;
    let nodes = Box::pin(RpcTestbed::direct_with(realm, config)).await?;
    let echo = |body: ByteBuf| async { Ok::<_, String>(body) };
    nodes.two.rpc().serve(FUNCTION, echo).await?;
    named::wait_for_providers(&nodes.one, &[FUNCTION], 1).await?;
    Ok(nodes)
}

/// Returns the calls a second of `callers` callers, each of which calls the function `each` times.
async fn function_rate(from: &Node, callers: usize, each: usize) -> anyhow::Result<f64> {
    let begin = TokioClock.now();
    let mut calling = JoinSet::new();
    for _ in 0..callers {
        let rpc = from.rpc().clone();
        calling.spawn(async move {
            let request = ByteBuf::from(vec![7; BODY_LEN]);
            for _ in 0..each {
                let response: ByteBuf = rpc.request(FUNCTION, &request).await?;
                anyhow::ensure!(response == request, "unexpected response");
            }
            anyhow::Ok(())
        });
    }
    while let Some(done) = calling.join_next().await {
        done??;
    }
    Ok(rate(callers * each, TokioClock.now() - begin))
}
