//! Callers that share a number of requests.

use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_workload::Node;
use tokio::task::JoinSet;

use crate::kv::load::rate;

pub(crate) struct CallTimings {
    /// Requests per second.
    pub(crate) rate: f64,
    pub(crate) longest: Duration,
}

/// Sends the requests with the numbers below `count`. Each caller sends one at a time.
pub(crate) async fn run_callers<F: Future<Output = anyhow::Result<()>> + Send>(
    node: &Node,
    callers: usize,
    count: usize,
    request: impl Fn(Node, usize) -> F + Copy + Send + 'static,
) -> anyhow::Result<CallTimings> {
    let began = TokioClock.now();
    let mut tasks = JoinSet::new();
    for caller in 0..callers.min(count) {
        let node = node.clone();
        tasks.spawn(async move {
            let mut longest = Duration::ZERO;
            for number in (caller..count).step_by(callers) {
                let sent = TokioClock.now();
                request(node.clone(), number).await?;
                longest = longest.max(TokioClock.now() - sent);
            }
            anyhow::Ok(longest)
        });
    }

    let mut longest = Duration::ZERO;
    while let Some(done) = tasks.join_next().await {
        longest = longest.max(done??);
    }
    Ok(CallTimings { rate: rate(count, TokioClock.now() - began), longest })
}
