//! Metrics of calls.

use std::time::Duration;

use ::metrics::{Counter, Histogram};

use super::error::CallError;

macula_core::metrics! {
    /// Calls of remote actors that this node made, by outcome.
    pub Counter CALLS = "macula_remote_calls_total";
    /// Duration of calls of remote actors.
    pub Histogram CALL_DURATION = "macula_remote_call_duration_seconds";
    /// Calls of other nodes, by outcome: taken by the actor, or the reason of the refusal.
    pub Counter QUESTIONS = "macula_remote_questions_total";
}

/// Handles of the metrics that each call changes. A lookup by name for each call costs 4 % of the rate of calls.
#[derive(Debug)]
pub struct CallMetrics {
    calls: &'static str,
    answered: Counter,
    duration: Histogram,
}

impl CallMetrics {
    pub fn new(calls: &'static str, duration: &'static str) -> Self {
        let answered = ::metrics::counter!(calls, "outcome" => ANSWERED);
        Self { calls, answered, duration: ::metrics::histogram!(duration) }
    }

    /// Records a call and returns its outcome as the label shows it.
    pub(crate) fn record<T>(&self, took: Duration, result: &Result<T, CallError>) -> &'static str {
        self.duration.record(took);
        match result {
            Ok(_) => {
                self.answered.increment(1);
                ANSWERED
            }
            Err(error) => {
                let outcome = error.kind();
                ::metrics::counter!(self.calls, "outcome" => outcome).increment(1);
                outcome
            }
        }
    }
}

/// Outcome of a call that got its response.
const ANSWERED: &str = "answered";
