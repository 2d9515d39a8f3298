//! `macula entity`: entities, through a running node.

use std::time::Duration;

use anyhow::anyhow;
use macula_core::escape;
use macula_workload::admin::op;
use serde_json::{Value, json};

use super::client::{TargetArgs, len, list, millis, print_response, send, text, within};
use super::operate::name;
use super::report::{count, number, report, table, time};
use super::typed::{argument, line};
use super::{CommandFailure, print_json};

#[derive(Debug, clap::Args)]
pub(super) struct EntityArgs {
    /// Kind of the entity, such as `match`.
    kind: String,
    /// Id of the entity.
    id: String,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum EntityCommand {
    /// List the kinds with their hosts and shards, or the stored entities of one kind.
    #[command(
        after_help = "Examples:\n  macula entity list\n  macula entity list match --prefix acme/"
    )]
    List {
        /// Kind whose entities are listed.
        kind: Option<String>,
        /// List only ids that begin with this text.
        #[arg(
            long,
            value_name = "TEXT",
            default_value = "",
            hide_default_value = true,
            requires = "kind"
        )]
        prefix: String,
        /// Begin after this id.
        #[arg(long, value_name = "ID", requires = "kind")]
        after: Option<String>,
        /// Maximum number of ids.
        #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=1_000))]
        max: u16,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// Show the shard of an entity, and the node that owns it.
    #[command(after_help = "Example:\n  macula entity where match acme/7")]
    Where(EntityArgs),
    /// Show the committed state of an entity, its reminders and its waiting messages. The entity is not started.
    #[command(after_help = "Example:\n  macula entity get match acme/7")]
    Get(EntityArgs),
    /// Call an entity, and print the reply as JSON.
    ///
    /// A reply such as `{"Err": …}` is a reply, too: the exit code is 0.
    #[command(
        after_help = "Examples:\n  macula entity call match acme/7 View\n  macula entity call match acme/7 Move '{\"player\": \"ada\", \"take\": 2}' --once move-1"
    )]
    Call {
        #[command(flatten)]
        entity: EntityArgs,
        /// Name of the request's type.
        request: String,
        /// The request, as JSON. A unit struct needs none.
        #[arg(value_name = "JSON", default_value = "null")]
        body: String,
        /// Key of the request. A later call with the same key gets the same reply, and is not handled.
        #[arg(long, value_name = "KEY")]
        once: Option<String>,
        /// Time limit of the call: at most 50s.
        #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = within)]
        within: Duration,
    },
    /// Copy all entities to another store, which the cluster uses from then on.
    ///
    /// Calls wait during the copy. The old store keeps its rows. All hosts, and the node that copies, need
    /// `entities.postgres_url_file`.
    #[command(after_help = "Example:\n  macula entity copy --to postgres")]
    Copy {
        /// The new store.
        #[arg(long, value_name = "STORE", value_parser = ["embedded", "postgres"])]
        to: String,
        /// Delete the entities that the new store has.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        target: TargetArgs,
    },
}

pub(super) fn run(command: EntityCommand) -> Result<(), CommandFailure> {
    match command {
        EntityCommand::List { kind: None, target, .. } => {
            print_response(&target, &send(&target, op::EntityKinds {})?, kinds)
        }
        EntityCommand::List { kind: Some(kind), prefix, after, max, target } => print_response(
            &target,
            &send(&target, op::EntityList { kind, prefix, after, max: max.into() })?,
            ids,
        ),
        EntityCommand::Where(EntityArgs { kind, id, target }) => {
            let found = send(&target, op::EntityWhere { kind: kind.clone(), id })?;
            let has_owner = found.get("node").is_some_and(Value::is_string);
            print_response(&target, &found, |found| {
                let owner = if has_owner {
                    format!("is on {}", name(found))
                } else {
                    "has no owner".to_owned()
                };
                report(&format!("shard {} {owner}", number(found, "shard")), "", "")
            })?;
            let hint =
                || anyhow!("`macula entity list` shows whether a node hosts the kind {kind:?}");
            if has_owner { Ok(()) } else { Err(CommandFailure::Runtime(hint())) }
        }
        EntityCommand::Get(EntityArgs { kind, id, target }) => {
            print_response(&target, &send(&target, op::EntityGet { kind, id })?, stored)
        }
        EntityCommand::Call {
            entity: EntityArgs { kind, id, target },
            request,
            body,
            once,
            within,
        } => {
            let call = op::EntityInvoke {
                kind,
                id,
                request,
                body: argument(&body)?,
                once,
                within_ms: millis(within),
            };
            Ok(print_json(&send(&target, call)?)?)
        }
        EntityCommand::Copy { to, force, target } => {
            print_response(&target, &send(&target, op::EntityCopy { to, force })?, |done| {
                let entities = count(number(done, "entities"), "entity", "entities");
                let messages = count(number(done, "messages"), "message", "messages");
                let (from, to) = (text(done, "from"), text(done, "to"));
                report(
                    &format!(
                        "copied {entities} and {messages} from {from} to {to}, which is the store now"
                    ),
                    "",
                    "",
                )
            })
        }
    }
}

fn kinds(found: &Value) -> String {
    let (mut hosts, mut failing) = (Vec::new(), Vec::new());
    for kind in list(found, "kinds") {
        let kind_name = text(kind, "kind");
        hosts.extend(list(kind, "hosts").iter().map(|host| {
            let state = if host.get("leaving") == Some(&Value::Bool(true)) { "drained, or without store" } else { "serving" };
            let (shards, version) = (number(host, "shards"), text(host, "version"));
json!({ "kind": kind_name, "host": name(host), "shards": shards, "state": state, "version": version })
        }));
        let free = number(kind, "free_shards");
        hosts.extend(
            (free > 0).then(|| json!({ "kind": kind_name, "shards": free, "state": "no owner" })),
        );
        failing.extend(list(kind, "failing_here").iter().map(|entity| {
            json!({ "failing": format!("{kind_name}/{}", text(entity, "id")), "reason": text(entity, "reason") })
        }));
    }
    let verdict = match len(found, "kinds") {
        0 => "no node hosts entities".to_owned(),
        kinds => format!("{} in the store {}", count(kinds, "kind", "kinds"), text(found, "store")),
    };
    let copying =
        if found.get("copying") == Some(&Value::Bool(true)) { ", being copied" } else { "" };
    let tables = [
        table(&["kind", "host", "shards", "state", "version"], &hosts),
        table(&["failing", "reason"], &failing),
    ];
    let tables: Vec<_> = tables.into_iter().filter(|table| !table.is_empty()).collect();
    report(&format!("{verdict}{copying}"), "", &tables.join("\n\n"))
}

fn ids(page: &Value) -> String {
    let rows: Vec<_> = list(page, "ids").iter().map(|id| json!({ "id": id })).collect();
    let more = page
        .get("next")
        .and_then(Value::as_str)
        .map(|next| format!(", and more with --after {}", escape::shell_argument(next)));
    let verdict = count(len(page, "ids"), "entity", "entities") + &more.unwrap_or_default();
    report(&verdict, "", &table(&["id"], &rows))
}

fn stored(entity: &Value) -> String {
    let at = |item: &Value, name: &str| time(number(item, name) / 1_000);
    let reminders = list(entity, "reminders").iter().map(|reminder| {
        let waits = format!("reminder {} ({})", text(reminder, "name"), text(reminder, "request"));
        json!({ "waiting": waits, "due": at(reminder, "due_ms") })
    });
    let expiry = entity
        .get("expires_ms")
        .filter(|at| at.is_u64())
        .map(|_| json!({ "waiting": "expiry", "due": at(entity, "expires_ms") }));
    let messages = list(entity, "messages").iter().filter_map(Value::as_str);
    let messages = messages.map(|key| json!({ "waiting": format!("message {key}"), "due": "now" }));
    let rows: Vec<_> = reminders.chain(expiry).chain(messages).collect();
    report(
        &line(entity.get("state").unwrap_or(&Value::Null)),
        "",
        &table(&["waiting", "due"], &rows),
    )
}
