//! Check of a node's health, from its current state and the reports of background tasks.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::supervision::{ChildKind, ChildState, ExitReason, Observer, TreeNode};
use macula_infra::access::Action;
use macula_infra::mesh::Mesh;
use macula_platform::consensus::{Consensus, VoterHandles, VoterProblem};
use macula_platform::entity::limits::RECORD_LEN_MAX;
use macula_platform::entity::{EntityRuntime, EntityRuntimeInternals as _, HostObstacle};
use macula_platform::jobs::{Jobs, JobsInternals as _};

use super::finding::{Health, NodeFinding, ReportedFindings};
use super::kind::FindingKind;
use super::{certificates, conditions, metrics};
use crate::drain::is_stopped_by_drain;

/// The tiers without which a node does not do its work. A workload may fail alone.
const REQUIRED_TIERS: [&str; 2] = ["infrastructure", "platform"];

/// Minimum interval of periodic checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Ratio of the pause after a periodic check to its duration, which grows with the supervision tree.
const PAUSE_RATIO: u32 = 100;

/// Maximum pause after a periodic check.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Source of a node's health. Clones check the same node.
#[derive(Debug, Clone)]
pub struct HealthCheck {
    /// Network of the node.
    pub mesh: Mesh,
    /// Key-value store, elections and the node's voter.
    pub consensus: Consensus,
    /// Runtime of the entities.
    pub entities: EntityRuntime,
    /// Queues of jobs.
    pub jobs: Jobs,
    /// The node's supervision tree, once it has started.
    pub tree: Arc<OnceLock<Observer>>,
    /// Findings of the background tasks.
    pub reported: ReportedFindings,
}

impl HealthCheck {
    /// Returns the state of the supervision tree, or `None` if the node is starting or has stopped.
    pub(crate) async fn snapshot(&self) -> Option<TreeNode> {
        self.tree.get()?.snapshot().await
    }

    /// Returns the current health, and records it in the metrics.
    pub async fn now(&self) -> Health {
        self.with_tree(self.snapshot().await.as_ref())
    }

    /// As [`now`](Self::now), with this state of the supervision tree.
    pub(crate) fn with_tree(&self, tree: Option<&TreeNode>) -> Health {
        let health = tree.map_or_else(Health::starting, |tree| Health::new(self.findings(tree)));
        metrics::record_findings(&health);
        health
    }

    /// Passes the health to `on_health` every few seconds, until the future is dropped.
    pub(crate) async fn periodically(&self, mut on_health: impl FnMut(&Health)) {
        let mut last_time = Duration::ZERO;
        loop {
            let began = TokioClock.now();
            on_health(&self.now().await);
            let took = TokioClock.now().saturating_duration_since(began);

            // Blocked actors also make a check slow. The log needs the next check to confirm that finding.
            let cost = took.min(last_time);
            last_time = took;
            tokio::time::sleep(cost.saturating_mul(PAUSE_RATIO).clamp(CHECK_INTERVAL, PAUSE_MAX))
                .await;
        }
    }

    /// Returns false if the access rules keep this node from the store. The voters would deny and audit each poll.
    pub(crate) fn may_poll_voters(&self) -> bool {
        self.consensus.voter.is_some()
            || self.mesh.access().allows_any(self.mesh.node(), Action::Call, "macula.kv")
    }

    fn findings(&self, tree: &TreeNode) -> Vec<NodeFinding> {
        let mut findings = self.reported.all();

        let is_draining = self.mesh.is_draining();
        if is_draining {
            let reason = "the node is drained and refuses new calls";
            findings.push(NodeFinding::new(FindingKind::Draining, reason));
        }

        for tier in &tree.children {
            if REQUIRED_TIERS.contains(&tier.path.name()) {
                add_stopped_actors(tier, is_draining, &mut findings);
            } else {
                findings.extend(workload_findings(tier));
            }
        }

        if !*self.mesh.membership().is_known().borrow() {
            let reason = "the node has not found its mesh yet";
            findings.push(NodeFinding::new(FindingKind::MeshNotFound, reason));
        }

        if let Some(voter) = &self.consensus.voter {
            // A voter waits for displaced files as it does for space, which is no remedy then.
            let has_cause = findings.iter().any(|finding| finding.kind == FindingKind::DiskFailing);
            findings.extend(
                voter_finding(voter)
                    .filter(|finding| !has_cause || finding.kind != FindingKind::DiskFull),
            );
            findings.extend(voter_warnings(voter));
        }

        findings.extend(entity_findings(&self.entities));
        findings.extend(largest_entities(&self.entities));
        findings.extend(self.jobs.problems().into_iter().map(|(queue, error)| {
            NodeFinding::new(FindingKind::QueueUnreachable, format!("queue {queue:?}: {error}"))
        }));
        findings.extend(certificates::findings(&self.mesh));
        conditions::add(
            self.mesh.credentials().conditions().current(TokioClock.now()),
            &mut findings,
        );
        findings
    }
}

fn entity_findings(entities: &EntityRuntime) -> impl Iterator<Item = NodeFinding> {
    let failing: Vec<_> =
        entities.local_kinds().into_iter().flat_map(|kind| kind.failing).collect();
    let failing = failing.first().map(|(first, reason)| {
        let others = if failing.len() > 1 {
            format!(" (and {} more)", failing.len() - 1)
        } else {
            String::new()
        };
        NodeFinding::new(FindingKind::EntityFailing, format!("{first}{others}: {reason}"))
    });

    // A problem that is also an obstacle is reported once, as the obstacle.
    let obstacles = entities.obstacles();
    let store = entities
        .store_problem()
        .filter(|reason| !obstacles.contains(&HostObstacle::Store(reason.clone())))
        .map(|reason| NodeFinding::new(FindingKind::EntityStoreFailing, reason));
    let outdated = entities
        .outdated_host()
        .filter(|host| !obstacles.contains(&HostObstacle::Outdated(host.clone())))
        .map(|host| NodeFinding::new(FindingKind::EntityHostOutdated, host));
    let obstacles = obstacles.into_iter().map(|obstacle| match obstacle {
        HostObstacle::Waiting(reason) => NodeFinding::new(FindingKind::EntityHostWaiting, reason),
        HostObstacle::Store(reason) => NodeFinding::new(FindingKind::EntityStoreUnreached, reason),
        HostObstacle::States(reason) => NodeFinding::new(FindingKind::EntitiesUndecodable, reason),
        HostObstacle::Outdated(host) => NodeFinding::new(FindingKind::EntityUpgradeBlocked, host),
    });

    let labels = entities.label_problems().into_iter();
    let labels = labels.map(|reason| NodeFinding::new(FindingKind::LabelsPartial, reason));
    let projections = entities.projection_problems().into_iter();
    let projections =
        projections.map(|reason| NodeFinding::new(FindingKind::ProjectionFailing, reason));
    let diverged = entities.diverged_projections().into_iter();
    let diverged = diverged.map(|reason| NodeFinding::new(FindingKind::ProjectionDiverged, reason));
    let hazard = entities.store_hazard();
    let hazard = hazard.map(|reason| NodeFinding::new(FindingKind::EntityStoreUnsafe, reason));
    failing
        .into_iter()
        .chain(store)
        .chain(hazard)
        .chain(outdated)
        .chain(obstacles)
        .chain(labels)
        .chain(projections)
        .chain(diverged)
}

/// Returns a finding for each kind with entities near their limit, which names the largest one.
fn largest_entities(entities: &EntityRuntime) -> impl Iterator<Item = NodeFinding> {
    entities.local_kinds().into_iter().filter_map(|kind| {
        let (largest, len) = kind.nearly_full.iter().max_by_key(|(_, len)| **len)?;
        let others = match kind.nearly_full.len() - 1 {
            0 => String::new(),
            count => format!(" (the log names {count} more of this kind)"),
        };
        let reason = format!("{largest} has {len} of at most {RECORD_LEN_MAX} bytes{others}");
        Some(NodeFinding::new(FindingKind::EntityNearlyFull, reason))
    })
}

/// Returns the condition that keeps the node's voter from its work.
fn voter_finding(voter: &VoterHandles) -> Option<NodeFinding> {
    let problem = voter.problem()?;
    let kind = match problem {
        VoterProblem::NotRunning | VoterProblem::Damaged(_) => FindingKind::VoterNotRunning,
        VoterProblem::WithoutCluster(_) => FindingKind::VoterWithoutCluster,
        VoterProblem::Removed => FindingKind::VoterNotMember,
        VoterProblem::Restored | VoterProblem::NoLeader => FindingKind::VoterWithoutLeader,
        VoterProblem::Behind | VoterProblem::Copying(_) => FindingKind::VoterBehind,
        VoterProblem::DiskFull(_) => FindingKind::DiskFull,
    };
    let (reason, remedy) = voter.explain(&problem);
    Some(NodeFinding { remedy, ..NodeFinding::new(kind, reason) })
}

/// Returns the conditions of a working voter that need an operator.
fn voter_warnings(voter: &VoterHandles) -> impl Iterator<Item = NodeFinding> {
    let unconfigured = voter.contradicts_configuration().then(|| {
        NodeFinding::new(
            FindingKind::VoterUnconfigured,
            "this node is configured as a client, and has the files of a voter",
        )
    });

    let second = voter.service.knows_other_cluster().then(|| {
        NodeFinding::new(
            FindingKind::SecondCluster,
            "this realm has another cluster, with data of its own",
        )
    });

    let emptied = voter.group.has_founded_again().then(|| {
        NodeFinding::degraded(
            "consensus",
            "this node has founded an empty cluster, although it has had a voter before".to_owned(),
            "if the data should exist, stop the node, and check `consensus.folder` and its mount. Otherwise a restart ends this warning",
        )
    });

    let risk = voter.group.member().and_then(|member| member.restore_risk());
    let restored =
        risk.map(|risk| NodeFinding::degraded("consensus", risk.to_string(), risk.remedy()));

    unconfigured.into_iter().chain(second).chain(emptied).chain(restored)
}

/// Adds the actors at and below a node of the tree that do not run, unless a drain has stopped them.
fn add_stopped_actors(node: &TreeNode, is_draining: bool, findings: &mut Vec<NodeFinding>) {
    if is_draining && is_stopped_by_drain(&node.path) {
        return;
    }
    if node.state != ChildState::Running {
        let finding = NodeFinding::new(FindingKind::SubsystemDown, state_of(node));
        findings.push(NodeFinding { subsystem: node.path.name().to_owned(), ..finding });
    } else if !node.dynamic {
        // The children of dynamic supervisors are connections and calls, which come and go.
        node.children.iter().for_each(|child| add_stopped_actors(child, is_draining, findings));
    }
}

/// Returns a finding for the first actor of each kind that needs an operator, at or below a node of the tree.
fn workload_findings(tier: &TreeNode) -> impl Iterator<Item = NodeFinding> {
    let failing = first(tier, |node| node.state == ChildState::Restarting)
        .map(|node| NodeFinding::new(FindingKind::WorkloadFailing, state_of(node)));

    let given_up = first(tier, |node| {
        node.kind == ChildKind::Worker
            && node.state == ChildState::Down
            && matches!(node.last_exit, Some(ExitReason::Meltdown { .. }))
    });
    let given_up =
        given_up.map(|node| NodeFinding::new(FindingKind::WorkloadGivenUp, state_of(node)));

    // A supervisor that is starting waits for one of its children.
    let starting =
        first(tier, |node| is_slow_start(node) && !node.children.iter().any(is_slow_start));
    let starting = starting.map(|node| {
        let reason =
            format!("{} has been starting for {} s", node.path, node.up_ms.unwrap_or(0) / 1_000);
        NodeFinding::new(FindingKind::WorkloadStarting, reason)
    });

    [failing, given_up, starting].into_iter().flatten()
}

fn is_slow_start(node: &TreeNode) -> bool {
    node.state == ChildState::Starting && node.up_ms.is_some()
}

/// Returns the first actor at or below a node of the tree for which a condition holds.
fn first(node: &TreeNode, holds: fn(&TreeNode) -> bool) -> Option<&TreeNode> {
    if holds(node) {
        return Some(node);
    }
    node.children.iter().find_map(|child| first(child, holds))
}

fn state_of(node: &TreeNode) -> String {
    let state = format!("{:?}", node.state).to_lowercase();
    let last = node.last_exit.as_ref().map(|reason| format!(", last exit: {reason}"));
    format!("{} is {state}{}", node.path, last.unwrap_or_default())
}
