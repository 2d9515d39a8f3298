//! Answers requests of clients, at a voter.

pub mod actor;
pub(crate) mod audit;
pub(super) mod availability;
mod batches;
mod forwarding;
mod gathering;
mod history;
pub mod lease_timers;
mod leases;
pub(crate) mod permissions;
mod proposer;
pub(super) mod purge;
mod quorum;
pub(super) mod reconfigure;
mod shares;
mod volumes;
mod watches;
mod writes;

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::audit::ChangeRecorder;
use macula_core::identity::NodeId;
use macula_core::network::{
    BoxedFuture, Caller, PartPath, RequestClient, RequestHandler, RequestRefusal,
};
use macula_core::rate_limit::{FullTablePolicy, PeerRateLimiter, TokenRate};
use macula_platform_raft::actor::{RaftNodeStatus, RaftSlot};
use macula_platform_raft::types::MemberId;
use macula_platform_raft::{ConsensusNode, timer};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinError;

use super::config::{Config, InvalidStoreConfig};
use super::limits::{PAGE_MAX, SESSIONS_MAX};
use super::metrics::KvRequestMetrics;
use super::state::{KvMember, State};
use super::validate::{self, event_len, item_len};
use super::wire::report::RETIRED;
use super::wire::{
    self, ClusterMemberStatus, Consistency, ForeignVoter, KvErrorResponse, KvRequest, KvResponse,
    LostVoter, VoterReport,
};
use super::{StoreSize, sliced};
use audit::{AuditedRequest, ChangeReporter, ResignationReader};
use leases::LeaseManager;
use proposer::EntryProposer;
use reconfigure::{ClusterChanger, SNAPSHOT_TIMEOUT};
use shares::{CapacityInUse, SharedCapacity};
use watches::{EventWait, events};

/// Maximum number of nodes with recent requests.
const NODES_MAX: usize = 10_000;

/// Interval at which the rate limits of nodes without recent requests are removed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// Rate limit of new sessions of one node: an eighth of all sessions at once. So a node that opens
/// sessions without end evicts no session that is in use.
const SESSION_RATE: TokenRate = TokenRate { per_s: 1, burst: 1_250 };
const _: () = assert!(SESSIONS_MAX == 8 * 1_250, "a node opens an eighth of all sessions");

/// Key-value service of this node's member. Clones share their state. The service survives restarts
/// of the member, and rejects requests while no member runs.
#[derive(derive_more::Debug, Clone)]
#[debug("StoreServer {{ group: {:?}, .. }}", self.0.slot)]
pub struct StoreServer(pub(super) Arc<Inner>);

pub(super) struct Inner {
    pub(super) slot: RaftSlot<State>,
    pub(super) node: NodeId,
    /// Client for the services of other nodes.
    pub(super) call: Arc<dyn RequestClient>,
    requests: SharedCapacity,
    /// Renewals of leases have their own capacity and rate, so that reads and writes cannot displace them.
    renewals: SharedCapacity,
    watches: SharedCapacity,
    in_flight_kib: SharedCapacity,
    /// Number of bytes that the writes under way add to the store. The quota limits them.
    growing_len: SharedCapacity,
    rates: Mutex<PeerRateLimiter<NodeId>>,
    renewal_rates: Mutex<PeerRateLimiter<NodeId>>,
    session_rates: Mutex<PeerRateLimiter<NodeId>>,
    pub(super) leases: LeaseManager,
    proposer: Arc<EntryProposer>,
    changer: ClusterChanger,
    reporter: ChangeReporter,
    /// Known voters of other clusters.
    pub(super) foreign_voters: Mutex<Vec<ForeignVoter>>,
    /// Members of the mesh, if the node knows them.
    pub(super) mesh_members: OnceLock<watch::Receiver<BTreeSet<NodeId>>>,
    intent: VoterIntent,
    size: OnceLock<StoreSize>,
    volumes: Mutex<volumes::MajorityBounds>,
    started_at: Instant,
    metrics: KvRequestMetrics,
}

impl StoreServer {
    /// Creates the service of a node's member. `call` is the client for the services of other nodes.
    ///
    /// # Errors
    ///
    /// [`InvalidStoreConfig`].
    pub fn new(
        config: &Config,
        slot: RaftSlot<State>,
        node: NodeId,
        call: Arc<dyn RequestClient>,
    ) -> Result<Self, InvalidStoreConfig> {
        config.check()?;
        Ok(Self(Arc::new(Inner {
            leases: LeaseManager::new(slot.counters().clone()),
            proposer: EntryProposer::new(),
            changer: ClusterChanger::new(Arc::clone(&call)),
            slot,
            node,
            call,
            requests: SharedCapacity::new("requests", config.requests_max),
            renewals: SharedCapacity::new("renewals of leases", config.requests_max),
            watches: SharedCapacity::new("watches", config.watches_max),
            in_flight_kib: SharedCapacity::new("bytes in flight", config.in_flight_kib_max),
            growing_len: SharedCapacity::new("added bytes", usize::MAX),
            rates: rate_limiter(TokenRate::per_second(config.asks_per_s_max)),
            renewal_rates: rate_limiter(TokenRate::per_second(config.asks_per_s_max)),
            session_rates: rate_limiter(SESSION_RATE),
            reporter: ChangeReporter::default(),
            foreign_voters: Mutex::default(),
            mesh_members: OnceLock::new(),
            intent: VoterIntent::default(),
            size: OnceLock::new(),
            volumes: Mutex::default(),
            started_at: timer::now(),
            metrics: KvRequestMetrics::default(),
        })))
    }

    /// Reports changes of the cluster and requested resignations to the audit of the node.
    pub(crate) fn report_to(&self, audit: Arc<dyn ChangeRecorder>, resignation: ResignationReader) {
        self.0.reporter.connect(audit, resignation);
    }

    /// Sets the quota and the size of the history. Only the first call has an effect.
    pub(crate) fn limit_size(&self, size: StoreSize) {
        self.0.size.get_or_init(|| size);
    }

    /// Returns the size of all keys and values above which this voter refuses writes as leader, in bytes.
    #[must_use]
    pub fn quota(&self) -> u64 {
        self.size().quota_kib << 10
    }

    fn size(&self) -> StoreSize {
        self.0.size.get().copied().unwrap_or_default()
    }

    /// Returns whether the member is in a cluster and its data is current.
    pub(super) fn is_healthy(&self) -> bool {
        let member = self.0.slot.member();
        member.is_some_and(|member| member.is_in_group() && member.is_healthy())
    }

    /// Returns the cluster of the member; `None` if it is in none, or does not run.
    pub(super) fn cluster(&self) -> Option<MemberId> {
        self.0.slot.member().and_then(|member| member.group())
    }

    /// Returns the number of waiting watches.
    pub(super) fn watches(&self) -> u64 {
        validate::size(self.0.watches.used())
    }

    /// Returns the status of the member, or `None` while it does not run.
    #[must_use]
    pub fn status(&self) -> Option<ClusterMemberStatus> {
        self.0.slot.member().map(|member| self.status_of(&member))
    }

    /// Returns the leader that the member has contact with. `None` if there is none, or the member does not run.
    #[must_use]
    pub fn leader(&self) -> Option<MemberId> {
        self.0.slot.member().and_then(|member| member.leader_in_contact())
    }

    /// Revokes expired leases while the member leads. Ends with the member.
    pub(super) async fn expire_leases(self, member: KvMember) {
        self.0.leases.run(member, &self.0.changer).await;
    }

    /// Answers a request of this node itself.
    pub(super) async fn respond_local(&self, request: &KvRequest) -> KvResponse {
        let caller = match self.0.call.own_rights() {
            Some(rights) => Caller::new(self.0.node, rights),
            None => Caller::unrestricted(self.0.node),
        };
        self.respond(&caller, request).await
    }

    /// Answers a request of this node itself, or of another one.
    pub(super) async fn respond(&self, caller: &Caller, request: &KvRequest) -> KvResponse {
        match self.0.reporter.change(request) {
            Some(change) => self.respond_audited(caller.clone(), request.clone(), change).await,
            None => self.respond_counted(caller, request).await,
        }
    }

    /// Answers a request in a task of its own, which reports the outcome even if the caller stops waiting.
    fn respond_audited(
        &self,
        caller: Caller,
        request: KvRequest,
        change: AuditedRequest,
    ) -> BoxedFuture<'static, KvResponse> {
        let service = self.clone();
        let task = tokio::spawn(async move {
            let response = Box::pin(service.respond_counted(&caller, &request)).await;
            service.0.reporter.report(caller.node(), change, &response);
            response
        });
        let ended = |error: JoinError| {
            KvResponse::Declined(KvErrorResponse::Unknown {
                reason: error.to_string(),
                leader: None,
            })
        };
        Box::pin(async move { task.await.unwrap_or_else(ended) })
    }

    async fn respond_counted(&self, caller: &Caller, request: &KvRequest) -> KvResponse {
        let began = timer::now();
        let response =
            self.admit_and_handle(caller, request).await.unwrap_or_else(KvResponse::Declined);

        let count = batches::count(request).unwrap_or(1);
        self.0.metrics.record(request, count, &response, timer::now() - began);
        response
    }

    /// Answers a request that another one contains.
    fn respond_boxed<'a>(
        &'a self,
        caller: &'a Caller,
        request: &'a KvRequest,
    ) -> BoxedFuture<'a, KvResponse> {
        Box::pin(self.respond(caller, request))
    }

    async fn admit_and_handle(
        &self,
        caller: &Caller,
        request: &KvRequest,
    ) -> Result<KvResponse, KvErrorResponse> {
        let from = caller.node();
        let count = batches::count(request)?;
        let is_renewal = request.is_renewal();
        if from != self.0.node {
            let rates = if is_renewal { &self.0.renewal_rates } else { &self.0.rates };
            let mut rates = rates.lock();
            // More requests than the burst are never admitted at once.
            let count = u32::try_from(count).ok().filter(|count| *count <= rates.rate().burst);
            let Some(count) = count else { return Ok(KvResponse::Deferred) };
            rates.take(timer::now(), from, count).map_err(rate_limited)?;
        }

        let member = self.running_member()?;

        permissions::check_keys(&member, caller, request)?;
        if let (Some(requested), Some(own)) = (request.cluster(), member.group())
            && requested != own
        {
            return Err(KvErrorResponse::OtherGroup(own));
        }
        if request.is_data_request()
            && let Some(reason) = self.awaited_voters(&member)
        {
            return Err(KvErrorResponse::Unavailable(reason));
        }

        // Watches wait for long, so they have a capacity of their own.
        if let KvRequest::Events { prefix, after, max, wait_ms, wants_progress, .. } = request {
            let capacity = self.0.watches.take(from, 1)?;
            let wait = EventWait::new(*wait_ms, *wants_progress);
            let found = Box::pin(events(&member, prefix, *after, *max, wait, &capacity)).await;

            // The rules may have changed during the wait.
            let votes = || permissions::votes(&member, from);
            permissions::check_read(caller, PartPath::Prefix(prefix), &votes)
                .map_err(KvErrorResponse::Forbidden)?;
            return found.map(KvResponse::Events);
        }

        let requests = if is_renewal { &self.0.renewals } else { &self.0.requests };
        let _capacity = requests.take(from, count)?;
        self.handle(&member, caller, request).await
    }

    fn running_member(&self) -> Result<KvMember, KvErrorResponse> {
        let reason = match &*self.0.slot.status() {
            RaftNodeStatus::Here(member) => return Ok(Arc::clone(member)),
            RaftNodeStatus::Away if self.0.slot.is_retired() => RETIRED.to_owned(),
            RaftNodeStatus::Away => "the member is not running".to_owned(),
            RaftNodeStatus::Damaged(error) => error.to_string(),
        };
        Err(KvErrorResponse::Unavailable(reason))
    }

    async fn handle(
        &self,
        member: &KvMember,
        caller: &Caller,
        request: &KvRequest,
    ) -> Result<KvResponse, KvErrorResponse> {
        match request {
            KvRequest::Apply(apply) => self.apply(member, caller, apply).await,
            KvRequest::Get { key, level, .. } => {
                read(member, *level, |state| read_key(state, key)).await
            }
            KvRequest::Range { from, to, max, is_reverse, level, .. } => {
                let max = usize::try_from(*max).unwrap_or(PAGE_MAX);
                let query = |state: &State| {
                    if *is_reverse {
                        KvResponse::ReversePage(state.range_rev(from, to.as_deref(), max))
                    } else {
                        KvResponse::Page(state.range(from, to.as_ref(), max))
                    }
                };
                read(member, *level, query).await
            }
            KvRequest::Leases { query, .. } => {
                let all = read(member, query.level, |state| state.lease_map().clone()).await?;
                Ok(self.0.leases.page(member, &all, *query))
            }
            KvRequest::KeepAlive(lease) => {
                permissions::check_lease(member, caller, *lease).await?;
                let ttl_ms = Box::pin(self.0.leases.keep_alive(member, *lease)).await?;
                Ok(KvResponse::Kept { ttl_ms, group: member.group() })
            }
            KvRequest::Writes { commands, .. } => {
                Box::pin(self.apply_all(member, caller, commands)).await.map(batches::response)
            }
            KvRequest::Reads { keys, level, .. } => {
                batches::read_all(member, caller, keys, *level).await.map(batches::response)
            }
            KvRequest::Forward { to, request } => {
                Box::pin(self.forward(member, caller, *to, request)).await
            }
            KvRequest::Forwarded(forwarded) => {
                self.respond_forwarded(member, caller, forwarded).await
            }
            KvRequest::Status => Ok(KvResponse::Status(Box::new(self.status_of(member)))),
            KvRequest::Report => Ok(KvResponse::Report(Box::new(self.report(member)))),
            KvRequest::Change(change) => {
                permissions::check_change(member, caller, Some(change))?;
                Box::pin(self.0.changer.change(member, change.clone(), self.report(member))).await
            }
            KvRequest::Snapshot => {
                permissions::check_change(member, caller, None)?;
                // After an error, the client must not retry: that would take as long.
                let made = Box::pin(member.snapshot(SNAPSHOT_TIMEOUT)).await;
                made.map_err(KvErrorResponse::incomplete)?;
                Ok(KvResponse::Changed)
            }
            KvRequest::Purge => {
                permissions::check_change(member, caller, None)?;
                Ok(KvResponse::Purged(Box::pin(self.purge_now(member)).await?))
            }
            // The caller handles watches.
            KvRequest::Events { .. } => {
                Err(KvErrorResponse::incomplete("unexpected request for events"))
            }
        }
    }

    /// Reserves capacity for `len` bytes to or from a node.
    fn reserve(&self, node: NodeId, len: usize) -> Result<CapacityInUse<'_>, KvErrorResponse> {
        self.0.in_flight_kib.take(node, len / 1024 + 1)
    }
}

/// Plans of a voter's node, which its log does not show.
#[derive(Debug, Default)]
struct VoterIntent {
    expected_voters: AtomicUsize,
    is_draining: AtomicBool,
    /// Number of the drains and stops that run.
    finishing: AtomicUsize,
    has_finished: AtomicBool,
}

/// Drain or stop that may still have results to store.
pub(crate) struct FinishingToken(StoreServer);

impl Drop for FinishingToken {
    fn drop(&mut self) {
        self.0.0.intent.finishing.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Status of the voter, as it reports it to other nodes.
impl StoreServer {
    /// Sets the number of voters that a cluster without data needs before it accepts requests.
    pub(crate) fn expect_voters(&self, count: usize) {
        self.0.intent.expected_voters.store(count, Ordering::Relaxed);
    }

    /// Sets the members of the mesh, whose changes may bring another cluster.
    pub(crate) fn watch_mesh(&self, members: &watch::Receiver<BTreeSet<NodeId>>) {
        self.0.mesh_members.get_or_init(|| members.clone());
    }

    /// Sets whether the node prepares for its stop, and returns the previous value.
    pub fn set_draining(&self, is_draining: bool) -> bool {
        self.0.intent.is_draining.swap(is_draining, Ordering::Relaxed)
    }

    /// Reports unfinished work until the token is dropped, or until [`Self::set_finished`].
    pub(crate) fn finishing_token(&self) -> FinishingToken {
        self.0.intent.finishing.fetch_add(1, Ordering::Relaxed);
        FinishingToken(self.clone())
    }

    /// Notes that the stopping node has nothing more to store.
    pub(crate) fn set_finished(&self) {
        self.0.intent.has_finished.store(true, Ordering::Relaxed);
    }

    fn is_finishing(&self) -> bool {
        let intent = &self.0.intent;
        intent.finishing.load(Ordering::Relaxed) > 0 && !intent.has_finished.load(Ordering::Relaxed)
    }

    /// Returns true if voters of another cluster were found in the realm.
    #[must_use]
    pub fn knows_other_cluster(&self) -> bool {
        !self.0.foreign_voters.lock().is_empty()
    }

    /// Returns a message if the member's cluster has no data, and lacks some of the expected voters.
    pub(crate) fn awaited_voters(&self, member: &ConsensusNode<State>) -> Option<String> {
        let expected = self.0.intent.expected_voters.load(Ordering::Relaxed);
        if expected <= 1 || !member.state().is_unused() || member.group().is_none() {
            return None;
        }
        let count = member.members().voters.len();
        (count < expected).then(|| format!("{count} of {expected} expected voters have joined"))
    }

    /// Returns the report of the member, or `None` while it does not run.
    pub(in crate::kv) fn own_report(&self) -> Option<VoterReport> {
        self.0.slot.member().map(|member| self.report(&member))
    }

    pub(crate) fn report(&self, member: &ConsensusNode<State>) -> VoterReport {
        let is_fit = !member.is_restoring() && !member.is_behind() && member.disk_full().is_none();
        VoterReport {
            status: self.status_of(member),
            is_current: is_fit && member.leader_in_contact().is_some(),
            is_draining: self.0.intent.is_draining.load(Ordering::Relaxed),
            expected_voters: self.0.intent.expected_voters.load(Ordering::Relaxed),
            is_forming: self.awaited_voters(member).is_some(),
            quota: Some(self.quota().min(self.volume_limit(member).len_max)),
            volume: member.volume_limit(),
            scrubbed: Some(member.scrubbed()),
            is_finishing: self.is_finishing(),
            is_legacy: false,
        }
    }

    fn status_of(&self, member: &ConsensusNode<State>) -> ClusterMemberStatus {
        let revision = member.state().revision();
        let (last_index, last_term) = member.last_entry().unzip();
        let lost = |(member, silent)| LostVoter { member, silent_ms: validate::millis(silent) };
        ClusterMemberStatus {
            member: member.id(),
            group: member.group(),
            strangers: self.0.foreign_voters.lock().clone(),
            leader: member.leader(),
            term: member.term(),
            members: member.members(),
            last_term,
            last_index,
            applied: *member.applied().borrow(),
            revision,
            snapshot: member.snapshot_index(),
            is_in_touch: member.is_healthy(),
            lost_voters: member.lost_voters().map(|voters| voters.into_iter().map(lost).collect()),
        }
    }
}

fn rate_limiter(rate: TokenRate) -> Mutex<PeerRateLimiter<NodeId>> {
    let limiter = PeerRateLimiter::new(rate, NODES_MAX, FullTablePolicy::Refuse);
    Mutex::new(limiter.with_sweep_interval(SWEEP_INTERVAL))
}

fn rate_limited(retry_after: Duration) -> KvErrorResponse {
    KvErrorResponse::RateLimited { retry_after_ms: validate::millis(retry_after).max(1) }
}

/// Reads the state with the requested consistency.
pub(super) async fn read<T>(
    member: &KvMember,
    level: Consistency,
    query: impl Fn(&State) -> T,
) -> Result<T, KvErrorResponse> {
    let query = || query(&member.state());
    match level {
        Consistency::Stale if member.is_in_group() => {
            // The reader is likely to return.
            watches::follow_next_change(member);
            return Ok(query());
        }
        Consistency::Stale => return Err(KvErrorResponse::NotLeader(None)),
        Consistency::Lease => {
            if let Some(until) = member.lease_until() {
                let seen = query();
                // If the process was suspended meanwhile, the data may be stale.
                if member.now() < until {
                    return Ok(seen);
                }
            }
        }
        Consistency::Linearizable => {}
    }

    // Without a valid leader lease, a read of that level is confirmed by a quorum too.
    member.read_index().await?;
    Ok(query())
}

/// Returns the response to the read of one key.
fn read_key(state: &State, key: &[u8]) -> KvResponse {
    KvResponse::Got { item: state.item(key), revision: state.revision() }
}

/// Returns the approximate size of a response, in bytes.
fn len_of(response: &KvResponse) -> usize {
    match response {
        KvResponse::Applied(bytes) => bytes.len(),
        KvResponse::Got { item, .. } => item.as_ref().map_or(0, |item| item.value.len()),
        KvResponse::Page(page) | KvResponse::ReversePage(page) => {
            page.items.iter().map(|(key, item)| item_len(key, Some(item))).sum()
        }
        KvResponse::Events(found) => found.events.iter().map(event_len).sum(),
        KvResponse::Leases { leases, .. } => {
            leases.iter().flat_map(|lease| &lease.keys).map(Bytes::len).sum()
        }
        KvResponse::Batch(responses) => responses.iter().map(len_of).sum(),
        KvResponse::Kept { .. }
        | KvResponse::Put(_)
        | KvResponse::Deferred
        | KvResponse::Status(_)
        | KvResponse::Report(_)
        | KvResponse::Changed
        | KvResponse::Purged(_)
        | KvResponse::Declined(_) => 0,
    }
}

impl RequestHandler for StoreServer {
    fn serve(&self, from: NodeId, encoded: Bytes) -> BoxedFuture<'static, Result<Bytes, String>> {
        let served = self.serve_caller(Caller::unrestricted(from), encoded);
        Box::pin(async move { served.await.map_err(|refusal| refusal.to_string()) })
    }

    fn serve_caller(
        &self,
        caller: Caller,
        encoded: Bytes,
    ) -> BoxedFuture<'static, Result<Bytes, RequestRefusal>> {
        let service = self.clone();
        Box::pin(async move {
            let request: KvRequest =
                sliced::within(&encoded, || wire::read(&encoded)).map_err(failed)?;
            drop(encoded);
            if request.is_admin() {
                // The access rules of this service do not cover membership changes.
                let reason = "membership changes have a service of their own".to_owned();
                return encode_response(&KvResponse::Declined(KvErrorResponse::incomplete(reason)));
            }

            let response = service.respond(&caller, &request).await;
            if matches!(response, KvResponse::Kept { .. }) {
                return encode_response(&response);
            }

            let declined = match service.reserve(caller.node(), len_of(&response)) {
                Ok(_capacity) => return encode_response(&response),
                // The command is applied, and a retry returns its result.
                Err(_full) if matches!(response, KvResponse::Applied(_) | KvResponse::Batch(_)) => {
                    let reason = "no capacity for the response".to_owned();
                    KvErrorResponse::Unknown { reason, leader: None }
                }
                Err(full) => full,
            };
            encode_response(&KvResponse::Declined(declined))
        })
    }
}

/// Encodes a response. A denial by access rules is an error of the request, which all releases know.
fn encode_response(response: &KvResponse) -> Result<Bytes, RequestRefusal> {
    match response {
        KvResponse::Declined(KvErrorResponse::Forbidden(reason)) => {
            Err(RequestRefusal::Forbidden(reason.clone()))
        }
        response => wire::write(response).map_err(failed),
    }
}

fn failed(reason: impl ToString) -> RequestRefusal {
    RequestRefusal::Failed(reason.to_string())
}

/// Service for cluster administration only.
#[derive(Debug, Clone)]
struct ClusterAdminServer(StoreServer);

impl StoreServer {
    /// Returns the service for cluster administration. Its separate name lets access rules
    /// distinguish administration from reads and writes.
    #[must_use]
    pub fn changes(&self) -> impl RequestHandler + use<> {
        ClusterAdminServer(self.clone())
    }
}

impl RequestHandler for ClusterAdminServer {
    fn serve(&self, from: NodeId, encoded: Bytes) -> BoxedFuture<'static, Result<Bytes, String>> {
        let served = self.serve_caller(Caller::unrestricted(from), encoded);
        Box::pin(async move { served.await.map_err(|refusal| refusal.to_string()) })
    }

    fn serve_caller(
        &self,
        caller: Caller,
        encoded: Bytes,
    ) -> BoxedFuture<'static, Result<Bytes, RequestRefusal>> {
        let Self(service) = self.clone();
        Box::pin(async move {
            let request: KvRequest = wire::read(&encoded).map_err(failed)?;
            if !request.is_admin() {
                return Err(failed("this service accepts only membership changes"));
            }
            encode_response(&service.respond(&caller, &request).await)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use macula_platform_storage::harness::node;

    use crate::kv::Error;
    use crate::kv::harness::World;

    #[tokio::test(start_paused = true)]
    async fn response_without_capacity_leaves_read_not_done_and_write_unknown() {
        let world = World::of(1, macula_platform_raft::Config::default()).await;
        let kv = world.client_at(9, false).timeout(Duration::from_millis(200));
        kv.put("a", vec![0; 64 << 10]).await.unwrap();
        let reserve = || world.services[&1].reserve(node(9), 16 << 10).ok();
        let mut held: Vec<_> = std::iter::from_fn(reserve).collect();
        drop(held.pop());
        assert!(matches!(kv.get("a").await, Err(Error::NotDone(_))));
        assert!(matches!(kv.delete("a").await, Err(Error::Unknown(_))));
        assert_eq!(kv.get("a").await, Ok(None));
    }

    #[tokio::test(start_paused = true)]
    async fn voter_without_capacity_renews_leases() {
        let world = World::of(1, macula_platform_raft::Config::default()).await;
        let kv = world.client_at(9, false).timeout(Duration::from_millis(200));
        let lease = kv.grant(Duration::from_secs(5)).await.unwrap().lease;

        let server = &world.services[&1].0;
        let _held = [&server.requests, &server.in_flight_kib].map(|capacity| {
            std::iter::from_fn(|| capacity.take(node(9), 1).ok()).collect::<Vec<_>>()
        });
        kv.keep_alive(lease).await.unwrap();
        assert!(matches!(kv.get("a").await, Err(Error::NotDone(_))));
    }
}
