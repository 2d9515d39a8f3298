//! `macula peers`, `macula audit` and `macula dht`: the mesh as a running node sees it.

use std::time::Duration;

use macula_workload::admin::op;
use serde_json::Value;

use super::client::{TargetArgs, ensure, print_response, query, send, text};
use super::report::{count, details, report};
use super::typed::add_json;
use super::{CommandFailure, argument, duration, print_stderr};

/// A name in a key space.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct DhtNameArgs {
    /// Name of the record.
    #[arg(value_name = "NAME")]
    name: String,
    /// Key space of the name. Every node may use `any` and `name`.
    #[arg(long, default_value = "any")]
    space: String,
}

#[derive(Debug, Clone, clap::Subcommand)]
pub(super) enum DhtCommand {
    /// Print the value of a record, and the number of nodes that agree on it.
    #[command(after_help = "Example:\n  macula dht get greeting")]
    Get {
        #[command(flatten)]
        record: DhtNameArgs,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// Store a record, signed by the node. Fails if too few nodes store it.
    #[command(after_help = "Example:\n  macula dht put greeting hello --ttl 1h")]
    Put {
        #[command(flatten)]
        record: DhtNameArgs,
        /// Value of the record.
        #[arg(value_name = "VALUE", allow_negative_numbers = true)]
        value: String,
        /// Time after which the record expires.
        #[arg(long, value_name = "DURATION", default_value = "24h",
              value_parser = seconds)]
        ttl: Duration,
        /// Store the record only if the current one has this sequence number; 0 if there must be none.
        #[arg(long, value_name = "SEQUENCE")]
        expected: Option<u64>,
        /// Number of nodes that have to store the value: one, majority, all, or a number.
        #[arg(long, default_value = "majority")]
        quorum: String,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// List the nodes that announce themselves as providers of a name.
    #[command(after_help = "Example:\n  macula dht providers chat")]
    Providers {
        #[command(flatten)]
        record: DhtNameArgs,
        /// Number of providers after which the search ends.
        #[arg(long, default_value_t = 20)]
        max: usize,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// List the nodes that store the record of a name.
    #[command(after_help = "Example:\n  macula dht lookup greeting")]
    Lookup {
        #[command(flatten)]
        record: DhtNameArgs,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// Show the routing table of the node.
    #[command(after_help = "Example:\n  macula dht table")]
    Table {
        #[command(flatten)]
        target: TargetArgs,
    },
}

/// Parses a duration of at least one second.
fn seconds(text: &str) -> anyhow::Result<Duration> {
    let span = duration(text).map_err(anyhow::Error::msg)?;
    anyhow::ensure!(span.as_secs() > 0, "the duration must be at least one second");
    Ok(span)
}

pub(super) fn peers(target: &TargetArgs) -> Result<(), CommandFailure> {
    let found = query(target, op::Peers {})?;
    found.print(target, |found| {
        let connected = found.peers.iter().filter(|peer| peer.connected).count();
        let others = count(found.peers.len(), "other node", "other nodes");
        let facts = ["node", "version", "nat", "relays", "relayed_nodes", "relayed_circuits"];
        let columns = [
            "node",
            "status",
            "role",
            "version",
            "connected",
            "path",
            "via",
            "path_reason",
            "addresses",
        ];
        let verdict = format!("{others} in the mesh, {connected} connected");
        report(&verdict, &found.details(&facts), &found.table("peers", &columns))
    })?;

    if found.known == Some(false) {
        print_stderr("macula: the node has not joined its mesh yet, so the list may be incomplete");
    }
    Ok(())
}

pub(super) fn audit(target: &TargetArgs) -> Result<(), CommandFailure> {
    query(target, op::NodeAudit {})?.print(target, |page| {
        let refused = count(page.refused.len(), "refused request", "refused requests");
        let changes = count(page.changes.len(), "requested change", "requested changes");
        let columns = ["at_s", "node", "action", "name", "why"];
        let refused = report(&refused, "", &page.table("refused", &columns));
        let columns = ["at_s", "node", "operator", "action", "name", "allowed", "why"];
        format!("{refused}\n\n{}", report(&changes, "", &page.table("changes", &columns)))
    })
}

pub(super) fn dht(command: &DhtCommand) -> Result<(), CommandFailure> {
    match command.clone() {
        DhtCommand::Get { record, target } => dht_get(record, &target),
        DhtCommand::Put { record, value, ttl, expected, quorum, target } => {
            let DhtNameArgs { name, space } = record;
            argument::note_unread_beside(&value, "the value is the argument");
            let put = op::DhtPut { space, name, value, ttl_s: ttl.as_secs(), expected, quorum };
            let stored = query(&target, put)?;
            stored.print(&target, |stored| {
                let nodes = count(stored.stored_on, "node", "nodes");
                let verdict = format!("{nodes} stored the value, required: {}", stored.wanted);
                let rows = stored.table("nodes", &["node", "outcome"]);
                report(&verdict, &stored.details(&["sequence"]), &rows)
            })?;
            let reason =
                "too few nodes stored the value: try again, or accept fewer nodes with --quorum";
            ensure(stored.reached, reason)
        }
        DhtCommand::Providers { record: DhtNameArgs { name, space }, max, target } => {
            query(&target, op::DhtProviders { space, name, max })?.print(&target, |found| {
                let more =
                    if found.complete == Some(false) { ", and there may be more" } else { "" };
                let verdict = count(found.providers.len(), "provider", "providers") + more;
                report(&verdict, "", &found.table("providers", &["node", "addresses", "metadata"]))
            })
        }
        DhtCommand::Lookup { record: DhtNameArgs { name, space }, target } => {
            let found = query(&target, op::DhtLookup { space, name })?;
            found.print(&target, |found| {
                let verdict = format!("{} responded", count(found.nodes.len(), "node", "nodes"));
                let rows = found.table("nodes", &["node", "addresses"]);
                report(&verdict, &found.details(&["key", "hops"]), &rows)
            })?;
            let reason = "no node responded: `macula peers` shows the nodes of the mesh";
            ensure(!found.nodes.is_empty(), reason)
        }
        DhtCommand::Table { target } => query(&target, op::DhtTable {})?.print(&target, |found| {
            let verdict = count(found.entries.len(), "known node", "known nodes");
            let totals =
                ["buckets", "questionable", "cached", "records", "providers", "population"];
            let rows = found.table("entries", &["node", "seen_ago_s", "addresses"]);
            report(&verdict, &found.details(&totals), &rows)
        }),
    }
}

/// Prints the value of a record. Fails if there is none.
fn dht_get(record: DhtNameArgs, target: &TargetArgs) -> Result<(), CommandFailure> {
    let missing = format!("no value is stored under {:?}", record.name);
    let mut found = send(target, op::DhtGet { space: record.space, name: record.name })?;
    add_json(&mut found);

    let is_found = found.get("found").and_then(Value::as_bool) == Some(true);
    if target.json || is_found {
        print_response(target, &found, |found| {
            let fields = ["author", "sequence", "expires_at_s", "agreed", "answered"];
            report(&text(found, "value"), &details(found, &fields), "")
        })?;
    }
    ensure(is_found, missing)
}
