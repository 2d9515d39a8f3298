//! Awaited results in a world: each accepted job ends in exactly one way, and its id says which.

use std::collections::{BTreeMap, BTreeSet};

use macula_platform_entity::Error;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::audit::require;
use super::cluster::{JobCluster, SECOND};
use super::history::{History, TICK};
use super::program::{Observations, Order, Step, Task};
use crate::JobOutcome::{self, Cancelled, Done, Dropped, Failed, NotFound};

type ToldEnds = BTreeMap<String, JobOutcome<String>>;

#[derive(Default)]
pub(super) struct AwaitedEnds {
    ids: BTreeSet<String>,
    waits: JoinSet<(String, Result<JobOutcome<String>, Error>)>,
    /// Answers to the waits that began during the faults, and to those after the end of all jobs.
    first: ToldEnds,
    last: ToldEnds,
}

impl AwaitedEnds {
    /// Begins a wait for each new job that a receipt, a run or a report has named.
    pub(super) fn await_new(&mut self, cluster: &JobCluster, history: &History, orders: &Order) {
        let receipts = history.offers.values().filter_map(|it| Some(it.result.clone().ok()??.id));
        let runs = cluster.runs(|run| (run.token != TICK).then(|| run.id.clone()));
        let reports = orders.reports.iter().map(|(_, id, _)| id.clone());
        for id in receipts.chain(runs.into_iter().flatten()).chain(reports) {
            if self.ids.insert(id.clone()) {
                self.begin(cluster, id);
            }
        }
    }

    /// Takes the answers once all jobs have ended, and asks for each job again.
    pub(super) async fn finish(&mut self, cluster: &JobCluster) -> Result<(), String> {
        self.first = self.answers().await?;
        for id in self.ids.clone() {
            self.begin(cluster, id);
        }
        self.last = self.answers().await?;
        Ok(())
    }

    /// Compares the answers with each other and with the history.
    pub(super) fn check(
        &self,
        history: &History,
        seen: &Observations,
        orders: &Order,
    ) -> Result<(), String> {
        for (id, last) in &self.last {
            let mut ends = vec![&self.first[id], last];
            require!(!ends.contains(&&NotFound), "{id} has no result");
            require!(seen.may_drop_results || !ends.contains(&&Dropped), "{id} has no result");

            // A dead letter that is retried begins again.
            if history.retried.contains(id) && matches!(ends[0], Failed(_)) {
                ends.remove(0);
            }
            ends.retain(|end| **end != Dropped);
            ends.dedup();
            require!(ends.len() <= 1, "{id} has two ends: {ends:?}");
            let Some(end) = ends.pop() else { continue };

            let run = seen.runs.iter().rfind(|run| run.id == *id);
            let step = run.and_then(|run| run.step);
            let len = run.map(|run| history.offers[&run.token].new.task.result_len);
            let is_dead = history.dead.contains_key(id);
            let may_be_deleted = history.deleted.contains(id);
            let fits = match end {
                Cancelled => may_be_deleted && !is_dead,
                _ if history.cancelled.contains(id) => false,
                Done(output) => {
                    step == Some(Step::Succeed) && len == Some(output.len()) && !is_dead
                }
                Failed(_) | NotFound | Dropped => {
                    is_dead || may_be_deleted || step == Some(Step::GiveUp)
                }
            };
            require!(fits, "{id} tells the wrong end {end:?} after {run:?}");

            for (.., report) in orders.reports.iter().filter(|it| it.1 == *id) {
                let is_cancelled = |error: &String| {
                    ["the job was cancelled", "an operator has deleted the job"].contains(&&**error)
                };
                let agrees = report.is_ok() == matches!(end, Done(_))
                    && report.as_ref().is_err_and(is_cancelled) == (*end == Cancelled);
                require!(agrees, "{id} tells the wrong end {end:?} beside the report {report:?}");
            }
        }
        Ok(())
    }

    fn begin(&mut self, cluster: &JobCluster, id: String) {
        let wait = cluster.jobs.result::<Task>(&id);
        self.waits.spawn(async move { (id, wait.await) });
    }

    async fn answers(&mut self) -> Result<ToldEnds, String> {
        let all = timeout(30 * SECOND, std::mem::take(&mut self.waits).join_all()).await;
        let all = all.ok().ok_or("a wait outlasts its job")?;
        let told = all.into_iter().map(|(id, answer)| match answer {
            Ok(end) => Ok((id, end)),
            Err(error) => Err(format!("the wait for {id} has failed: {error:?}")),
        });
        told.collect()
    }
}
