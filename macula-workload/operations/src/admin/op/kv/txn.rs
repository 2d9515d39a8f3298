//! Transactions of the key-value store.

use macula_platform::kv::command;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{KeyFields, client};
use crate::admin::dispatch::AdminCall;
use crate::admin::failure::RequestFailure;
use crate::admin::operation::Handler;
use crate::admin::scope::DataResource;
use crate::admin::txn::{KeyCondition, KeyOperation, KeyPredicate, KvTxnRequest};

/// Run a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KvTxn {
    /// Conditions, and the operations for success and for failure.
    pub txn: KvTxnRequest,
    /// Timeout in milliseconds, at most 50000; by default the setting `consensus.kv.within`.
    pub within_ms: Option<u64>,
}

#[derive(Debug, Serialize, JsonSchema)]
pub struct KvTxnResult {
    /// True if all conditions were true.
    held: bool,
    revision: u64,
    /// The result of each operation that has run.
    results: Vec<KeyOperationResult>,
}

#[derive(Debug, Serialize, JsonSchema)]
struct KeyOperationResult {
    /// `get`, `put` or `delete`.
    #[serde(rename = "do")]
    operation: &'static str,
    key: String,
    /// The key before the operation.
    found: Option<KeyFields>,
}

impl Handler for KvTxn {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let KvTxnRequest { conditions, then, otherwise } = self.txn;
        let txn = command::Txn {
            conditions: conditions.into_iter().map(Into::into).collect(),
            then: then.into_iter().map(Into::into).collect(),
            otherwise: otherwise.into_iter().map(Into::into).collect(),
        };

        let done = client(call.node, self.within_ms)?.txn(txn.clone()).await?;
        let ops = if done.held { &txn.then } else { &txn.otherwise };
        let results = ops.iter().zip(&done.found).map(|(op, found)| KeyOperationResult {
            operation: match op {
                command::TxnOp::Get(_) => "get",
                command::TxnOp::Put { .. } => "put",
                command::TxnOp::Delete(_) => "delete",
            },
            key: String::from_utf8_lossy(op.key()).into_owned(),
            found: found.as_ref().map(|item| KeyFields::new(op.key(), Some(item))),
        });
        Ok(KvTxnResult { held: done.held, revision: done.revision, results: results.collect() })
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        let KvTxnRequest { conditions, then, otherwise } = &self.txn;
        let ops = then.iter().chain(otherwise).map(|op| match op {
            KeyOperation::Get { key }
            | KeyOperation::Put { key, .. }
            | KeyOperation::Delete { key } => key,
        });
        let keys = conditions.iter().map(|condition| &condition.key).chain(ops);
        keys.map(|key| DataResource::Key(key)).chain([DataResource::Store]).collect()
    }
}

impl From<KeyCondition> for command::TxnCondition {
    fn from(KeyCondition { key, holds }: KeyCondition) -> Self {
        let holds = match holds {
            KeyPredicate::Exists(true) => command::Compare::Exists,
            KeyPredicate::Exists(false) => command::Compare::Absent,
            KeyPredicate::Modified(revision) => command::Compare::ModifiedAt(revision),
            KeyPredicate::Created(revision) => command::Compare::CreatedAt(revision),
            KeyPredicate::Value(value) => command::Compare::Is(value.into()),
        };
        Self { key: key.into(), holds }
    }
}

impl From<KeyOperation> for command::TxnOp {
    fn from(op: KeyOperation) -> Self {
        match op {
            KeyOperation::Get { key } => Self::Get(key.into()),
            KeyOperation::Put { key, value } => {
                Self::Put { key: key.into(), value: value.into(), lease: None }
            }
            KeyOperation::Delete { key } => Self::Delete(key.into()),
        }
    }
}
