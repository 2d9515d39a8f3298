//! Access to the parts of a node, for the tests of the admin operations.

use macula_core::clock::{Clock as _, TokioClock};
use macula_workload_operations::admin::NodeContext;

use super::{AdminInterfaces, Node, RunningNode};

/// Returns a context in which admin operations run on a node.
#[must_use]
pub fn admin_context(node: &Node) -> NodeContext {
    let RunningNode { config, platform, entities, jobs, health, drain, .. } = &*node.0;
    let admin = AdminInterfaces::new(config, TokioClock.now());
    NodeContext {
        tree: health.tree.clone(),
        health: health.clone(),
        drain: drain.clone(),
        ..admin.connect(config, node.mesh(), platform, entities, jobs)
    }
}
