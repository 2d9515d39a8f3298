//! Wait for the two-phase commits that are prepared, and have not ended on all servers.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_core::backoff::exponential_delay;
use tokio::time::sleep;

use crate::citus::checks::{WorkerResponse, ask_workers};
use crate::connection::{DatabaseConnection, column};
use crate::error::Error;

/// Returns the names of the transactions that Citus has prepared on a server, separated by spaces.
///
/// Each new epoch asks all workers for these. So the statement also refuses a worker that can lose commits.
const PREPARED: &str = "
    SELECT CASE current_setting('synchronous_commit') WHEN 'off' THEN 'unsynced' ELSE coalesce(string_agg(gid, ' '), '') END
    FROM pg_prepared_xacts WHERE database = current_database() AND starts_with(gid, 'citus_')";

const POLL_DELAY_MIN: Duration = Duration::from_millis(10);
const POLL_DELAY_MAX: Duration = Duration::from_millis(500);

/// Number of polls in about two seconds, after which the error can still name the cause within the time limit of an operation.
const POLLS_MAX: u32 = 9;

/// Waits until each transaction has ended that is prepared now. Citus ends those that a crash has left.
pub(super) async fn await_ends(connection: &DatabaseConnection) -> Result<(), Error> {
    let mut awaited = list(connection).await?;
    for polls in 1..=POLLS_MAX {
        if awaited.is_empty() {
            break;
        }
        sleep(exponential_delay(POLL_DELAY_MIN, POLL_DELAY_MAX, polls)).await;

        let prepared = list(connection).await?;
        awaited.retain(|name| prepared.contains(name));
    }

    match awaited.first() {
        None => Ok(()),
        Some(name) => Err(Error::Unusable(format!(
            "Citus has not finished the prepared transaction {name}. It does so within `citus.recover_2pc_interval`, once all \
             of its servers run"
        ))),
    }
}

async fn list(connection: &DatabaseConnection) -> Result<BTreeSet<String>, Error> {
    let own: String = column(connection.query(PREPARED, &[]).await?.first(), 0)?;
    let mut names: BTreeSet<_> = own.split_whitespace().map(str::to_owned).collect();

    for WorkerResponse { worker, result } in ask_workers(connection, PREPARED).await? {
        let text = result
            .map_err(|error| Error::Unusable(format!("the worker {worker} fails: {error}")))?;
        if text == "unsynced" {
            return Err(Error::Unusable(format!(
                "with `synchronous_commit = off`, the worker {worker} can lose commits: set it to `on`"
            )));
        }
        names.extend(text.split_whitespace().map(str::to_owned));
    }
    Ok(names)
}
