//! Operations on the supervision tree, and the drain of the node.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::error_code::ErrorCode;
use macula_core::path::{ChildId, Path};
use macula_core::supervision::{
    ActorLoad, AdminError, ChildState, PolicySource, PolicyValue, SupervisorHandle, TreeNode,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{number, timeout};
use crate::admin::context::NodeContext;
use crate::admin::dispatch::AdminCall;
use crate::admin::failure::RequestFailure;
use crate::admin::operation::Handler;
use crate::drain::OpenWork;
use crate::setting::section_path;

/// Time limit for a restarted actor to run again.
const RESTART_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval at which the actor's state is read meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Time for which the rates of messages are measured.
pub(super) const RATE_PERIOD: Duration = Duration::from_millis(250);

/// Maximum number of loads in a response. Clients limit its size, and a tree of 100,000 actors is close to that limit.
const LOADS_MAX: usize = 2_000;

/// Supervisor of the admin endpoint and the socket: a request that stopped them would have no response.
const ADMIN_PATH: &str = "infrastructure/telemetry";

/// Hint in errors about unknown paths.
pub(super) const HINT: &str = "`macula tree` lists the paths";

/// The supervision tree with the state of each actor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Tree {}

#[derive(Debug, Serialize, JsonSchema)]
#[serde(transparent)]
pub struct TreeRoot(#[schemars(with = "ActorStatus")] LoadedActor);

/// Actor with the fields of [`TreeNode`], and its load.
#[derive(Debug, Serialize)]
struct LoadedActor {
    /// The actor without its children.
    #[serde(flatten)]
    node: TreeNode,
    #[serde(skip_serializing_if = "Option::is_none")]
    load: Option<ActorLoad>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    children: Vec<Self>,
}

impl LoadedActor {
    fn new(mut node: TreeNode, loads: &BTreeMap<Path, ActorLoad>) -> Self {
        let children = std::mem::take(&mut node.children);
        let children = children.into_iter().map(|child| Self::new(child, loads)).collect();
        Self { load: loads.get(&node.path).copied(), node, children }
    }
}

/// Load of an actor with a mailbox. In a large tree, only the 2000 actors with the highest loads have one.
#[derive(JsonSchema)]
#[expect(dead_code, reason = "the schema of `ActorLoad`, whose crate has no schemas")]
struct ActorLoadFields {
    /// Number of waiting messages.
    mailbox_len: u64,
    mailbox_capacity: u64,
    /// Number of messages whose handlers have begun, in all incarnations.
    messages: u64,
    /// Rate during the 250 ms before the response.
    messages_per_s: f64,
    /// Time for which the current handler has run.
    #[serde(skip_serializing_if = "Option::is_none")]
    busy_ms: Option<u64>,
}

/// Actor with its children.
#[derive(JsonSchema)]
#[expect(dead_code, reason = "the schema of `TreeNode`, whose crate has no schemas")]
pub(super) struct ActorStatus {
    path: String,
    /// `worker` or `supervisor`.
    kind: String,
    /// `down`, `starting`, `running`, `restarting` or `stopping`.
    state: String,
    restart: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    strategy: Option<String>,
    dynamic: bool,
    incarnation: u64,
    restarts: u64,
    /// Exit reason of the last incarnation, with its `kind`.
    #[serde(skip_serializing_if = "Option::is_none")]
    last_exit: Option<serde_json::Map<String, serde_json::Value>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    up_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    load: Option<ActorLoadFields>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    children: Vec<Self>,
}

impl Handler for Tree {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let unavailable = || RequestFailure::unavailable("the node is starting or stopping");
        let observer = call.node.health.tree.get().ok_or_else(unavailable)?;
        let loads = highest(observer.actor_loads(RATE_PERIOD).await);
        let tree = observer.snapshot().await.ok_or_else(unavailable)?;
        Ok(TreeRoot(LoadedActor::new(tree, &loads)))
    }
}

/// Returns the highest loads. Among equal ones, actors near the root come first.
fn highest(loads: BTreeMap<Path, ActorLoad>) -> BTreeMap<Path, ActorLoad> {
    let mut loads = Vec::from_iter(loads);
    loads.sort_by_cached_key(|(path, load)| {
        (Reverse(load.sort_key()), path.as_str().matches('/').count())
    });
    loads.into_iter().take(LOADS_MAX).collect()
}

/// The restart policy in effect for an actor, with the source of each value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ActorPolicy {
    /// The actor's path in the tree.
    pub path: String,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct PolicyInEffect {
    pub policy: Vec<PolicyFields>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct PolicyFields {
    /// Key of `[supervision]`. Values of the actor's supervisor begin with `supervisor.`.
    pub key: String,
    pub value: String,
    /// `default`, `code`, or the section of the configuration with its location.
    pub source: String,
}

impl Handler for ActorPolicy {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let path = parse(&self.path)?;
        let values = call.node.tree.get().and_then(|tree| tree.policy(&path)).ok_or_else(|| {
            RequestFailure::new(
                ErrorCode::NotFound,
                format!("no actor has the path {}: {HINT}", self.path),
            )
        })?;

        let settings = call.node.settings.lock();
        let fields = |PolicyValue { key, value, source, .. }| {
            let source = match source {
                PolicySource::Default => "default".to_owned(),
                PolicySource::Override(path) => {
                    let section = section_path(&path);
                    let own_key = key.trim_start_matches("supervisor.");
                    let setting = settings.get(&format!("{section}.{own_key}"));
                    let location = setting
                        .map(|setting| format!(" in {}", setting.source))
                        .unwrap_or_default();
                    format!("[{section}]{location}")
                }
                _ => "code".to_owned(),
            };
            PolicyFields { key, value, source }
        };
        Ok(PolicyInEffect { policy: values.into_iter().map(fields).collect() })
    }
}

/// Stop an actor gracefully and start it again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RestartActor {
    /// The actor's path in the tree.
    pub path: String,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct RestartedActor {
    pub path: String,
    pub incarnation: u64,
}

impl Handler for RestartActor {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let Self { path } = self;
        let (supervisor, id) = child(call.node, &path)?;
        let before = supervisor.which_child(id.clone()).await.map_err(with_hint)?.incarnation;
        supervisor.restart_running(id.clone()).await.map_err(with_hint)?;

        let deadline = TokioClock.now() + RESTART_TIMEOUT;
        loop {
            let now = supervisor.which_child(id.clone()).await;
            let now = now.map_err(|error| RequestFailure::new(ErrorCode::Unknown, error))?;
            if now.state == ChildState::Running && now.incarnation > before {
                return Ok(RestartedActor { path, incarnation: now.incarnation });
            }
            if TokioClock.now() >= deadline {
                let reason = now.last_exit.map(|reason| format!(": {reason}")).unwrap_or_default();
                let reason = format!(
                    "{path} was stopped, but is not running again after {} s{reason}",
                    RESTART_TIMEOUT.as_secs()
                );
                return Err(RequestFailure::new(ErrorCode::Failed, reason));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Stop an actor until a restart is requested. A temporary actor, and a child of a dynamic supervisor such as `workload`, is removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct StopActor {
    /// The actor's path in the tree.
    pub path: String,
}

#[derive(Debug, Serialize, JsonSchema)]
pub struct StoppedActor {
    path: String,
    stopped: bool,
}

impl Handler for StopActor {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let (supervisor, id) = child(call.node, &self.path)?;
        supervisor.terminate_child(id).await.map_err(with_hint)?;
        Ok(StoppedActor { path: self.path, stopped: true })
    }
}

fn with_hint(error: AdminError) -> RequestFailure {
    match error {
        AdminError::NotFound(_) => RequestFailure::invalid(format!("{error}: {HINT}")),
        error => error.into(),
    }
}

pub(super) fn parse(text: &str) -> Result<Path, RequestFailure> {
    Path::parse(text).map_err(|error| RequestFailure::invalid(format!("path {text:?}: {error}")))
}

/// Returns the supervisor of an actor, and the actor's id.
fn child(node: &NodeContext, text: &str) -> Result<(SupervisorHandle, ChildId), RequestFailure> {
    let path = parse(text)?;
    let (parent, id) = text.rsplit_once('/').unwrap_or(("", text));
    let id = match ChildId::new(id) {
        Ok(id) if path != Path::root() => id,
        _ => {
            let reason = "the root cannot be stopped alone: stop the process";
            return Err(RequestFailure::invalid(reason));
        }
    };

    let admin = parse(ADMIN_PATH)?;
    if path.contains(&admin) || admin.contains(&path) {
        let reason =
            format!("{text} serves this request and cannot stop itself: restart the process");
        return Err(RequestFailure::invalid(reason));
    }

    let parent = parse(parent)?;
    let supervisor = node.tree.get().and_then(|tree| tree.supervisor(&parent));
    let unknown =
        || RequestFailure::invalid(format!("no supervisor has the path {parent}: {HINT}"));
    Ok((supervisor.ok_or_else(unknown)?, id))
}

/// Drain the node: resign leaderships, refuse new work, finish open work.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Drain {
    /// Timeout for open work, in milliseconds, at most 50000.
    #[serde(default = "number::<10_000>")]
    pub within_ms: u64,
    /// Continue even if that costs the quorum, or favours a drained node; by default false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// Work that was not finished in time.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct DrainResult {
    pub complete: bool,
    pub calls: u64,
    pub messages: u64,
    /// Numbers of the holds of the program, by name.
    pub holds: BTreeMap<Arc<str>, u64>,
}

impl Handler for Drain {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let node = call.node;
        let within = timeout(self.within_ms)?;
        if node.tree.get().is_none() {
            return Err(RequestFailure::unavailable("the node is starting"));
        }

        if !self.force {
            node.consensus.try_begin_drain().await.map_err(|reason| {
                let reason =
                    format!("{reason}. The node was not drained. `--force` overrides this check");
                RequestFailure::new(ErrorCode::Conflict, reason)
            })?;
        }

        let OpenWork { left, holds } = node.drain.run(within).await;
        if !node.mesh.is_draining() {
            return Err(RequestFailure::new(
                ErrorCode::Failed,
                "the drain was cancelled, and the node takes work again",
            ));
        }

        Ok(DrainResult {
            complete: left.is_complete(),
            calls: left.calls,
            messages: left.messages,
            holds,
        })
    }
}

/// Undo the drain: the node takes work again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CancelDrain {}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct CancelledDrain {
    /// False if the node was not drained.
    pub cancelled: bool,
}

impl Handler for CancelDrain {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        Ok(CancelledDrain { cancelled: call.node.drain.cancel().await? })
    }
}
