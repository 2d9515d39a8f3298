//! State that the parts of entities on one node share.
//!
//! This folder has the state, and calls none of the parts that use it. `service`, `client`, `operator`, `labels` and `actor` each
//! work on an [`EntityRuntime`].

pub(crate) mod batch;
pub(crate) mod condition;
pub(crate) mod followed;
mod keeper_list;
pub(crate) mod missed;
pub(crate) mod pacers;
pub(crate) mod session;

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::driver::InputQueue;
use macula_core::identity::NodeId;
use macula_core::network::{CallerRights, RequestClient};
use macula_core::path::Path;
use macula_core::stopping::DrainSignal;
use macula_platform_store::kv::limits::HOSTED_ROWS;
use macula_platform_store::kv::{self, Kv};
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;

use crate::address::{EntityAddress, EntityAddressInternals as _, SYSTEM_KIND};
use crate::config::Config;
use crate::error::Error;
use crate::kind::KindRuntime;
use crate::kind::trials::StateTrials;
use crate::placement::directory::{self, PlacementDirectory};
use crate::placement::keeper_notes::KeeperNotes;
use crate::placement::table::PlacementTable;
use crate::proto;
use crate::proto::host::KindReport;
use crate::rows;
use crate::rows::projection::CopyDivergence;
use crate::store::EntityStore;
use crate::store::selection::{EMBEDDED, EntityStores};
use crate::system_kind::SystemKind;
use batch::outbox::CallOutboxes;
use batch::served::ServedBatches;
use condition::{HostCondition, HostObstacle, HostOperation};
use followed::FollowedEntities;
use keeper_list::KeeperListCache;
use missed::MissedNotices;
use pacers::CallPacers;
use session::CallSessions;

/// Receiver of the messages that entities publish.
pub trait EntityPublisher: Debug + Send + Sync {
    /// Publishes a message without waiting.
    fn publish(&self, topic: &str, body: Bytes);
}

/// Dependencies of an [`EntityRuntime`].
#[derive(Debug)]
pub struct EntityRuntimeParts {
    /// Id of this node.
    pub node: NodeId,
    /// Settings of this node.
    pub config: Config,
    /// The store of the cluster, which has the placement.
    pub kv: Kv,
    /// The stores that may have the entities.
    pub stores: EntityStores,
    /// Client of the [services](crate::EntityService) of other nodes.
    pub port: Arc<dyn RequestClient>,
    /// Receiver of publications.
    pub publisher: Arc<dyn EntityPublisher>,
    /// The system kind, which a node needs even if it does not host that kind.
    #[doc(hidden)]
    pub system: Arc<dyn SystemKind>,
    /// The drain of the node.
    pub drain: DrainSignal,
    /// Random number that no other process has.
    pub client: u64,
}

/// Entities, as one node hosts and calls them. It does nothing until it is used.
#[derive(Debug, Clone)]
pub struct EntityRuntime(pub(crate) Arc<Shared>);

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) parts: EntityRuntimeParts,
    pub(crate) rights: Option<Arc<dyn CallerRights>>,
    /// Runtime of the node, on which the host renews its lease.
    pub(crate) lease_runtime: Option<Handle>,
    pub(crate) directory: PlacementDirectory,
    pub(crate) sessions: CallSessions,
    pub(crate) followed: FollowedEntities,
    pub(crate) missed: Mutex<MissedNotices>,
    /// Number of the writes to shards of keepers that have ended, with any result.
    pub(crate) keeper_writes: AtomicU64,
    /// Time that each commit takes at least, in milliseconds. Only a benchmark sets this.
    pub(crate) commit_time_min_ms: AtomicU64,
    /// Lock for changes of keepers without a host, which would otherwise take each other's epochs away.
    pub(crate) unhosted_changes: tokio::sync::Mutex<()>,
    keeper_list: KeeperListCache,
    pub(crate) outboxes: CallOutboxes,
    pub(crate) batches: ServedBatches,
    pub(crate) pacers: CallPacers,
    /// Runtime of the program, if the node has another one.
    pub(crate) program: OnceLock<Handle>,
    /// Inputs of the host, while it runs.
    pub(crate) host: RwLock<Option<InputQueue<proto::Input>>>,
    pub(crate) kinds: RwLock<BTreeMap<Arc<str>, Arc<KindRuntime>>>,
    pub(crate) reports: Mutex<BTreeMap<Arc<str>, KindReport>>,
    pub(crate) condition: Mutex<HostCondition>,
    /// Problem of each failing projection that this node runs, by a text that names the projection.
    pub(crate) projection_problems: Mutex<BTreeMap<String, String>>,
    /// Projections that this node runs and that need a rebuild, by the same text.
    pub(crate) diverged_projections: Mutex<BTreeMap<String, CopyDivergence>>,
    /// Setting with which the store can lose commits, as of the host's last check.
    pub(crate) store_hazard: Mutex<Option<String>>,
    pub(crate) trials: Arc<StateTrials>,
    /// Set in a simulated cluster, whose hosts check their invariants.
    #[cfg(any(test, feature = "harness"))]
    pub(crate) violation: Mutex<Option<proto::host::invariants::FirstViolation>>,
    #[cfg(test)]
    pub(crate) bug: Mutex<Option<super::bug::EntityDefect>>,
}

/// Methods of an [`EntityRuntime`] for the other crates of Macula.
#[doc(hidden)]
pub trait EntityRuntimeInternals {
    /// Returns the runtime of a node.
    #[must_use]
    fn new(parts: EntityRuntimeParts) -> Self;

    /// Returns the id of this node.
    #[must_use]
    fn node_id(&self) -> NodeId;

    /// Sets the file by which a host finds the states that end its process. Call this before the node hosts a kind.
    fn record_trials_in(&self, path: PathBuf);

    /// Sets the runtime for code of the program, if the node has another one. Only the first call has an effect.
    fn set_program_runtime(&self, program: Handle);

    /// Checks whether the access rules of this node allow it to use an entity.
    ///
    /// # Errors
    ///
    /// [`Error::Forbidden`].
    fn check_access(&self, address: &EntityAddress) -> Result<(), Error>;

    /// Checks whether the access rules of this node allow it to use all entities of a kind.
    ///
    /// # Errors
    ///
    /// [`Error::Forbidden`].
    fn check_kind_access(&self, kind: &str) -> Result<(), Error>;

    /// Returns the path of the supervisor of an entity's actor; `None` for the path of any other actor.
    #[must_use]
    fn supervisor_of<'a>(&self, actor: &'a Path) -> Option<&'a str>;

    /// Returns true if a node hosts a kind. The voters are asked only if this node knows no host.
    fn has_host(&self, kind: &str) -> impl Future<Output = Result<bool, Error>> + Send;

    /// Returns the reasons why kinds that this node hosts have never worked here.
    #[must_use]
    fn obstacles(&self) -> Vec<HostObstacle>;

    /// Returns a text that names a host of a release before the previous one, if this node knows any.
    #[must_use]
    fn outdated_host(&self) -> Option<String>;

    /// Returns the reasons why the checks of labels on this node keep failing.
    #[must_use]
    fn label_problems(&self) -> Vec<String>;

    /// Returns the reasons why projections on this node keep failing.
    #[must_use]
    fn projection_problems(&self) -> Vec<String>;

    /// Returns the reasons why the copies of projections on this node may differ from the store.
    #[must_use]
    fn diverged_projections(&self) -> Vec<String>;

    /// Returns the setting with which the store of this host can lose commits.
    #[must_use]
    fn store_hazard(&self) -> Option<String>;

    /// Returns true if this node hosts a kind, and all hosts of it that stay have the same version of the program.
    #[must_use]
    fn has_only_own_version(&self, kind: &str) -> bool;

    /// Returns a number that changes after each change of the keepers that this node owns.
    #[must_use]
    fn keepers_version(&self) -> u64;

    /// Returns the number of the writes that this node has made for its keepers.
    #[must_use]
    fn keeper_writes(&self) -> u64;

    /// Makes each commit of this node take at least so many milliseconds, with which a benchmark imitates a slow disk.
    fn slow_down_commits(&self, time_min_ms: u64);

    /// Releases the handlers and the tasks of a node that has ended. Later calls fail.
    fn close(&self);
}

impl EntityRuntimeInternals for EntityRuntime {
    fn new(parts: EntityRuntimeParts) -> Self {
        Self(Arc::new(Shared {
            lease_runtime: Handle::try_current().ok(),
            rights: parts.port.own_rights(),
            directory: PlacementDirectory::new(&parts.kv),
            sessions: CallSessions::new(parts.client),
            followed: FollowedEntities::default(),
            missed: MissedNotices::new(parts.client).into(),
            keeper_writes: AtomicU64::new(0),
            commit_time_min_ms: AtomicU64::new(0),
            unhosted_changes: tokio::sync::Mutex::default(),
            keeper_list: KeeperListCache::default(),
            outboxes: CallOutboxes::default(),
            batches: ServedBatches::new(parts.client),
            pacers: CallPacers::default(),
            program: OnceLock::new(),
            parts,
            host: RwLock::default(),
            kinds: RwLock::default(),
            reports: Mutex::default(),
            condition: Mutex::default(),
            projection_problems: Mutex::default(),
            diverged_projections: Mutex::default(),
            store_hazard: Mutex::default(),
            trials: Arc::default(),
            #[cfg(any(test, feature = "harness"))]
            violation: Mutex::default(),
            #[cfg(test)]
            bug: Mutex::default(),
        }))
    }

    fn node_id(&self) -> NodeId {
        self.0.parts.node
    }

    fn record_trials_in(&self, path: PathBuf) {
        self.0.trials.set_path(path);
    }

    fn set_program_runtime(&self, program: Handle) {
        drop(self.0.program.set(program));
    }

    fn check_access(&self, address: &EntityAddress) -> Result<(), Error> {
        self.check_part(|| address.access_name())
    }

    fn check_kind_access(&self, kind: &str) -> Result<(), Error> {
        self.check_part(|| EntityAddress::access_pattern(kind, ""))
    }

    fn supervisor_of<'a>(&self, actor: &'a Path) -> Option<&'a str> {
        let (supervisor, _) = actor.as_str().rsplit_once('/')?;
        let kind = supervisor.strip_prefix("workload/")?;
        self.0.kinds.read().contains_key(kind).then_some(supervisor)
    }

    async fn has_host(&self, kind: &str) -> Result<bool, Error> {
        let has_host = |table: &PlacementTable| table.hosted_kinds().any(|hosted| hosted == kind);
        let is_own = self.0.kinds.read().contains_key(kind);
        Ok(is_own
            || self.0.directory.view().is_ok_and(|table| has_host(&table))
            || has_host(&self.read_table().await?))
    }

    fn obstacles(&self) -> Vec<HostObstacle> {
        let unread = self.0.directory.failure();
        let outdated = self.outdated_host();
        let kinds = self.0.kinds.read();
        let condition = self.0.condition.lock();
        let hosted = kinds.iter().filter(|(_, hosted)| hosted.has_supervisor());
        let waiting = hosted.filter(|(kind, _)| !condition.joined.contains(*kind));
        let obstacles = waiting.map(|(kind, _)| match &outdated {
            Some(host) => HostObstacle::Outdated(host.clone()),
            None => condition.obstacle(kind, unread.as_deref()),
        });
        let mut obstacles: Vec<_> = obstacles.collect();
        obstacles.dedup();
        obstacles
    }

    fn outdated_host(&self) -> Option<String> {
        Some(self.0.directory.view().ok()?.outdated_host()?.to_string())
    }

    fn label_problems(&self) -> Vec<String> {
        self.0
            .kinds
            .read()
            .values()
            .filter_map(|hosted| hosted.labels.lock().problem.clone())
            .collect()
    }

    fn projection_problems(&self) -> Vec<String> {
        let problems = self.0.projection_problems.lock();
        problems.iter().map(|(projection, problem)| format!("{projection} {problem}")).collect()
    }

    fn diverged_projections(&self) -> Vec<String> {
        let diverged = self.0.diverged_projections.lock();
        diverged.iter().map(|(projection, cause)| format!("{projection} {cause}")).collect()
    }

    fn store_hazard(&self) -> Option<String> {
        self.0.store_hazard.lock().clone()
    }

    fn has_only_own_version(&self, kind: &str) -> bool {
        let Ok(table) = self.0.directory.view() else { return false };
        let Some(kind) = table.kinds.get(kind) else { return false };
        let Some(own) = kind.hosts.get(&self.0.parts.node) else { return false };
        kind.staying().all(|(_, host)| host.offer.version == own.offer.version)
    }

    fn keeper_writes(&self) -> u64 {
        self.0.keeper_writes.load(Ordering::Acquire)
    }

    fn slow_down_commits(&self, time_min_ms: u64) {
        self.0.commit_time_min_ms.store(time_min_ms, Ordering::Relaxed);
    }

    fn keepers_version(&self) -> u64 {
        let writes = self.0.keeper_writes.load(Ordering::Acquire);
        let assignments = self.0.directory.assignments_digest(self.0.parts.node);
        // Until the host has reported a shard, a read of its keepers finds none.
        let reported = self.0.reports.lock().get(SYSTEM_KIND).map_or(0, |report| report.shards);
        assignments.rotate_left(32) ^ (writes << 8) ^ reported as u64
    }

    fn close(&self) {
        self.0.directory.close();
        self.0.trials.close();
        drop(std::mem::take(&mut *self.0.kinds.write()));
    }
}

impl EntityRuntime {
    pub(crate) fn system(&self) -> &dyn SystemKind {
        &*self.0.parts.system
    }

    pub(crate) fn check_part(&self, name: impl FnOnce() -> String) -> Result<(), Error> {
        match &self.0.rights {
            Some(rights) if rights.has_part_rules() => {
                rights.check_part(&name()).map_err(Error::Forbidden)
            }
            _ => Ok(()),
        }
    }

    /// Reads the placement from the voters. The copy of this node may be older.
    pub(crate) async fn read_table(&self) -> Result<PlacementTable, Error> {
        Ok(directory::read(&self.0.parts.kv.for_new_user()).await?.0)
    }

    /// Opens the store that the cluster uses; `None` before the first host has chosen one.
    pub(crate) async fn current_store(&self) -> Result<Option<Arc<dyn EntityStore>>, Error> {
        let Some((marker, _)) = self.read_table().await?.marker else { return Ok(None) };
        self.0.parts.stores.open_marked(&marker).await.map(Some)
    }

    /// Makes sure that this node has a recent [list of the keepers](keeper_list). Each final deletion needs one before it begins.
    pub(crate) async fn list_keepers(&self, table: &PlacementTable) -> Result<(), Error> {
        let Some((marker, chosen)) = &table.marker else { return Ok(()) };
        let list = &self.0.keeper_list;
        if self.check_kind_access(SYSTEM_KIND).is_err() {
            list.abandon(self.system());
            return Ok(());
        }

        let listed = list.refresh(self.system(), &self.0.parts.stores, marker, *chosen).await;
        if listed.is_err() && marker.name == EMBEDDED && self.do_voters_deny_keepers().await {
            list.abandon(self.system());
            return Ok(());
        }
        listed
    }

    /// Returns true if the rules of the voters deny this node the keepers. The error of a store does not tell that.
    async fn do_voters_deny_keepers(&self) -> bool {
        let states = format!("{HOSTED_ROWS}{}", rows::states(SYSTEM_KIND));
        let read = self.0.parts.kv.for_new_user().prefix(states).next().await;
        matches!(read, Err(kv::Error::Forbidden(_)))
    }

    /// As [`list_keepers`](Self::list_keepers), for a host, which follows the placement.
    pub(crate) async fn list_keepers_as_host(&self) -> Result<(), Error> {
        // The deletion would close its entity until all servers are back.
        if let Some(failure) = self.0.condition.lock().failure_of(HostOperation::Servers) {
            return Err(Error::Unavailable(format!(
                "a final deletion needs all servers: {failure}"
            )));
        }

        let table = self.0.directory.view()?;
        self.list_keepers(&table).await
    }

    /// Returns the keepers that the deletion of an entity asks beside those in its record.
    pub(crate) fn further_keepers(
        &self,
        entity: &EntityAddress,
        notes: &KeeperNotes,
    ) -> Vec<EntityAddress> {
        // Without the right to a keeper, the store would refuse the whole commit, and so each deletion in the kind.
        let keepers = self.0.keeper_list.keepers_of(self.system(), entity, notes).into_iter();
        keepers.filter(|keeper| self.check_access(keeper).is_ok()).collect()
    }

    /// Returns the kinds in the placement whose rows this node may read.
    pub(crate) fn readable_kinds(&self) -> Vec<Arc<str>> {
        let table = self.0.directory.view().unwrap_or_default();
        table.kinds.keys().filter(|kind| self.check_kind_access(kind).is_ok()).cloned().collect()
    }

    /// Notes the result of an operation of the host, for the status and the log.
    pub(crate) fn record(&self, operation: HostOperation, failure: Option<impl Display>) {
        let failure = failure.map(|error| error.to_string());
        self.0.condition.lock().record(TokioClock.now(), operation, failure);
    }

    /// Gives an input to the host, if one runs.
    pub(crate) fn send_to_host(&self, input: proto::Input) {
        if let Some(inbox) = &*self.0.host.read() {
            inbox.push_unbounded(input);
        }
    }
}
