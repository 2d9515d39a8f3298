//! Resolution of nodes from user input: an id, a prefix of an id, or a name.

use std::collections::BTreeMap;
use std::sync::Arc;

use macula_core::identity::NodeId;

/// Candidates of a resolution, with their names.
pub type NodeNames = BTreeMap<NodeId, Option<Arc<str>>>;

/// Maximum number of nodes that an error names.
const SHOWN_MAX: usize = 8;

/// Minimum length of an id's prefix in characters, so that no mistyped name is taken for one.
const PREFIX_LEN_MIN: usize = 8;

/// Reason why a text identifies no node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NodeResolveError {
    /// No node matches the text.
    #[error(
        "no known node matches {0:?}: use a name, a full node id, or at least {PREFIX_LEN_MIN} characters of a known id; `macula peers` and `macula raft status` list the nodes"
    )]
    Unknown(String),
    /// Several nodes match the text.
    #[error("{text:?} matches several nodes: {}; use more characters of the id", .nodes.join(", "))]
    Ambiguous {
        /// The text.
        text: String,
        /// Some of the nodes.
        nodes: Vec<String>,
    },
}

/// Resolves a text to a node. A name takes precedence over the prefix of an id.
///
/// # Errors
///
/// [`NodeResolveError`] if no node matches, or several do.
pub fn resolve(text: &str, known: &NodeNames) -> Result<NodeId, NodeResolveError> {
    if let Ok(node) = text.parse() {
        return Ok(node);
    }

    let named = known.iter().filter(|(_, name)| name.as_deref() == Some(text));
    let mut found: Vec<NodeId> = named.map(|(node, _)| *node).collect();
    if found.is_empty() && text.len() >= PREFIX_LEN_MIN {
        let prefix = text.to_lowercase();
        found = known.keys().copied().filter(|id| id.to_string().starts_with(&prefix)).collect();
    }

    match found[..] {
        [] => Err(NodeResolveError::Unknown(text.to_owned())),
        [node] => Ok(node),
        _ => {
            let nodes = found.iter().take(SHOWN_MAX).map(NodeId::short).collect();
            Err(NodeResolveError::Ambiguous { text: text.to_owned(), nodes })
        }
    }
}

#[cfg(test)]
mod tests {
    use macula_core::identity::Keypair;

    use super::{NodeNames, NodeResolveError, resolve};

    #[test]
    fn resolve_accepts_ids_unique_prefixes_and_names() {
        let node = |seed| Keypair::from_seed([seed; 32]).node_id();
        let name = |name: &str| Some(name.into());
        let known: NodeNames = [
            (node(1), name("one")),
            (node(2), name("two")),
            (node(3), name("two")),
            (node(4), None),
        ]
        .into();
        assert_eq!(
            resolve(&node(9).to_string(), &known),
            Ok(node(9)),
            "a full id need not be known"
        );
        assert_eq!(resolve("one", &known), Ok(node(1)));
        for seed in 1..=4 {
            assert_eq!(resolve(&node(seed).short(), &known), Ok(node(seed)));
            assert_eq!(resolve(&node(seed).short().to_uppercase(), &known), Ok(node(seed)));
        }
        let nodes = known.keys().filter(|id| **id != node(1) && **id != node(4));
        let nodes = nodes.map(macula_core::identity::NodeId::short).collect();
        let ambiguous = NodeResolveError::Ambiguous { text: "two".to_owned(), nodes };
        assert_eq!(resolve("two", &known), Err(ambiguous));
        let two = node(1).to_string().chars().take(2).collect::<String>();
        for text in ["", "three", &two] {
            assert_eq!(resolve(text, &known), Err(NodeResolveError::Unknown(text.to_owned())));
        }
    }
}
