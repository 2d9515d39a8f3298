//! `macula call`: one call of an actor on another node.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::path::{InvalidId, Path};
use macula_workload::admin::AnyValue;
use macula_workload::admin::nodes::{self, NodeResolveError};
use macula_workload::config::dialled;
use macula_workload::remote::{CallError, Unavailability};
use macula_workload::{Config, Node, NodeId};
use serde_json::Value;

use super::client::ensure_usage;
use super::{CommandFailure, argument, load, log, positive_duration, print_json, runtime};

/// Interval of checks whether the address of the node is known.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, clap::Args)]
pub(super) struct CallArgs {
    /// Node to call: its id, a prefix of the id, or its name.
    #[arg(value_name = "NODE")]
    node: String,
    /// Name under which the node serves the actor, such as node/ping.
    #[arg(value_name = "NAME", value_parser = name)]
    name: String,
    /// Argument of the call, as JSON. `-` reads standard input, and `@FILE` a file.
    #[arg(value_name = "JSON", allow_negative_numbers = true)]
    input: String,
    /// Configuration with the identity of the caller. No other process may run as that node.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Set one key, over file and environment.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    /// Address of the node, in addition to those of the configuration.
    #[arg(long = "at", value_name = "ADDR", value_parser = dialled)]
    addresses: Vec<SocketAddr>,
    /// Time limit of the call, including the connection setup.
    #[arg(long = "timeout", alias = "within", value_name = "DURATION", default_value = "5s",
          value_parser = positive_duration)]
    within: Duration,
}

/// Parses a name under which an actor can be served.
fn name(text: &str) -> Result<String, InvalidId> {
    match text {
        "" => Err(InvalidId::Empty),
        text => Path::parse(text).map(|_path| text.to_owned()),
    }
}

pub(super) fn run(args: &CallArgs) -> Result<(), CommandFailure> {
    let input = argument::json(&args.input)?;

    let mut config = load(Some(&args.config), &args.sets)?;
    config.transport.listen = Vec::new();
    // The node exists only for the call, and is no use as a voter.
    config.consensus.group.join = false;
    if args.node.parse::<NodeId>().is_err() {
        // The names of nodes are known to the mesh, which this node joins through the address.
        let seeds = args.addresses.iter().map(|address| address.to_string().parse());
        let seeds: Result<Vec<_>, _> = seeds.collect();
        config.mesh.bootstrap.seeds.extend(seeds.map_err(anyhow::Error::from)?);
    }

    let _log = log("warn").map_err(CommandFailure::Usage)?;
    runtime()?.block_on(call(args, config, &AnyValue(input)))
}

async fn call(args: &CallArgs, config: Config, input: &AnyValue) -> Result<(), CommandFailure> {
    let needs_discovery = args.addresses.is_empty() || args.node.parse::<NodeId>().is_err();
    let joins = needs_discovery && !config.mesh.bootstrap.seeds.is_empty();
    let node = Node::builder().config(config).start().await.map_err(super::start_failure)?;
    let response = call_actor(&node, args, input, joins).await;

    // A response counts, whether the node stops cleanly or not.
    let stopped = node.shutdown().await;
    print_json(&response?)?;
    stopped.map_err(anyhow::Error::from)?;
    Ok(())
}

async fn call_actor(
    node: &Node,
    args: &CallArgs,
    input: &AnyValue,
    joins: bool,
) -> Result<Value, CommandFailure> {
    let deadline = TokioClock.now() + args.within;
    let callee = resolve_node(node, &args.node, joins.then_some(deadline)).await?;
    let reason =
        "this configuration belongs to the called node: use the configuration of another node";
    ensure_usage(node.id() != callee, reason)?;

    node.mesh().add_address(callee, args.addresses.iter().copied());
    let actor = node.remote(callee).handle::<AnyValue, AnyValue>(&args.name);
    if !joins {
        let response = actor.timeout(args.within).call(input).await;
        return Ok(response.map_err(anyhow::Error::from)?.0);
    }

    // The node learns the address from the mesh within moments.
    let actor = actor.wait_for_ready();
    loop {
        let left = deadline.saturating_duration_since(TokioClock.now());
        match actor.timeout(left).call(input).await {
            Err(CallError::Unavailable(Unavailability::NoAddress)) if left > POLL_INTERVAL => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            response => return Ok(response.map_err(anyhow::Error::from)?.0),
        }
    }
}

/// Resolves the target node. Until the deadline, waits for the mesh to provide the names of the
/// nodes.
async fn resolve_node(
    node: &Node,
    text: &str,
    deadline: Option<Instant>,
) -> Result<NodeId, CommandFailure> {
    loop {
        let names = node.mesh().membership().names();
        let known = node.mesh().known_peers().into_keys().chain([node.id()]).map(|id| (id, None));
        let names = names.into_iter().map(|(id, name)| (id, Some(name)));
        match nodes::resolve(text, &known.chain(names).collect()) {
            Ok(node) => return Ok(node),
            Err(NodeResolveError::Unknown(_))
                if deadline.is_some_and(|end| TokioClock.now() < end) =>
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Err(error) => return Err(CommandFailure::Usage(error.into())),
        }
    }
}
