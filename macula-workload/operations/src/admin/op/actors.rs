//! Pages of the actors in the supervision tree. The node filters and sorts, because a whole tree can have many megabytes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use macula_core::error_code::ErrorCode;
use macula_core::path::Path;
use macula_core::supervision::{ActorLoad, ChildState, TreeNode};
use macula_platform::entity::EntityRuntimeInternals as _;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::count;
use super::tree::{ActorStatus, HINT, RATE_PERIOD, parse};
use crate::admin::context::NodeContext;
use crate::admin::dispatch::AdminCall;
use crate::admin::entity_ids::hidden_path;
use crate::admin::failure::RequestFailure;
use crate::admin::operation::Handler;

/// Names of the orders of a list.
pub const ORDERS: [&str; 5] = ["start", "mailbox", "load", "busy", "restarts"];

/// Maximum number of actors on a page.
const PAGE_ACTORS_MAX: usize = 1_000;

/// An actor, and a page of the actors below it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ActorList {
    /// The actor's path in the tree; by default the root.
    pub path: Option<String>,
    /// List the actors at any depth, and not only the children; by default false.
    #[serde(default)]
    pub recursive: bool,
    /// Only actors whose paths contain this text; by default any.
    pub contains: Option<String>,
    /// Only actors that do not run; by default false.
    #[serde(default)]
    pub failing: bool,
    /// The actors that come first: those with the fullest `mailbox`, the highest `load` in messages per second, the longest
    /// `busy` handler, or the most `restarts`; by default `start`, which is the order of the tree.
    pub sort: Option<String>,
    /// Number of actors before the page; by default none.
    #[serde(default)]
    pub skip: u32,
    /// Maximum number of actors. A page has at most 1000.
    #[serde(default = "count::<100>")]
    pub max: usize,
}

#[derive(Debug, Serialize, JsonSchema)]
pub struct ActorListPage {
    actor: ListedActor,
    actors: Vec<ListedActor>,
    /// Number of the actors on all pages.
    count: usize,
}

/// Actor without its children.
#[derive(Debug, Serialize, JsonSchema)]
struct ListedActor {
    #[serde(flatten)]
    #[schemars(with = "ActorStatus")]
    node: TreeNode,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    load: Option<ActorLoad>,
    /// Entity that the actor runs, as `KIND/ID`.
    #[serde(skip_serializing_if = "Option::is_none")]
    entity: Option<String>,
    /// Number of the actors below this one, at any depth.
    descendants: usize,
    /// Number of those that do not run.
    descendants_failing: usize,
}

/// An actor with all actors below it, and their loads.
pub(super) struct LoadedTree {
    pub(super) top: TreeNode,
    pub(super) loads: BTreeMap<Path, ActorLoad>,
}

impl LoadedTree {
    pub(super) async fn read(call: &AdminCall<'_>, path: &Path) -> Result<Self, RequestFailure> {
        let unavailable = || RequestFailure::unavailable("the node is starting or stopping");
        let observer = call.node.health.tree.get().ok_or_else(unavailable)?;
        let mut loads = observer.actor_loads(RATE_PERIOD).await;
        let mut top = observer.snapshot().await.ok_or_else(unavailable)?;

        // A search must not see the ids either.
        if !call.sees_entity_ids() {
            hide_ids(call.node, &mut top, &mut loads);
        }

        while top.path != *path {
            let child = top.children.into_iter().find(|child| child.path.contains(path));
            top = child.ok_or_else(|| {
                let reason = format!("no actor has the path {path}: {HINT}");
                RequestFailure::new(ErrorCode::NotFound, reason)
            })?;
        }
        Ok(Self { top, loads })
    }
}

fn hide_ids(context: &NodeContext, actor: &mut TreeNode, loads: &mut BTreeMap<Path, ActorLoad>) {
    if let Some(hidden) = hidden_path(context, &actor.path) {
        if let Some(load) = loads.remove(&actor.path) {
            loads.insert(hidden.clone(), load);
        }
        actor.path = hidden;
    }
    actor.children.iter_mut().for_each(|child| hide_ids(context, child, loads));
}

/// Returns the entity of an actor as `KIND/ID`. The name of the actor has a colon for each slash of the id, and a `#` if it
/// does not have the whole id.
pub(super) fn entity_of(context: &NodeContext, actor: &Path) -> Option<String> {
    let kind = context.entities.supervisor_of(actor)?.strip_prefix("workload/")?;
    let name = actor.name();
    let is_known = !name.contains('#') && !kind.starts_with("macula-");
    is_known.then(|| format!("{kind}/{}", name.replace(':', "/")))
}

impl Handler for ActorList {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let path = self.path.as_deref().map_or_else(|| Ok(Path::root()), parse)?;
        let order = self.sort.as_deref().unwrap_or("start");
        if !ORDERS.contains(&order) {
            let names = ORDERS.join(", ");
            return Err(RequestFailure::invalid(format!("`sort` must be one of {names}")));
        }

        let LoadedTree { top, loads } = LoadedTree::read(call, &path).await?;
        let mut found = Vec::new();
        flatten(top, &loads, &mut found);
        let mut actor = found.remove(0);
        found.retain(|it| self.selects(&path, &it.node));

        // The sort is stable, so equal actors keep the order of the tree.
        found.sort_by_key(|actor| Reverse(actor.rank(order)));
        let count = found.len();
        let page = found.into_iter().skip(usize::try_from(self.skip).unwrap_or(usize::MAX));
        let mut actors: Vec<_> = page.take(self.max.clamp(1, PAGE_ACTORS_MAX)).collect();
        for listed in actors.iter_mut().chain([&mut actor]) {
            listed.entity = entity_of(call.node, &listed.node.path);
        }
        Ok(ActorListPage { actor, actors, count })
    }
}

impl ActorList {
    fn selects(&self, parent: &Path, actor: &TreeNode) -> bool {
        let path = actor.path.as_str();
        let is_child = path.rsplit_once('/').map_or("", |(above, _)| above) == parent.as_str();

        (self.recursive || is_child)
            && (!self.failing || actor.state != ChildState::Running)
            && self.contains.as_deref().is_none_or(|text| path.contains(text))
    }
}

impl ListedActor {
    /// Returns the value by which one of the [`ORDERS`] sorts.
    fn rank(&self, order: &str) -> u64 {
        match (order, self.load) {
            ("restarts", _) => self.node.restarts,
            ("mailbox", Some(load)) => load.mailbox_len as u64,
            // The bits of numbers that are not negative have the order of those numbers.
            ("load", Some(load)) => load.messages_per_s.to_bits(),
            ("busy", Some(load)) => load.busy_ms.unwrap_or(0),
            _ => 0,
        }
    }
}

/// Appends an actor, and then its descendants. Returns the number of all these that do not run.
fn flatten(
    mut node: TreeNode,
    loads: &BTreeMap<Path, ActorLoad>,
    all: &mut Vec<ListedActor>,
) -> usize {
    let children = std::mem::take(&mut node.children);
    let is_failing = node.state != ChildState::Running;
    let load = loads.get(&node.path).copied();
    let index = all.len();
    all.push(ListedActor { node, load, entity: None, descendants: 0, descendants_failing: 0 });

    let failing = children.into_iter().map(|child| flatten(child, loads, all)).sum();
    let descendants = all.len() - index - 1;
    if let Some(actor) = all.get_mut(index) {
        actor.descendants = descendants;
        actor.descendants_failing = failing;
    }
    failing + usize::from(is_failing)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::ListedActor;

    #[tokio::test]
    async fn actor_ranks_by_the_time_of_its_handler() {
        let node = macula_workload::Node::start().await.unwrap();
        for (busy_ms, rank) in [(Some(70), 70), (None, 0)] {
            let load = json!({
                "mailbox_len": 1, "mailbox_capacity": 2, "messages": 3, "messages_per_s": 4.0, "busy_ms": busy_ms,
            });
            let actor = ListedActor {
                node: node.snapshot().await,
                load: Some(serde_json::from_value(load).unwrap()),
                entity: None,
                descendants: 0,
                descendants_failing: 0,
            };
            assert_eq!(actor.rank("busy"), rank);
        }
    }
}
