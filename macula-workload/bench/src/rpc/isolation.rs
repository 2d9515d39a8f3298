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

/// Samples of one pair of nodes.
#[derive(Default)]
struct IsolationSamples {
    /// Latencies of one caller of the actor, in microseconds. The other fields are calls per second.
    sequential: Vec<f64>,
    concurrent: Vec<f64>,
    function: Vec<f64>,
    function_concurrent: Vec<f64>,
}

impl IsolationSamples {
    async fn add_round(&mut self, nodes: &RpcTestbed, scale: usize) -> anyhow::Result<()> {
        let part = |whole: usize| (whole / scale / ROUNDS).max(1);
        let each = (part(200_000) / CALLERS).max(1);

        self.sequential.extend(micros(sequential(&nodes.echo, part(20_000)).await?));
        self.concurrent.push(rate(each * CALLERS, concurrent(&nodes.echo, each).await?));
        self.function.push(function_rate(&nodes.one, 1, part(20_000)).await?);
        self.function_concurrent.push(function_rate(&nodes.one, CALLERS, each).await?);
        Ok(())
    }
}

pub(super) async fn measure(scale: usize) -> anyhow::Result<Vec<Measure>> {
    let realm = EphemeralRealm::new()?;
    let isolated_nodes = testbed(&realm, true).await?;
    let shared_nodes = testbed(&realm, false).await?;

    let mut isolated = IsolationSamples::default();
    let mut shared = IsolationSamples::default();
    // The nodes alternate in each round, so that a slow phase of the machine affects both.
    for _ in 0..ROUNDS {
        isolated.add_round(&isolated_nodes, scale).await?;
        shared.add_round(&shared_nodes, scale).await?;
    }
    isolated_nodes.stop().await?;
    shared_nodes.stop().await?;

    let compare = |name, unit, mut isolated: Vec<f64>, mut shared: Vec<f64>| {
        Measure::new(name, unit, quantile(&mut isolated, 0.5))
            .against("with `node.isolated = false`", quantile(&mut shared, 0.5))
    };
    Ok(vec![
        compare("isolated_sequential", "us", isolated.sequential, shared.sequential),
        compare("isolated_64", "1/s", isolated.concurrent, shared.concurrent),
        compare("isolated_function", "1/s", isolated.function, shared.function),
        compare(
            "isolated_function_64",
            "1/s",
            isolated.function_concurrent,
            shared.function_concurrent,
        ),
    ])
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
