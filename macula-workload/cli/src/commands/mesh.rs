//! `macula peers`, `macula audit` and `macula dht`: the mesh as a running node sees it.

use std::time::Duration;

use macula_workload::admin::op;
use serde_json::Value;

use super::client::{TargetArgs, len, list, print_response, send, text};
use super::report::{count, details, number, report, table};
use super::typed::add_json;
use super::{CommandFailure, duration, print_stderr};

#[derive(Debug, clap::Args)]
pub(super) struct PeersArgs {
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct AuditArgs {
    #[command(flatten)]
    target: TargetArgs,
}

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

#[derive(Debug, clap::Subcommand)]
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
        #[arg(value_name = "VALUE")]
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
fn seconds(text: &str) -> Result<Duration, String> {
    let span = duration(text)?;
    if span.as_secs() > 0 {
        Ok(span)
    } else {
        Err("the duration must be at least one second".to_owned())
    }
}

pub(super) fn peers(args: &PeersArgs) -> Result<(), CommandFailure> {
    let found = send(&args.target, op::Peers {})?;
    print_response(&args.target, &found, |found| {
        let peers = list(found, "peers");
        let is_connected = |peer: &&Value| peer.get("connected") == Some(&Value::Bool(true));
        let connected = peers.iter().filter(is_connected).count();
        let others = count(len(found, "peers"), "other node", "other nodes");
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
        report(
            &format!("{others} in the mesh, {connected} connected"),
            &details(
                found,
                &["node", "version", "nat", "relays", "relayed_nodes", "relayed_circuits"],
            ),
            &table(&columns, peers),
        )
    })?;
    if found.get("known").and_then(Value::as_bool) == Some(false) {
        print_stderr("macula: the node has not joined its mesh yet, so the list may be incomplete");
    }
    Ok(())
}

pub(super) fn audit(args: &AuditArgs) -> Result<(), CommandFailure> {
    let found = send(&args.target, op::NodeAudit {})?;
    print_response(&args.target, &found, |found| {
        let refused = count(len(found, "refused"), "refused request", "refused requests");
        let changes = count(len(found, "changes"), "requested change", "requested changes");
        let columns = ["at_s", "node", "action", "name", "why"];
        let refused = report(&refused, "", &table(&columns, list(found, "refused")));
        let columns = ["at_s", "node", "operator", "action", "name", "allowed", "why"];
        let changes = report(&changes, "", &table(&columns, list(found, "changes")));
        format!("{refused}\n\n{changes}")
    })
}

pub(super) fn dht(command: &DhtCommand) -> Result<(), CommandFailure> {
    match command {
        DhtCommand::Get { record, target } => dht_get(record, target),
        DhtCommand::Put { record, value, ttl, expected, quorum, target } => {
            let DhtNameArgs { name, space } = record.clone();
            let (value, quorum, ttl_s) = (value.clone(), quorum.clone(), ttl.as_secs());
            let expected = *expected;
            let put = op::DhtPut { space, name, value, ttl_s, expected, quorum };
            let stored = send(target, put)?;
            print_response(target, &stored, |stored| {
                let kept = count(number(stored, "kept"), "node", "nodes");
                let verdict =
                    format!("{kept} stored the value, required: {}", number(stored, "wanted"));
                let rows = table(&["node", "outcome"], list(stored, "nodes"));
                report(&verdict, &details(stored, &["sequence"]), &rows)
            })?;
            match stored.get("reached").and_then(Value::as_bool) {
                Some(true) => Ok(()),
                _ => Err(CommandFailure::Runtime(anyhow::anyhow!(
                    "too few nodes stored the value: try again, or accept fewer nodes with --quorum"
                ))),
            }
        }
        DhtCommand::Providers { record: DhtNameArgs { name, space }, max, target } => {
            let (space, name, max) = (space.clone(), name.clone(), *max);
            let found = send(target, op::DhtProviders { space, name, max })?;
            print_response(target, &found, |found| {
                let mut verdict = count(len(found, "providers"), "provider", "providers");
                if found.get("complete") == Some(&Value::Bool(false)) {
                    verdict.push_str(", and there may be more");
                }
                let rows = table(&["node", "addresses", "metadata"], list(found, "providers"));
                report(&verdict, "", &rows)
            })
        }
        DhtCommand::Lookup { record: DhtNameArgs { name, space }, target } => {
            let (space, name) = (space.clone(), name.clone());
            let found = send(target, op::DhtLookup { space, name })?;
            print_response(target, &found, |found| {
                let verdict = count(len(found, "nodes"), "node", "nodes");
                let rows = table(&["node", "addresses"], list(found, "nodes"));
                report(&format!("{verdict} responded"), &details(found, &["key", "hops"]), &rows)
            })?;
            if list(&found, "nodes").is_empty() {
                return Err(CommandFailure::Runtime(anyhow::anyhow!(
                    "no node responded: `macula peers` shows the nodes of the mesh"
                )));
            }
            Ok(())
        }
        DhtCommand::Table { target } => {
            let found = send(target, op::DhtTable {})?;
            print_response(target, &found, |found| {
                let verdict = count(len(found, "entries"), "known node", "known nodes");
                let totals =
                    ["buckets", "questionable", "cached", "records", "providers", "population"];
                let columns = ["node", "seen_ago_s", "addresses"];
                let rows = table(&columns, list(found, "entries"));
                report(&verdict, &details(found, &totals), &rows)
            })
        }
    }
}

/// Prints the value of a record. Fails if there is none.
fn dht_get(
    DhtNameArgs { name, space }: &DhtNameArgs,
    target: &TargetArgs,
) -> Result<(), CommandFailure> {
    let mut found = send(target, op::DhtGet { space: space.clone(), name: name.clone() })?;
    add_json(&mut found);
    let is_found = found.get("found").and_then(Value::as_bool) == Some(true);
    if target.json || is_found {
        print_response(target, &found, |found| {
            let fields = ["author", "sequence", "expires_at_s", "agreed", "answered"];
            report(&text(found, "value"), &details(found, &fields), "")
        })?;
    }
    match is_found {
        true => Ok(()),
        false => Err(CommandFailure::Runtime(anyhow::anyhow!("no value is stored under {name:?}"))),
    }
}
