//! The supervision tree, and what operators do to its actors.

use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::path::{ChildId, Path};
use macula_core::supervision::{AdminError, ChildState, SupervisorHandle};
use serde_json::{Value, json};

use super::super::context::NodeContext;
use super::super::request::{RequestFailure, waited};
use crate::drain::OpenWork;

/// Time limit for a restarted actor to run again. After it the answer is an error.
const START_WITHIN: Duration = Duration::from_secs(10);

/// Interval at which the actor's state is read meanwhile.
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// The admin endpoint and the socket: a request that stopped them would have no answer.
const ANSWERS: &str = "infrastructure/telemetry";

/// Hint in errors about unknown paths.
const SHOW: &str = "`macula tree` lists the paths";

fn declined(error: AdminError) -> RequestFailure {
    match error {
        AdminError::NotFound(_) => RequestFailure::Wrong(format!("{error}: {SHOW}")),
        AdminError::Temporary(_) | AdminError::Dynamic => RequestFailure::wrong(error),
        _ => RequestFailure::failed(error),
    }
}

/// The tree with the state of each actor.
pub(super) async fn tree(about: &NodeContext) -> Result<Value, RequestFailure> {
    let tree = about
        .snapshot()
        .await
        .ok_or_else(|| RequestFailure::failed("the node is starting or stopping"))?;
    serde_json::to_value(tree).map_err(RequestFailure::failed)
}

/// The supervisor of an actor, and the actor's id.
fn child(about: &NodeContext, text: &str) -> Result<(SupervisorHandle, ChildId), RequestFailure> {
    let path =
        Path::parse(text).map_err(|error| RequestFailure::Wrong(format!("{text:?}: {error}")))?;
    let (parent, id) = text.rsplit_once('/').unwrap_or(("", text));
    let id = ChildId::new(id).map_err(|_root| {
        RequestFailure::wrong("the root cannot be stopped alone: stop the process")
    })?;
    if path.contains(&Path::parse(ANSWERS).map_err(RequestFailure::wrong)?)
        || text.starts_with(ANSWERS)
    {
        let why = format!("{text} serves this request and cannot stop itself: restart the process");
        return Err(RequestFailure::Wrong(why));
    }
    let parent = Path::parse(parent).map_err(RequestFailure::wrong)?;
    let supervisor = about.tree.get().and_then(|tree| tree.supervisor(&parent));
    let supervisor = supervisor.ok_or_else(|| {
        RequestFailure::Wrong(format!("no supervisor has the path {parent}: {SHOW}"))
    })?;
    Ok((supervisor, id))
}

/// Stops an actor in order, starts it again and waits until it runs.
pub(super) async fn restart(about: &NodeContext, path: &str) -> Result<Value, RequestFailure> {
    let (supervisor, id) = child(about, path)?;
    let before = supervisor.which_child(id.clone()).await.map_err(declined)?.incarnation;
    supervisor.restart_running(id.clone()).await.map_err(declined)?;
    let deadline = TokioClock.now() + START_WITHIN;
    loop {
        let now = supervisor.which_child(id.clone()).await.map_err(declined)?;
        if now.state == ChildState::Running && now.incarnation > before {
            return Ok(json!({ "path": path, "incarnation": now.incarnation }));
        }
        if TokioClock.now() >= deadline {
            let why = now.last_exit.map(|reason| format!(": {reason}")).unwrap_or_default();
            return Err(RequestFailure::Failed(format!(
                "{path} was stopped, but is not running again after {} s{why}",
                START_WITHIN.as_secs()
            )));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Prepares the node for its stop, and returns what was not finished in time.
pub(super) async fn drain(
    about: &NodeContext,
    within_ms: u64,
    is_forced: bool,
) -> Result<Value, RequestFailure> {
    let within = waited(Some(within_ms))?.unwrap_or_default();
    if about.tree.get().is_none() {
        return Err(RequestFailure::failed("the node is starting"));
    }
    if !is_forced {
        about.agreement.try_begin_drain().await.map_err(|why| {
            RequestFailure::Failed(format!(
                "{why}. The node was not drained. `--force` overrides this check"
            ))
        })?;
    }
    let OpenWork { left, holds } = about.drain.run(within).await;
    if !about.mesh.is_draining() {
        return Err(RequestFailure::failed(
            "the drain was cancelled, and the node takes work again",
        ));
    }
    Ok(json!({
        "complete": left.is_complete(),
        "calls": left.calls,
        "messages": left.messages,
        "holds": holds,
    }))
}

/// Lets a drained node take work again.
pub(super) async fn cancel_drain(about: &NodeContext) -> Result<Value, RequestFailure> {
    let was_draining = about.drain.cancel().await.map_err(RequestFailure::failed)?;
    Ok(json!({ "cancelled": was_draining }))
}

/// Stops an actor in order. It stays down until it is restarted.
pub(super) async fn stop(about: &NodeContext, path: &str) -> Result<Value, RequestFailure> {
    let (supervisor, id) = child(about, path)?;
    supervisor.terminate_child(id).await.map_err(declined)?;
    Ok(json!({ "path": path, "stopped": true }))
}
