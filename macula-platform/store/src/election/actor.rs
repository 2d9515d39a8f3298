//! Supervised actor that drives the candidacies of a node.

use std::time::Duration;

use macula_core::path::InvalidId;
use macula_core::supervision::{TaskWorker, Worker, background};

use super::client::Elections;

/// Time limit of an orderly stop for the release of all leaderships, and for the cluster's
/// confirmation.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the worker with the id `election`. When an incarnation of it ends, all candidates of
/// this node are deposed, and the next incarnation campaigns again. An orderly stop resigns all
/// leaderships, so that other nodes need not wait. After a crash, the next incarnation revokes the leases.
///
/// # Errors
///
/// Never: the id is valid.
pub fn worker(elections: Elections) -> Result<Worker<TaskWorker>, InvalidId> {
    let reason = "the task of the candidacies has ended";
    background::stoppable("election", reason, RESIGN_TIMEOUT, move |stop| {
        let elections = elections.clone();
        Ok(async move { elections.run_candidacies(stop).await })
    })
}
