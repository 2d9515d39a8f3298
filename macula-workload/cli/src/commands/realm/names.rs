//! Names and roles of the nodes that the realm's key has issued: a text file beside that key, with a line for each node.
//!
//! With it, an operator revokes a node by its name while the node is off. Earlier releases refuse further columns in their ledger,
//! so this is a file of its own.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context as _;
use macula_core::identity::NodeId;
use macula_core::identity::file::{read_public, write_private};

use super::issued;

/// Name of the file.
pub(in crate::commands) const NAMES: &str = "names.txt";

/// Stands for a missing name, and for an empty list of roles. No name has this character.
const NONE: &str = "/";

/// Name and roles of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::commands) struct NamedNode {
    pub(in crate::commands) name: Option<String>,
    pub(in crate::commands) roles: Vec<String>,
}

/// Reads the file. A missing one has no nodes.
pub(in crate::commands) fn read(folder: &Path) -> anyhow::Result<BTreeMap<NodeId, NamedNode>> {
    let path = folder.join(NAMES);
    if path.symlink_metadata().is_err() {
        return Ok(BTreeMap::new());
    }

    let text = read_public(&path)?;
    let lines = (1..).zip(text.lines()).filter(|(_number, line)| !line.trim().is_empty());
    let entries = lines.map(|(number, line): (usize, &str)| {
        parse(line).with_context(|| {
            format!("{}:{number}: expected a node id, a name and roles", path.display())
        })
    });
    entries.collect()
}

/// Records a node. `former` is its id before a change of its key, which loses the name.
pub(in crate::commands) fn record(
    folder: &Path,
    node: NodeId,
    named: NamedNode,
    former: Option<NodeId>,
) -> anyhow::Result<()> {
    let _lock = issued::lock(folder);
    let mut nodes = read(folder)?;
    let earlier_name =
        nodes.get_mut(&former.unwrap_or(node)).and_then(|earlier| earlier.name.take());
    nodes.insert(node, NamedNode { name: named.name.or(earlier_name), roles: named.roles });

    let text: String = nodes.iter().map(|(node, named)| line(*node, named)).collect();
    Ok(write_private(&folder.join(NAMES), text.as_bytes())?)
}

fn line(node: NodeId, named: &NamedNode) -> String {
    let name = named.name.as_deref().unwrap_or(NONE);
    let roles = if named.roles.is_empty() { NONE.to_owned() } else { named.roles.join(",") };
    format!("{node} {name} {roles}\n")
}

fn parse(line: &str) -> Option<(NodeId, NamedNode)> {
    let [node, name, roles] = line.split_whitespace().collect::<Vec<_>>()[..] else { return None };
    let name = (name != NONE).then(|| name.to_owned());
    let roles = roles.split(',').filter(|role| *role != NONE).map(str::to_owned).collect();
    Some((node.parse().ok()?, NamedNode { name, roles }))
}
