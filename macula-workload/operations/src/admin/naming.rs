//! Names of nodes in requests and responses.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

use macula_core::identity::NodeId;
use serde_json::Value;

use super::context::NodeContext;
use super::failure::RequestFailure;
use super::nodes::{NodeNames, resolve};

/// Fields in which a response has the id of a node, each with the field for the node's name.
pub(super) const NAMES: [(&str, &str); 3] =
    [("node", "node_name"), ("leader", "leader_name"), ("member", "member_name")];

/// Replaces names and prefixes of ids in the fields of a request by node ids.
pub(super) async fn resolve_all(
    context: &NodeContext,
    command: &str,
    fields: Vec<&mut String>,
) -> Result<(), RequestFailure> {
    if fields.iter().all(|node| node.parse::<NodeId>().is_ok()) {
        return Ok(());
    }

    let known = known(context, command.starts_with("raft_")).await;
    for node in fields {
        *node = resolve(node, &known)?.to_string();
    }
    Ok(())
}

/// Returns the nodes that a request may name: those of the mesh, and the members of the cluster, which may be down.
async fn known(NodeContext { mesh, consensus, .. }: &NodeContext, with_cluster: bool) -> NodeNames {
    let names = mesh.membership().names();
    let members = mesh.membership().members().into_iter().map(|member| member.contact.node);
    let mut nodes: Vec<NodeId> = members.chain(mesh.known_peers().into_keys()).collect();
    nodes.push(mesh.node());

    // Without a response only the nodes of the mesh are known.
    if with_cluster && let Ok(status) = consensus.kv.operator().status(None).await {
        let members = status.members.voters.iter().chain(&status.members.learners);
        nodes.extend(members.filter_map(|member| member.node().ok()));
    }

    let name = |node: NodeId| (node, names.get(&node).cloned());
    nodes
        .into_iter()
        .map(name)
        .chain(names.iter().map(|(id, name)| (*id, Some(Arc::clone(name)))))
        .collect()
}

/// Adds the names of nodes to a response, each beside the node's id.
pub(super) fn add_names(context: &NodeContext, response: &mut Value) {
    // Most responses name no node.
    name_all(response, &LazyCell::new(|| context.mesh.membership().names()));
}

fn name_all(value: &mut Value, names: &impl Deref<Target = BTreeMap<NodeId, Arc<str>>>) {
    match value {
        Value::Array(all) => all.iter_mut().for_each(|one| name_all(one, names)),
        Value::Object(fields) => {
            for (field, name_field) in NAMES {
                let node = fields.get(field).and_then(Value::as_str).and_then(|id| id.parse().ok());
                let name = node.and_then(|node: NodeId| names.get(&node));
                if let Some(name) = name {
                    fields.insert(name_field.to_owned(), name.as_ref().into());
                }
            }
            fields.values_mut().for_each(|value| name_all(value, names));
        }
        _ => {}
    }
}
