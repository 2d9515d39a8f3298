//! Attempt of a job: its handler, with the time limit, the cancellation and the catching of a panic.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock, format_duration};
use macula_core::driver::InputQueue;
use macula_core::stopping::noticing_drain_async;
use macula_core::supervision::watched;
use macula_platform_entity::EntityAddress;
use tracing::Instrument as _;

use crate::config::QueueSpec;
use crate::job::{JobContext, JobError, unless_drained};
use crate::metrics::{ATTEMPTS, DURATION};
use crate::origin::{JobTelemetry, attempt_span};
use crate::output::NodeOutput;
use crate::proto::Input;
use crate::record::JobClaim;
use crate::rows::{JobEntry, job_id};
use crate::signal::{AttemptPhase, AttemptSignal};
use crate::wire::AttemptEnd;

const OUTCOMES: [&str; 6] = ["ok", "failed", "given_up", "snoozed", "undecodable", "cancelled"];

/// Handler of a queue on this node.
pub(crate) struct AttemptRunner {
    pub(crate) queue: EntityAddress,
    pub(crate) spec: QueueSpec,
    output: Arc<NodeOutput>,
    metrics: OnceLock<AttemptMetrics>,
}

pub(crate) struct AttemptMetrics {
    outcomes: [metrics::Counter; OUTCOMES.len()],
    duration: metrics::Histogram,
}

impl AttemptRunner {
    pub(crate) const fn new(
        queue: EntityAddress,
        spec: QueueSpec,
        output: Arc<NodeOutput>,
    ) -> Self {
        Self { queue, spec, output, metrics: OnceLock::new() }
    }

    /// Returns the metrics of the queue. The first call creates their series.
    pub(crate) fn metrics(&self) -> &AttemptMetrics {
        let queue = || self.queue.id().to_owned();
        self.metrics.get_or_init(|| AttemptMetrics {
            outcomes: OUTCOMES.map(
                |outcome| metrics::counter!(ATTEMPTS, "queue" => queue(), "outcome" => outcome),
            ),
            duration: metrics::histogram!(DURATION, "queue" => queue()),
        })
    }

    pub(crate) async fn run(
        &self,
        telemetry: Option<&JobTelemetry>,
        claim: JobClaim,
        job: JobEntry,
        signal: AttemptSignal,
        worker: InputQueue<Input>,
    ) {
        let QueueSpec { handler: Some(handler), timeout, is_blocking, .. } = &self.spec else {
            return;
        };

        let began = TokioClock.now();
        let id = job_id(self.queue.id(), job.id);
        let attempt = job.attempts().saturating_add(1);
        let span = attempt_span(telemetry, &id, attempt, &job);
        let open_output = self.output.begin(&self.queue, job.id);
        let output = Arc::clone(&open_output.output);
        let cx = JobContext { id, attempt, due_ms: job.at_ms, signal: signal.clone(), output };

        let handler = async move {
            // The runtime of the program may have been blocked for longer than the lease.
            if cx.is_cancelled() {
                Err("cancelled".into())
            } else {
                handler(job.body, cx, job.report.is_some() || job.keeps_output).await
            }
        };
        let mut handler = Box::pin(watched(noticing_drain_async(handler)).instrument(span));

        let mut has_returned = false;
        let result = tokio::select! {
            biased;
            result = &mut handler => {
                has_returned = true;
                result.map_or_else(|panic| Err(panic.to_string().into()), unless_drained)
            }
            // A thread cannot be stopped, so its job stays claimed.
            () = signal.expired(), if !is_blocking => Err("cancelled".into()),
            () = tokio::time::sleep(*timeout) => {
                let limit = format_duration(*timeout);
                Err(format!("the handler has not finished within {limit}").into())
            }
        };

        if matches!(result, Err(JobError(AttemptEnd::Lost))) {
            let job = job_id(self.queue.id(), claim.job);
            let cause = "the handler has returned after it had seen the drain of its node";
            tracing::warn!(job, attempt, cause, "cancelled an attempt of a job");
        }

        // A follower that learns of the result has to find the output complete.
        let is_revoked = signal.phase() == AttemptPhase::Cancelled;
        let result = conclude(&signal, result);
        let ends_job = is_revoked || matches!(result, AttemptEnd::Done(_) | AttemptEnd::GivenUp(_));
        open_output.end(ends_job);

        self.metrics().duration.record(TokioClock.now().saturating_duration_since(began));
        self.record(claim, attempt, &result);

        // A thread that does not end keeps its slot, and not its job.
        if *is_blocking
            && !has_returned
            && tokio::time::timeout(self.spec.lease, &mut handler).await.is_err()
        {
            worker.push_unbounded(Input::Ended(claim, result));
            drop(handler.await);
            return worker.push_unbounded(Input::Freed);
        }

        // Dropping an unfinished handler runs destructors of the program, which may panic.
        drop(macula_core::supervision::catch_panic(|| drop(handler)));
        worker.push_unbounded(Input::Returned(claim, result));
    }

    fn record(&self, claim: JobClaim, attempt: u32, result: &AttemptEnd) {
        let [ok, failed, given_up, snoozed, undecodable, cancelled] = &self.metrics().outcomes;
        let (counter, error) = match result {
            AttemptEnd::Done(_) => (ok, None),
            AttemptEnd::Failed(error) => (failed, Some(error)),
            AttemptEnd::GivenUp(error) => (given_up, Some(error)),
            AttemptEnd::Snoozed(_) => (snoozed, None),
            AttemptEnd::Undecodable(error) => (undecodable, Some(error)),
            AttemptEnd::Lost => (cancelled, None),
        };

        counter.increment(1);
        if let Some(error) = error {
            let job = job_id(self.queue.id(), claim.job);
            tracing::warn!(job, attempt, error, "an attempt of a job has failed");
        }
    }
}

/// Ends an attempt, and returns the result that counts.
fn conclude(signal: &AttemptSignal, result: Result<Bytes, JobError>) -> AttemptEnd {
    let end = result.map_or_else(|JobError(end)| end, AttemptEnd::Done);

    // The signal also tells a thread that its time is over.
    match (signal.advance(AttemptPhase::Over), &end) {
        // A failure after an interruption may have the same cause, such as an actor that has stopped with the node.
        (AttemptPhase::Cancelled, _)
        | (AttemptPhase::Over, AttemptEnd::Failed(_) | AttemptEnd::GivenUp(_)) => AttemptEnd::Lost,
        // Only a handler that knows nothing of the interruption has surely done all its work.
        (AttemptPhase::Over, AttemptEnd::Done(_)) if signal.may_have_told() => AttemptEnd::Lost,
        _ => end,
    }
}
