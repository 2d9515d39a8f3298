//! Lag and problem of a projection that this node runs, for the metrics, the health and the log.

use std::ops::Range;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::escape;
use parking_lot::Mutex;

use super::task::{CAUSE_LEN_MAX, ProjectionTask, QUIET_FAILURES_MAX};
use crate::address::EntityAddress;
use crate::error::Error;
use crate::metrics::{PROJECTION_BATCHES, PROJECTION_LAG};
use crate::rows::projection::CopyDivergence;

const LAG_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum time between two warnings about the same kind of event.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A drop removes the findings and the lag, because another node then runs the projection.
pub(super) struct ProjectionStatus {
    task: ProjectionTask,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Time before which the handler has got all marked changes; `None` for a projection without a handler.
    complete_at: Option<Instant>,
    /// True while a scan runs that has found a change without a mark.
    is_filling: bool,
    /// True once a scan has ended in this term.
    has_scanned: bool,
    store_failures: u32,
    failed_batches: RepeatedWarning,
    missed_entries: RepeatedWarning,
}

/// Count of events of which only some get a line in the log.
#[derive(Default)]
struct RepeatedWarning {
    logged_at: Option<Instant>,
    unlogged: u64,
}

impl RepeatedWarning {
    /// Counts an event. If a line is due, returns the number of the events since the last line.
    fn count(&mut self) -> Option<u64> {
        self.unlogged += 1;
        let now = TokioClock.now();
        if self.logged_at.is_some_and(|at| now < at + WARNING_INTERVAL) {
            return None;
        }
        self.logged_at = Some(now);
        Some(std::mem::take(&mut self.unlogged))
    }
}

impl ProjectionStatus {
    pub(super) fn new(task: &ProjectionTask) -> Self {
        let complete_at = Some(TokioClock.now());
        let state = State { complete_at, ..State::default() };
        Self { task: task.clone(), state: state.into() }
    }

    /// Records the lag, also while the handler hangs. Never returns.
    pub(super) async fn report_lag(&self) {
        loop {
            let complete_at = self.state.lock().complete_at;
            if let Some(time) = complete_at {
                self.record_lag(TokioClock.now().saturating_duration_since(time));
            }
            tokio::time::sleep(LAG_INTERVAL).await;
        }
    }

    pub(super) fn retire(&self) {
        self.state.lock().complete_at = None;
        self.record_lag(Duration::ZERO);
    }

    pub(super) fn note_filling(&self) {
        self.state.lock().is_filling = true;
    }

    pub(super) fn note_scanned(&self) {
        let mut state = self.state.lock();
        state.is_filling = false;
        state.has_scanned = true;
    }

    pub(super) fn has_scanned(&self) -> bool {
        self.state.lock().has_scanned
    }

    /// Notes a pass that has left no mark.
    pub(super) fn note_complete(&self, began: Instant) {
        let mut state = self.state.lock();
        if !state.is_filling {
            state.complete_at = Some(began);
        }
        drop(state);
        self.clear_problem();
    }

    pub(super) fn clear_problem(&self) {
        self.set_problem(None);
    }

    pub(super) fn note_success(&self, problem: Option<String>) {
        self.count_batch("ok");
        self.note_store_success();
        self.set_problem(problem);
    }

    /// Notes a failed batch. If smaller batches succeed in between, no problem ever lasts, and only the log shows the cause.
    pub(super) fn note_failure(&self, entities: usize, cause: &str, problem: Option<String>) {
        self.count_batch("failed");

        let failures = self.state.lock().failed_batches.count();
        if let Some(failures) = failures
            && problem.is_none()
        {
            let ProjectionTask { kind, name, .. } = &self.task;
            let why = escape::truncated(cause, CAUSE_LEN_MAX);
            tracing::warn!(
                kind, name, entities, failures, %why,
                "a batch of a projection has failed, and is repeated in smaller ones"
            );
        }
        self.set_problem(problem);
    }

    pub(super) fn note_missed_entries(&self, entity: &EntityAddress, indices: Range<u64>) {
        let Some(gaps) = self.state.lock().missed_entries.count() else { return };
        let ProjectionTask { kind, name, .. } = &self.task;
        tracing::warn!(
            kind, name, %entity, ?indices, gaps,
            "a log has dropped entries before its projection read them, so the copy lacks them: let `keep_last` keep more"
        );
    }

    pub(super) fn note_rebuild(&self, version: u32) {
        let ProjectionTask { kind, name, .. } = &self.task;
        tracing::info!(kind, name, version, "a projection reads all entities again");
    }

    /// Logs the end of a rebuild, in which each stored entity has come with at least `first_version`.
    pub(super) fn note_rebuilt(&self, first_version: u64, after: Option<CopyDivergence>) {
        let ProjectionTask { kind, name, .. } = &self.task;
        if after.is_some() {
            tracing::warn!(
                kind,
                name,
                first_version,
                "a projection is rebuilt: remove the entities with a version below `first_version` from its copy, because the store does not have them"
            );
        } else {
            tracing::info!(kind, name, first_version, "a projection is rebuilt");
        }
    }

    pub(super) fn note_retired(&self, successors: &[String]) {
        let ProjectionTask { kind, name, .. } = &self.task;
        tracing::warn!(
            kind,
            name,
            ?successors,
            "a projection is retired, and gets no further deletion, also after a rollback: remove its copy, unless a successor writes to it"
        );
    }

    pub(super) fn set_divergence(&self, divergence: Option<CopyDivergence>) {
        let ProjectionTask { runtime, kind, name } = &self.task;
        let mut diverged = runtime.0.diverged_projections.lock();
        let Some(divergence) = divergence else {
            diverged.remove(&self.title());
            return;
        };

        if diverged.insert(self.title(), divergence).is_none() {
            tracing::warn!(
                kind, name, why = %divergence,
                "the copy of a projection may differ from the store: raise its `projection_version`"
            );
        }
    }

    pub(super) fn note_store_success(&self) {
        self.state.lock().store_failures = 0;
    }

    /// Returns the number of such failures in a row.
    pub(super) fn note_store_failure(&self, error: &Error) -> u32 {
        let mut state = self.state.lock();
        state.store_failures = state.store_failures.saturating_add(1);
        let failures = state.store_failures;
        drop(state);

        if failures > QUIET_FAILURES_MAX {
            self.set_problem(Some(format!("cannot use its rows: {error}")));
        }
        failures
    }

    fn set_problem(&self, problem: Option<String>) {
        let ProjectionTask { runtime, kind, name } = &self.task;
        let mut problems = runtime.0.projection_problems.lock();
        match problem {
            Some(problem) => {
                if problems.insert(self.title(), problem.clone()).is_none() {
                    tracing::warn!(kind, name, why = %problem, "a projection fails");
                }
            }
            None => {
                if problems.remove(&self.title()).is_some() {
                    tracing::info!(kind, name, "a projection works again");
                }
            }
        }
    }

    fn title(&self) -> String {
        format!("the projection {:?} of {:?}", self.task.name, self.task.kind)
    }

    fn labels(&self) -> [(&'static str, String); 2] {
        [("kind", self.task.kind.clone()), ("projection", self.task.name.clone())]
    }

    fn record_lag(&self, lag: Duration) {
        metrics::gauge!(PROJECTION_LAG, &self.labels()).set(lag);
    }

    fn count_batch(&self, outcome: &str) {
        let [kind, projection] = self.labels();
        let labels = [kind, projection, ("outcome", outcome.to_owned())];
        metrics::counter!(PROJECTION_BATCHES, &labels).increment(1);
    }
}

impl Drop for ProjectionStatus {
    fn drop(&mut self) {
        self.record_lag(Duration::ZERO);
        self.task.runtime.0.projection_problems.lock().remove(&self.title());
        self.set_divergence(None);
    }
}

#[cfg(test)]
mod tests {
    use macula_core::clock::{Clock as _, TokioClock};
    use macula_platform_storage::harness::logged::take_log_of;

    use super::{CopyDivergence, LAG_INTERVAL, ProjectionStatus, ProjectionTask};
    use crate::EntityRuntimeInternals as _;
    use crate::tests::cluster::AccountCluster;

    fn status_in(cluster: &AccountCluster) -> ProjectionStatus {
        let runtime = cluster.caller.clone();
        let task = ProjectionTask { runtime, kind: "cart".to_owned(), name: "index".to_owned() };
        ProjectionStatus::new(&task)
    }

    #[tokio::test(start_paused = true)]
    async fn lag_grows_until_the_scan_that_fills_a_projection_has_ended() {
        let cluster = AccountCluster::of(0).await;
        let status = status_in(&cluster);
        let began = status.state.lock().complete_at;
        let later = TokioClock.now() + LAG_INTERVAL;

        status.note_filling();
        status.note_complete(later);
        assert_eq!(status.state.lock().complete_at, began);

        status.note_scanned();
        status.note_complete(later);
        assert_eq!(status.state.lock().complete_at, Some(later));
    }

    #[tokio::test(start_paused = true)]
    async fn divergence_is_logged_once_and_shows_its_latest_cause() {
        let cluster = AccountCluster::of(0).await;
        let status = status_in(&cluster);
        take_log_of(env!("CARGO_CRATE_NAME"));

        status.set_divergence(Some(CopyDivergence::Restored));
        status.set_divergence(Some(CopyDivergence::Retired));
        let log = take_log_of(env!("CARGO_CRATE_NAME")).concat();
        assert_eq!(log.matches("may differ from the store").count(), 1, "{log}");
        assert!(cluster.caller.diverged_projections().concat().contains("after its retirement"));
    }
}
