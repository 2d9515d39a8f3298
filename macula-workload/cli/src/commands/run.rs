//! `macula run`: a node until a signal.

mod alone;
mod service;

use std::time::Duration;

use anyhow::Context as _;
use macula_workload::config::Tls;
use macula_workload::identity::REALM_KEY;
use macula_workload::membership::update::MemberRole;
use macula_workload::supervision::{Event, ExitReason};
use macula_workload::{Config, Node, node, relay, telemetry};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::broadcast;

use super::{CommandFailure, RunArgs, home, load, log, ping, print, print_json, realm, runtime};

/// Time limit for the reader of the events of a stopped node.
const PRINT_WITHIN: Duration = Duration::from_millis(300);

/// Time between the second signal and the end of the process. The node may stop within it, and
/// report why.
const SECOND_SIGNAL_WITHIN: Duration = Duration::from_millis(300);

/// Time limit for open calls after Ctrl-C: a person waits at the terminal.
const DRAIN_AT_A_TERMINAL: Duration = Duration::from_secs(1);

/// Time limit for threads that are blocked in system calls when the process ends.
const THREADS_WITHIN: Duration = Duration::from_millis(300);

pub(super) fn run(args: &RunArgs) -> Result<(), CommandFailure> {
    let mut config = load(args.config.as_deref(), &args.sets)?;
    crate::log::of_node(&config.node.name);
    let _log = log("info").map_err(CommandFailure::Usage)?;
    // The components of a node register their metrics when they are created.
    telemetry::install().context("metrics")?;
    for warning in config.warnings() {
        tracing::warn!("{warning}");
    }
    if args.check {
        validate(&config)?;
        return Ok(print("the configuration is valid")?);
    }
    let mut args = args.clone();
    let is_anybody = args.config.is_none() && config.tls == Tls::default();
    if is_anybody && let Some((path, is_new)) = home::made()? {
        let made = if is_new { "new" } else { "existing" };
        tracing::info!(path = %path.display(), "using the {made} default configuration");
        config = load(Some(&path), &args.sets)?;
        args.config = Some(path);
    }
    if let Some(warning) = realm_key_warning(&config.tls) {
        tracing::warn!("{warning}");
    }
    std::thread::Builder::new()
        .name("signals".to_owned())
        .spawn(end_at_second_signal)
        .context("cannot start a thread")?;
    let runtime = runtime()?;
    let done = runtime.block_on(serve(config, &args));
    // A thread may wait for a name server or a disk that hangs.
    runtime.shutdown_timeout(THREADS_WITHIN);
    done
}

/// Returns a warning if the folder of a node has the realm's key.
fn realm_key_warning(tls: &Tls) -> Option<String> {
    let folder = tls.directory.as_ref()?;
    let key = realm::present(folder, &[REALM_KEY]).pop()?;
    let (key, folder) = (key.display(), folder.display());
    Some(format!(
        "the realm's key {key} is in the folder of this node: a stolen disk or backup of this machine is enough to create nodes with any role. Move the key to another place with: macula identity move-authority --dir {folder} --authority DIR"
    ))
}

/// Checks that a node can be built from the configuration: the supervision paths exist, and the
/// files of its identity are valid.
pub(super) fn validate(config: &Config) -> Result<(), CommandFailure> {
    config.tls.credentials().map_err(|error| CommandFailure::Usage(error.into()))?;
    let (ping, _) = ping::worker()?;
    let tree = node::declared_tree_with(vec![ping]).map_err(anyhow::Error::from)?;
    config.overrides(&tree).map_err(|errors| CommandFailure::Usage(errors.into()))?;
    Ok(())
}

async fn serve(config: Config, args: &RunArgs) -> Result<(), CommandFailure> {
    let json = args.json;
    let mut stop = Stop::new()?;
    let (mut reload, drain) = (Reload::new(args)?, config.node.drain);
    let (ping, handle) = ping::worker()?;
    let serves = config.mesh.role != MemberRole::Bootstrap;
    let is_reached =
        !config.transport.listen.is_empty() || config.relay.uses != relay::ClientMode::Never;
    let has_seeds = !config.mesh.bootstrap.seeds.is_empty();
    let builder = Node::builder().config(config);
    let builder = if serves { builder.workload(ping) } else { builder };
    // In a task of its own, since it waits for disks, and signals are not to wait for them.
    let mut starting = tokio::spawn(builder.start());
    let node = tokio::select! {
        started = &mut starting => {
            started.context("the node did not start")?.map_err(super::unstarted)?
        }
        name = stop.next() => {
            tracing::info!(signal = name, "stopped during startup");
            return Ok(());
        }
    };
    if serves {
        ping::serve(&node, &handle)?;
    }
    let actors = node.snapshot().await.len();
    tracing::info!(node = %node.id(), listening = ?node.mesh().listening(), actors, "node started");
    if !is_reached {
        tracing::warn!(
            "the node has no listen address and no relay: only nodes that this node connects to can call its services"
        );
    }
    let members = tokio::spawn(telemetry::log_members(node.mesh().membership().clone()));
    let alone = tokio::spawn(alone::warn(node.mesh().clone(), has_seeds));
    let events = node.events();
    let told = tokio::task::spawn_blocking(move || if json { tell(events) } else { Ok(()) });
    service::ready(&node);
    let done = until_stopped(node, drain, &mut reload, &mut stop).await;
    members.abort();
    alone.abort();
    // After the end of the tree no more events come, and the last ones are still printed. A tree
    // that did not stop in time may send more, and its output is cut off.
    if matches!(done, Ok(NodeExit::InOrder | NodeExit::ByItself(_))) {
        let told =
            tokio::time::timeout(PRINT_WITHIN, told).await.context("standard output is not read");
        let told = told.and_then(|told| told.map_err(anyhow::Error::from).flatten());
        if let Err(error) = told {
            tracing::warn!(%error, "some events were not written to standard output");
        }
    }
    match done? {
        NodeExit::InOrder => Ok(()),
        NodeExit::ByItself(reason) => {
            Err(CommandFailure::Ran(anyhow::anyhow!("the node ended unexpectedly: {reason}")))
        }
    }
}

/// End of a node's supervision tree.
enum NodeExit {
    InOrder,
    ByItself(ExitReason),
}

/// Waits for the first signal and stops the node gracefully, unless the node ends first or a second
/// signal comes.
async fn until_stopped(
    node: Node,
    drain: Duration,
    reload: &mut Reload<'_>,
    stop: &mut Stop,
) -> Result<NodeExit, CommandFailure> {
    loop {
        tokio::select! {
            name = stop.next() => {
                tracing::info!(signal = name, "shutting down");
                service::stopping();
                let within = if name == "SIGINT" { drain.min(DRAIN_AT_A_TERMINAL) } else { drain };
                let left = node.drain(within).await;
                if !left.is_complete() {
                    tracing::warn!(calls = left.calls, messages = left.messages, "calls or messages did not finish before the stop");
                }
                break;
            }
            _ = reload.hangup.recv() => reload.now(&node),
            reason = node.wait() => return Ok(NodeExit::ByItself(reason)),
            () = service::watchdog(&node) => {}
        }
    }
    tokio::select! {
        ended = node.stop() => {
            let reason = ended.map_err(anyhow::Error::from)?;
            tracing::info!(%reason, "node stopped");
            Ok(NodeExit::InOrder)
        }
        name = stop.next() => {
            Err(CommandFailure::Ran(anyhow::anyhow!("shutdown aborted by a second signal ({name})")))
        }
    }
}

/// Handler of SIGHUP, which reloads the node's identity, its trust anchors and the access rules.
struct Reload<'a> {
    args: &'a RunArgs,
    hangup: Signal,
}

impl<'a> Reload<'a> {
    fn new(args: &'a RunArgs) -> anyhow::Result<Self> {
        let hangup = signal(SignalKind::hangup()).context("cannot listen for SIGHUP")?;
        Ok(Self { args, hangup })
    }

    /// After a failure all is as it was.
    fn now(&self, node: &Node) {
        match self.read(node) {
            Ok(Tls { trust, directory, .. }) => {
                tracing::info!(?trust, ?directory, "reloaded identity and access rules");
            }
            Err(error) => {
                let error = super::told(&error);
                tracing::error!(%error, "failed to reload identity and access rules; the previous ones stay in use");
            }
        }
    }

    fn read(&self, node: &Node) -> anyhow::Result<Tls> {
        let read = load(self.args.config.as_deref(), &self.args.sets).map_err(|failure| {
            let (CommandFailure::Ran(error) | CommandFailure::Usage(error)) = failure;
            error
        })?;
        let tls = read.tls.clone();
        node.reload_from(read)?;
        Ok(tls)
    }
}

/// Prints each event until the tree has ended. Blocks while the reader is slow.
fn tell(mut events: broadcast::Receiver<Event>) -> anyhow::Result<()> {
    loop {
        match events.blocking_recv() {
            Ok(event) => print_json(&event)?,
            Err(broadcast::error::RecvError::Lagged(lost)) => {
                print_json(&serde_json::json!({ "lost_events": lost }))?;
            }
            Err(broadcast::error::RecvError::Closed) => return Ok(()),
        }
    }
}

/// Listener for SIGTERM and SIGINT, which stop a node.
struct Stop {
    terminate: Signal,
    interrupt: Signal,
}

/// Ends the process at the second signal, whatever the node waits for: a disk that hangs may hold up all else.
#[expect(clippy::exit, reason = "the main thread may wait for a disk")]
fn end_at_second_signal() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let signals = async {
        let mut stop = Stop::new()?;
        stop.next().await;
        stop.next().await;
        tokio::time::sleep(SECOND_SIGNAL_WITHIN).await;
        std::process::exit(1);
    };
    let watched: anyhow::Result<()> =
        runtime.map_err(Into::into).and_then(|runtime| runtime.block_on(signals));
    if let Err(error) = watched {
        tracing::warn!(%error, "cannot end the process at a second signal");
    }
}

impl Stop {
    fn new() -> anyhow::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?,
            interrupt: signal(SignalKind::interrupt()).context("cannot listen for SIGINT")?,
        })
    }

    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

#[cfg(test)]
mod tests {
    use macula_workload::config::Tls;

    use super::realm_key_warning;

    #[test]
    fn run_warns_while_realm_key_is_in_folder_of_node() {
        let folder = std::env::temp_dir().join(format!("macula-warning-{}", std::process::id()));
        std::fs::create_dir(&folder).unwrap();
        let tls = Tls { directory: Some(folder.clone()), ..Tls::default() };
        assert_eq!(realm_key_warning(&tls), None);
        std::fs::write(folder.join("realm.key"), "").unwrap();
        let warning = realm_key_warning(&tls).unwrap();
        std::fs::remove_dir_all(&folder).unwrap();
        let command = format!("macula identity move-authority --dir {}", folder.display());
        assert!(warning.contains(&command), "{warning}");
    }
}
