//! Checks whether the node finds its mesh, and whether other nodes can reach it.

use std::net::ToSocketAddrs as _;

use macula_workload::admin::op::node::FindingFields;
use macula_workload::bootstrap::Seed;
use macula_workload::config::{CrdtSection, DataPath, Listen};
use macula_workload::node::ignore_voter_files;
use macula_workload::{Config, Node};

use super::super::runtime;
use super::super::voters::VoterLoss;
use super::{CheckContext, Finding};

const SILENT: &str = "no seed responds";

/// Checks that other machines can reach the node, if its mesh has nodes on other machines.
pub(super) fn addresses(context: &CheckContext) -> Vec<Finding> {
    let Config { transport, mesh, .. } = &context.config;
    let is_remote = |seed: &Seed| {
        !seed.to_string().starts_with("127.") && !seed.to_string().starts_with("localhost")
    };
    let listens_locally = !transport.listen.is_empty()
        && transport.listen.iter().all(|address| address.ip().is_loopback());
    let is_unreachable = listens_locally && mesh.advertise.is_empty();

    if is_unreachable && mesh.bootstrap.seeds.iter().any(is_remote) {
        let found = "the node listens on this machine only, and its seeds are on other machines";
        let advice = "set transport.listen to an address that other machines reach, such as \"0.0.0.0:7400\"";
        return vec![Finding::warning(found, advice)];
    }
    Vec::new()
}

/// Checks that the names of the seeds resolve.
pub(super) fn seeds(context: &CheckContext) -> Vec<Finding> {
    // Only the node asks a name server of its own, and reports the result.
    if context.config.mesh.bootstrap.nameserver.is_some() {
        return Vec::new();
    }

    let seeds = context.config.mesh.bootstrap.seeds.iter().map(ToString::to_string);
    let unresolved = seeds.filter_map(|seed| {
        // Names of services have no port, and are looked up by the node.
        if !seed.contains(':') {
        return None;
        }

        let error = seed.to_socket_addrs().err()?;
        let advice = "correct mesh.seeds or the name server; `getent hosts NAME` shows the addresses that the system finds";
        Some(Finding::error(format!("{seed}: {error}"), advice))
    });
    unresolved.collect()
}

/// Checks that a node with seeds finds its mesh.
pub(super) fn mesh(context: &CheckContext) -> Vec<Finding> {
    let has_seeds =
        !context.config.mesh.bootstrap.seeds.is_empty() || !context.config.peers.is_empty();
    if !has_seeds {
        return Vec::new();
    }

    match &context.status {
        Some(status) if status.members > 0 => Vec::new(),
        Some(status) => isolation(status.findings.iter().chain(&status.warnings)),
        None => try_joining(context).unwrap_or_else(|error| {
            vec![Finding::error(
                format!("{error:#}"),
                "correct this error first: the node cannot start",
            )]
        }),
    }
}

fn is_refusal(finding: &FindingFields) -> bool {
    matches!(finding.kind.as_str(), "connection_refused" | "duplicate_identity")
}

/// Returns true for a finding that says why a node has no members.
pub(super) fn explains_isolation(finding: &FindingFields) -> bool {
    is_refusal(finding) || matches!(finding.kind.as_str(), "mesh_not_found" | "no_peers")
}

/// Returns the reasons why a node with these findings has no members.
fn isolation<'a>(findings: impl Iterator<Item = &'a FindingFields>) -> Vec<Finding> {
    let causes: Vec<_> = findings.filter(|finding| explains_isolation(finding)).collect();
    if causes.is_empty() {
        return vec![Finding::error(
            SILENT,
            "check that the seeds run, and are reachable over UDP",
        )];
    }

    let has_response = causes.iter().any(|cause| is_refusal(cause));
    let describe = |cause: &FindingFields| match cause.kind.as_str() {
        "mesh_not_found" if !has_response => {
            Finding { found: format!("{SILENT}: {}", cause.reason), ..reported(cause) }
        }
        _ => reported(cause),
    };
    causes.into_iter().map(describe).collect()
}

/// Joins with the node's identity, without listening, and returns the reasons of a failure.
fn try_joining(context: &CheckContext) -> anyhow::Result<Vec<Finding>> {
    let mut config = context.config.clone();
    config.transport.listen = Vec::new();
    config.admin.socket = DataPath::None;
    config.admin.listen = Listen::None;

    // The node's own data stays as it is.
    config.consensus.group.role = macula_workload::consensus::ClusterRole::Client;
    config.consensus.group.join = false;
    config.consensus.folder = DataPath::None;
    config.crdt = CrdtSection::default();

    runtime()?.block_on(async {
        let node = ignore_voter_files(Node::builder().config(config)).start().await?;
        let mut peers = node.mesh().membership().peers();
        let found =
            tokio::time::timeout(context.within, peers.wait_for(|peers| !peers.is_empty())).await;
        let has_joined = found.is_ok_and(|found| found.is_ok());

        let findings: Vec<_> = node.health().await.findings().iter().map(Into::into).collect();
        node.shutdown().await?;
        Ok(if has_joined { Vec::new() } else { isolation(findings.iter()) })
    })
}

/// Describes the NAT of a running node, if a peer on another machine has shown it.
pub(super) fn kind_of_nat(context: &CheckContext) -> Option<&'static str> {
    match context.status.as_ref()?.nat.as_str() {
        "none" => Some("none, peers see an address of this machine"),
        "cone" => Some("cone, with one public port for all peers"),
        "unclassified" => Some("present, of a kind that no peer could test"),
        "symmetric" => Some("symmetric, so connections to nodes behind such a NAT stay relayed"),
        _ => None,
    }
}

/// Checks that UDP passes the network of the node, and that the node reaches all members.
pub(super) fn nat(context: &CheckContext) -> Vec<Finding> {
    let Some(status) = &context.status else { return Vec::new() };
    let mut findings = Vec::new();

    if status.nat == "udp_blocked" {
        let advice = "allow outgoing UDP here, and check that the relay publishes its port for UDP too; all connections use the relay over TCP until then";
        findings.push(Finding::warning("UDP does not pass between the node and its relay", advice));
    }

    let unreachable =
        status.warnings.iter().filter(|warning| warning.kind == "members_unreachable");
    findings.extend(unreachable.map(|warning| Finding::error(&warning.reason, &warning.remedy)));
    findings
}

/// Checks that the clocks of the mesh agree.
pub(super) fn clock(context: &CheckContext) -> Vec<Finding> {
    let clocks = context.status.iter().flat_map(|status| &status.clocks);
    clocks
        .map(|warning| {
            Finding::error(warning, "run an NTP client on the node whose clock is wrong")
        })
        .collect()
}

/// Checks that all voters of the key-value store respond.
pub(super) fn voters(context: &CheckContext) -> Vec<Finding> {
    let Some(loss) = context.status.as_ref().and_then(VoterLoss::of) else { return Vec::new() };
    let found = format!("{}: {}", loss.headline, loss.details);
    vec![Finding { is_error: !loss.has_majority, found, advice: loss.advice }]
}

/// Checks that a running node is ready.
pub(super) fn readiness(context: &CheckContext) -> Vec<Finding> {
    let problems = context.status.iter().flat_map(|status| &status.findings);
    // The check `mesh` reports the causes of isolation, so they are left out if it finds any.
    problems
        .filter(|problem| !explains_isolation(problem) || mesh(context).is_empty())
        .map(reported)
        .collect()
}

/// Converts a finding that the node reports.
pub(super) fn reported(FindingFields { subsystem, reason, remedy, .. }: &FindingFields) -> Finding {
    // Nodes of earlier releases name no remedy.
    let other =
        "see `macula events --failures`, `macula tree` and `macula raft status` for the cause";
    Finding::error(format!("{subsystem}: {reason}"), if remedy.is_empty() { other } else { remedy })
}
