//! `macula status`, `tree`, `restart`, `drain`, `log-level` and `console`: operation of a running node.

use std::net::SocketAddr;
use std::time::Duration;

use macula_core::escape;
use macula_workload::admin::op;
use macula_workload::path::{InvalidId, Path};
use macula_workload::supervision::TreeNode;
use serde_json::Value;

use super::client::{TargetArgs, exchange, list, print_response, send};
use super::force::{ForceArgs, send_forced};
use super::report::{count, details, field, number, report, span};
use super::voters::VoterLoss;
use super::{
    AnsiStyle, Color, CommandFailure, load, positive_duration, print, print_json, print_styled,
};
use crate::output::{clear, is_terminal};

#[derive(Debug, clap::Args)]
pub(super) struct StatusArgs {
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct TreeArgs {
    /// Path of the actor to show, with those below it [default: root].
    #[arg(value_name = "PATH", value_parser = actor_path)]
    path: Option<Path>,
    /// Show all children of large supervisors, and not only the first and the failing ones.
    #[arg(long)]
    all: bool,
    /// Refresh the tree until Ctrl-C.
    #[arg(long, short)]
    watch: bool,
    /// Interval of --watch.
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = positive_duration)]
    interval: Duration,
    /// Coloured output.
    #[arg(long, value_enum, default_value_t = Color::Auto)]
    color: Color,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct RestartArgs {
    /// Path of the actor in the tree, as `macula tree` shows it, such as `platform/consensus`.
    #[arg(value_name = "PATH")]
    path: String,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct DrainArgs {
    /// Undo a drain: the node takes work and campaigns again.
    #[arg(long, conflicts_with_all = ["within", "force"])]
    cancel: bool,
    /// Time limit for open calls, jobs and messages to finish: at most 50 s.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = positive_duration)]
    within: Duration,
    #[command(flatten)]
    force: ForceArgs,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct LogLevelArgs {
    /// Log levels, for all modules or for some: `debug`, or `info,macula_infra=debug`. `default` restores the levels of the start.
    #[arg(value_name = "FILTER")]
    filter: String,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct ConsoleArgs {
    #[command(flatten)]
    target: TargetArgs,
}

pub(super) fn text<'a>(value: &'a Value, name: &str) -> &'a str {
    value.get(name).and_then(Value::as_str).unwrap_or_default()
}

/// Returns the name of a node, or the beginning of its id.
pub(super) fn name(node: &Value) -> String {
    match text(node, "node_name") {
        "" => text(node, "node").chars().take(8).collect(),
        name => name.to_owned(),
    }
}

/// Returns the voters that do not respond. A node whose certificate is refused knows nothing of them.
pub(super) fn voter_loss(status: &Value) -> Option<VoterLoss> {
    let is_refused = |finding: &Value| text(finding, "kind").starts_with("certificate_");
    VoterLoss::of(status).filter(|_loss| !list(status, "findings").iter().any(is_refused))
}

/// Returns true for a warning that repeats what [`voter_loss`] describes.
pub(super) fn is_voter_loss(warning: &Value) -> bool {
    matches!(text(warning, "kind"), "voters_lost" | "store_without_quorum")
}

/// Formats the problems and the warnings of a status, each with its remedy.
fn findings(status: &Value, has_loss: bool) -> String {
    let problems = list(status, "findings").iter().map(|finding| ("not ready", finding));
    let warnings =
        list(status, "warnings").iter().filter(|finding| !(has_loss && is_voter_loss(finding)));
    let lines =
        problems.chain(warnings.map(|finding| ("warning", finding))).map(|(level, finding)| {
            let [subsystem, reason, remedy] =
                ["subsystem", "reason", "remedy"].map(|name| text(finding, name));
            // Nodes of earlier releases name no remedy.
            format!("{level}: {subsystem}: {reason}\n  {remedy}").trim_end().to_owned()
        });
    lines.collect::<Vec<_>>().join("\n")
}

/// Describes the features of a status, each with the reason why it is not active.
fn features(status: &Value) -> Value {
    let describe = |row: &Value| {
        let feature = field(row, "feature");
        let nodes: Vec<String> = list(row, "waiting_for").iter().map(name).collect();
        match row.get("state").and_then(Value::as_str) {
            Some("held") => format!("{feature} (held back)"),
            Some("waiting") => format!("{feature} (waits for {})", nodes.join(" and ")),
            _ => feature,
        }
    };
    let features: Vec<_> = list(status, "features").iter().map(describe).collect();
    (!features.is_empty()).then(|| features.join(", ")).into()
}

/// Fails if the node is not ready, so that scripts need only the exit code.
pub(super) fn status(args: &StatusArgs) -> Result<(), CommandFailure> {
    let status = send(&args.target, op::Status {})?;
    let is_ready = status.get("ready").and_then(Value::as_bool) == Some(true);
    print_response(&args.target, &status, |status| {
        let up = span(Duration::from_secs(number(status, "up_s")));
        let leader = status.get("leader").filter(|leader| !leader.is_null());
        let leader = leader.map(|leader| format!(", leader {}", name(leader))).unwrap_or_default();
        let loss = voter_loss(status);
        let state = match (is_ready, &loss) {
            (true, None) => "ready".to_owned(),
            (true, Some(loss)) => format!("ready, but {}", loss.headline),
            (false, None) => "not ready".to_owned(),
            (false, Some(loss)) => format!("not ready, and {}", loss.headline),
        };
        let others = count(number(status, "members"), "other node", "other nodes");
        let links = count(number(status, "connections"), "connection", "connections");
        let verdict = format!("{} is {state}: {others}, {links}{leader}, up {up}", name(status));
        let mut shown = status.clone();
        if let Some(fields) = shown.as_object_mut() {
            fields.insert("features".to_owned(), features(status));
        }
        let facts =
            details(&shown, &["node", "version", "features", "listening", "endpoint", "clocks"]);
        let shown = report(&verdict, &facts, &findings(status, loss.is_some()));
        match loss {
            Some(VoterLoss { headline, details, advice, .. }) => {
                format!("{shown}\n\n{headline}: {details}\n  {advice}")
            }
            None => shown,
        }
    })?;
    if is_ready {
        return Ok(());
    }
    let findings = list(&status, "findings").iter();
    let findings = findings
        .map(|finding| format!("{}: {}", text(finding, "subsystem"), text(finding, "reason")));
    Err(CommandFailure::Runtime(anyhow::anyhow!(findings.collect::<Vec<_>>().join("; "))))
}

/// Parses the path of an actor.
pub(super) fn actor_path(text: &str) -> Result<Path, InvalidId> {
    Path::parse(text.trim_end_matches('/'))
}

pub(super) fn tree(args: &TreeArgs) -> Result<(), CommandFailure> {
    let style = AnsiStyle::new(args.color);
    loop {
        let root: TreeNode = serde_json::from_value(send(&args.target, op::Tree {})?)
            .map_err(anyhow::Error::from)?;
        let path = args.path.clone().unwrap_or_default();
        let tree = root.find(&path).ok_or_else(|| {
            super::client::not_found(
                &args.target,
                format!("no actor has the path {path}: `macula tree` lists the paths"),
            )
        })?;
        match args.target.json {
            true => print_json(&serde_json::json!(tree))?,
            false => {
                if args.watch && is_terminal() {
                    clear()?;
                }
                print_styled(&style.tree(tree, args.all))?;
            }
        }
        if !args.watch {
            return Ok(());
        }
        std::thread::sleep(args.interval);
    }
}

pub(super) fn restart(args: &RestartArgs) -> Result<(), CommandFailure> {
    let done = send(&args.target, op::RestartActor { path: args.path.clone() })?;
    print_response(&args.target, &done, |done| {
        let path = escape::line(&args.path);
        format!("restarted {path}, incarnation {}", number(done, "incarnation"))
    })
}

/// Fails if work is left.
pub(super) fn drain(args: &DrainArgs) -> Result<(), CommandFailure> {
    if args.cancel {
        return cancel_drain(&args.target);
    }
    let within_ms = super::client::millis(args.within);
    let done = send_forced(&args.target, op::Drain { within_ms, force: args.force.force }.into())?;
    let is_complete = (number(&done, "calls"), number(&done, "messages")) == (0, 0);
    print_response(&args.target, &done, |done| match is_complete {
        true => "the node accepts no new calls, and can be stopped".to_owned(),
        false => format!("the node accepts no new calls; unfinished: {}", unfinished(done)),
    })?;
    if is_complete {
        return Ok(());
    }
    Err(CommandFailure::Runtime(anyhow::anyhow!(
        "calls, jobs or messages did not finish in time: wait longer with --within, or stop the node"
    )))
}

/// Lists the work that a drain has left. The number of calls includes the holds.
fn unfinished(done: &Value) -> String {
    let holds = done.get("holds").and_then(Value::as_object).into_iter().flatten();
    let holds: Vec<_> = holds.map(|(name, held)| (name, held.as_u64().unwrap_or(0))).collect();
    let calls = number(done, "calls").saturating_sub(holds.iter().map(|(_name, held)| held).sum());
    let mut parts =
        vec![count(calls, "call", "calls"), count(number(done, "messages"), "message", "messages")];
    parts.extend(holds.iter().map(|(name, held)| format!("{held} of {}", escape::line(name))));
    parts.join(", ")
}

fn cancel_drain(target: &TargetArgs) -> Result<(), CommandFailure> {
    let (done, _bytes) = exchange(target, op::CancelDrain {}, &[])?;
    print_response(target, &done, |done| match done.get("cancelled").and_then(Value::as_bool) {
        Some(true) => "the node takes work again".to_owned(),
        _ => "the node was not drained".to_owned(),
    })
}

pub(super) fn log_level(args: &LogLevelArgs) -> Result<(), CommandFailure> {
    let done = send(&args.target, op::LogLevel { filter: args.filter.clone() })?;
    print_response(&args.target, &done, |_done| {
        format!("the log filter is {} until the node restarts", escape::line(&args.filter))
    })
}

/// Prints the address of the console, with the token that actions need.
pub(super) fn console(args: &ConsoleArgs) -> Result<(), CommandFailure> {
    let status = send(&args.target, op::Status {})?;
    let Some(endpoint) = status.get("endpoint").and_then(Value::as_str) else {
        let reason = "this node has no admin endpoint: set admin.listen, and restart the node";
        return Err(CommandFailure::Runtime(anyhow::anyhow!(reason)));
    };
    let plain = endpoint.strip_prefix("http://").and_then(|address| address.parse().ok());
    if plain.is_some_and(|address: SocketAddr| !address.ip().is_loopback()) {
        let reason = "the admin endpoint of this node serves only metrics and probes: set admin.certificate and admin.key, or a loopback address as admin.listen";
        return Err(CommandFailure::Runtime(anyhow::anyhow!(reason)));
    }
    let home = args.target.configuration()?;
    let config = load(home.as_deref(), &[])?;
    let token = config.admin_token_file().and_then(|path| std::fs::read_to_string(path).ok());
    let token = token.map(|token| format!("#token={}", token.trim())).unwrap_or_default();
    Ok(print(&escape::line(&format!("{endpoint}/console{token}")))?)
}
