//! Raft member, in one incarnation of its actor.

mod files;
mod membership;
mod scrub;

use std::collections::BTreeSet;
use std::fmt::{Debug, Display};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ::metrics::Counter;
use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_core::metrics::real;
use macula_core::network::{RequestClient, RequestHandler};
use macula_core::random::SeededRng;
use macula_platform_storage::media::FileStorage;
use openraft::error::RaftError;
use openraft::raft::ClientWriteResult;
use openraft::{CommittedLeaderId, Membership, Raft, ServerState, Snapshot};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;

use super::admission::RaftSenderFilter;
use super::bootstrap::{Beginning, RaftCounters};
use super::config::{Config, openraft_config};
use super::election::election_driver::{self, ElectionDriver};
use super::election::election_timer::ElectionTimer;
use super::election::leader_lease::minus_drift;
use super::election::read_index::ReadIndexBatch;
use super::election::step_down;
use super::error::{ConsensusStartError, ProposeError};
use super::log::LogStore;
use super::machine::{ReplicatedState, StateMachineStore, write_state};
use super::network::RaftPeerClientFactory;
use super::restored::{RestoreRisk, RestoredVoter, exchange};
use super::service::{RaftPortHandler, RaftServer};
use super::timer::{self, Timer};
use super::types::{Command, LogId, MemberId, SnapshotMeta, StoredMembership, Types, Vote};
use super::volume::{VolumeLimit, VolumeMonitor, VolumeState};
use super::{compaction, metrics};
use files::MemberFiles;
pub use membership::ClusterMembers;

/// Number of leases without progress of the disk, though writes wait for it, after which the member fails.
const DISK_TIMEOUT_LEASES: u32 = 20;

/// Delay before a snapshot that was not made is requested again.
const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Interval at which the metrics are updated.
const METRICS_INTERVAL: Duration = Duration::from_secs(1);

/// Dependencies of a member.
#[derive(Debug, Clone)]
pub struct ConsensusNodeParts {
    /// Storage of its files.
    pub medium: Arc<dyn FileStorage>,
    /// Node of the member.
    pub node: NodeId,
    /// Incarnation of its log, if that is new: a number that no earlier log of the node had.
    pub new_life: u64,
    /// Client for requests to other members.
    pub call: Arc<dyn RequestClient>,
    /// Seed of its random timeouts.
    pub seed: u64,
    /// Configuration.
    pub config: Config,
    /// Clock for its timeouts and leases.
    pub timer: Arc<dyn Timer>,
}

/// Running member. Ends when dropped.
#[derive(derive_more::Debug)]
#[debug("ConsensusNode {{ own: {:?}, .. }}", self.network.own)]
pub struct ConsensusNode<R> {
    pub(super) raft: Raft<Types>,
    pub(super) network: RaftPeerClientFactory,
    machine: StateMachineStore<R>,
    server: Arc<RaftServer>,
    pub(super) driver: Arc<ElectionDriver>,
    read_index: ReadIndexBatch,
    restored: RestoredVoter,
    volume: watch::Receiver<VolumeState>,
    storage: Arc<dyn FileStorage>,
    /// Target of a transfer of leadership. Proposals are refused meanwhile.
    pub(super) transfer_to: Mutex<Option<MemberId>>,
    /// Counter of the proposals that were applied.
    agreed: Counter,
    _tasks: JoinSet<()>,
}

impl<R: ReplicatedState> ConsensusNode<R> {
    /// Opens the files, and takes part in the cluster that they name.
    ///
    /// # Errors
    ///
    /// [`ConsensusStartError`].
    pub async fn start(parts: ConsensusNodeParts) -> Result<Self, ConsensusStartError> {
        Self::start_with_counters(parts, None).await
    }

    /// Starts the member. With the counters of its node, a single voter [skips](RaftCounters::resume_point)
    /// all numbers that it may have issued since its files were written.
    pub(super) async fn start_with_counters(
        parts: ConsensusNodeParts,
        counters: Option<RaftCounters>,
    ) -> Result<Self, ConsensusStartError> {
        let ConsensusNodeParts { medium: storage, new_life: incarnation, node, .. } = parts;
        let ConsensusNodeParts { call, seed, config, timer, .. } = parts;
        let failed = |error: &dyn Display| ConsensusStartError::Raft(error.to_string());

        let copy_detector = storage.copies();
        let folder = Arc::clone(&storage);
        let opened =
            macula_core::threads::spawn_blocking(move || files::open(&*folder, node, incarnation));
        let files: MemberFiles<R> = opened.await.map_err(|panic| failed(&panic))??;
        files.prepare(counters).await?;
        let MemberFiles { log, machine, generations, is_copy } = files;

        let own = log.member();
        let elections = config.elections;
        let network = RaftPeerClientFactory::new(
            log.clone(),
            generations,
            call,
            Arc::clone(&timer),
            elections.lease,
        );
        let settings = Arc::new(openraft_config(&config));
        let raft = Raft::new(own, settings, network.clone(), log.clone(), machine.clone());
        let raft = raft.await.map_err(|error| failed(&error))?;
        // The metrics name no members before openraft has started. A failure is reported later.
        drop(raft.with_raft_state(|_| ()).await);

        let membership = Arc::clone(&raft.server_metrics().borrow().membership_config);
        let restored = RestoredVoter::new(&network, &membership, copy_detector, is_copy);
        let elector = ElectionTimer::new(elections, own, SeededRng::from_seed(seed), timer.now());
        let driver = ElectionDriver::new(elector, timer);
        let server = Arc::new(RaftServer::new(
            raft.clone(),
            network.clone(),
            &machine,
            Arc::clone(&driver),
            RaftSenderFilter::new(raft.clone(), network.clone(), elections.ask_within),
            restored.clone(),
        ));

        let mut tasks = JoinSet::new();
        let volume = VolumeMonitor::spawn(&mut tasks, &raft, &log, &machine, Arc::clone(&storage));
        let compaction =
            compaction::run(raft.clone(), log.clone(), machine.clone(), volume.clone(), config);
        tasks.spawn(compaction);
        tasks.spawn(machine.snapshots().clone().reclaim_when_released());
        tasks.spawn(step_down::run(raft.clone(), network.clone()));
        tasks.spawn(report_metrics(raft.clone(), log, Arc::clone(&server)));
        tasks.spawn(election_driver::drive(
            Arc::clone(&driver),
            raft.clone(),
            network.clone(),
            restored.clone(),
            elections.ask_within,
        ));
        tasks.spawn(restored.clone().resume(raft.clone(), elections.ask_within));
        tasks.spawn(exchange::run(restored.clone(), raft.clone(), machine.applied()));

        Ok(Self {
            read_index: ReadIndexBatch::new(raft.clone(), Arc::clone(&network.acks)),
            raft,
            network,
            machine,
            server,
            driver,
            restored,
            volume,
            storage,
            transfer_to: Mutex::default(),
            agreed: ::metrics::counter!(metrics::PROPOSALS, "outcome" => "agreed"),
            _tasks: tasks,
        })
    }

    /// Returns the id of the member.
    #[must_use]
    pub const fn id(&self) -> MemberId {
        self.network.own
    }

    /// Returns the cluster of the member, named by the member that founded it; `None` if it is in none yet.
    #[must_use]
    pub fn group(&self) -> Option<MemberId> {
        self.network.log.group()
    }

    /// Assigns the member to this cluster, and to no other.
    pub(super) async fn set_cluster_id(&self, group: MemberId) -> Result<(), ProposeError> {
        self.network.log.set_cluster_id(group).await.map_err(ProposeError::failed)
    }

    /// Checks that this member does not transfer its leadership, and has not turned out to be a copy.
    fn check_leadership(&self) -> Result<(), ProposeError> {
        let leader = *self.transfer_to.lock();
        if leader.is_some() || !self.restored.may_follow() {
            return Err(ProposeError::NotLeader { leader });
        }
        Ok(())
    }

    /// Returns the clock of the member.
    #[must_use]
    pub fn timer(&self) -> &dyn Timer {
        &*self.network.timer
    }

    /// Waits until the state has all entries that were committed before this call.
    ///
    /// # Errors
    ///
    /// [`ProposeError::NotLeader`] unless a majority of the members has acknowledged this leader
    /// since the call, and during a transfer of leadership.
    pub async fn read_index(&self) -> Result<(), ProposeError> {
        // Voters with contact to this leader would not vote for the next one.
        self.check_leadership()?;
        if self.is_complete_alone() {
            return Ok(());
        }
        self.read_index.wait_for_round().await
    }

    /// Returns the state of this member. No entry is applied while the guard exists.
    pub fn state(&self) -> impl std::ops::Deref<Target = R> + '_ {
        self.machine.state()
    }

    /// Returns a receiver of the last index that is applied to the state.
    #[must_use]
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.machine.applied()
    }

    /// Makes a follower apply the entries that it has as soon as they are committed, also those that were not
    /// [awaited](ReplicatedState::is_awaited) when they came. Call it once the state knows of a new waiter.
    #[doc(hidden)]
    pub fn request_commit(&self) {
        self.server.request_commit();
    }

    /// Makes a snapshot of all that is applied now, and waits for it.
    ///
    /// # Errors
    ///
    /// [`ProposeError::Failed`] if it is not finished in time, or the member has ended.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the snapshot may still be made.
    pub async fn snapshot(&self, timeout: Duration) -> Result<(), ProposeError> {
        let until = timer::now() + timeout;
        let target = *self.applied().borrow();
        if self.snapshot_index().unwrap_or(0) >= target {
            return Ok(());
        }

        let mut metrics = self.raft.data_metrics();
        while timer::now() < until {
            // The request has no effect while another snapshot is being made.
            self.raft.trigger().snapshot().await.map_err(ProposeError::failed)?;
            let made = metrics.wait_for(|now| now.snapshot.map_or(0, |last| last.index) >= target);
            let retry_at = until.min(timer::now() + SNAPSHOT_RETRY_DELAY);
            if let Ok(made) = tokio::time::timeout_at(retry_at.into(), made).await {
                return made.map(drop).map_err(ProposeError::failed);
            }
        }
        Err(ProposeError::failed("the snapshot was not finished in time, and may still be made"))
    }

    /// Returns the index of the last entry in the last snapshot; none if there is none.
    #[must_use]
    pub fn snapshot_index(&self) -> Option<u64> {
        self.raft.data_metrics().borrow().snapshot.map(|last| last.index)
    }

    /// Returns the handler of requests from other members.
    #[must_use]
    pub fn serve(&self) -> Arc<dyn RequestHandler> {
        Arc::new(self.port_handler())
    }

    pub(super) fn port_handler(&self) -> RaftPortHandler {
        RaftPortHandler(Arc::clone(&self.server))
    }

    /// Sets the nodes that may add this member to their cluster without a proven right to vote.
    pub fn accept_leaders(&self, nodes: BTreeSet<NodeId>) {
        *self.server.admission.accepted_leaders.lock() = nodes;
    }

    /// Returns the leader, as far as this member knows. That may be outdated.
    #[must_use]
    pub fn leader(&self) -> Option<MemberId> {
        let leader = self.raft.server_metrics().borrow().current_leader;
        leader.filter(|leader| *leader != self.id() || self.may_lead(self.vote()))
    }

    /// Returns false if this leader has stepped down, or if its files have turned out to be a copy, which may lack
    /// committed entries.
    fn may_lead(&self, vote: Vote) -> bool {
        self.restored.may_follow() && !self.network.acks.lock().has_stepped_down(vote)
    }

    /// Returns true if this member leads, and a majority has responded within `max_age` and two round trips.
    fn is_acknowledged(&self, max_age: Duration) -> bool {
        // The first check spares the usual case the look-up of the members and their round trips.
        self.leads(max_age) || self.leads(max_age + self.network.round_trips(self.members().voters))
    }

    /// Returns true if this member leads, and a majority has acknowledged requests that were sent within `max_age`.
    #[must_use]
    pub fn leads(&self, max_age: Duration) -> bool {
        let now = self.now();
        self.quorum_contact_at(now).is_some_and(|contact_at| now < contact_at + max_age)
    }

    /// Returns the time until which no other member can lead, by this member's clock; none if that
    /// is not known.
    ///
    /// Clocks may differ by no more than [`DRIFT`](super::DRIFT). Data that was read from the state
    /// before that time is linearizable: the reader checks the clock afterwards.
    #[must_use]
    pub fn lease_until(&self) -> Option<Instant> {
        let contact_at = self.quorum_contact_at(self.now())?;
        let may_lease = self.network.acks.lock().may_lease(self.vote());
        may_lease.then(|| contact_at + minus_drift(self.network.lease))
    }

    /// Returns true if this member has contact with a leader, or leads and is acknowledged: its
    /// data is up to date.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        let has_contact = self.driver.elector().has_leader_contact(self.now());
        has_contact || self.is_acknowledged(self.network.lease)
    }

    /// Returns the leader that this member has contact with, or this member if it leads and is acknowledged.
    /// After a restart, [`leader`](Self::leader) can be one that no longer runs.
    #[must_use]
    pub fn leader_in_contact(&self) -> Option<MemberId> {
        let leader = self.leader()?;
        let has_contact = if leader == self.id() {
            self.is_acknowledged(self.network.lease)
        } else {
            let elector = self.driver.elector();
            // The start counts as a message of a leader, but is none.
            elector.heard_at().is_some() && elector.has_leader_contact(self.now())
        };
        has_contact.then_some(leader)
    }

    /// Returns true if the files of this member are a copy, and it may lack what it has promised.
    pub fn is_restoring(&self) -> bool {
        self.restored.is_incomplete()
    }

    /// Returns true if the files of this member are a copy from before other voters were added.
    pub fn predates_voters(&self) -> bool {
        self.is_restoring() && self.restored.predates_voters()
    }

    /// Returns the most urgent sign that a restored folder has cost acknowledged writes, or may do so.
    pub fn restore_risk(&self) -> Option<RestoreRisk> {
        self.restored.risk()
    }

    /// Returns true if this member has not caught up since its start, or has fallen behind since.
    pub fn is_behind(&self) -> bool {
        let lags = self.leader() != Some(self.id()) && self.server.is_behind();
        lags || !self.restored.is_start_reported()
    }

    /// Returns the percentage of the store that has arrived, while this member copies it from a leader.
    pub fn copy_percent(&self) -> Option<u64> {
        let percent = self.server.copy_percent()?;
        self.is_healthy().then_some(percent)
    }

    /// Returns the time that timeouts should add because this process has lately run late. Zero with enough CPU time.
    #[must_use]
    pub fn stall_allowance(&self) -> Duration {
        self.network.stall_allowance()
    }

    /// Returns the number of quorum rounds that reads have caused.
    #[must_use]
    pub fn read_rounds(&self) -> u64 {
        self.read_index.rounds()
    }

    /// Returns the time of this member's clock.
    #[must_use]
    pub fn now(&self) -> Instant {
        self.network.timer.now()
    }

    /// Returns the leader that this member follows, or itself, and the term.
    pub(super) fn vote(&self) -> Vote {
        self.raft.server_metrics().borrow().vote
    }

    /// Returns the current term. Each leadership of a member has another one.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.vote().leader_id().term
    }

    fn quorum_contact_at(&self, now: Instant) -> Option<Instant> {
        let (vote, membership) = {
            let metrics = self.raft.server_metrics();
            let metrics = metrics.borrow();
            if metrics.current_leader != Some(self.id()) || !self.may_lead(metrics.vote) {
                return None;
            }
            (metrics.vote, Arc::clone(&metrics.membership_config))
        };
        let groups = membership.membership().get_joint_config();
        self.network.acks.lock().quorum_contact_at(vote, self.id(), groups, now)
    }

    /// Returns a receiver that changes with the leader and with the members.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<impl Sized + use<R>> {
        self.raft.server_metrics()
    }

    /// Waits until the member has failed, and returns the reason. A stopped member counts as
    /// failed. So does one whose disk makes no progress for long: if it ends, another member leads
    /// sooner.
    pub async fn failed(&self) -> String {
        let timeout = self.network.lease * DISK_TIMEOUT_LEASES;
        tokio::select! {
            reason = self.ended() => reason,
            error = self.network.log.failed(timeout) => error.to_string(),
            reason = self.leads_with_full_disk() => reason,
        }
    }

    async fn ended(&self) -> String {
        // openraft closes all channels of metrics when it ends. The server metrics do not change with each entry.
        let mut changes = self.raft.server_metrics();
        while changes.changed().await.is_ok() {}
        let state = self.raft.metrics().borrow().running_state.clone();
        state.map_or_else(|error| error.to_string(), |()| "Raft has stopped".to_owned())
    }

    /// Gives the files of an earlier release's log the names of this release, which the earlier one does not read.
    ///
    /// # Errors
    ///
    /// [`ProposeError::Failed`]. A log can have files with both names.
    pub async fn rename_legacy_files(&self) -> Result<(), ProposeError> {
        let log = self.network.log.clone();
        let renamed = macula_core::threads::spawn_blocking(move || log.rename_legacy_files()).await;
        renamed.map_err(ProposeError::failed)?.map_err(ProposeError::failed)
    }

    /// Ends the member, and waits until it writes nothing more.
    pub async fn stop(&self) {
        // openraft may wait for a disk that is full.
        self.network.log.give_up();
        // After a panic openraft has ended, too.
        drop(self.raft.shutdown().await);
        self.network.generations.close().await;

        // Close the files even if other handles exist.
        let log = self.network.log.clone();
        let snapshots = self.machine.snapshots().clone();
        let closed = macula_core::threads::spawn_blocking(move || {
            log.close();
            snapshots.close();
        });
        drop(closed.await);
    }
}

/// Command that openraft has received, or the reason why it has not.
#[derive(Debug)]
pub struct Proposal {
    written: Result<oneshot::Receiver<ClientWriteResult<Types>>, ProposeError>,
    agreed: Counter,
}

impl Proposal {
    /// Waits until the command is applied. Returns its index, and its result.
    ///
    /// # Errors
    ///
    /// [`ProposeError`].
    pub async fn applied(self) -> Result<(u64, Bytes), ProposeError> {
        let written = async {
            let written =
                self.written?.await.map_err(|_closed| ProposeError::failed("Raft has stopped"))?;
            written.map_err(|error| ProposeError::of_write(RaftError::APIError(error)))
        };
        let written = written.await.inspect_err(count_failed_proposal)?;

        self.agreed.increment(1);
        Ok((written.log_id.index, written.data))
    }
}

fn count_failed_proposal(error: &ProposeError) {
    let outcome = match error {
        ProposeError::NotLeader { .. } => "not_leader",
        ProposeError::Membership(_) => "membership",
        ProposeError::Failed(_) => "failed",
    };
    ::metrics::counter!(metrics::PROPOSALS, "outcome" => outcome).increment(1);
}

/// Proposals of commands to a leader.
impl<R: ReplicatedState> ConsensusNode<R> {
    /// Commits a command, and applies it. Returns its index, and its result.
    ///
    /// # Errors
    ///
    /// [`ProposeError`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the command may still be committed.
    pub async fn propose(&self, command: Bytes) -> Result<(u64, Bytes), ProposeError> {
        self.submit(command).await.applied().await
    }

    /// Passes a command to openraft, and does not wait for it. So many commands share a write and a request.
    pub async fn submit(&self, command: Bytes) -> Proposal {
        let written = async {
            self.check_leadership()?;
            self.check_disk()?;
            self.raft.client_write_ff(Command(command)).await.map_err(ProposeError::failed)
        };
        Proposal { written: written.await, agreed: self.agreed.clone() }
    }

    /// Checks whether a proposal is possible now. This member must lead without a pending transfer,
    /// and a majority must have acknowledged it within `max_age`.
    ///
    /// # Errors
    ///
    /// [`ProposeError::NotLeader`]; [`ProposeError::Failed`] if its disk is full.
    pub fn may_propose(&self, max_age: Duration) -> Result<(), ProposeError> {
        self.check_disk()?;
        self.check_leadership()?;

        let leader = self.leader();
        if leader != Some(self.id()) {
            return Err(ProposeError::NotLeader { leader });
        }
        // A new leader has no acknowledgement yet.
        if !self.is_acknowledged(max_age) && self.network.acks.lock().has_acks(self.vote()) {
            return Err(ProposeError::NotLeader { leader: None });
        }
        Ok(())
    }
}

/// Start of a cluster by one member: a new one, or one with the data of a survivor.
impl<R: ReplicatedState> ConsensusNode<R> {
    /// Returns true if the member has been in a cluster, or is about to return to one.
    #[must_use]
    pub fn has_begun(&self) -> bool {
        self.network.log.last().is_some() || self.group().is_some()
    }

    /// Founds a cluster of this member alone, unless it has been in one or is about to return to one.
    ///
    /// # Errors
    ///
    /// [`ProposeError::Failed`].
    pub async fn found_at(&self, at: Beginning) -> Result<(), ProposeError> {
        if self.has_begun() {
            return Ok(());
        }
        self.set_cluster_id(self.id()).await?;
        self.begin(R::default(), 0, at).await
    }

    /// Returns the index and the term of the last entry; none if there is no entry.
    #[must_use]
    pub fn last_entry(&self) -> Option<(u64, u64)> {
        self.network.log.last().map(|last| (last.index, last.leader_id.term))
    }

    /// Returns the time since this member had contact with a leader, or was the leader; none if
    /// neither happened since its start.
    #[must_use]
    pub fn heard_ago(&self) -> Option<Duration> {
        let contact_at = self.driver.elector().heard_at();
        // A leader hears no other one, and steps down soon after it has lost its majority.
        let led_at = self.driver.elector().led_at(self.now());
        let contact_at = contact_at.max(self.quorum_contact_at(self.now()).or(led_at))?;
        Some(self.now().saturating_duration_since(contact_at))
    }

    /// Creates a cluster of this member alone, with all its data: its state, and each entry of its
    /// log, committed or not. Members of the earlier cluster are refused from then on.
    ///
    /// # Errors
    ///
    /// [`ProposeError::Failed`]. The call can be repeated.
    pub async fn recover(&self, at: Beginning, group: MemberId) -> Result<(), ProposeError> {
        self.check_disk()?;
        self.set_cluster_id(group).await?;
        let state = self.machine.state_with_uncommitted(&self.network.log).await;
        self.begin(state.map_err(ProposeError::failed)?, self.term() + 1, at).await?;
        self.restored.on_recovered();
        Ok(())
    }

    /// Installs a state as if from a leader of this term, and starts an election.
    async fn begin(&self, mut state: R, term: u64, at: Beginning) -> Result<(), ProposeError> {
        state.begin(at);
        let snapshots = self.machine.snapshots().clone();
        let reader = self.machine.snapshots().spawn(move || write_state(&state, &snapshots)).await;
        let reader = reader.map_err(ProposeError::failed)?.map_err(ProposeError::failed)?;

        // The default id belongs to no member, so no leader has this vote.
        let no_member = MemberId::default();
        let last = Some(LogId::new(CommittedLeaderId::new(term, no_member), at.index));
        let alone = Membership::new(vec![BTreeSet::from([self.id()])], ());
        let meta = SnapshotMeta {
            last_log_id: last,
            last_membership: StoredMembership::new(last, alone),
            snapshot_id: reader.id(),
        };

        let vote = Vote::new_committed(term, no_member);
        let snapshot = Box::new(reader);
        let taken = self.raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await;
        if taken.map_err(ProposeError::failed)?.vote != vote {
            return Err(ProposeError::failed("another leader was elected meanwhile; try again"));
        }

        self.raft.trigger().elect().await.map_err(ProposeError::failed)
    }
}

/// Behaviour while the disk is full: proposals return an error, and reads continue.
impl<R: ReplicatedState> ConsensusNode<R> {
    /// Returns the limits that the volume of this member sets.
    #[must_use]
    pub fn volume_limit(&self) -> VolumeLimit {
        self.volume.borrow().limit
    }

    /// Returns the reason why nothing can be written now, if the disk is full or the files are displaced.
    #[must_use]
    pub fn disk_full(&self) -> Option<String> {
        self.network.log.disk_full().map(|reason| reason.to_string())
    }

    /// Waits until the disk is full, and returns the reason why nothing can be written.
    pub async fn disk_filled(&self) -> String {
        self.network.log.disk_filled().await.to_string()
    }

    /// Returns an error if the disk is full. A proposal would wait for free space for an unknown
    /// time.
    fn check_disk(&self) -> Result<(), ProposeError> {
        self.disk_full().map_or(Ok(()), |reason| Err(ProposeError::Failed(reason)))
    }

    /// Returns true if the state has all acknowledged entries, although writes that wait for the
    /// disk block openraft. This member is then the only voter, leads, and has applied all entries
    /// on its disk.
    fn is_complete_alone(&self) -> bool {
        let log = &self.network.log;
        if log.disk_full().is_none() || self.leader() != Some(self.id()) {
            return false;
        }
        let members = self.members();
        let votes_alone = !members.is_changing && members.voters.iter().eq([&self.id()]);

        // The applied entries must include the first one of this leader's own term: an entry of an
        // earlier leader does not count.
        let term = self.raft.data_metrics().borrow().last_applied.map(|last| last.leader_id.term);
        let applied = *self.applied().borrow();
        votes_alone && term == Some(self.term()) && applied + 1 >= log.flushed_before()
    }

    /// Waits until this member leads with a full disk, although the others could elect a voter
    /// whose disk has free space.
    async fn leads_with_full_disk(&self) -> String {
        loop {
            let reason = self.disk_filled().await;
            let voters = self.members().voters.len();
            let others_are_majority = voters.saturating_sub(1) * 2 > voters;
            if self.leader() == Some(self.id()) && others_are_majority {
                return format!("{reason}; another voter should lead");
            }
            tokio::time::sleep(self.network.lease).await;
        }
    }
}

/// Updates the metrics of a member until it has ended.
async fn report_metrics(raft: Raft<Types>, log: LogStore, server: Arc<RaftServer>) {
    let all = raft.metrics();
    while all.has_changed().is_ok() {
        // Cloned, so that openraft is not held up.
        let now = all.borrow().clone();
        let voters = now.membership_config.membership().voter_ids().count();
        let index = |index: Option<u64>| real(index.unwrap_or(0));
        let gauges = [
            (metrics::TERM, real(now.current_term)),
            (metrics::LEADS, real((now.state == ServerState::Leader).into())),
            (metrics::HAS_LEADER, real(now.current_leader.is_some().into())),
            (metrics::VOTERS, real(voters as u64)),
            (metrics::LAST, index(now.last_log_index)),
            (metrics::COMMITTED, index(log.committed().map(|last| last.index))),
            (metrics::APPLIED, index(now.last_applied.map(|last| last.index))),
            (metrics::SNAPSHOT, index(now.snapshot.map(|last| last.index))),
            (metrics::COPIED, real(server.copy_percent().unwrap_or(100)) / 100.0),
        ];
        for (name, value) in gauges {
            ::metrics::gauge!(name).set(value);
        }
        tokio::time::sleep(METRICS_INTERVAL).await;
    }
}
