//! Checks whether the node finds its mesh, and whether other nodes can reach it.

use std::net::ToSocketAddrs as _;

use macula_workload::bootstrap::Seed;
use macula_workload::{Config, Node};
use serde_json::Value;

use super::super::client::list;
use super::super::operate::{is_voter_loss, text, voter_loss};
use super::super::runtime;
use super::super::voters::VoterLoss;
use super::{CheckContext, Finding, NAT};

/// Checks that other machines can reach the node, if its mesh has nodes on other machines.
pub(super) fn addresses(context: &CheckContext) -> Vec<Finding> {
    let Config { transport, mesh, .. } = &context.config;
    let is_remote = |seed: &Seed| {
        !seed.to_string().starts_with("127.") && !seed.to_string().starts_with("localhost")
    };
    let is_local = transport.listen.iter().all(|address| address.ip().is_loopback());
    if is_local
        && !transport.listen.is_empty()
        && mesh.advertise.is_empty()
        && mesh.bootstrap.seeds.iter().any(is_remote)
    {
        let found = "the node listens on this machine only, and its seeds are on other machines";
        let advice = "set transport.listen to an address that other machines reach, such as \"0.0.0.0:7400\"";
        return vec![Finding::warning("addresses", found, advice)];
    }
    Vec::new()
}

/// Checks that the names of the seeds resolve.
pub(super) fn seeds(context: &CheckContext) -> Vec<Finding> {
    let seeds = context.config.mesh.bootstrap.seeds.iter().map(ToString::to_string);
    let unresolved = seeds.filter_map(|seed| {
        // Names of services have no port, and are looked up by the node.
        let error = seed.contains(':').then(|| seed.to_socket_addrs().err())??;
        let advice = "correct mesh.seeds or the name server; `getent hosts NAME` shows the addresses that the system finds";
        Some(Finding::error("seeds", format!("{seed}: {error}"), advice))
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
    let members = match &context.status {
        Some(status) => status.get("members").and_then(Value::as_u64).unwrap_or_default(),
        None => match count_members_by_joining(context) {
            Ok(members) => members,
            Err(error) => {
                let advice = "correct this error first: the node cannot start";
                return vec![Finding::error("mesh", format!("{error:#}"), advice)];
            }
        },
    };
    if members > 0 {
        return Vec::new();
    }
    let advice = "check that the seeds run, belong to the same realm, and are reachable over UDP; the log of a seed names the nodes that the seed refuses";
    vec![Finding::error("mesh", "no seed responds", advice)]
}

/// Joins with the node's identity, without listening, and returns how many members are known then.
fn count_members_by_joining(context: &CheckContext) -> anyhow::Result<u64> {
    let mut config = context.config.clone();
    config.transport.listen = Vec::new();
    config.admin = macula_workload::config::AdminSection {
        socket: macula_workload::config::DataPath::None,
        listen: macula_workload::config::Listen::None,
        ..config.admin
    };
    // The node's own data stays as it is.
    config.consensus.group.role = macula_workload::consensus::ClusterRole::Client;
    config.consensus.group.join = false;
    config.consensus.folder = macula_workload::config::DataPath::None;
    config.crdt = macula_workload::config::CrdtSection::default();
    runtime()?.block_on(async {
        let node = Node::builder().config(config).start().await?;
        let mut peers = node.mesh().membership().peers();
        let found =
            tokio::time::timeout(context.within, peers.wait_for(|peers| !peers.is_empty())).await;
        let members = found.map_or(0, |found| found.map_or(0, |peers| peers.len()));
        node.shutdown().await?;
        Ok(u64::try_from(members).unwrap_or(u64::MAX))
    })
}

/// Describes the NAT of a running node, if a peer on another machine has shown it.
pub(super) fn kind_of_nat(context: &CheckContext) -> Option<&'static str> {
    match text(context.status.as_ref()?, "nat") {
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
    let is_blocked = text(status, "nat") == "udp_blocked";
    let advice = "allow outgoing UDP here, and check that the relay publishes its port for UDP too; all connections use the relay over TCP until then";
    let blocked = is_blocked
        .then(|| Finding::warning(NAT, "UDP does not pass between the node and its relay", advice));
    let unreachable = list(status, "warnings")
        .iter()
        .filter(|warning| text(warning, "kind") == "members_unreachable");
    let unreachable = unreachable
        .map(|warning| Finding::error(NAT, text(warning, "reason"), text(warning, "remedy")));
    blocked.into_iter().chain(unreachable).collect()
}

/// Checks that the clocks of the mesh agree.
pub(super) fn clock(context: &CheckContext) -> Vec<Finding> {
    let clocks = context.status.as_ref().map_or(&[][..], |status| list(status, "clocks"));
    let clocks = clocks.iter().filter_map(Value::as_str);
    clocks
        .map(|warning| Finding::error("clock", warning, "run an NTP client on every node"))
        .collect()
}

/// Checks that all voters of the key-value store respond.
pub(super) fn voters(context: &CheckContext) -> Vec<Finding> {
    let loss = context.status.as_ref().and_then(voter_loss);
    let finding = loss.map(|VoterLoss { headline, details, advice, has_majority }| Finding {
        is_error: !has_majority,
        ..Finding::error("voters", format!("{headline}: {details}"), advice)
    });
    finding.into_iter().collect()
}

/// Checks that a running node is ready.
pub(super) fn readiness(context: &CheckContext) -> Vec<Finding> {
    let findings = context.status.as_ref().map_or(&[][..], |status| list(status, "findings"));
    findings.iter().map(|finding| reported("readiness", finding)).collect()
}

/// Returns the warnings of a running node that no other check reports.
pub(super) fn limits(context: &CheckContext) -> Vec<Finding> {
    let Some(status) = &context.status else { return Vec::new() };
    let has_loss = voter_loss(status).is_some();
    let warnings = list(status, "warnings").iter().filter(|warning| {
        let has_check =
            ["certificate_expiring", "disk_low", "clock_skew", "no_peers", "members_unreachable"];
        !(has_check.contains(&text(warning, "kind")) || has_loss && is_voter_loss(warning))
    });
    warnings.map(|warning| Finding { is_error: false, ..reported("limits", warning) }).collect()
}

/// Converts a finding that the node reports.
fn reported(check: &'static str, finding: &Value) -> Finding {
    let found = format!("{}: {}", text(finding, "subsystem"), text(finding, "reason"));
    let advice = match text(finding, "remedy") {
        // Nodes of earlier releases name no remedy.
        "" => {
            "see `macula events --failures`, `macula tree` and `macula raft status` for the cause"
        }
        remedy => remedy,
    };
    Finding::error(check, found, advice)
}
