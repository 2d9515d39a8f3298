//! Errors of name resolution.

use macula_core::network::NameStoreError;
use macula_core::topic::InvalidTopic;

/// Maximum number of other nodes that are known for one name.
// A lookup gets a random choice of 20 providers from each of 20 nodes. These choices rarely miss one of 40.
pub const NODES_MAX: usize = 40;

/// Reason why the nodes that serve a name were not found, or not all of them.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LocateError {
    /// No node serves the name, as far as the directory knows.
    #[error("no node serves {0:?}")]
    Nobody(String),
    /// The directory does not answer.
    #[error("name lookup failed: {0}")]
    Directory(#[from] NameStoreError),
    /// More than [`NODES_MAX`] other nodes serve the name.
    #[error(
        "more than {NODES_MAX} nodes serve {0:?}, so only some of them are known: spread them over several names"
    )]
    TooMany(String),
    /// The name of the procedure is not valid.
    #[error(transparent)]
    InvalidName(#[from] InvalidTopic),
}
