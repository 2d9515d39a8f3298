//! Readiness of a node, and what it lacks.

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::supervision::{ChildState, TreeNode};
use serde::Serialize;
use serde_json::{Value, json};

use super::super::context::NodeContext;

/// The tiers without which a node does not do its work. A workload may fail alone.
const NEEDED: [&str; 2] = ["infrastructure", "platform"];

/// Reason why a voter is not ready.
const NO_LEADER: &str = "this voter has no leader with a quorum";

/// Reason for a voter that was removed, or has not received the entry that added it.
const NOT_LISTED: &str = "this voter has no leader, and its log does not list it as a member: \
    if it was removed, stop the node or set `consensus.role` to `client`";

/// The most findings of one answer.
const FINDINGS_MAX: usize = 32;

/// Problem that keeps a node from being ready.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct ReadinessProblem {
    /// The subsystem, by its name in the tree.
    pub(crate) subsystem: String,
    /// The reason.
    pub(crate) reason: String,
}

impl ReadinessProblem {
    /// The node is not up yet.
    pub(crate) fn starting() -> Self {
        Self::new("node", "the node is starting or stopping")
    }

    fn new(subsystem: impl Into<String>, reason: impl Into<String>) -> Self {
        Self { subsystem: subsystem.into(), reason: reason.into() }
    }
}

/// Returns the problems that keep the node from being ready; none if it is ready.
pub(crate) async fn findings(about: &NodeContext) -> Vec<ReadinessProblem> {
    findings_in(about, about.snapshot().await.as_ref())
}

/// As [`findings`], with this state of the supervision tree.
pub(crate) fn findings_in(about: &NodeContext, tree: Option<&TreeNode>) -> Vec<ReadinessProblem> {
    let Some(tree) = tree else {
        return vec![ReadinessProblem::starting()];
    };
    let mut findings = Vec::new();
    if about.mesh.is_draining() {
        findings.push(ReadinessProblem::new(
            "node",
            "the node is drained and refuses new calls: restart the node",
        ));
    }
    let needed = tree.children.iter().filter(|tier| NEEDED.contains(&tier.path.name()));
    needed.for_each(|tier| look(tier, &mut findings));
    if !*about.mesh.membership().is_known().borrow() {
        findings.push(ReadinessProblem::new("membership", "the node has not found its mesh yet"));
    }
    if let Some(voter) = &about.agreement.voter {
        match voter.service.status() {
            None => findings.push(ReadinessProblem::new("raft", "this voter is not running")),
            Some(status) if status.group.is_some() && !status.is_in_touch => {
                let is_listed = status.members.contains(&status.member);
                let reason = if is_listed { NO_LEADER } else { NOT_LISTED };
                findings.push(ReadinessProblem::new("raft", reason));
            }
            Some(_) => {}
        }
    }
    findings.truncate(FINDINGS_MAX);
    findings
}

/// Adds the actors below a node of the tree that do not run.
fn look(node: &TreeNode, findings: &mut Vec<ReadinessProblem>) {
    if node.state != ChildState::Running {
        let state = format!("{:?}", node.state).to_lowercase();
        let last = node.last_exit.as_ref().map(|reason| format!(", last exit: {reason}"));
        let reason = format!("{} is {state}{}", node.path, last.unwrap_or_default());
        findings.push(ReadinessProblem::new(node.path.name(), reason));
        return;
    }
    // The children of dynamic supervisors are connections and calls, which come and go.
    if !node.dynamic {
        node.children.iter().for_each(|child| look(child, findings));
    }
}

/// Returns a summary of the node, with its readiness.
pub(super) async fn status(about: &NodeContext) -> Value {
    let findings = findings(about).await;
    let voter = about.agreement.voter.as_ref().map(|voter| &voter.service);
    let leader = voter.and_then(|voter| voter.leader()).and_then(|leader| leader.node().ok());
    let up = TokioClock.now().saturating_duration_since(about.started_at);
    json!({
        "node": about.mesh.node().to_string(),
        "version": env!("CARGO_PKG_VERSION"),
        "ready": findings.is_empty(),
        "findings": findings,
        "up_s": up.as_secs(),
        "members": about.mesh.membership().members().len(),
        "connections": about.mesh.links().len(),
        "listening": about.mesh.listening(),
        "votes": voter.is_some_and(|voter| voter.status().is_some()),
        "leader": leader.map(|leader| json!({ "node": leader.to_string() })),
        "voters": super::raft::voters(&about.agreement.kv).await,
        "endpoint": about.endpoint.url(),
        "clocks": about.mesh.dht().clock_warnings(),
    })
}
