//! Requests of a client: each is sent until a voter answers, or the time is over.
//!
//! The future of each request is allocated and copied, so its rare steps are boxed.

use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use macula_core::backoff::exponential_delay;
use macula_core::features::Feature;
use macula_core::identity::NodeId;
use macula_platform_raft::timer;
use macula_platform_raft::types::MemberId;

use super::attempt::{KvAttempt, KvAttemptResult};
use super::discovery::{
    KvRequestTarget, PROBE_TIMEOUT, SEARCH_TIMEOUT, STATUS_TIMEOUT, StoreClientParts,
    VoterDirectory,
};
use super::error::Error;
use super::forwarder::Forwarder;
use crate::kv::command::KvRejection;
use crate::kv::voters::{NoVoter, most_advanced, no_majority};
use crate::kv::wire::{KvRequest, KvResponse};

/// Delay before the first retry.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Maximum delay before a retry.
const RETRY_DELAY_MAX: Duration = Duration::from_millis(200);

/// Number of earlier failures of a request up to which the next voter is asked without a delay.
const PROMPT_FAILURES_MAX: u32 = 3;

/// Sends the requests of a client to the voters.
#[derive(Debug)]
pub(in crate::kv) struct VoterRouter {
    pub(super) voters: VoterDirectory,
    /// Timeout of a request to one voter.
    attempt: Duration,
    /// Lock of the search for another leader, which one request makes for all.
    search_lock: tokio::sync::Mutex<()>,
    forwarder: Forwarder,
}

/// Response of a voter.
#[derive(Debug)]
pub(in crate::kv) struct Answered {
    pub(in crate::kv) reply: KvResponse,
    /// True if an earlier attempt may have been applied, too.
    pub(super) was_tried: bool,
    /// The cluster that has answered, as far as is known.
    pub(in crate::kv) cluster: Option<MemberId>,
}

/// Recipient of an attempt.
#[derive(Debug, Clone, Copy)]
pub(super) struct KvRoute {
    pub(super) to: NodeId,
    /// Voter that forwards the request.
    via: Option<NodeId>,
    pub(super) cluster: Option<MemberId>,
}

/// Reason why no voter has answered a request so far.
#[derive(Default)]
struct LastRefusal {
    reason: String,
    /// Cluster that was used, and the only one that is found.
    other: Option<(MemberId, MemberId)>,
    /// True if the voters have no capacity for the request.
    is_overload: bool,
}

/// State of a request between its attempts.
#[derive(Default)]
struct PendingKvRequest {
    last: LastRefusal,
    /// True if an attempt may have been applied.
    was_tried: bool,
    /// Number of failed attempts.
    attempts: u32,
    /// Number of waits between them. An attempt that follows a hint at once does not lengthen the next wait.
    waits: u32,
    /// Voter that has not responded to an attempt.
    silent: Option<NodeId>,
    /// Cluster on which the request relies.
    used: Option<MemberId>,
    /// True if the caller has not used any cluster yet.
    is_new_user: bool,
}

impl VoterRouter {
    pub(in crate::kv) fn new(
        parts: StoreClientParts,
        founder: Option<NodeId>,
        attempt: Duration,
    ) -> Self {
        Self {
            voters: VoterDirectory::new(parts, founder),
            attempt,
            search_lock: tokio::sync::Mutex::new(()),
            forwarder: Forwarder::default(),
        }
    }

    /// Sends a request until there is a response or the timeout has passed. `extra_timeout` extends the
    /// usual timeout of one voter. `used` is the cluster that was used before, if any. Each attempt names its cluster in the request.
    ///
    /// # Errors
    ///
    /// [`Error::NotDone`] if it is certain that no voter accepted the request, and
    /// [`Error::Unknown`] if it is not. Also [`Error::ClusterReplaced`], [`Error::OtherCluster`],
    /// and rejections by a voter.
    pub(super) fn send<'a>(
        &'a self,
        request: &'a mut KvRequest,
        target: KvRequestTarget,
        until: Instant,
        extra_timeout: Duration,
        used: Option<MemberId>,
    ) -> BoxFuture<'a, Result<Answered, Error>> {
        let is_new_user = used.is_none();
        let used = if request.is_data_request() {
            used.or_else(|| self.voters.used_cluster())
        } else {
            None
        };
        let pending = PendingKvRequest { used, is_new_user, ..PendingKvRequest::default() };
        // Boxed, so that programs do not compile it again.
        Box::pin(self.exchange(request, target, until, extra_timeout, pending))
    }

    /// Continues as [`send`](Self::send) with a request whose first attempt has failed in a batch.
    pub(super) async fn retry(
        &self,
        request: &mut KvRequest,
        target: KvRequestTarget,
        until: Instant,
        route: KvRoute,
        failed: KvAttemptResult,
    ) -> Result<Answered, Error> {
        let mut pending = PendingKvRequest { used: route.cluster, ..PendingKvRequest::default() };
        Box::pin(self.after_failure(route, failed, &mut pending, until)).await?;
        self.exchange(request, target, until, Duration::ZERO, pending).await
    }

    /// Returns the recipient of a batch, if a known voter takes batches and is reached directly.
    pub(super) fn batch_route(&self, target: KvRequestTarget) -> Option<KvRoute> {
        let voters = &self.voters;
        let to = self.voters.next_known(target)?;
        let is_direct =
            target != KvRequestTarget::Leader || self.forwarder.to(to, voters).is_none();
        if !is_direct || !voters.can_use(Feature::KvBatches, to) {
            return None;
        }
        Some(KvRoute { to, via: None, cluster: voters.cluster() })
    }

    /// Makes the only attempt of a batch.
    pub(super) async fn send_batch(
        &self,
        request: &KvRequest,
        target: KvRequestTarget,
        route: KvRoute,
    ) -> KvAttemptResult {
        let KvRoute { to, via, cluster } = route;
        let attempt = KvAttempt {
            request,
            cluster,
            to,
            via,
            is_first: true,
            timeout: self.attempt,
            left: Duration::MAX,
        };
        let result = self.attempt_or_reroute(attempt, target).await;
        if target == KvRequestTarget::Leader && matches!(result, KvAttemptResult::Answered(_)) {
            self.voters.on_leader_response(to, cluster);
        }
        result
    }

    async fn exchange(
        &self,
        request: &mut KvRequest,
        target: KvRequestTarget,
        until: Instant,
        extra_timeout: Duration,
        mut pending: PendingKvRequest,
    ) -> Result<Answered, Error> {
        let voters = &self.voters;
        let used = pending.used;
        let is_new_user = pending.is_new_user;
        loop {
            voters.check_cluster(used, pending.was_tried)?;
            let left = until.saturating_duration_since(timer::now());
            if left.is_zero() {
                return Err(Box::pin(self.timeout_error(request, target, pending)).await);
            }

            let timeout = left.min(self.attempt + extra_timeout);
            // A client without known voters has none to fall back on, so its search gets more time.
            let search =
                if voters.cluster().is_some() { SEARCH_TIMEOUT } else { SEARCH_TIMEOUT * 2 };
            let is_new_renewal = request.is_renewal() && pending.attempts == 0;
            let preferred = if is_new_renewal { voters.first_for_renewal() } else { None };
            let next = match preferred {
                Some(voter) => Ok(voter),
                None => voters.next(target, timeout.max(left.min(search))).await,
            };
            let to = match next {
                Ok(voter) => voter,
                Err(none) => {
                    let reason = none.to_string();
                    let other = match none {
                        NoVoter::Others { used, found } => Some((used, found)),
                        _ => pending.last.other,
                    };
                    pending.last = LastRefusal { reason, other, is_overload: false };
                    self.back_off(&mut pending, None, left).await;
                    continue;
                }
            };

            // The search may have changed to another cluster. A new user relies on the earlier one only after an attempt.
            let relied_on = if is_new_user && !pending.was_tried { None } else { used };
            let cluster = voters.check_cluster(relied_on, pending.was_tried)?;
            request.set_cluster(cluster);

            let may_forward = target == KvRequestTarget::Leader && request.can_be_forwarded();
            let via = if may_forward { self.forwarder.to(to, voters) } else { None };
            let attempt = KvAttempt {
                request,
                cluster,
                to,
                via,
                is_first: pending.attempts == 0,
                timeout,
                left,
            };
            match self.attempt_or_reroute(attempt, target).await {
                KvAttemptResult::Answered(reply) => {
                    if target == KvRequestTarget::Leader {
                        voters.on_leader_response(to, cluster);
                    }
                    return Ok(Answered { reply, was_tried: pending.was_tried, cluster });
                }
                failed => {
                    let route = KvRoute { to, via, cluster };
                    Box::pin(self.after_failure(route, failed, &mut pending, until)).await?;
                }
            }
        }
    }

    /// Prepares the next attempt of a request, or returns its error.
    async fn after_failure(
        &self,
        KvRoute { to, via, cluster }: KvRoute,
        failed: KvAttemptResult,
        pending: &mut PendingKvRequest,
        until: Instant,
    ) -> Result<(), Error> {
        let voters = &self.voters;
        let was_tried = pending.was_tried;
        let failed = self.verify_cluster(to, failed, cluster).await;
        let left = until.saturating_duration_since(timer::now());

        let (reason, hint, may_have_run, wait) = match failed {
            KvAttemptResult::Answered(_) | KvAttemptResult::Repeat => {
                pending.was_tried = true;
                pending.attempts += 1;
                return Ok(());
            }
            // The change in progress may be that of this client's earlier attempt.
            KvAttemptResult::Failed(Error::Changing) if was_tried => {
                self.back_off(pending, Some(RETRY_DELAY_MAX), left).await;
                return Ok(());
            }
            // The voter did not apply the request, but an earlier attempt may have been applied.
            KvAttemptResult::Failed(
                error @ (Error::Forbidden(_) | Error::Refused(KvRejection::Full { .. })),
            ) if was_tried => return Err(Error::Unknown(error.to_string())),
            KvAttemptResult::Failed(Error::ChangeRefused(reason)) if was_tried => {
                return Err(Error::NoChange(reason));
            }
            KvAttemptResult::Failed(error) => return Err(error),
            KvAttemptResult::WrongCluster(found) => {
                pending.last.reason = format!("{} is in cluster {found}", to.short());
                drop(tokio::time::timeout(left, voters.on_other_cluster(to, found)).await);
                self.back_off(pending, None, left).await;
                return Ok(());
            }
            KvAttemptResult::Silent { reason, may_have_run } => {
                pending.silent = Some(via.unwrap_or(to));
                (reason, None, may_have_run, None)
            }
            KvAttemptResult::Retry { reason, hint, may_have_run, wait } => {
                // This voter follows a leader that has not responded to this node, so it may be able to forward.
                if let Some(leader) = hint
                    && !may_have_run
                    && pending.silent == Some(leader)
                {
                    self.forwarder.set(leader, to, voters);
                }
                (reason, hint, may_have_run, wait)
            }
        };

        let reason = format!("{}: {reason}", to.short());
        let is_overload = wait.is_some();
        pending.last = LastRefusal { reason, other: None, is_overload };
        pending.was_tried |= may_have_run;

        // An overloaded voter is asked again, by the same route.
        if is_overload {
            self.back_off(pending, wait, left).await;
            return Ok(());
        }

        if let Some(via) = via {
            self.forwarder.clear(via);
        }
        let has_next = voters.on_failure(to, hint);
        if has_next && pending.attempts <= PROMPT_FAILURES_MAX {
            pending.attempts += 1;
        } else {
            self.back_off(pending, None, left).await;
        }
        Ok(())
    }

    /// Returns the error after a timeout.
    async fn timeout_error(
        &self,
        request: &KvRequest,
        target: KvRequestTarget,
        pending: PendingKvRequest,
    ) -> Error {
        let LastRefusal { mut reason, other, is_overload } = pending.last;
        let may_have_run = pending.was_tried;
        if reason.is_empty() {
            "no time was left for a request".clone_into(&mut reason);
        }

        if let Some((used, found)) = other {
            return Error::OtherCluster { used, found, may_be_done: may_have_run };
        }
        if is_overload && matches!(request, KvRequest::Events { .. }) {
            return Error::Overloaded(reason);
        }
        if target == KvRequestTarget::Leader {
            reason = self.no_majority().await.unwrap_or(reason);
        }
        if may_have_run { Error::Unknown(reason) } else { Error::NotDone(reason) }
    }

    /// Checks the cluster of a voter that does not know a lease or a revision. Voters of earlier
    /// releases ignore which cluster a request names.
    async fn verify_cluster(
        &self,
        voter: NodeId,
        result: KvAttemptResult,
        requested: Option<MemberId>,
    ) -> KvAttemptResult {
        let is_unknown = matches!(
            result,
            KvAttemptResult::Failed(Error::Refused(
                KvRejection::NoLease(_) | KvRejection::NoRevision { .. }
            ))
        );
        if !is_unknown || requested.is_none() {
            return result;
        }

        let status = Box::pin(self.voters.status_of(voter, STATUS_TIMEOUT)).await;
        match status.and_then(|status| status.group) {
            Some(cluster) if Some(cluster) != requested => KvAttemptResult::WrongCluster(cluster),
            _ => result,
        }
    }

    async fn back_off(
        &self,
        pending: &mut PendingKvRequest,
        wait: Option<Duration>,
        left: Duration,
    ) {
        pending.attempts += 1;
        pending.waits += 1;
        let wait = exponential_delay(RETRY_DELAY, RETRY_DELAY_MAX, pending.waits)
            .max(wait.unwrap_or_default());
        // Half of it is random, so that clients do not come together.
        let micros = u64::try_from(wait.as_micros()).unwrap_or(u64::MAX);
        let wait = micros - micros / 2 + self.voters.random.lock().gen_range(micros / 2 + 1);
        tokio::time::sleep(Duration::from_micros(wait).min(left)).await;
    }

    /// Makes an attempt. Most attempts end within the first wait, and need no other timer.
    async fn attempt_or_reroute(
        &self,
        attempt: KvAttempt<'_>,
        target: KvRequestTarget,
    ) -> KvAttemptResult {
        let first_wait = PROBE_TIMEOUT.min(attempt.timeout);
        let interrupted = async {
            tokio::time::sleep(first_wait).await;
            Box::pin(self.interruption(attempt, target, first_wait)).await
        };

        tokio::select! {
            biased;
            result = attempt.send(&self.voters.parts) => result,
            result = interrupted => result,
        }
    }

    /// Completes when an attempt that has already `waited` for some time is to be given up.
    async fn interruption(
        &self,
        attempt: KvAttempt<'_>,
        target: KvRequestTarget,
        waited: Duration,
    ) -> KvAttemptResult {
        let overdue = async {
            match attempt.local_timeout(&self.voters.parts) {
                Some(timeout) => tokio::time::sleep(timeout.saturating_sub(waited)).await,
                None => std::future::pending().await,
            }
        };
        let probed = async {
            if waited < PROBE_TIMEOUT {
                tokio::time::sleep(PROBE_TIMEOUT - waited).await;
            }
            match (target, attempt.request) {
                (KvRequestTarget::Leader, _) => self.reroute(attempt).await,
                (_, KvRequest::Events { .. }) => self.detect_silence(attempt).await,
                _ => std::future::pending().await,
            }
        };

        tokio::select! {
            biased;
            () = overdue => KvAttemptResult::late(),
            result = probed => result,
        }
    }

    /// Completes when a voter reports another leader than that of an attempt, or when there is a better route. Only one of
    /// all waiting requests searches for these.
    async fn reroute(&self, KvAttempt { request, to, via, .. }: KvAttempt<'_>) -> KvAttemptResult {
        let _guard = self.search_lock.lock().await;
        let has_routes = request.can_be_forwarded() || request.is_batch();
        tokio::select! {
            biased;
            other = self.voters.other_leader(to) => KvAttemptResult::Retry {
                reason: "another voter leads".to_owned(),
                hint: Some(other),
                may_have_run: true,
                wait: None,
            },
            () = self.forwarder.better_route(to, via, &self.voters), if has_routes => KvAttemptResult::Repeat,
        }
    }

    /// Completes when the voter of a long request for events turns out to be silent.
    ///
    /// The voter is asked only while there are signs of a fault, so that an idle watch causes no further traffic.
    async fn detect_silence(
        &self,
        KvAttempt { to, is_first, .. }: KvAttempt<'_>,
    ) -> KvAttemptResult {
        let voters = &self.voters;
        if to == voters.parts.node {
            return std::future::pending().await;
        }

        loop {
            // A node with a voter asks another one only if its own has lost the leader.
            let is_suspect = voters.parts.local.is_some() || !is_first || !voters.is_next(to);
            if is_suspect && voters.status_of(to, STATUS_TIMEOUT).await.is_none() {
                return KvAttemptResult::Silent {
                    reason: "no response".to_owned(),
                    may_have_run: false,
                };
            }
            tokio::time::sleep(STATUS_TIMEOUT).await;
        }
    }

    /// Returns a message if the voters that answer are no majority.
    async fn no_majority(&self) -> Option<String> {
        let statuses = self.voters.responding().await;
        let voters = &most_advanced(&statuses)?.members.voters;
        if voters.is_empty() {
            return None;
        }
        let responding = statuses.iter().filter(|status| voters.contains(&status.member)).count();
        no_majority(responding, voters.len())
    }
}
