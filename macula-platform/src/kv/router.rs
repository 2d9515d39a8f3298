//! Requests of a client: each is sent until a voter answers, or the time is over.
//!
//! The future of each request is allocated and copied, so its rare steps are boxed.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use macula_core::backoff::exponential_delay;
use macula_core::identity::NodeId;
use macula_core::network::RequestClientError;

use super::command::KvRejection;
use super::discovery::{
    FORMER_WITHIN, KvRequestTarget, PATIENCE, SEARCH_WITHIN, StoreClientParts, VoterDirectory,
};
use super::error::Error;
use super::voters::{NO_MEMBER, NoVoter, furthest, no_majority};
use super::wire::{self, KvErrorResponse, KvRequest, KvResponse, RawNodeId};
use crate::raft::types::MemberId;
use crate::raft::{timer, transfer_time};

/// Delay before a retry: the first one, and the longest.
const RETRY: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(200));

/// Sends the requests of a client to the voters.
#[derive(Debug)]
pub(super) struct VoterRouter {
    pub(super) voters: VoterDirectory,
    /// Timeout of a request to one voter.
    attempt: Duration,
    /// Lock of the search for another leader, which one request makes for all.
    looking: tokio::sync::Mutex<()>,
}

/// Response of a voter.
#[derive(Debug)]
pub(super) struct Answered {
    pub(super) reply: KvResponse,
    /// True if an earlier attempt may have been applied, too.
    pub(super) was_tried: bool,
    /// The cluster that has answered, as far as is known.
    pub(super) group: Option<MemberId>,
}

/// Request, encoded for the voters of one cluster.
#[derive(Debug, Clone)]
struct EncodedKvRequest {
    ask: KvRequest,
    encoded: Bytes,
    group: Option<MemberId>,
}

impl EncodedKvRequest {
    fn new(ask: &KvRequest, group: Option<MemberId>) -> Result<Self, Error> {
        let mut ask = ask.clone();
        if let Some(named) = ask.group() {
            *named = group;
        }
        let encoded = wire::write(&ask).map_err(Error::Encode)?;
        Ok(Self { ask, encoded, group })
    }
}

/// Reason why no voter has answered a request so far.
struct LastRefusal {
    why: String,
    /// Cluster that was used, and the only one that is found.
    other: Option<(MemberId, MemberId)>,
    /// True if the voters have no capacity for the request.
    is_overload: bool,
}

impl LastRefusal {
    const fn new(why: String) -> Self {
        Self { why, other: None, is_overload: false }
    }
}

/// Result of one attempt.
enum KvAttemptResult {
    Answered(KvResponse),
    /// Another voter may answer, or the same one later.
    Again {
        why: String,
        /// Node that may answer.
        hint: Option<NodeId>,
        may_be_done: bool,
        wait: Option<Duration>,
    },
    /// The voter is in another cluster than the request named, and has done nothing.
    Elsewhere(MemberId),
    Failed(Error),
}

impl VoterRouter {
    pub(super) fn new(parts: StoreClientParts, founder: Option<NodeId>, attempt: Duration) -> Self {
        let voters = VoterDirectory::new(parts, founder);
        Self { voters, attempt, looking: tokio::sync::Mutex::new(()) }
    }

    /// Sends a request until there is a response or the timeout has passed. `longer` extends the
    /// usual timeout of one voter. `used` is the cluster that was used before, if any.
    ///
    /// # Errors
    ///
    /// [`Error::NotDone`] if it is certain that no voter accepted the request, and
    /// [`Error::Unknown`] if it is not. Also [`Error::ClusterReplaced`], [`Error::OtherCluster`],
    /// and rejections by a voter.
    pub(super) fn ask<'a>(
        &'a self,
        ask: &'a KvRequest,
        target: KvRequestTarget,
        until: Instant,
        longer: Duration,
        used: Option<MemberId>,
    ) -> BoxFuture<'a, Result<Answered, Error>> {
        // Boxed, so that programs do not compile it again.
        Box::pin(self.exchange(ask, target, until, longer, used))
    }

    async fn exchange(
        &self,
        ask: &KvRequest,
        target: KvRequestTarget,
        until: Instant,
        longer: Duration,
        used: Option<MemberId>,
    ) -> Result<Answered, Error> {
        let voters = &self.voters;
        let used = used.or_else(|| voters.used()).filter(|_| ask.is_of_cluster());
        let (mut was_tried, mut tries) = (false, 0_u32);
        let mut last = LastRefusal::new("no time was left for a request".to_owned());
        let mut question = EncodedKvRequest::new(ask, voters.group())?;
        loop {
            voters.check_cluster(used, was_tried)?;
            let left = until.saturating_duration_since(timer::now());
            if left.is_zero() {
                return Err(Box::pin(self.timed_out((ask, target), last, was_tried)).await);
            }
            // A long request is not sent again while it is still in flight.
            let within = left.min(self.attempt + longer + transfer_time(question.encoded.len()));
            let search_within = within.max(left.min(SEARCH_WITHIN));
            let voter = match voters.next(target, search_within).await {
                Ok(voter) => voter,
                Err(none) => {
                    let why = none.to_string();
                    let other = match none {
                        NoVoter::Others { used, found } => Some((used, found)),
                        _ => last.other,
                    };
                    last = LastRefusal { other, ..LastRefusal::new(why) };
                    self.back_off(&mut tries, None, left).await;
                    continue;
                }
            };
            if question.group != voters.group() {
                question = EncodedKvRequest::new(ask, voters.group())?;
            }
            let tried = self.attempt_until_leader_changes(voter, target, &question, within).await;
            match self.checked(voter, tried, question.group).await {
                KvAttemptResult::Answered(reply) => {
                    if target == KvRequestTarget::Leader {
                        voters.note_leader(voter, question.group);
                    }
                    return Ok(Answered { reply, was_tried, group: question.group });
                }
                // The change in progress may be that of this client's earlier attempt.
                KvAttemptResult::Failed(Error::Changing) if was_tried => {
                    self.back_off(&mut tries, Some(RETRY.1), left).await;
                }
                // The voter did not apply the request, but an earlier one may have.
                KvAttemptResult::Failed(Error::Forbidden(why)) if was_tried => {
                    return Err(Error::Unknown(why));
                }
                KvAttemptResult::Failed(error) => return Err(error),
                KvAttemptResult::Elsewhere(found) => {
                    last.why = format!("{} is in cluster {found}", voter.short());
                    let noted = Box::pin(voters.note_other_cluster(voter, found));
                    drop(tokio::time::timeout(left, noted).await);
                    self.back_off(&mut tries, None, left).await;
                }
                KvAttemptResult::Again { why: reason, hint, may_be_done, wait } => {
                    last = LastRefusal::new(format!("{}: {reason}", voter.short()));
                    last.is_overload = wait.is_some();
                    was_tried |= may_be_done;
                    // An overloaded voter is asked again.
                    let has_next = wait.is_none() && voters.note_failure(voter, hint);
                    if has_next && tries <= 3 {
                        tries += 1;
                    } else {
                        self.back_off(&mut tries, wait, left).await;
                    }
                }
            }
        }
    }

    /// Returns the error after a timeout.
    async fn timed_out(
        &self,
        (ask, target): (&KvRequest, KvRequestTarget),
        LastRefusal { mut why, other, is_overload }: LastRefusal,
        may_be_done: bool,
    ) -> Error {
        if let Some((used, found)) = other {
            return Error::OtherCluster { used, found, may_be_done };
        }
        if is_overload && matches!(ask, KvRequest::Events { .. }) {
            return Error::Overloaded(why);
        }
        if target == KvRequestTarget::Leader {
            why = self.no_majority().await.unwrap_or(why);
        }
        if may_be_done { Error::Unknown(why) } else { Error::NotDone(why) }
    }

    /// Checks the cluster of a voter that does not know a lease or a revision. Voters of earlier
    /// releases ignore which cluster a request names.
    async fn checked(
        &self,
        voter: NodeId,
        tried: KvAttemptResult,
        asked: Option<MemberId>,
    ) -> KvAttemptResult {
        let is_unknown = matches!(
            tried,
            KvAttemptResult::Failed(Error::Refused(
                KvRejection::NoLease(_) | KvRejection::NoRevision { .. }
            ))
        );
        if !is_unknown || asked.is_none() {
            return tried;
        }
        let status = Box::pin(self.voters.status_of(voter, FORMER_WITHIN)).await;
        let group = status.and_then(|status| status.group);
        group.filter(|group| Some(*group) != asked).map_or(tried, KvAttemptResult::Elsewhere)
    }

    async fn back_off(&self, tries: &mut u32, wait: Option<Duration>, left: Duration) {
        *tries += 1;
        let wait = exponential_delay(RETRY.0, RETRY.1, *tries).max(wait.unwrap_or_default());
        // Half of it is random, so that clients do not come together.
        let micros = u64::try_from(wait.as_micros()).unwrap_or(u64::MAX);
        let wait = micros - micros / 2 + self.voters.random.lock().gen_range(micros / 2 + 1);
        tokio::time::sleep(Duration::from_micros(wait).min(left)).await;
    }

    /// Makes an attempt, which stops at a leader when a voter reports another one. Only one of all waiting
    /// requests asks the voters.
    async fn attempt_until_leader_changes(
        &self,
        voter: NodeId,
        target: KvRequestTarget,
        question: &EncodedKvRequest,
        within: Duration,
    ) -> KvAttemptResult {
        let other_leader = async {
            tokio::time::sleep(PATIENCE).await;
            let _guard = self.looking.lock().await;
            Box::pin(self.voters.other_leader(voter)).await
        };
        tokio::select! {
            biased;
            tried = self.attempt(voter, question, within) => tried,
            other = other_leader, if target == KvRequestTarget::Leader => KvAttemptResult::Again {
                why: "another voter leads".to_owned(),
                hint: Some(other),
                may_be_done: true,
                wait: None,
            },
        }
    }

    /// Returns a message if the voters that answer are no majority.
    async fn no_majority(&self) -> Option<String> {
        let answered = self.voters.answering().await;
        let voters = Some(&furthest(&answered)?.members.voters).filter(|all| !all.is_empty())?;
        let there = answered.iter().filter(|status| voters.contains(&status.member)).count();
        no_majority(there, voters.len())
    }

    async fn attempt(
        &self,
        to: NodeId,
        EncodedKvRequest { ask, encoded, group }: &EncodedKvRequest,
        within: Duration,
    ) -> KvAttemptResult {
        let StoreClientParts { node, local, change, call, .. } = &self.voters.parts;
        // Administration requests always pass the access rules, even on this node.
        let client = if ask.is_of_operators() { change } else { call };
        if let Some(local) = local.as_ref().filter(|_| to == *node && !ask.is_of_operators()) {
            let reply = Box::pin(local.answer_own(ask.clone()));
            return match tokio::time::timeout(within, reply).await {
                Ok(reply) => judged(reply, *group),
                Err(_elapsed) => again("no response in time", true),
            };
        }
        match client.call(to, encoded.clone(), within).await {
            Ok(answer) => match wire::read(&answer) {
                Ok(reply) => judged(reply, *group),
                Err(why) => again(&why, true),
            },
            Err(RequestClientError::NoAnswer(why)) => again(&why, true),
            Err(RequestClientError::Forbidden(why)) => {
                KvAttemptResult::Failed(Error::Forbidden(why))
            }
            // A voter of an earlier release cannot decode the request.
            Err(RequestClientError::Refused(why))
                if matches!(ask, KvRequest::Leases { .. }) && why.contains("unknown variant") =>
            {
                KvAttemptResult::Failed(Error::Unsupported("list leases".to_owned()))
            }
            Err(RequestClientError::Unreachable(why) | RequestClientError::Refused(why)) => {
                again(&why, false)
            }
            Err(RequestClientError::NotServed(_)) => again(NO_MEMBER, false),
            Err(other) => again(&other.to_string(), true),
        }
    }
}

fn again(why: &str, may_be_done: bool) -> KvAttemptResult {
    KvAttemptResult::Again { why: why.to_owned(), hint: None, may_be_done, wait: None }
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
        KvErrorResponse::Busy(why) => again(why, None, false, Some(RETRY.0)),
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
