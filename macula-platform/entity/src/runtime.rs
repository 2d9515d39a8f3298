//! State that the parts of entities on one node share.

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::driver::InputQueue;
use macula_core::identity::NodeId;
use macula_core::network::{CallerRights, RequestClient};
use macula_core::path::Path;
use macula_core::stopping::DrainSignal;
use macula_platform_store::kv::Kv;
use parking_lot::{Mutex, RwLock};

use super::address::EntityAddress;
use super::batch::outbox::CallOutboxes;
use super::batch::served::ServedBatches;
use super::condition::{HostCondition, HostOperation};
use super::config::Config;
use super::directory::PlacementDirectory;
use super::error::Error;
use super::follow::FollowedEntities;
use super::proto;
use super::proto::host::KindReport;
use super::session::CallSessions;
use super::store::selection::EntityStores;
use super::trials::StateTrials;
use super::worker::KindRuntime;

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
    /// Client of the [services](EntityRuntime::service) of other nodes.
    pub port: Arc<dyn RequestClient>,
    /// Receiver of publications.
    pub publisher: Arc<dyn EntityPublisher>,
    /// The drain of the node.
    pub drain: DrainSignal,
    /// Random number that no other process has.
    pub client: u64,
}

/// Entities, as one node hosts and calls them. It does nothing until it is used.
#[derive(Debug, Clone)]
pub struct EntityRuntime(pub(super) Arc<Shared>);

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) parts: EntityRuntimeParts,
    pub(super) rights: Option<Arc<dyn CallerRights>>,
    pub(super) directory: PlacementDirectory,
    pub(super) sessions: CallSessions,
    pub(super) followed: FollowedEntities,
    pub(super) outboxes: CallOutboxes,
    pub(super) batches: ServedBatches,
    /// Inputs of the host, while it runs.
    pub(super) host: RwLock<Option<InputQueue<proto::Input>>>,
    pub(super) kinds: RwLock<BTreeMap<Arc<str>, Arc<KindRuntime>>>,
    pub(super) reports: Mutex<BTreeMap<Arc<str>, KindReport>>,
    pub(super) condition: Mutex<HostCondition>,
    pub(super) trials: Arc<StateTrials>,
    #[cfg(test)]
    pub(super) bug: Mutex<Option<super::bug::EntityDefect>>,
}

#[doc(hidden)]
impl EntityRuntime {
    /// Returns the runtime of a node.
    #[must_use]
    pub fn new(parts: EntityRuntimeParts) -> Self {
        Self(Arc::new(Shared {
            rights: parts.port.own_rights(),
            directory: PlacementDirectory::new(&parts.kv),
            sessions: CallSessions::new(parts.client),
            followed: FollowedEntities::default(),
            outboxes: CallOutboxes::default(),
            batches: ServedBatches::new(parts.client),
            parts,
            host: RwLock::default(),
            kinds: RwLock::default(),
            reports: Mutex::default(),
            condition: Mutex::default(),
            trials: Arc::default(),
            #[cfg(test)]
            bug: Mutex::default(),
        }))
    }

    /// Sets the file by which a host finds the states that end its process. Call this before the node hosts a kind.
    pub fn record_trials_in(&self, path: PathBuf) {
        self.0.trials.set_path(path);
    }

    /// Checks whether the access rules of this node allow it to use an entity.
    ///
    /// # Errors
    ///
    /// [`Error::Forbidden`].
    pub fn check_access(&self, address: &EntityAddress) -> Result<(), Error> {
        self.check_part(|| address.access_name())
    }

    pub(super) fn check_part(&self, name: impl FnOnce() -> String) -> Result<(), Error> {
        let rights = self.0.rights.as_ref().filter(|rights| rights.has_part_rules());
        rights.map_or(Ok(()), |rights| rights.check_part(&name())).map_err(Error::Forbidden)
    }

    /// Checks whether the access rules of this node allow it to use all entities of a kind.
    ///
    /// # Errors
    ///
    /// [`Error::Forbidden`].
    pub fn check_kind_access(&self, kind: &str) -> Result<(), Error> {
        self.check_part(|| EntityAddress::access_pattern(kind, ""))
    }

    /// Returns the kinds in the placement whose rows this node may read.
    pub(super) fn readable_kinds(&self) -> Vec<Arc<str>> {
        let table = self.0.directory.view().unwrap_or_default();
        table.kinds.keys().filter(|kind| self.check_kind_access(kind).is_ok()).cloned().collect()
    }

    /// Returns the path of the supervisor of an entity's actor; `None` for the path of any other actor.
    #[must_use]
    pub fn supervisor_of<'a>(&self, actor: &'a Path) -> Option<&'a str> {
        let (supervisor, _) = actor.as_str().rsplit_once('/')?;
        let kind = supervisor.strip_prefix("workload/")?;
        self.0.kinds.read().contains_key(kind).then_some(supervisor)
    }

    /// Releases the handlers and the tasks of a node that has ended. Later calls fail.
    pub fn close(&self) {
        self.0.directory.close();
        self.0.trials.close();
        drop(std::mem::take(&mut *self.0.kinds.write()));
    }

    /// Notes the result of an operation of the host, for the status and the log.
    pub(super) fn record(&self, operation: HostOperation, failure: Option<impl Display>) {
        let failure = failure.map(|error| error.to_string());
        self.0.condition.lock().record(TokioClock.now(), operation, failure);
    }

    /// Gives an input to the host, if one runs.
    pub(super) fn send_to_host(&self, input: proto::Input) {
        if let Some(inbox) = &*self.0.host.read() {
            inbox.push_unbounded(input);
        }
    }
}
