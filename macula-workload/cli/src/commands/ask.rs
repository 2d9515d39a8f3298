//! `macula peers`, `macula audit` and `macula dht`: questions to a running node, through its admin socket.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use macula_workload::ErrorCode;
use macula_workload::admin::{self, AdminRequest, WITHIN_MAX, op};
use serde_json::{Value, json};

use super::report::{as_u64, count, details, number, report, table};
use super::typed::{self, add_json};
use super::{
    CommandFailure, duration, escaped, home, load, print, print_json, realm, say, some_time,
};

/// Target node of a request, and the output format.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct TargetArgs {
    /// Configuration of the node to ask, or its folder [default: the default node, which `macula run` starts].
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Admin socket of the node [default: that of the configuration].
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// Print one JSON object.
    #[arg(long)]
    pub(super) json: bool,
}

impl TargetArgs {
    /// The file of the node's configuration.
    pub(super) fn configuration(&self) -> Result<Option<PathBuf>, CommandFailure> {
        match &self.config {
            Some(path) => Ok(Some(realm::configuration_in(path))),
            None => home::configuration().map(Some),
        }
    }
}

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
        place: DhtNameArgs,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// Store a record, signed by the node. Fails if too few nodes store it.
    #[command(after_help = "Example:\n  macula dht put greeting hello --ttl 1h")]
    Put {
        #[command(flatten)]
        place: DhtNameArgs,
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
        place: DhtNameArgs,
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
        place: DhtNameArgs,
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

/// A span of time of a second at least.
fn seconds(text: &str) -> Result<Duration, String> {
    let span = duration(text)?;
    if span.as_secs() > 0 {
        Ok(span)
    } else {
        Err("the duration must be at least one second".to_owned())
    }
}

/// A span of time for which the node is to wait for others.
pub(super) fn within(text: &str) -> Result<Duration, String> {
    let span = some_time(text)?;
    let max = || humantime::format_duration(WITHIN_MAX);
    if span <= WITHIN_MAX {
        Ok(span)
    } else {
        Err(format!("the duration must be at most {}", max()))
    }
}

/// Converts a duration to milliseconds.
pub(super) fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the length of a list in a response.
pub(super) fn len(answer: &Value, name: &str) -> u64 {
    as_u64(list(answer, name).len())
}

pub(super) fn peers(args: &PeersArgs) -> Result<(), CommandFailure> {
    let found = ask(&args.target, op::Peers {})?;
    tell(&args.target, &found, |found| {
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
        say("macula: the node has not joined its mesh yet, so the list may be incomplete");
    }
    Ok(())
}

pub(super) fn audit(args: &AuditArgs) -> Result<(), CommandFailure> {
    let found = ask(&args.target, op::NodeAudit {})?;
    tell(&args.target, &found, |found| {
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
        DhtCommand::Get { place, target } => dht_get(place, target),
        DhtCommand::Put { place, value, ttl, expected, quorum, target } => {
            let DhtNameArgs { name, space } = place.clone();
            let (value, quorum, ttl_s) = (value.clone(), quorum.clone(), ttl.as_secs());
            let expected = *expected;
            let put = op::DhtPut { space, name, value, ttl_s, expected, quorum };
            let stored = ask(target, put)?;
            tell(target, &stored, |stored| {
                let kept = count(number(stored, "kept"), "node", "nodes");
                let verdict =
                    format!("{kept} stored the value, required: {}", number(stored, "wanted"));
                let rows = table(&["node", "outcome"], list(stored, "nodes"));
                report(&verdict, &details(stored, &["sequence"]), &rows)
            })?;
            match stored.get("reached").and_then(Value::as_bool) {
                Some(true) => Ok(()),
                _ => Err(CommandFailure::Ran(anyhow::anyhow!(
                    "too few nodes stored the value: try again, or accept fewer nodes with --quorum"
                ))),
            }
        }
        DhtCommand::Providers { place: DhtNameArgs { name, space }, max, target } => {
            let (space, name, max) = (space.clone(), name.clone(), *max);
            let found = ask(target, op::DhtProviders { space, name, max })?;
            tell(target, &found, |found| {
                let mut verdict = count(len(found, "providers"), "provider", "providers");
                if found.get("complete") == Some(&Value::Bool(false)) {
                    verdict.push_str(", and there may be more");
                }
                let rows = table(&["node", "addresses", "metadata"], list(found, "providers"));
                report(&verdict, "", &rows)
            })
        }
        DhtCommand::Lookup { place: DhtNameArgs { name, space }, target } => {
            let (space, name) = (space.clone(), name.clone());
            let found = ask(target, op::DhtLookup { space, name })?;
            tell(target, &found, |found| {
                let verdict = count(len(found, "nodes"), "node", "nodes");
                let rows = table(&["node", "addresses"], list(found, "nodes"));
                report(&format!("{verdict} responded"), &details(found, &["key", "hops"]), &rows)
            })?;
            if list(&found, "nodes").is_empty() {
                return Err(CommandFailure::Ran(anyhow::anyhow!(
                    "no node responded: `macula peers` shows the nodes of the mesh"
                )));
            }
            Ok(())
        }
        DhtCommand::Table { target } => {
            let found = ask(target, op::DhtTable {})?;
            tell(target, &found, |found| {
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
    let (space, asked) = (space.clone(), name.clone());
    let mut found = ask(target, op::DhtGet { space, name: asked })?;
    add_json(&mut found);
    let is_found = found.get("found").and_then(Value::as_bool) == Some(true);
    if target.json || is_found {
        tell(target, &found, |found| {
            let fields = ["author", "sequence", "expires_at_s", "agreed", "answered"];
            report(&text(found, "value"), &details(found, &fields), "")
        })?;
    }
    match is_found {
        true => Ok(()),
        false => Err(CommandFailure::Ran(anyhow::anyhow!("no value is stored under {name:?}"))),
    }
}

/// Sends a request to the node, and returns its response.
pub(super) fn ask(
    target: &TargetArgs,
    request: impl Into<AdminRequest>,
) -> Result<Value, CommandFailure> {
    request.into().send(&socket(target)?).map_err(|error| unanswered(target, error))
}

/// Sends a request that nodes of release 0.1.0 do not know, and the bytes that follow it. Returns the response and the
/// bytes that follow that.
pub(super) fn exchange(
    target: &TargetArgs,
    request: impl Into<AdminRequest>,
    upload: &[u8],
) -> Result<(Value, Vec<u8>), CommandFailure> {
    request.into().exchange(&socket(target)?, upload).map_err(|error| {
        let message = "the node runs an earlier release, which does not know this command: upgrade the node, or ask another one";
        let unsupported = || admin::Error::Failed { code: ErrorCode::Unsupported, message: message.to_owned() };
        unanswered(target, if is_unknown_request(&error) { unsupported() } else { error })
    })
}

/// Returns true if the node runs an earlier release, which does not know a request or one of its fields.
pub(super) fn is_unknown_request(error: &admin::Error) -> bool {
    matches!(error, admin::Error::Wrong(why) if why.starts_with("invalid request: unknown "))
}

/// Failure of a request of a command with `--json`.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(super) struct JsonFailure(admin::Error);

impl JsonFailure {
    /// Returns the object that the admin endpoint has for the same failure.
    pub(super) fn to_json(&self) -> Value {
        json!({ "error": self.0.to_string(), "code": self.0.code(), "may_have_run": self.0.may_have_run() })
    }
}

/// Returns the failure of a command whose response lacks the thing that it names.
pub(super) fn not_found(target: &TargetArgs, message: String) -> CommandFailure {
    unanswered(target, admin::Error::Failed { code: ErrorCode::NotFound, message })
}

/// Converts the error of a request. Invalid requests are wrong usage.
pub(super) fn unanswered(target: &TargetArgs, error: admin::Error) -> CommandFailure {
    let failure = if error.code() == ErrorCode::Invalid {
        CommandFailure::Usage
    } else {
        CommandFailure::Ran
    };
    failure(if target.json { JsonFailure(error).into() } else { error.into() })
}

/// Returns the path of the node's admin socket.
pub(super) fn socket(target: &TargetArgs) -> Result<PathBuf, CommandFailure> {
    if let Some(socket) = &target.socket {
        return Ok(socket.clone());
    }
    let config = load(target.configuration()?.as_deref(), &[])?;
    let none = "the configuration has no admin socket: set admin.socket";
    config.admin_socket().context(none).map_err(CommandFailure::Usage)
}

/// Prints a response: as JSON, or as the text that `text` makes of it. `text` gets the response with all
/// hidden characters escaped, so that no string in it begins a line of its own.
pub(super) fn tell(
    target: &TargetArgs,
    answer: &Value,
    text: impl FnOnce(&Value) -> String,
) -> Result<(), CommandFailure> {
    if target.json {
        return Ok(print_json(answer)?);
    }
    Ok(print(text(&escaped(answer)).trim_end())?)
}

pub(super) fn list<'a>(answer: &'a Value, name: &str) -> &'a [Value] {
    answer.get(name).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// Returns a field with user data: text, the JSON of a typed value, or else hexadecimal digits.
pub(super) fn text(item: &Value, name: &str) -> String {
    let of = |name: &str| item.get(name).and_then(Value::as_str);
    let typed = || item.get(typed::JSON).filter(|_json| name == "value").map(Value::to_string);
    let hex = || of(&format!("{name}_hex")).map(str::to_owned);
    of(name).map(str::to_owned).or_else(typed).or_else(hex).unwrap_or_default()
}
