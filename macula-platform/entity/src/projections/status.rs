//! Lag and problem of a projection that this node runs, for the metrics, the health and the log.

use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use parking_lot::Mutex;

use super::task::{ProjectionTask, QUIET_FAILURES_MAX};
use crate::error::Error;
use crate::metrics::{PROJECTION_BATCHES, PROJECTION_LAG};

const LAG_INTERVAL: Duration = Duration::from_secs(1);

/// A drop removes the problem and the lag, because another node then runs the projection.
pub(super) struct ProjectionStatus {
    task: ProjectionTask,
    state: Mutex<State>,
}

struct State {
    /// Time before which the handler has got all marked changes; `None` for a projection without a handler.
    complete_at: Option<Instant>,
    /// True while a scan runs that has found a change without a mark.
    is_filling: bool,
    store_failures: u32,
}

impl ProjectionStatus {
    pub(super) fn new(task: &ProjectionTask) -> Self {
        let complete_at = Some(TokioClock.now());
        let state = State { complete_at, is_filling: false, store_failures: 0 };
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

    pub(super) fn set_filling(&self, is_filling: bool) {
        self.state.lock().is_filling = is_filling;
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

    pub(super) fn note_failure(&self, problem: Option<String>) {
        self.count_batch("failed");
        self.set_problem(problem);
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
    }
}
