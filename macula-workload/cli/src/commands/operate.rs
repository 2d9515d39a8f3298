//! `macula status`, `tree`, `restart`, `kill`, `drain`, `log-level` and `console`: operation of a running node.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::escape;
use macula_terminal::loads::LoadTable;
use macula_workload::ErrorCode;
use macula_workload::admin::op::node::{FeatureStatus, FindingFields, NodeStatus};
use macula_workload::admin::op::tree::{
    CancelledDrain, DrainResult, KillOutcome, KilledActor, PolicyInEffect,
};
use macula_workload::admin::{AdminRequest, op};
use macula_workload::path::{InvalidId, Path};
use macula_workload::supervision::TreeNode;

use super::client::{
    Response, TargetArgs, ensure, exchange, legacy, millis, not_found, print_response, query,
    request_failure, send, send_optional, socket,
};
use super::force::ForceArgs;
use super::report::{count, details, node_name, report, span};
use super::voters::{VoterLoss, is_voter_loss};
use super::{
    AnsiStyle, Color, CommandFailure, load, positive_duration, print, print_json, print_styled,
};
use crate::output::{clear, is_terminal};

#[derive(Debug, clap::Args)]
pub(super) struct TreeArgs {
    /// Path of the actor to show, with its policy and the actors below it [default: root].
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
pub(super) struct ActorArgs {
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
    #[arg(long = "timeout", alias = "within", value_name = "DURATION", default_value = "10s", value_parser = positive_duration)]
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

/// Formats the problems and the warnings of a status, each with its remedy.
fn findings(status: &NodeStatus, has_loss: bool) -> String {
    let line = |level: &str, FindingFields { subsystem, reason, remedy, .. }: &FindingFields| {
        // Nodes of earlier releases name no remedy.
        format!("{level}: {subsystem}: {reason}\n  {remedy}").trim_end().to_owned()
    };
    let problems = status.findings.iter().map(|finding| line("not ready", finding));
    // The caller describes a loss of voters in a paragraph of its own.
    let warnings = status.warnings.iter().filter(|warning| !(has_loss && is_voter_loss(warning)));
    problems.chain(warnings.map(|warning| line("warning", warning))).collect::<Vec<_>>().join("\n")
}

/// Describes a feature, with the reason why it is not active.
fn describe_feature(FeatureStatus { feature, state, waiting_for }: &FeatureStatus) -> String {
    let nodes = waiting_for.iter().map(|peer| node_name(&peer.node, peer.node_name.as_deref()));
    match state.as_str() {
        "held" => format!("{feature} (held back)"),
        "waiting" => format!("{feature} (waits for {})", nodes.collect::<Vec<_>>().join(" and ")),
        _ => feature.clone(),
    }
}

fn format_status(status: &Response<NodeStatus>) -> String {
    let name = node_name(&status.node, status.node_name.as_deref());
    let up = span(Duration::from_secs(status.up_s));
    let leader =
        status.leader.as_ref().map(|leader| node_name(&leader.node, leader.node_name.as_deref()));
    let leader = leader.map(|leader| format!(", leader {leader}")).unwrap_or_default();

    let loss = VoterLoss::of(status);
    let state = match (status.ready, &loss) {
        (true, None) => "ready".to_owned(),
        (true, Some(loss)) => format!("ready, but {}", loss.headline),
        (false, None) => "not ready".to_owned(),
        (false, Some(loss)) => format!("not ready, and {}", loss.headline),
    };

    let others = count(status.members, "other node", "other nodes");
    let links = count(status.connections, "connection", "connections");
    let verdict = format!("{name} is {state}: {others}, {links}{leader}, up {up}");

    let features: Vec<_> = status.features.iter().map(describe_feature).collect();
    let mut facts = status.json.as_object().cloned().unwrap_or_default();
    facts.insert("features".to_owned(), (!features.is_empty()).then(|| features.join(", ")).into());
    let names = ["node", "version", "features", "listening", "endpoint", "clocks"];
    let shown =
        report(&verdict, &details(&facts.into(), &names), &findings(status, loss.is_some()));

    let Some(VoterLoss { headline, details, advice, .. }) = loss else { return shown };
    format!("{shown}\n\n{headline}: {details}\n  {advice}")
}

/// Fails if the node is not ready, so that scripts need only the exit code.
pub(super) fn status(target: &TargetArgs) -> Result<(), CommandFailure> {
    let status = query(target, op::Status {})?;
    status.print(target, format_status)?;
    let problems =
        status.findings.iter().map(|finding| format!("{}: {}", finding.subsystem, finding.reason));
    ensure(status.ready, problems.collect::<Vec<_>>().join("; "))
}

/// Parses the path of an actor.
pub(super) fn actor_path(text: &str) -> Result<Path, InvalidId> {
    Path::parse(text.trim_end_matches('/'))
}

pub(super) fn tree(args: &TreeArgs) -> Result<(), CommandFailure> {
    let style = AnsiStyle::new(args.color);
    let mut loads = LoadTable::default();
    loop {
        let response = send(&args.target, op::Tree {})?;
        loads.update(&response, TokioClock.now());
        let root: TreeNode = serde_json::from_value(response).map_err(anyhow::Error::from)?;
        let path = args.path.clone().unwrap_or_default();
        let missing = format!("no actor has the path {path}: `macula tree` lists the paths");
        let tree = root.find(&path).ok_or_else(|| not_found(&args.target, missing))?;
        let policy = match &args.path {
            Some(path) => policy(&args.target, path)?,
            None => None,
        };

        if args.target.json {
            let mut json = serde_json::json!(tree);
            loads.add_to(&mut json);
            if let (Some(fields), Some(policy)) = (json.as_object_mut(), policy) {
                fields.insert("policy".to_owned(), serde_json::json!(policy.policy));
            }
            print_json(&json)?;
        } else {
            if args.watch && is_terminal() {
                clear()?;
            }
            print_styled(&style.tree_with_loads(tree, &loads, args.all))?;
            if let Some(policy) = policy {
                let columns = ["key", "value", "source"];
                policy.print(&args.target, |policy| {
                    format!("\n{}", policy.table("policy", &columns))
                })?;
            }
        }

        if !args.watch {
            return Ok(());
        }
        std::thread::sleep(args.interval);
    }
}

/// Returns the policy in effect for an actor, unless the actor has just ended or the node runs an earlier release.
fn policy(
    target: &TargetArgs,
    path: &Path,
) -> Result<Option<Response<PolicyInEffect>>, CommandFailure> {
    let request = AdminRequest::from(op::ActorPolicy { path: path.to_string() });
    match request.send(&socket(target)?).map_err(legacy::explain) {
        Ok(response) => Response::new(response).map(Some),
        Err(error) if matches!(error.code(), ErrorCode::NotFound | ErrorCode::Unsupported) => {
            Ok(None)
        }
        Err(error) => Err(request_failure(target, error)),
    }
}

pub(super) fn restart(ActorArgs { path, target }: &ActorArgs) -> Result<(), CommandFailure> {
    query(target, op::RestartActor { path: path.clone() })?.print(target, |done| {
        format!("restarted {}, incarnation {}", escape::line(path), done.incarnation)
    })
}

/// Fails if the killed incarnation still runs.
pub(super) fn kill(ActorArgs { path, target }: &ActorArgs) -> Result<(), CommandFailure> {
    let done = query(target, op::KillActor { path: path.clone() })?;
    let KilledActor { killed, outcome, incarnation, .. } = *done;
    let actor = format!("incarnation {killed} of {}", escape::line(path));

    let text = match outcome {
        KillOutcome::Restarted => {
            format!("killed {actor}; incarnation {} runs", incarnation.unwrap_or_default())
        }
        KillOutcome::Restarting => {
            format!("killed {actor}; it does not run again yet: see `macula tree`")
        }
        KillOutcome::Ended => format!("killed {actor}; its supervisor does not restart it"),
        KillOutcome::Stuck => {
            format!("{actor} still runs after its kill, because its code does not await")
        }
        KillOutcome::Scheduled => {
            format!(
                "{actor} serves this command, and is killed after the response: `macula tree` shows its restart"
            )
        }
    };
    done.print_unless((outcome == KillOutcome::Stuck).then(|| text.clone()), target, |_| text)
}

/// Fails if work is left.
pub(super) fn drain(args: &DrainArgs) -> Result<(), CommandFailure> {
    if args.cancel {
        return cancel_drain(&args.target);
    }

    let request = op::Drain { within_ms: millis(args.within), force: args.force.force };
    let done = send_optional(&args.target, request.into(), &["force"])?;
    let done = Response::<DrainResult>::new(done)?;

    let is_complete = done.calls == 0 && done.messages == 0;
    done.print(&args.target, |done| match is_complete {
        true => "the node accepts no new calls, and can be stopped".to_owned(),
        false => format!("the node accepts no new calls; unfinished: {}", unfinished(done)),
    })?;
    let reason = "calls, jobs or messages did not finish in time: wait longer with --timeout, or stop the node";
    ensure(is_complete, reason)
}

/// Lists the work that a drain has left. The number of calls includes the holds.
fn unfinished(DrainResult { calls, messages, holds, .. }: &DrainResult) -> String {
    let calls = calls.saturating_sub(holds.values().sum());
    let mut parts = vec![count(calls, "call", "calls"), count(*messages, "message", "messages")];
    parts.extend(holds.iter().map(|(name, held)| format!("{held} of {}", escape::line(name))));
    parts.join(", ")
}

fn cancel_drain(target: &TargetArgs) -> Result<(), CommandFailure> {
    let (response, _download) = exchange(target, op::CancelDrain {}, &[])?;
    let done = Response::<CancelledDrain>::new(response)?;
    let text =
        if done.cancelled { "the node takes work again" } else { "the node was not drained" };
    done.print(target, |_done| text.to_owned())
}

pub(super) fn log_level(args: &LogLevelArgs) -> Result<(), CommandFailure> {
    let done = send(&args.target, op::LogLevel { filter: args.filter.clone() })?;
    print_response(&args.target, &done, |_done| {
        format!("the log filter is {} until the node restarts", escape::line(&args.filter))
    })
}

/// Prints the address of the console, with the token that actions need.
pub(super) fn console(target: &TargetArgs) -> Result<(), CommandFailure> {
    let status = query(target, op::Status {})?;
    let missing = "this node has no admin endpoint: set admin.listen, and restart the node";
    let endpoint = status.endpoint.as_deref().context(missing)?;

    let plain = endpoint.strip_prefix("http://").and_then(|address| address.parse().ok());
    let reason = "the admin endpoint of this node serves only metrics and probes: set admin.certificate and admin.key, or a loopback address as admin.listen";
    ensure(plain.is_none_or(|address: SocketAddr| address.ip().is_loopback()), reason)?;

    let config = load(Some(&target.configuration()?), &[])?;
    let token = config.admin_token_file().and_then(|path| macula_core::text::read(&path).ok());
    let token = token.map(|token| format!("#token={}", token.trim())).unwrap_or_default();
    Ok(print(&escape::line(&format!("{endpoint}/console{token}")))?)
}
