//! `macula entity`: entities, through a running node.

mod delete;
mod repair;
mod shifted_logs;

use std::time::Duration;

use macula_core::escape;
use macula_workload::admin::op;
use macula_workload::admin::op::entity::{EntityKindList, FoundEntityPage};
use macula_workload::admin::op::entity_data::{EntityData, WaitingEntityPage, WorkFailureStatus};
use serde_json::json;

use super::client::{TargetArgs, ensure, millis, query, send, within};
use super::report::{count, node_name, report, table, time};
use super::typed::line;
use super::user::UserArgs;
use super::{CommandFailure, argument, print_json};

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
    /// List the entities with a label, in the order of its values.
    #[command(
        after_help = "Examples:\n  macula entity find order step paying\n  macula entity find order cents --from 100 --before 500\n  macula entity find ticket queue --prefix acme,open --reverse --rows"
    )]
    Find(EntityFindArgs),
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
        after_help = "Examples:\n  macula entity call match acme/7 View\n  macula entity call match acme/7 Move '{\"player\": \"ada\", \"take\": 2}' --once move-1\n  macula entity call match acme/7 Hand --user ada"
    )]
    Call {
        #[command(flatten)]
        entity: EntityArgs,
        /// Stored name of the request, such as `AddItem` for the method `add_item`.
        request: String,
        /// The request, as JSON. `-` reads standard input, and `@FILE` a file. A unit struct needs none [default: null].
        #[arg(value_name = "JSON", allow_negative_numbers = true)]
        body: Option<String>,
        /// Key of the request. A later call with the same key gets the same reply, and is not handled.
        #[arg(long, value_name = "KEY")]
        once: Option<String>,
        /// Time limit of the call: at most 50s.
        #[arg(long = "timeout", alias = "within", value_name = "DURATION", default_value = "10s", value_parser = within)]
        within: Duration,
        #[command(flatten)]
        user: UserArgs,
    },
    /// List the entities of a kind that have waiting messages or are overdue, with their last errors.
    #[command(after_help = "Example:\n  macula entity waiting match")]
    Waiting {
        /// Kind of the entities.
        kind: String,
        /// Begin after this id.
        #[arg(long, value_name = "ID")]
        after: Option<String>,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// Print the committed state of an entity as JSON that loses nothing.
    #[command(
        after_help = "Examples:\n  macula entity export match acme/7\n  macula entity export chat support --vec messages"
    )]
    Export {
        #[command(flatten)]
        entity: EntityArgs,
        /// Print the references to logs and maps in place of their entries.
        #[arg(long)]
        references: bool,
        /// Print the logs in this field as lists without their first index, so that a `Vec` can read them. Separate nested
        /// fields by `/`. Can be repeated.
        #[arg(long = "vec", value_name = "FIELD", conflicts_with = "references")]
        vec_fields: Vec<String>,
    },
    #[command(flatten)]
    Repair(repair::RepairCommand),
    /// Copy all entities to another store, which the cluster uses from then on.
    ///
    /// Calls wait during the copy. The old store keeps its rows. All hosts, and the node that copies, need
    /// `entities.postgres_url_file`. The copy begins only if each host can use the new store. The result names hosts
    /// that are too old to be asked.
    #[command(after_help = "Example:\n  macula entity copy --to postgres")]
    Copy {
        /// The new store. `postgres-next` is the database of `entities.postgres_next_url_file`.
        #[arg(long, value_name = "STORE", value_parser = ["embedded", "postgres", "postgres-next"])]
        to: String,
        /// Delete the entities that the new store has.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// Take the PostgreSQL database over from another cluster, whose entities stop.
    ///
    /// A database serves one cluster. Use this command after the loss of a cluster, or after a restore into a new one.
    /// The entities in the database stay. The command takes ten seconds, in which the other cluster stops.
    #[command(after_help = "Example:\n  macula entity adopt --force")]
    Adopt {
        /// Confirm the adoption. Otherwise the command only names the owner of the database.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        target: TargetArgs,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct EntityFindArgs {
    /// Kind of the entities.
    kind: String,
    /// Name of the label.
    label: String,
    /// List only this value. A value with several parts has commas between them.
    #[arg(allow_negative_numbers = true, conflicts_with_all = ["from", "before"])]
    value: Option<String>,
    /// List only values from this one on.
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    from: Option<String>,
    /// List only values before this one.
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    before: Option<String>,
    /// List only values that begin with these parts, separated by commas. The other conditions apply to the next part.
    #[arg(long, value_name = "PARTS", allow_negative_numbers = true)]
    prefix: Option<String>,
    /// List the greatest values first.
    #[arg(long)]
    reverse: bool,
    /// Also show the values and the summaries.
    #[arg(long)]
    rows: bool,
    /// Continue after the page that has printed this cursor.
    #[arg(long, value_name = "CURSOR")]
    after: Option<String>,
    /// Maximum number of ids.
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    max: u16,
    #[command(flatten)]
    target: TargetArgs,
}

pub(super) fn run(command: EntityCommand) -> Result<(), CommandFailure> {
    match command {
        EntityCommand::List { kind: None, target, .. } => {
            query(&target, op::EntityKinds {})?.print(&target, |found| kinds(found))
        }
        EntityCommand::List { kind: Some(kind), prefix, after, max, target } => {
            let request = op::EntityList { kind, prefix, after, max: max.into() };
            query(&target, request)?.print(&target, |page| {
                let note = if page.partial {
                    "partial list, while a worker of Citus is down: "
                } else {
                    ""
                };
                note.to_owned() + &ids(&page.ids, page.next.as_deref())
            })
        }
        EntityCommand::Find(args) => find(args),
        EntityCommand::Where(EntityArgs { kind, id, target }) => {
            let hint = format!("`macula entity list` shows whether a node hosts the kind {kind:?}");
            let owner = query(&target, op::EntityWhere { kind, id })?;
            owner.print(&target, |owner| {
                let Some(id) = &owner.node else {
                    return format!("shard {} has no owner", owner.shard);
                };
                format!("shard {} is on {}", owner.shard, node_name(id, owner.node_name.as_deref()))
            })?;
            ensure(owner.node.is_some(), hint)
        }
        EntityCommand::Get(EntityArgs { kind, id, target }) => {
            query(&target, op::EntityGet { kind, id })?.print(&target, |entity| stored(entity))
        }
        EntityCommand::Call { entity, request, body, once, within, user } => {
            let EntityArgs { kind, id, target } = entity;
            let body = argument::json_or_null(body.as_deref())?;
            let claims = user.claims()?;
            let user = user.user;
            let call = op::EntityInvoke {
                kind,
                id,
                request,
                body,
                once,
                within_ms: millis(within),
                user,
                claims,
            };
            Ok(print_json(&send(&target, call)?)?)
        }
        EntityCommand::Waiting { kind, after, target } => {
            query(&target, op::EntityWaiting { kind, after })?.print(&target, |page| waiting(page))
        }
        EntityCommand::Export {
            entity: EntityArgs { kind, id, target },
            references,
            vec_fields,
        } => {
            let state = send(&target, op::EntityExport { kind, id, references })?;
            Ok(print_json(&shifted_logs::unshift_fields(state, &vec_fields)?)?)
        }
        EntityCommand::Repair(command) => repair::run(command),
        EntityCommand::Copy { to, force, target } => {
            query(&target, op::EntityCopy { to, force })?.print(&target, |done| copied(done))
        }
        EntityCommand::Adopt { force, target } => query(&target, op::EntityAdopt { force })?
            .print(&target, |done| {
                format!("the database belongs to this cluster, whose store is {}", done.store)
            }),
    }
}

fn copied(done: &op::entity::EntityCopyResult) -> String {
    let entities = count(done.entities, "entity", "entities");
    let messages = count(done.messages, "message", "messages");
    let verdict = format!(
        "copied {entities} and {messages} from {} to {}, which is the store now",
        done.from, done.to
    );

    let advice = "its release cannot be asked: see whether `macula entity list` shows it serving";
    let row = |host| json!({ "unchecked": host, "reason": advice });
    let rows: Vec<_> = done.unchecked_hosts.iter().map(row).collect();
    report(&verdict, "", &table(&["unchecked", "reason"], &rows))
}

fn kinds(found: &EntityKindList) -> String {
    let mut hosts = Vec::new();
    let mut failing = Vec::new();
    for status in &found.kinds {
        let kind = &status.kind;
        for host in &status.hosts {
            let state = match (&host.problem, host.leaving) {
                (Some(_), _) => "failing",
                (None, true) => "drained, or without store",
                (None, false) => "serving",
            };
            let name = node_name(&host.node, host.node_name.as_deref());
            hosts.push(json!({
                "kind": kind, "host": name, "shards": host.shards, "state": state, "version": host.version,
            }));
            if let Some(reason) = &host.problem {
                failing.push(json!({ "failing": format!("{kind} on {name}"), "reason": reason }));
            }
        }
        if status.free_shards > 0 {
            hosts.push(json!({ "kind": kind, "shards": status.free_shards, "state": "no owner" }));
        }

        for entity in &status.failing_here {
            failing.push(
                json!({ "failing": format!("{kind}/{}", entity.id), "reason": entity.reason }),
            );
        }
    }
    for unhosted in found.unhosted.iter().flatten() {
        let state = if unhosted.has_work { "no host for its waiting work" } else { "no host" };
        hosts.push(json!({ "kind": unhosted.kind, "state": state }));
    }

    let store = found.store.as_deref().unwrap_or_default();
    let verdict = match found.kinds.len() {
        0 => "no node hosts entities".to_owned(),
        kinds => format!("{} in the store {store}", count(kinds, "kind", "kinds")),
    };
    let copying = if found.copying { ", being copied" } else { "" };
    let hosts = table(&["kind", "host", "shards", "state", "version"], &hosts);
    let summary = report(&format!("{verdict}{copying}"), "", &hosts);
    report(&summary, "", &table(&["failing", "reason"], &failing))
}

fn find(args: EntityFindArgs) -> Result<(), CommandFailure> {
    let request = op::EntityFind {
        kind: args.kind,
        label: args.label,
        prefix: args.prefix,
        reverse: args.reverse,
        rows: args.rows,
        equals: args.value,
        from: args.from,
        before: args.before,
        after: args.after,
        max: args.max.into(),
    };
    query(&args.target, request)?.print(&args.target, |page| found(page, args.rows))
}

fn found(found: &FoundEntityPage, has_rows: bool) -> String {
    let note = if found.partial {
        "partial list, until the labels are checked and all servers run: "
    } else {
        ""
    };
    let next = found.next.as_deref();
    if !has_rows {
        return note.to_owned() + &ids(&found.ids, next);
    }

    let rows = found.rows.iter().flatten().map(|row| {
        let summary = (!row.summary.is_null()).then(|| line(&row.summary));
        json!({ "id": row.id, "label": row.parts.join(","), "summary": summary })
    });
    note.to_owned() + &page(&["id", "label", "summary"], &Vec::from_iter(rows), next)
}

fn ids(ids: &[String], next: Option<&str>) -> String {
    let rows: Vec<_> = ids.iter().map(|id| json!({ "id": id })).collect();
    page(&["id"], &rows, next)
}

fn waiting(WaitingEntityPage { entities, next }: &WaitingEntityPage) -> String {
    let rows: Vec<_> = entities.iter().map(|entity| json!(entity)).collect();
    page(&["id", "messages", "error"], &rows, next.as_deref())
}

fn page(columns: &[&str], rows: &[serde_json::Value], next: Option<&str>) -> String {
    let more = |next: &str| format!(", and more with --after {}", escape::shell_argument(next));
    let more = next.map(more).unwrap_or_default();
    report(&(count(rows.len(), "entity", "entities") + &more), "", &table(columns, rows))
}

fn stored(entity: &EntityData) -> String {
    let row =
        |waiting: String, due_ms: u64, content: String, failure: Option<&WorkFailureStatus>| {
            let due = time(failure.map_or(due_ms, |failure| failure.retry_ms.max(due_ms)) / 1_000);
            let error = failure.map(|failure| {
                let aside = if failure.set_aside { ", set aside" } else { "" };
                format!("attempt {}{aside}: {}", failure.attempts, failure.error)
            });
            json!({ "waiting": waiting, "due": due, "content": content, "error": error })
        };

    let reminders = entity.reminders.iter().map(|reminder| {
        let waiting = format!("reminder {} ({})", reminder.name, reminder.request);
        row(waiting, reminder.due_ms, line(&reminder.body), reminder.failure.as_ref())
    });
    let expiry =
        entity.expires_ms.map(|at_ms| row("expiry".to_owned(), at_ms, String::new(), None));

    // The id of a message ends with its sender.
    let messages = entity.inbox.iter().map(|message| {
        let waiting = format!("message {} ({})", message.id, message.request);
        row(waiting, message.sent_ms, line(&message.body), message.failure.as_ref())
    });
    // A node of an earlier release reports only the keys.
    let keys = entity.messages.iter().skip(entity.inbox.len());
    let keys = keys.map(|key| json!({ "waiting": format!("message {key}"), "due": "now" }));

    let calls = entity.crashed_calls.iter().map(|call| {
        row(format!("calls ({})", call.request), 0, String::new(), Some(&call.failure))
    });
    let rows: Vec<_> = reminders.chain(expiry).chain(messages).chain(keys).chain(calls).collect();

    let state = if entity.has_default_state {
        "the default state (a volatile kind stores none)".to_owned()
    } else {
        line(&entity.state)
    };
    let summary = report(&state, "", &table(&["waiting", "due", "content", "error"], &rows));
    let problem =
        Vec::from_iter(entity.problem.as_ref().map(|problem| json!({ "problem": problem })));
    report(&summary, "", &table(&["problem"], &problem))
}
