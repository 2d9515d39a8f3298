//! `macula run`: a node until a signal.

mod alone;

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use macula_core::escape;
use macula_workload::config::Tls;
use macula_workload::enrolment::enrol_by_configuration;
use macula_workload::identity::REALM_KEY;
use macula_workload::membership::update::MemberRole;
use macula_workload::node::RunError;
use macula_workload::supervision::Event;
use macula_workload::{Config, ErrorCode, Node, node, relay, telemetry};
use tokio::sync::broadcast;

use super::{CommandFailure, RunArgs, home, load, log, ping, print, print_json, realm, runtime};

/// Time limit for the reader of the events of a stopped node.
const PRINT_TIMEOUT: Duration = Duration::from_millis(300);

/// Time limit for threads that are blocked in system calls when the process ends.
const THREADS_TIMEOUT: Duration = Duration::from_millis(300);

pub(super) fn run(args: &RunArgs) -> Result<(), CommandFailure> {
    let has_enrolled = !args.check && enrol(args.config.as_deref())?;
    let mut config = load(args.config.as_deref(), &args.sets)?;
    crate::log::of_node(&config.node.name);
    let _log = log("info").map_err(CommandFailure::Usage)?;
    // The components of a node register their metrics when they are created.
    telemetry::install().context("metrics")?;
    if has_enrolled {
        tracing::info!("enrolled this node");
    }
    for warning in config.warnings() {
        tracing::warn!("{warning}");
    }

    if args.check {
        validate(&config)?;
        return Ok(print("the configuration is valid")?);
    }

    let mut args = args.clone();
    let has_no_identity = args.config.is_none() && config.tls == Tls::default();
    if has_no_identity && let Some((path, is_new)) = home::open_or_create()? {
        let age = if is_new { "new" } else { "existing" };
        tracing::info!(path = %path.display(), "using the {age} default configuration");
        config = load(Some(&path), &args.sets)?;
        args.config = Some(path);
    }
    if let Some(warning) = realm_key_warning(&config.tls) {
        tracing::warn!("{warning}");
    }

    let runtime = runtime()?;
    let done = runtime.block_on(serve(config, &args));
    // A thread may wait for a name server or a disk that hangs.
    runtime.shutdown_timeout(THREADS_TIMEOUT);
    done
}

/// Enrols the named node, or else the default one, if it has no certificate and the environment has a token.
fn enrol(named: Option<&Path>) -> Result<bool, CommandFailure> {
    let Some(path) = named.map(Path::to_owned).or_else(home::default_folder) else {
        return Ok(false);
    };
    // Neither may exist yet, so only the name tells a file from a folder.
    let is_file = path.is_file() || path.extension().is_some_and(|extension| extension == "toml");
    let configuration = if is_file { path } else { path.join(realm::CONFIGURATION) };
    let Some(enrolment) = enrol_by_configuration(configuration) else { return Ok(false) };

    runtime()?.block_on(enrolment).map_err(|error| match error.code() {
        ErrorCode::Invalid | ErrorCode::Unauthenticated => CommandFailure::Usage(error.into()),
        _ => CommandFailure::Runtime(error.into()),
    })?;
    Ok(true)
}

/// Returns a warning if the folder of a node has the realm's key.
fn realm_key_warning(tls: &Tls) -> Option<String> {
    let folder = tls.directory.as_ref()?;
    let key = realm::present(folder, &[REALM_KEY]).pop()?;
    let key = key.display();
    let folder = escape::shell_path(folder);
    Some(format!(
        "the realm's key {key} is in the folder of this node: a stolen disk or backup of this machine is enough to create nodes with any role. Move the key to another place with `macula identity move-authority --dir {folder} --authority DIR`"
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
    let (ping, handle) = ping::worker()?;
    let serves = config.mesh.role != MemberRole::Bootstrap;
    let is_reachable =
        !config.transport.listen.is_empty() || config.relay.uses != relay::ClientMode::Never;
    let has_seeds = !config.mesh.bootstrap.seeds.is_empty();

    let file = args.config.as_deref().map(realm::configuration_in);
    let sets = args.sets.clone();
    let reload = move || Config::load(file.as_deref(), super::text_variables(), &sets);
    let builder = Node::builder().config(config).reload_with(reload).handle_signals();
    let builder = if serves { builder.workload(ping) } else { builder };
    let node = match builder.start().await {
        Err(node::Error::Interrupted { signal }) => {
            tracing::info!(signal, "stopped during startup");
            return Ok(());
        }
        started => started.map_err(super::start_failure)?,
    };

    if serves {
        ping::serve(&node, &handle)?;
    }
    #[cfg(feature = "bench")]
    if args.host_bench_entities {
        macula_bench::host_entities(&node).await.map_err(anyhow::Error::from)?;
    }
    #[cfg(feature = "bench")]
    if args.host_bench_jobs {
        macula_bench::host_jobs(&node).await.map_err(anyhow::Error::from)?;
    }
    #[cfg(feature = "bench")]
    if args.serve_bench_calls {
        macula_bench::serve_calls(&node).await.map_err(anyhow::Error::from)?;
    }

    if !is_reachable {
        tracing::warn!(
            "the node has no listen address and no relay: only nodes that this node connects to can call its services"
        );
    }
    let alone = tokio::spawn(alone::warn(node.mesh().clone(), has_seeds));
    let events = node.events();
    let printed =
        tokio::task::spawn_blocking(move || if json { print_events(events) } else { Ok(()) });

    let done = node.run_until_signal().await;
    alone.abort();
    drop(node);

    // After the end of the tree no more events come, and the last ones are still printed. A tree
    // that did not stop in time may send more, and its output is cut off.
    if matches!(done, Ok(()) | Err(RunError::Ended(_))) {
        let printed = tokio::time::timeout(PRINT_TIMEOUT, printed)
            .await
            .context("standard output is not read");
        let printed = printed.and_then(|printed| printed.map_err(anyhow::Error::from).flatten());
        if let Err(error) = printed {
            tracing::warn!(%error, "some events were not written to standard output");
        }
    }
    Ok(done.map_err(anyhow::Error::from)?)
}

/// Prints each event until the tree has ended. Blocks while the reader is slow.
fn print_events(mut events: broadcast::Receiver<Event>) -> anyhow::Result<()> {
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
