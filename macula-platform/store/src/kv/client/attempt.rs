//! Attempt of a request: directly, or through another voter.

use std::time::Duration;

use macula_core::identity::NodeId;
use macula_core::network::RequestClientError;
use macula_core::wire::body_len;
use macula_platform_raft::transfer_time;
use macula_platform_raft::types::MemberId;

use super::discovery::StoreClientParts;
use super::error::Error;
use crate::kv::server::StoreServer;
use crate::kv::voters::NO_MEMBER;
use crate::kv::wire::{self, KvErrorResponse, KvRequest, KvResponse, RawNodeId};

/// Delay before an overloaded voter is asked again.
const BUSY_WAIT: Duration = Duration::from_millis(10);

/// Attempt of a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct KvAttempt<'a> {
    /// Request, which names `cluster`.
    pub(super) request: &'a KvRequest,
    pub(super) cluster: Option<MemberId>,
    pub(super) to: NodeId,
    /// Voter that forwards the request.
    pub(super) via: Option<NodeId>,
    /// False for a retry.
    pub(super) is_first: bool,
    /// Time limit, without the time for the length and for the distance.
    pub(super) timeout: Duration,
    /// Time that is left for the request.
    pub(super) left: Duration,
}

/// Result of one attempt.
#[derive(Debug, Clone)]
pub(super) enum KvAttemptResult {
    Answered(KvResponse),
    /// Another voter may answer, or the same one later.
    Retry {
        reason: String,
        /// Node that may answer.
        hint: Option<NodeId>,
        may_have_run: bool,
        wait: Option<Duration>,
    },
    /// The voter has not responded.
    Silent {
        reason: String,
        may_have_run: bool,
    },
    /// The request may have been applied. The same voter answers it if it is sent again.
    Repeat,
    /// The voter is in another cluster than the request named, and has done nothing.
    WrongCluster(MemberId),
    Failed(Error),
}

impl KvAttempt<'_> {
    /// Makes the attempt. At this node's own voter, the caller has to apply the [time limit](Self::local_timeout).
    pub(super) async fn send(self, parts: &StoreClientParts) -> KvAttemptResult {
        let KvAttempt { request, cluster, to, via, timeout, left, .. } = self;
        let forward =
            via.map(|_| KvRequest::Forward { to: to.into(), request: Box::new(request.clone()) });
        let sent = forward.as_ref().unwrap_or(request);

        if let Some(local) = self.local_server(parts) {
            return classify_response(Box::pin(local.respond_local(sent)).await, cluster);
        }

        let client = if request.is_admin() { &*parts.change } else { &*parts.call };
        let result = wire::exchange(client, via.unwrap_or(to), sent, timeout, left).await;
        classify_result(result, request, cluster)
    }

    /// Returns the time limit of an attempt at this node's own voter; `None` for a call, which has its own.
    pub(super) fn local_timeout(self, parts: &StoreClientParts) -> Option<Duration> {
        self.local_server(parts)?;
        let len = body_len(self.request).unwrap_or(0);
        Some(self.left.min(self.timeout + transfer_time(len)))
    }

    /// Returns the service of this node, if that takes the attempt without a call.
    fn local_server(self, parts: &StoreClientParts) -> Option<&StoreServer> {
        // Administration requests always pass the access rules, even on this node.
        let is_local = self.via.unwrap_or(self.to) == parts.node && !self.request.is_admin();
        if is_local { parts.local.as_ref() } else { None }
    }
}

impl KvAttemptResult {
    /// Returns the result of an attempt whose time is over.
    pub(super) fn late() -> Self {
        silent("no response in time".to_owned(), true)
    }
}

const fn silent(reason: String, may_have_run: bool) -> KvAttemptResult {
    KvAttemptResult::Silent { reason, may_have_run }
}

/// Converts the result of a call.
fn classify_result(
    result: Result<KvResponse, RequestClientError>,
    request: &KvRequest,
    cluster: Option<MemberId>,
) -> KvAttemptResult {
    let retry =
        |reason| KvAttemptResult::Retry { reason, hint: None, may_have_run: false, wait: None };
    match result {
        Ok(response) => classify_response(response, cluster),
        Err(RequestClientError::NoAnswer(reason)) => silent(reason, true),
        Err(RequestClientError::Unreachable(reason)) => silent(reason, false),
        Err(RequestClientError::Forbidden(reason)) => {
            KvAttemptResult::Failed(Error::Forbidden(reason))
        }
        Err(RequestClientError::Refused(reason)) if request.is_unknown_lease_query(&reason) => {
            KvAttemptResult::Failed(Error::Unsupported("list leases".to_owned()))
        }
        // The voter has been replaced by one of an earlier release.
        Err(RequestClientError::Refused(_)) if request.is_batch() => KvAttemptResult::Repeat,
        Err(RequestClientError::Refused(reason)) => retry(reason),
        Err(RequestClientError::NotServed(_)) => retry(NO_MEMBER.to_owned()),
        Err(other) => silent(other.to_string(), true),
    }
}

/// Converts the response to a request that named a cluster.
pub(super) fn classify_response(
    response: KvResponse,
    requested: Option<MemberId>,
) -> KvAttemptResult {
    let declined = match response {
        KvResponse::Declined(declined) => declined,
        // A keep-alive cannot name its cluster, and another cluster may have a lease with the same
        // id. So the response names the cluster, and the client compares it.
        KvResponse::Kept { group: Some(cluster), .. }
            if requested.is_some_and(|requested| requested != cluster) =>
        {
            return KvAttemptResult::WrongCluster(cluster);
        }
        // The voter has not answered this request within its batch, so it is sent again alone.
        KvResponse::Deferred => return KvAttemptResult::Repeat,
        response => return KvAttemptResult::Answered(response),
    };

    let retry = |reason, leader: Option<RawNodeId>, may_have_run, wait| {
        let hint = leader.and_then(|leader| leader.node().ok());
        KvAttemptResult::Retry { reason, hint, may_have_run, wait }
    };
    match declined {
        KvErrorResponse::NotLeader(leader) => {
            retry("the voter is not the leader".to_owned(), leader, false, None)
        }
        KvErrorResponse::Unknown { reason, leader } => retry(reason, leader, true, None),
        KvErrorResponse::Busy(reason) => retry(reason, None, false, Some(BUSY_WAIT)),
        KvErrorResponse::RateLimited { retry_after_ms } => {
            let wait = Duration::from_millis(retry_after_ms);
            retry("the voter has received too many requests".to_owned(), None, false, Some(wait))
        }
        KvErrorResponse::Unavailable(reason) => retry(reason, None, false, None),
        KvErrorResponse::Refused(refusal) => KvAttemptResult::Failed(Error::Refused(refusal)),
        KvErrorResponse::Changing => KvAttemptResult::Failed(Error::Changing),
        KvErrorResponse::NoChange(failure) => KvAttemptResult::Failed(Error::of_change(failure)),
        KvErrorResponse::OtherGroup(cluster) => KvAttemptResult::WrongCluster(cluster),
        KvErrorResponse::Forbidden(reason) => KvAttemptResult::Failed(Error::Forbidden(reason)),
    }
}
