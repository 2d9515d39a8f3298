//! Metrics of the key-value store at a voter.

use std::sync::OnceLock;
use std::time::Duration;

use super::wire::{KvErrorResponse, KvRequest, KvResponse};

macula_core::metrics! {
    /// Requests to this voter, by type and outcome.
    pub(super) Counter REQUESTS = "macula_kv_requests_total";
    /// Duration of requests to this voter, by type.
    pub(super) Histogram REQUEST_DURATION = "macula_kv_request_duration_seconds";
    /// Watches that wait at this voter.
    pub(super) Gauge WATCHES = "macula_kv_watches";
    /// Leases that this voter counts: 0 unless it is the leader.
    pub(super) Gauge LEASES = "macula_kv_leases_counted";
    /// Leases that expired.
    pub(super) Counter EXPIRED = "macula_kv_leases_expired_total";
    /// Size of all keys and values.
    pub(super) Gauge LEN = "macula_kv_len_bytes";
    /// Revision of the last change.
    pub(super) Gauge REVISION = "macula_kv_revision";
    /// Known nodes that vote in another cluster of this realm; should be 0.
    pub(super) Gauge FOREIGN_VOTERS = "macula_kv_strangers";
}

/// Series of the requests to one voter, by type.
#[derive(Debug, Default)]
pub(super) struct KvRequestMetrics {
    apply: KvRequestHandles,
    get: KvRequestHandles,
    forward: KvRequestHandles,
    range: KvRequestHandles,
    watch: KvRequestHandles,
    leases: KvRequestHandles,
    keep_alive: KvRequestHandles,
    status: KvRequestHandles,
    change: KvRequestHandles,
    snapshot: KvRequestHandles,
    purge: KvRequestHandles,
}

/// Series of one type of requests. Each is registered at its first use. Refusals are rare, and look their series up.
#[derive(Debug, Default)]
struct KvRequestHandles {
    answered: OnceLock<::metrics::Counter>,
    duration: OnceLock<::metrics::Histogram>,
}

impl KvRequestMetrics {
    /// Records a request that counts as `count` ones, with its outcome and its duration.
    pub(super) fn record(
        &self,
        request: &KvRequest,
        count: usize,
        response: &KvResponse,
        duration: Duration,
    ) {
        let (label, handles) = match request {
            KvRequest::Apply(_) | KvRequest::Writes { .. } => ("apply", &self.apply),
            KvRequest::Get { .. } | KvRequest::Reads { .. } => ("get", &self.get),
            KvRequest::Forward { .. } | KvRequest::Forwarded(_) => ("forward", &self.forward),
            KvRequest::Range { .. } => ("range", &self.range),
            KvRequest::Events { .. } => ("watch", &self.watch),
            KvRequest::Leases { .. } => ("leases", &self.leases),
            KvRequest::KeepAlive(_) => ("keep_alive", &self.keep_alive),
            KvRequest::Status | KvRequest::Report => ("status", &self.status),
            KvRequest::Change(_) => ("change", &self.change),
            KvRequest::Snapshot => ("snapshot", &self.snapshot),
            KvRequest::Purge => ("purge", &self.purge),
        };
        handles.count(label, response, count);

        // The duration of a watch is that of its wait.
        if !matches!(request, KvRequest::Events { .. }) {
            let register = || ::metrics::histogram!(REQUEST_DURATION, "ask" => label);
            handles.duration.get_or_init(register).record_many(duration, count);
        }
    }
}

impl KvRequestHandles {
    /// Counts requests with their outcomes: `count` of them, unless the response is that of a batch.
    fn count(&self, label: &'static str, response: &KvResponse, count: usize) {
        let counter = |outcome| ::metrics::counter!(REQUESTS, "ask" => label, "outcome" => outcome);
        match response {
            KvResponse::Batch(responses) => {
                // Each run of answers is counted at once, and each refusal by itself.
                let is_answer =
                    |response: &KvResponse| !matches!(response, KvResponse::Declined(_));
                for run in responses.chunk_by(|one, next| is_answer(one) && is_answer(next)) {
                    if let Some(first) = run.first() {
                        self.count(label, first, run.len());
                    }
                }
            }
            KvResponse::Declined(declined) => counter(outcome(declined)).increment(count as u64),
            _ => self.answered.get_or_init(|| counter("answered")).increment(count as u64),
        }
    }
}

/// Returns the label of a refusal.
const fn outcome(declined: &KvErrorResponse) -> &'static str {
    match declined {
        KvErrorResponse::NotLeader(_) => "not_leader",
        KvErrorResponse::Busy(_) => "busy",
        KvErrorResponse::RateLimited { .. } => "too_often",
        KvErrorResponse::Refused(_) => "refused",
        KvErrorResponse::Changing => "changing",
        KvErrorResponse::NoChange(_) => "no_change",
        KvErrorResponse::Unknown { .. } => "unknown",
        KvErrorResponse::Unavailable(_) => "away",
        KvErrorResponse::OtherGroup(_) => "other_group",
        KvErrorResponse::Forbidden(_) => "forbidden",
    }
}
