//! Parts of the node that admin requests can query.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use macula_core::supervision::Observer;
use macula_infra::mesh::Mesh;
use macula_platform::consensus::Consensus;
use macula_platform::crdt::Crdts;
use macula_platform::entity::EntityRuntime;
use macula_platform::jobs::Jobs;
use parking_lot::Mutex;

use super::limits::AdminLimits;
use crate::drain::NodeDrain;
use crate::health::HealthCheck;
use crate::setting::Setting;
use crate::telemetry::EventLog;

/// Current address of a node's endpoint. Clones share the address.
#[derive(Debug, Clone, Default)]
pub(crate) struct AdminEndpointAddress(Arc<Mutex<Option<String>>>);

impl AdminEndpointAddress {
    /// Returns the URL, if the endpoint listens.
    pub(crate) fn url(&self) -> Option<String> {
        self.0.lock().clone()
    }

    /// Sets the address, or clears it when the endpoint stops.
    pub(super) fn set(&self, url: Option<String>) {
        *self.0.lock() = url;
    }
}

/// Keys of the configuration that are set. A reload replaces those of policies.
pub(crate) type NodeSettingsMap = Arc<Mutex<BTreeMap<String, Setting>>>;

/// Parts of the node that admin requests can query.
#[derive(Debug, Clone)]
pub(crate) struct NodeContext {
    pub(crate) mesh: Mesh,
    pub(crate) consensus: Consensus,
    pub(crate) crdts: Crdts,
    pub(crate) entities: EntityRuntime,
    pub(crate) jobs: Jobs,
    /// The node's supervision tree, once it has started.
    pub(crate) tree: Arc<OnceLock<Observer>>,
    pub(crate) health: HealthCheck,
    pub(crate) drain: NodeDrain,
    pub(crate) limits: AdminLimits,
    /// The latest events.
    pub(crate) events: EventLog,
    /// The address of the admin endpoint.
    pub(crate) endpoint: AdminEndpointAddress,
    /// The keys of the configuration that are set.
    pub(crate) settings: NodeSettingsMap,
    /// The time at which the node began to start.
    pub(crate) started_at: Instant,
}
