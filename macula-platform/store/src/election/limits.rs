//! Limits of elections, and the prefix of their keys.

use crate::kv::limits::CLAIMS;

/// Maximum length of the name of an election, in bytes.
pub const NAME_LEN_MAX: usize = 256;

/// Prefix of the keys of all elections.
pub const PREFIX: &str = CLAIMS;

/// Maximum number of candidacies of a node.
pub const CANDIDACIES_MAX: usize = 1_024;
