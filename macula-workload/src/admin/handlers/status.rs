//! Summary of a node, with its health.

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::supervision::TreeNode;
use serde_json::{Value, json};

use super::super::context::NodeContext;
use crate::health::NodeFinding;

/// Returns the findings that keep the node from being ready, and records the metrics of health and limits.
pub(super) fn findings_in(about: &NodeContext, tree: Option<&TreeNode>) -> Vec<NodeFinding> {
    about.limits.record();
    about.health.with_tree(tree).problems().cloned().collect()
}

/// Returns a summary of the node, with its readiness.
pub(super) async fn status(about: &NodeContext) -> Value {
    // The voters may take seconds, so the health is read after them.
    let voters = super::raft::voters(&about.agreement.kv).await;
    let health = about.health.now().await;
    let voter = about.agreement.voter.as_ref().map(|voter| &voter.service);
    let leader = voter.and_then(|voter| voter.leader()).and_then(|leader| leader.node().ok());
    let up = TokioClock.now().saturating_duration_since(about.started_at);
    let reachability = about.mesh.nat().reachability();
    json!({
        "node": about.mesh.node().to_string(),
        "version": env!("CARGO_PKG_VERSION"),
        "ready": health.is_ready(),
        "findings": health.problems().collect::<Vec<_>>(),
        "warnings": health.warnings().collect::<Vec<_>>(),
        "up_s": up.as_secs(),
        "members": about.mesh.membership().members().len(),
        "connections": about.mesh.links().len(),
        "listening": about.mesh.listening(),
        "nat": reachability.nat.name(),
        "observed": reachability.observed,
        "mapped": reachability.mapped,
        "votes": voter.is_some_and(|voter| voter.status().is_some()),
        "leader": leader.map(|leader| json!({ "node": leader.to_string() })),
        "voters": voters,
        "endpoint": about.endpoint.url(),
        "clocks": about.mesh.dht().clock_warnings(),
    })
}
