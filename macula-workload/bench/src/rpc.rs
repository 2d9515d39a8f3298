//! The RPC suite: calls of procedures in other processes first. Then calls to an actor on another node of this process,
//! and what connections cost, each beside raw QUIC in the same run. All nodes verify each other.

mod calls;
mod isolation;
mod memory;
mod named;
mod nodes;
pub(crate) mod procedures;

use super::Amounts;
use super::report::Suite;

/// Number of rounds of a measurement. The median counts.
const ROUNDS: usize = 5;

/// Length of a request and of its response, in bytes.
const BODY_LEN: usize = 128;

/// Runs the suite.
pub(super) fn run(amounts: Amounts) -> anyhow::Result<Suite> {
    let runtime = macula_terminal::process::runtime()?;
    let scale = amounts.scale;
    let results = runtime.block_on(async {
        // Memory comes first, while the heap is still small.
        let memory = memory::measure((1_000 / scale).max(10)).await?;
        macula_workload::telemetry::install()?;
        let mut results = Box::pin(procedures::measure(scale)).await?;
        results.extend(Box::pin(calls::measure(scale)).await?);
        results.extend(Box::pin(isolation::measure(scale)).await?);
        results.push(memory);
        anyhow::Ok(results)
    })?;
    Ok(Suite::new("rpc", results))
}
