//! Metrics of the key-value store at a voter.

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

/// Returns the label of a request.
pub(super) const fn label(request: &KvRequest) -> &'static str {
    match request {
        KvRequest::Apply(_) | KvRequest::Writes { .. } => "apply",
        KvRequest::Get { .. } | KvRequest::Reads { .. } => "get",
        KvRequest::Forward { .. } | KvRequest::Forwarded(_) => "forward",
        KvRequest::Range { .. } => "range",
        KvRequest::Events { .. } => "watch",
        KvRequest::Leases { .. } => "leases",
        KvRequest::KeepAlive(_) => "keep_alive",
        KvRequest::Status | KvRequest::Report => "status",
        KvRequest::Change(_) => "change",
        KvRequest::Snapshot => "snapshot",
        KvRequest::Purge => "purge",
    }
}

/// Counts requests with their outcomes: `count` of them, unless the response is that of a batch.
pub(super) fn count_responses(label: &'static str, response: &KvResponse, count: usize) {
    let outcome = match response {
        KvResponse::Batch(responses) => {
            // Each run of answers is counted at once, and each refusal by itself.
            let is_answer = |response: &KvResponse| !matches!(response, KvResponse::Declined(_));
            for run in responses.chunk_by(|one, next| is_answer(one) && is_answer(next)) {
                if let Some(first) = run.first() {
                    count_responses(label, first, run.len());
                }
            }
            return;
        }
        KvResponse::Declined(declined) => match declined {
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
        },
        _ => "answered",
    };
    ::metrics::counter!(REQUESTS, "ask" => label, "outcome" => outcome).increment(count as u64);
}
