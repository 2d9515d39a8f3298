//! `macula entity delete`: the state of an entity, or all that entities have.

use std::collections::BTreeSet;
use std::io::IsTerminal as _;
use std::time::Duration;

use anyhow::Context as _;
use macula_core::escape::shell_argument;
use macula_workload::admin::op::entity_deletion::{EntityCountList, EntityEraseResult};
use macula_workload::admin::op::job_queue::QUEUE_KIND;
use macula_workload::admin::op::raft::PurgeStatus;
use macula_workload::admin::{AdminRequest, WITHIN_MAX, op};
use serde_json::{Value, json};

use super::super::client::{
    Response, TargetArgs, ensure, ensure_usage, legacy, millis, query, read, request_failure,
    socket,
};
use super::super::report::{count, report};
use super::super::{CommandFailure, escaped, positive_duration, print_stderr};

/// Time limit of the first request for a prefix. Each further one has twice the time, because it first reads past the deleted entities.
const FIRST_STEP: Duration = Duration::from_secs(4);

/// Default of `--timeout`.
const TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("finally").args(["is_final", "prefix", "tenant"]).multiple(true)))]
pub(in crate::commands) struct EntityDeleteArgs {
    /// Kind of the entity, such as `match`. With `--prefix` or `--tenant`, omit it for all kinds.
    #[arg(required_unless_present_any = ["prefix", "tenant"])]
    kind: Option<String>,
    /// Id of the entity.
    #[arg(required_unless_present_any = ["prefix", "tenant"], conflicts_with_all = ["prefix", "tenant"])]
    id: Option<String>,
    /// Also delete the waiting messages, the stored replies and the jobs of the entity.
    #[arg(long = "final")]
    is_final: bool,
    /// Finally delete all entities whose ids begin with this text.
    #[arg(long, value_name = "TEXT", conflicts_with = "tenant")]
    prefix: Option<String>,
    /// Finally delete all entities of this tenant, and the jobs in its queues.
    #[arg(long, value_name = "NAME")]
    tenant: Option<String>,
    /// Skip the confirmation of `--prefix` and `--tenant`.
    #[arg(long, requires = "finally")]
    yes: bool,
    /// After a final deletion, remove the bytes from the files of all voters, as `macula raft purge` does.
    #[arg(long, requires = "finally")]
    purge: bool,
    /// Time limit of a final deletion [default: 10m].
    #[arg(long, alias = "within", value_name = "DURATION", value_parser = positive_duration, requires = "finally")]
    timeout: Option<Duration>,
    #[command(flatten)]
    target: TargetArgs,
}

pub(super) fn run(args: &EntityDeleteArgs) -> Result<(), CommandFailure> {
    let target = &args.target;
    if let (Some(kind), Some(id)) = (&args.kind, &args.id) {
        if args.is_final {
            // The first request has time for a takeover, because no later one may delete: the id may have a new entity by then.
            return delete_finally(args, WITHIN_MAX, &|within_ms, wait_only| {
                op::EntityErase { kind: kind.clone(), id: id.clone(), wait_only, within_ms }.into()
            });
        }
        let done = query(target, op::EntityDelete { kind: kind.clone(), id: id.clone() })?;
        return done.print(target, |done| describe_reset(&done.entity, kind, id));
    }

    let prefix = match &args.tenant {
        Some(tenant) => {
            let is_valid = !tenant.is_empty() && !tenant.contains('/');
            ensure_usage(
                is_valid,
                "a tenant is the part of an id before its first `/`, and is not empty",
            )?;
            format!("{tenant}/")
        }
        None => args.prefix.clone().unwrap_or_default(),
    };
    if !args.yes {
        confirm(args, &prefix)?;
    }
    delete_finally(args, FIRST_STEP, &|within_ms, _| {
        op::EntityErasePrefix { prefix: prefix.clone(), kind: args.kind.clone(), within_ms }.into()
    })
}

/// Says what a deletion without `--final` has left, so that an operator does not take it for a final one.
fn describe_reset(entity: &str, kind: &str, id: &str) -> String {
    // A queue takes this repair only if it is damaged, and then loses all its rows.
    if kind == QUEUE_KIND {
        return format!("deleted {entity}");
    }

    let [kind, id] = [kind, id].map(shell_argument);
    format!(
        "deleted the state, the reminders and the expiry of {entity}\n\
         its waiting messages, stored replies and jobs stay, and can store it again\n\
         to delete those too, run: macula entity delete {kind} {id} --final"
    )
}

/// Prints how many entities have a prefix, and asks for confirmation.
fn confirm(args: &EntityDeleteArgs, prefix: &str) -> Result<(), CommandFailure> {
    let request = op::EntityCountPrefix { prefix: prefix.to_owned(), kind: args.kind.clone() };
    let found = Response::<EntityCountList>::new(escaped(&send(&args.target, &request.into())?))?;
    let total = found.kinds.iter().map(|kind| kind.entities).fold(0, u64::saturating_add);
    let verdict = format!("the prefix {prefix:?} matches {}", count(total, "entity", "entities"));
    print_stderr(&report(&verdict, "", &found.table("kinds", &["kind", "entities"])));

    let can_ask = !args.target.json && std::io::stdin().is_terminal();
    ensure_usage(can_ask, "nothing was deleted: add --yes to delete these entities")?;

    print_stderr("\nThe deletion cannot be undone. Type `yes` to continue:");
    let mut input = String::new();
    std::io::stdin().read_line(&mut input).context("cannot read the confirmation")?;
    ensure(input.trim() == "yes", "not confirmed: nothing was deleted")
}

/// Repeats a request until the deletion has finished, and prints the progress.
///
/// `request` gets a time limit in milliseconds, and whether the deletion was accepted before.
fn delete_finally(
    args: &EntityDeleteArgs,
    first_step: Duration,
    request: &dyn Fn(u64, bool) -> AdminRequest,
) -> Result<(), CommandFailure> {
    let target = &args.target;
    let is_single = args.id.is_some();
    let mut left = args.timeout.unwrap_or(TIMEOUT);
    let mut step = first_step;
    let mut deleted = 0_u64;
    let mut queues = BTreeSet::new();
    let mut accepted = false;

    let finished = loop {
        let response = send(target, &request(millis(step.min(left)), accepted))?;
        let done: EntityEraseResult = read(&response)?;
        deleted = deleted.saturating_add(done.deleted);
        queues.extend(done.queues);
        accepted |= done.accepted;
        if done.finished {
            break true;
        }

        let shown: EntityEraseResult = read(&escaped(&response))?;
        let waiting = shown.waiting_for.map(|subject| format!(", waiting for {subject}"));
        print_stderr(&format!("{deleted} deleted so far{}", waiting.unwrap_or_default()));
        // A request that has not finished has used all of its time.
        left = left.saturating_sub(step);
        if left.is_zero() || (is_single && !accepted) {
            break false;
        }
        step = WITHIN_MAX.min(step * 2);
    };

    let mut verdict = format!("deleted {}", count(deleted, "entity", "entities"));
    if !queues.is_empty() {
        verdict = format!("{verdict} and the jobs of {}", count(queues.len(), "queue", "queues"));
    }
    if finished && !is_single && !target.json {
        print_stderr(
            "the jobs of all matching entities are gone, also of those that had expired. Only a job without a report that a release before 0.4.0 has stored names no entity, and stays",
        );
    }

    let mut problem = None;
    let mut purged = false;
    if !finished && is_single {
        problem = Some(
            "the deletion has not finished in time: repeat the command, unless the id has a new entity that has to stay",
        );
    } else if !finished {
        problem = Some("the deletion has not finished in time: repeat the command to continue");
    } else if args.purge {
        print_stderr(&format!("{verdict}; purging the voters"));
        purged = read::<PurgeStatus>(&send(target, &op::RaftPurge {}.into())?)?.complete;
        if purged {
            verdict.push_str(", and purged the voters");
        } else {
            problem = Some("some voters still have the bytes: `macula raft purge` names them");
        }
    }

    let result = json!({
        "deleted": deleted, "queues": queues, "accepted": accepted, "finished": finished, "purged": purged,
    });
    let failure = problem.map(|problem| format!("{verdict}, but {problem}"));
    Response::<EntityEraseResult>::new(result)?.print_unless(failure, target, |_| verdict)
}

/// Sends a request that the node may be too old to know.
fn send(target: &TargetArgs, request: &AdminRequest) -> Result<Value, CommandFailure> {
    request.send(&socket(target)?).map_err(|error| request_failure(target, legacy::explain(error)))
}
