//! Program of the rolling deploy: ledgers with a log and a map, a job for each entry, and a projection of the logs.
//!
//! `.ci/upgrades` builds this file with the previous release too, so it may use only the API of that release.

use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use macula_workload::entity::{EntityContext, EntityLog, EntityMap, LogChange};
use macula_workload::job::{Finished, Job, JobContext, JobError, Queue};
use macula_workload::{Node, Result, entity};
use serde::{Deserialize, Serialize};

/// Variable with the folder of the node.
pub(crate) const FOLDER: &str = "LEDGERS_FOLDER";

/// File beside the folders of the nodes, to which the projection appends each change as a line.
pub(crate) const ARCHIVE: &str = "archive";

/// Long enough that each stop of a node meets running jobs.
const AUDIT_DURATION: Duration = Duration::from_millis(300);

#[derive(Serialize, Deserialize)]
pub(crate) struct Audit(u64);

impl Job for Audit {
    const QUEUE: &str = "audit";
    type Output = u64;
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct AuditedLedger {
    entries: EntityLog<u64>,
    /// Outputs of the reports of each entry's job. A failure has no output.
    reports: EntityMap<u64, Vec<Option<u64>>>,
}

#[entity(kind = "ledger")]
impl AuditedLedger {
    pub(crate) async fn append(&mut self, entry: u64, cx: &EntityContext<Self>) -> Result<u64> {
        cx.enqueue(&Audit(entry))?.report::<AuditedLedgerAudited>();
        Ok(self.entries.push(entry))
    }

    #[request(report)]
    async fn audited(&mut self, done: Finished<Audit>) -> Result<()> {
        let entry = done.job.0;
        let mut reports = self.reports.get(&entry).await?.unwrap_or_default();
        reports.push(done.result.ok());
        self.reports.insert(entry, reports).await?;
        Ok(())
    }

    pub(crate) async fn entry(&self, index: u64) -> Result<Option<u64>> {
        Ok(self.entries.get(index).await?)
    }

    pub(crate) async fn reports_of(&self, entry: u64) -> Result<Option<Vec<Option<u64>>>> {
        Ok(self.reports.get(&entry).await?)
    }
}

async fn audit(job: Audit, _: JobContext) -> Result<u64, JobError> {
    tokio::time::sleep(AUDIT_DURATION).await;
    Ok(job.0)
}

/// Writes `ID reset`, or `ID INDEX ENTRY`. One write has the whole batch, so that the lines of two nodes do not mix.
async fn archive(changes: Vec<LogChange<u64>>) -> Result<()> {
    let mut lines = Vec::new();
    for change in changes {
        let id = change.entity.id();
        if change.is_reset {
            lines.push(format!("{id} reset\n"));
        }
        lines.extend(change.entries.iter().map(|(index, entry)| format!("{id} {index} {entry}\n")));
    }

    let file = folder().with_file_name(ARCHIVE);
    let mut file = std::fs::File::options().create(true).append(true).open(file).unwrap();
    file.write_all(lines.concat().as_bytes()).unwrap();
    Ok(())
}

fn folder() -> PathBuf {
    std::env::var_os(FOLDER).unwrap().into()
}

#[tokio::main]
pub(crate) async fn main() {
    let _log = macula_workload::telemetry::start_log("info").unwrap();
    let node = Node::open(folder()).await.unwrap();

    let ledgers = AuditedLedger::entities().project_log("archive", |it| &it.entries, archive);
    node.spawn_entities(ledgers).await.unwrap();
    node.spawn_queue(Queue::new().handle(audit)).await.unwrap();

    node.run_until_signal().await.unwrap();
}
