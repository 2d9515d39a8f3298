//! Fixtures for the tests of several modules.

#[path = "../../src/tests/fixtures.rs"]
mod fixtures;

use std::sync::Arc;

use macula_workload::{Config, Node, pubsub};

pub(crate) use self::fixtures::*;
use crate::admin::gateways::NodeGateways;
use crate::admin::{AdminEndpointAddress, AdminLimits, NodeContext};
use crate::drain::NodeDrain;
use crate::health::{HealthCheck, ReportedFindings};
use crate::telemetry::EventLog;
use crate::telemetry::history::NodeHistory;

/// Returns a context in which admin operations run on a node.
///
/// The node is linked with the build of this crate that has no tests, whose types and statics differ from those here. So the
/// context shares only the parts of the lower tiers with the node.
pub(crate) fn context_of(node: &Node) -> NodeContext {
    let parts = macula_workload::test::admin_context(node);
    let defaults = Config::default().endpoint;
    let history = NodeHistory::default();
    NodeContext {
        health: HealthCheck {
            mesh: parts.mesh.clone(),
            consensus: parts.consensus.clone(),
            entities: parts.entities.clone(),
            jobs: parts.jobs.clone(),
            tree: Arc::clone(&parts.tree),
            reported: ReportedFindings::default(),
        },
        drain: NodeDrain::new(&parts.mesh, &parts.consensus, &parts.crdts, &parts.tree),
        limits: AdminLimits::new(defaults.connections_max, defaults.streams_max),
        events: EventLog::new(history.clone()),
        history,
        endpoint: AdminEndpointAddress::default(),
        settings: Arc::default(),
        mesh: parts.mesh,
        consensus: parts.consensus,
        crdts: parts.crdts,
        entities: parts.entities,
        jobs: parts.jobs,
        gateways: NodeGateways::default(),
        tree: parts.tree,
        started_at: parts.started_at,
    }
}

/// Environment in which Linux refuses each new thread, because its stack of 2^60 bytes exceeds the address space. The test
/// then runs on the main thread.
pub(crate) const NO_THREADS: &[(&str, &str)] = &[("RUST_MIN_STACK", "1152921504606846976")];
