//! Supervised actor that runs a member, and the slot in which others find it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use macula_core::counters::Counters;
use macula_core::identity::NodeId;
use macula_core::network::{BoxedFuture, Caller, RequestHandler, RequestRefusal};
use macula_core::path::InvalidId;
use macula_core::supervision::{Backoff, LocalMessage, PlainActor, Shutdown, Worker, impl_actor};
use macula_platform_storage::media::{StoreError, archive};
use parking_lot::Mutex;
use ractor::{ActorProcessingErr, ActorRef};
use tokio::task::JoinSet;

use super::bootstrap::RaftCounters;
use super::error::{ConsensusStartError, ProposeError};
use super::machine::ReplicatedState;
use super::member::{ConsensusNode, ConsensusNodeParts};
use super::types::MemberId;
use super::{log, snapshots};

/// Time that a member has to close its files. All acknowledged data is on disk before, and a
/// hanging disk must not delay the end of the process.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Delay before a failed member is started again. Disk errors usually last for a while.
pub const BACKOFF: Backoff =
    Backoff::exponential(Duration::from_millis(100), Duration::from_secs(10));

/// Interval at which the last applied index is recorded.
const RECORD_INTERVAL: Duration = Duration::from_secs(60);

/// Slot with the current Raft member of this node. Clones share it.
#[derive(Debug, Clone)]
pub struct RaftSlot<R>(Arc<RaftSlotShared<R>>);

#[derive(Debug)]
struct RaftSlotShared<R> {
    status: ArcSwap<RaftNodeStatus<R>>,
    /// Request that the next incarnation of the actor sets the existing files aside.
    discard: Mutex<Option<DiscardReason>>,
    /// True once a member has run in this process.
    has_started: AtomicBool,
    has_founded_again: AtomicBool,
    counters: RaftCounters,
}

/// Reason why the files of a member are set aside.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiscardReason {
    /// The files are damaged, and the other voters have their content.
    Damaged(Rebuild),
    /// The cluster has no data, and another one is formed instead.
    Superseded {
        /// Incarnation of the new log.
        incarnation: u64,
    },
    /// No cluster needs the member, and its node is configured as a client. No other member starts.
    Retired,
}

/// State of a member.
#[derive(Debug)]
pub enum RaftNodeStatus<R> {
    /// Not running: it is being started, or has ended.
    Away,
    /// Running.
    Here(Arc<ConsensusNode<R>>),
    /// Damaged files. They are left as they are, and no data is served that might be wrong.
    Damaged(Arc<StoreError>),
}

impl<R> Default for RaftSlot<R> {
    fn default() -> Self {
        Self::new(RaftCounters::new(Counters::in_memory(), 0))
    }
}

impl<R> RaftSlot<R> {
    fn new(counters: RaftCounters) -> Self {
        Self(Arc::new(RaftSlotShared {
            status: ArcSwap::from_pointee(RaftNodeStatus::Away),
            discard: Mutex::default(),
            has_started: AtomicBool::new(false),
            has_founded_again: AtomicBool::new(false),
            counters,
        }))
    }

    /// Returns the counters of the numbers that the node's clusters have issued.
    pub fn counters(&self) -> &RaftCounters {
        &self.0.counters
    }

    /// Returns the current state of the member.
    #[must_use]
    pub fn status(&self) -> Arc<RaftNodeStatus<R>> {
        self.0.status.load_full()
    }

    /// Sets the member of this node.
    #[cfg(any(test, feature = "harness"))]
    pub fn put(&self, member: Option<Arc<ConsensusNode<R>>>) {
        self.0.status.store(Arc::new(member.map_or(RaftNodeStatus::Away, RaftNodeStatus::Here)));
    }

    /// Returns the member, if it runs.
    #[must_use]
    pub fn member(&self) -> Option<Arc<ConsensusNode<R>>> {
        match &*self.status() {
            RaftNodeStatus::Here(member) => Some(Arc::clone(member)),
            RaftNodeStatus::Away | RaftNodeStatus::Damaged(_) => None,
        }
    }

    /// Returns true if the member was retired, and the node is a client.
    pub fn is_retired(&self) -> bool {
        *self.0.discard.lock() == Some(DiscardReason::Retired)
    }

    /// Returns true if this process has founded a cluster, although the node has had a voter before.
    pub fn has_founded_again(&self) -> bool {
        self.0.has_founded_again.load(Ordering::Relaxed)
    }

    /// Founds a cluster of a member that has none, unless the node was stopped during a rebuild.
    ///
    /// # Errors
    ///
    /// [`ProposeError`].
    pub async fn found(&self, member: &ConsensusNode<R>) -> Result<(), ProposeError>
    where
        R: ReplicatedState,
    {
        let counters = self.counters().clone();
        if counters.is_rebuilding() {
            return Err(ProposeError::failed(
                "this node was stopped during the rebuild of its voter, and founds no other cluster: start the other voters; if the cluster is lost for good, remove `raft_rebuilding` from `counters.json`",
            ));
        }
        if counters.has_run() {
            self.0.has_founded_again.store(true, Ordering::Relaxed);
            tracing::warn!(
                "founding a new cluster, although this node has had a voter before: if its data should exist, stop the node, and check `consensus.folder` and its volume"
            );
        }

        let at = macula_core::threads::spawn_blocking(move || counters.founding()).await;
        member.found_at(at.map_err(ProposeError::failed)?).await
    }

    /// Stops the member, if it runs.
    async fn stop(&self)
    where
        R: ReplicatedState,
    {
        if let RaftNodeStatus::Here(member) = &*self.0.status.swap(Arc::new(RaftNodeStatus::Away)) {
            member.stop().await;
        }
    }
}

impl<R: ReplicatedState> RequestHandler for RaftSlot<R> {
    fn serve(&self, from: NodeId, encoded: Bytes) -> BoxedFuture<'static, Result<Bytes, String>> {
        let served = self.serve_caller(Caller::unrestricted(from), encoded);
        Box::pin(async move { served.await.map_err(|refusal| refusal.to_string()) })
    }

    fn serve_caller(
        &self,
        caller: Caller,
        encoded: Bytes,
    ) -> BoxedFuture<'static, Result<Bytes, RequestRefusal>> {
        let reason = match &*self.status() {
            RaftNodeStatus::Here(member) => {
                return member.port_handler().serve_caller(caller, encoded);
            }
            RaftNodeStatus::Away => "the member is restarting".to_owned(),
            RaftNodeStatus::Damaged(error) => error.to_string(),
        };
        Box::pin(async move { Err(RequestRefusal::Failed(reason)) })
    }

    fn serve_frame(&self, caller: Caller, frame: Bytes) -> BoxedFuture<'static, Option<Vec<u8>>> {
        match self.member() {
            Some(member) => member.port_handler().serve_frame(caller, frame),
            None => Box::pin(std::future::ready(None)),
        }
    }
}

/// Creates the worker that runs the member of this node, and the slot in which others find it. If `founds` is
/// true, a member without a cluster founds one.
///
/// # Errors
///
/// Never: the id is valid.
pub fn worker<R: ReplicatedState>(
    parts: ConsensusNodeParts,
    founds: bool,
    counters: RaftCounters,
) -> Result<(Worker<RaftRunner<R>>, RaftSlot<R>), InvalidId> {
    let slot = RaftSlot::new(counters);
    let runner = slot.clone();
    let make = move || (RaftRunner { slot: runner.clone(), founds }, parts.clone());
    let worker = Worker::new("raft", make)?.shutdown(Shutdown::Timeout(STOP_TIMEOUT));
    Ok((worker.backoff(BACKOFF), slot))
}

/// Actor that runs the member.
#[derive(Debug)]
pub struct RaftRunner<R> {
    slot: RaftSlot<R>,
    founds: bool,
}

/// Message to the actor.
#[derive(Debug)]
pub enum RaftMsg {
    /// Failure of the member.
    Failed(String),
    /// Request to restart as a new member, because the files are damaged and the other voters have their content.
    Rebuild(Rebuild),
    /// Request to set the files of a sound member aside.
    Discard(DiscardReason),
}

/// A member whose files are set aside, because they are damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rebuild {
    /// Cluster to which the member returns, named by the member that founded it. It founds no other.
    pub group: MemberId,
    /// Incarnation of the new log: later than that of any log that the node had.
    pub life: u64,
}

/// State of one incarnation of the actor.
#[derive(Debug)]
pub struct RaftRunnerState {
    _tasks: JoinSet<()>,
}

/// Records the last applied index from time to time, so that a later cluster of this node begins after it.
async fn record_applied<R: ReplicatedState>(member: Arc<ConsensusNode<R>>, counters: RaftCounters) {
    loop {
        let applied = *member.applied().borrow();
        let index = applied + member.state().index_offset();
        let counters = counters.clone();
        // If the index cannot be recorded now, a later attempt records it.
        drop(macula_core::threads::spawn_blocking(move || counters.reached(index)).await);
        tokio::time::sleep(RECORD_INTERVAL).await;
    }
}

impl<R: ReplicatedState> RaftRunner<R> {
    /// Sets the files of the member aside, and chooses the incarnation of its next log.
    fn discard(
        &self,
        parts: &mut ConsensusNodeParts,
        reason: DiscardReason,
    ) -> std::io::Result<()> {
        let (suffix, incarnation) = match reason {
            DiscardReason::Damaged(Rebuild { life: incarnation, .. }) => {
                self.slot.counters().rebuilds(true);
                ("damaged", incarnation)
            }
            DiscardReason::Superseded { incarnation } => ("unused", incarnation),
            DiscardReason::Retired => ("retired", parts.new_life),
        };

        // The snapshots go first. After an interruption, the log without them still counts as damaged.
        let logs = log::names(&*parts.medium)?;
        let names = std::iter::once(snapshots::FILE).chain(logs.iter().map(String::as_str));
        parts.new_life = incarnation;
        archive(&*parts.medium, names, &format!("{suffix}-{incarnation:x}"))
    }

    /// Returns the member to its cluster after a rebuild. Otherwise founds a cluster, if the member has none and
    /// is configured to.
    async fn join_cluster(
        &self,
        member: &ConsensusNode<R>,
        discarded: Option<DiscardReason>,
    ) -> Result<(), ActorProcessingErr> {
        if let Some(DiscardReason::Damaged(Rebuild { group, .. })) = discarded {
            member.set_cluster_id(group).await?;
        }

        let counters = self.slot.counters();
        if member.has_begun() {
            counters.rebuilds(false);
        } else if self.founds && !counters.is_rebuilding() {
            self.slot.found(member).await?;
        }
        Ok(())
    }
}

impl LocalMessage for RaftMsg {}

impl_actor!([R: ReplicatedState] RaftRunner<R>);

impl<R: ReplicatedState> PlainActor for RaftRunner<R> {
    type Msg = RaftMsg;
    type State = RaftRunnerState;
    type Arguments = ConsensusNodeParts;

    async fn pre_start(
        &self,
        myself: ActorRef<RaftMsg>,
        mut parts: ConsensusNodeParts,
    ) -> Result<RaftRunnerState, ActorProcessingErr> {
        // A killed actor could not stop its member, and two members would share the files.
        self.slot.stop().await;

        let mut tasks = JoinSet::new();
        let discarded = *self.slot.0.discard.lock();
        if let Some(reason) = discarded {
            self.discard(&mut parts, reason)?;
        }
        if self.slot.is_retired() {
            return Ok(RaftRunnerState { _tasks: tasks });
        }

        // Files are restored only between two processes.
        let is_first = !self.slot.0.has_started.load(Ordering::Relaxed);
        let counters = is_first.then(|| self.slot.counters().clone());
        let member = match ConsensusNode::<R>::start_with_counters(parts, counters).await {
            Ok(member) => Arc::new(member),
            Err(ConsensusStartError::Store(error)) if error.is_damage() => {
                tracing::error!(%error, "the voter of this node has damaged files, and does not run. No file was changed. If the other voters have a quorum, run `macula raft rebuild` on this node");
                self.slot.0.status.store(Arc::new(RaftNodeStatus::Damaged(Arc::new(error))));
                return Ok(RaftRunnerState { _tasks: tasks });
            }
            Err(ConsensusStartError::Store(error @ StoreError::Io { .. })) => {
                let reason = format!("{error}: a voter needs a writable folder (consensus.folder)");
                return Err(reason.into());
            }
            Err(error) => return Err(error.into()),
        };

        self.join_cluster(&member, discarded).await?;
        // The request is cleared only now, so that a start that has failed discards the files again.
        *self.slot.0.discard.lock() = None;
        self.slot.0.has_started.store(true, Ordering::Relaxed);

        let failing = Arc::clone(&member);
        tasks.spawn(async move {
            let reason = failing.failed().await;
            // The actor may have ended.
            drop(myself.cast(RaftMsg::Failed(reason)));
        });
        tasks.spawn(record_applied(Arc::clone(&member), self.slot.counters().clone()));

        self.slot.0.status.store(Arc::new(RaftNodeStatus::Here(member)));
        Ok(RaftRunnerState { _tasks: tasks })
    }

    async fn handle(
        &self,
        _myself: ActorRef<RaftMsg>,
        message: RaftMsg,
        _state: &mut RaftRunnerState,
    ) -> Result<(), ActorProcessingErr> {
        // Each error restarts the actor, and `pre_start` sets the files aside if that is requested.
        match message {
            RaftMsg::Failed(reason) => Err(format!("the member has failed: {reason}").into()),
            // A member that runs has no damage, so the request is outdated.
            RaftMsg::Rebuild(_) if self.slot.member().is_some() => Ok(()),
            RaftMsg::Rebuild(rebuild) => {
                *self.slot.0.discard.lock() = Some(DiscardReason::Damaged(rebuild));
                Err("the files are damaged: the member restarts with an empty log".into())
            }
            RaftMsg::Discard(reason) => {
                *self.slot.0.discard.lock() = Some(reason);
                Err("no cluster needs the files of the member: they are set aside".into())
            }
        }
    }

    async fn post_stop(
        &self,
        _myself: ActorRef<RaftMsg>,
        _state: &mut RaftRunnerState,
    ) -> Result<(), ActorProcessingErr> {
        self.slot.stop().await;
        Ok(())
    }
}
