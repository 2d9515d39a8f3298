//! Attempt of a request: directly, in a batch, or through another voter.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::features::Feature;
use macula_core::identity::NodeId;
use macula_core::network::{RequestClient, RequestClientError};
use macula_core::wire::body_len;

use super::batches::{BatchQueue, BatchTarget, CallResult};
use super::discovery::{StoreClientParts, VoterDirectory};
use super::error::Error;
use crate::kv::voters::NO_MEMBER;
use crate::kv::wire::{self, Consistency, KvErrorResponse, KvRequest, KvResponse, RawNodeId};
use crate::raft::transfer_time;
use crate::raft::types::MemberId;

/// Delay before an overloaded voter is asked again.
const BUSY_WAIT: Duration = Duration::from_millis(10);

/// Attempt of a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct KvAttempt<'a> {
    /// Request, which names `group`.
    pub(super) ask: &'a KvRequest,
    pub(super) group: Option<MemberId>,
    pub(super) to: NodeId,
    /// Voter that forwards the request.
    pub(super) via: Option<NodeId>,
    /// False for a retry, so that no batch fails a request twice.
    pub(super) may_batch: bool,
    /// Time limit, without the time for the length and for the distance.
    pub(super) within: Duration,
    /// Time that is left for the request.
    pub(super) left: Duration,
}

/// Result of one attempt.
pub(super) enum KvAttemptResult {
    Answered(KvResponse),
    /// Another voter may answer, or the same one later.
    Again {
        why: String,
        /// Node that may answer.
        hint: Option<NodeId>,
        may_be_done: bool,
        wait: Option<Duration>,
    },
    /// The voter has not responded.
    Silent {
        why: String,
        may_be_done: bool,
    },
    /// The request may have been applied. The same voter answers it if it is sent again.
    Repeat,
    /// The voter is in another cluster than the request named, and has done nothing.
    Elsewhere(MemberId),
    Failed(Error),
}

/// Sender of attempts, with the queues of their batches.
#[derive(Debug)]
pub(super) struct AttemptSender {
    writes: Arc<BatchQueue>,
    linearizable_reads: Arc<BatchQueue>,
    lease_reads: Arc<BatchQueue>,
    stale_reads: Arc<BatchQueue>,
}

impl AttemptSender {
    pub(super) fn new(call: &Arc<dyn RequestClient>, within: Duration) -> Self {
        let queue = || BatchQueue::new(Arc::clone(call), within);
        Self {
            writes: queue(),
            linearizable_reads: queue(),
            lease_reads: queue(),
            stale_reads: queue(),
        }
    }

    /// Makes an attempt.
    pub(super) async fn send(
        &self,
        voters: &VoterDirectory,
        attempt: KvAttempt<'_>,
    ) -> KvAttemptResult {
        let KvAttempt { ask, group, to, via, may_batch, within, left } = attempt;
        let StoreClientParts { node, local, change, call, .. } = &voters.parts;
        // Administration requests always pass the access rules, even on this node.
        let client = if ask.is_of_operators() { &**change } else { &**call };
        let (receiver, forward) = match via {
            Some(via) => {
                (via, Some(KvRequest::Forward { to: to.into(), ask: Box::new(ask.clone()) }))
            }
            None => (to, None),
        };
        let sent = forward.as_ref().unwrap_or(ask);
        if let Some(local) = local.as_ref().filter(|_| receiver == *node && !ask.is_of_operators())
        {
            let within = left.min(within + transfer_time(body_len(sent).unwrap_or(0)));
            return match tokio::time::timeout(within, Box::pin(local.answer_own(sent.clone())))
                .await
            {
                Ok(reply) => judged(reply, group),
                Err(_elapsed) => silent("no response in time".to_owned(), true),
            };
        }
        let queue = self.queue(sent).filter(|_| may_batch);
        let alone = queue.and_then(|(queue, _)| queue.begin_alone());
        if let Some((queue, level)) = queue.filter(|_| alone.is_none())
            && voters.can_use(Feature::KvBatches, to)
            && let Some(item) = batch_item(ask)
        {
            let sent = queue.send(BatchTarget { voter: to, group, level }, item);
            return match tokio::time::timeout(left, sent).await {
                // The voter has been replaced by one of an earlier release.
                Ok(Err(RequestClientError::Refused(_))) => KvAttemptResult::Repeat,
                Ok(result) => converted(result, ask, group),
                Err(_elapsed) => silent("no response in time".to_owned(), true),
            };
        }
        converted(Box::pin(wire::exchange(client, receiver, sent, within, left)).await, ask, group)
    }

    /// Returns the queue for a kind of request, with the consistency of its reads.
    const fn queue(&self, ask: &KvRequest) -> Option<(&Arc<BatchQueue>, Option<Consistency>)> {
        Some(match *ask {
            KvRequest::Apply(_) => (&self.writes, None),
            KvRequest::Get { level, .. } => match level {
                Consistency::Linearizable => (&self.linearizable_reads, Some(level)),
                Consistency::Lease => (&self.lease_reads, Some(level)),
                Consistency::Stale => (&self.stale_reads, Some(level)),
            },
            _ => return None,
        })
    }
}

/// Returns the key or the encoded command of a request that can be part of a batch.
fn batch_item(ask: &KvRequest) -> Option<Bytes> {
    match ask {
        KvRequest::Get { key, .. } => Some(key.clone()),
        KvRequest::Apply(apply) => apply.encode_for_batch(),
        _ => None,
    }
}

const fn silent(why: String, may_be_done: bool) -> KvAttemptResult {
    KvAttemptResult::Silent { why, may_be_done }
}

/// Converts the result of a call.
fn converted(result: CallResult, ask: &KvRequest, group: Option<MemberId>) -> KvAttemptResult {
    let again = |why| KvAttemptResult::Again { why, hint: None, may_be_done: false, wait: None };
    match result {
        Ok(reply) => judged(reply, group),
        Err(RequestClientError::NoAnswer(why)) => silent(why, true),
        Err(RequestClientError::Unreachable(why)) => silent(why, false),
        Err(RequestClientError::Forbidden(why)) => KvAttemptResult::Failed(Error::Forbidden(why)),
        // A voter of an earlier release cannot decode the request.
        Err(RequestClientError::Refused(why))
            if matches!(ask, KvRequest::Leases { .. }) && why.contains("unknown variant") =>
        {
            KvAttemptResult::Failed(Error::Unsupported("list leases".to_owned()))
        }
        Err(RequestClientError::Refused(why)) => again(why),
        Err(RequestClientError::NotServed(_)) => again(NO_MEMBER.to_owned()),
        Err(other) => silent(other.to_string(), true),
    }
}

/// Converts the response to a request that named a cluster.
fn judged(reply: KvResponse, asked: Option<MemberId>) -> KvAttemptResult {
    let declined = match reply {
        KvResponse::Declined(declined) => declined,
        KvResponse::Kept { group: Some(group), .. }
            if asked.is_some_and(|asked| asked != group) =>
        {
            return KvAttemptResult::Elsewhere(group);
        }
        KvResponse::Deferred => return KvAttemptResult::Repeat,
        reply => return KvAttemptResult::Answered(reply),
    };
    let again = |why, leader: Option<RawNodeId>, may_be_done, wait| {
        let hint = leader.and_then(|leader| leader.node().ok());
        KvAttemptResult::Again { why, hint, may_be_done, wait }
    };
    match declined {
        KvErrorResponse::NotLeader(leader) => {
            again("the voter is not the leader".to_owned(), leader, false, None)
        }
        KvErrorResponse::Unknown { why, leader } => again(why, leader, true, None),
        KvErrorResponse::Busy(why) => again(why, None, false, Some(BUSY_WAIT)),
        KvErrorResponse::TooOften { again_in_ms } => {
            let wait = Duration::from_millis(again_in_ms);
            again("the voter has received too many requests".to_owned(), None, false, Some(wait))
        }
        KvErrorResponse::Away(why) => again(why, None, false, None),
        KvErrorResponse::Refused(refusal) => KvAttemptResult::Failed(Error::Refused(refusal)),
        KvErrorResponse::Changing => KvAttemptResult::Failed(Error::Changing),
        KvErrorResponse::NoChange(why) => KvAttemptResult::Failed(Error::NoChange(why)),
        KvErrorResponse::OtherGroup(group) => KvAttemptResult::Elsewhere(group),
        KvErrorResponse::Forbidden(why) => KvAttemptResult::Failed(Error::Forbidden(why)),
    }
}
