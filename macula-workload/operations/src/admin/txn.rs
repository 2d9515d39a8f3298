//! Transactions of the key-value store in admin requests.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A transaction: conditions, and the operations for either case.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
// Generators of clients give the name of this type to the whole body of `kv_txn`.
#[schemars(rename = "KvTransaction")]
pub struct KvTxnRequest {
    /// Conditions that all have to hold.
    pub conditions: Vec<KeyCondition>,
    /// Operations if the conditions hold.
    pub then: Vec<KeyOperation>,
    /// Operations if one of them does not.
    pub otherwise: Vec<KeyOperation>,
}

/// A condition on one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KeyCondition {
    /// The key.
    pub key: String,
    /// Predicate that must be true.
    pub holds: KeyPredicate,
}

/// Predicate on a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum KeyPredicate {
    /// The key exists, or does not.
    Exists(bool),
    /// The revision of the last change.
    Modified(u64),
    /// The revision at which the key was created.
    Created(u64),
    /// The value.
    Value(String),
}

/// An operation on one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "do", rename_all = "snake_case", deny_unknown_fields)]
pub enum KeyOperation {
    /// Reads a key.
    Get {
        /// The key.
        key: String,
    },
    /// Writes a key.
    Put {
        /// The key.
        key: String,
        /// The value.
        value: String,
    },
    /// Deletes a key.
    Delete {
        /// The key.
        key: String,
    },
}
