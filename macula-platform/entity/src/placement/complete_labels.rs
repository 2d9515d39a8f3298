//! Changes of the key that names the complete labels of a kind.

use std::sync::Arc;

use macula_platform_store::kv::Kv;
use macula_platform_store::kv::command::{Compare, Revision, Txn, TxnCondition, TxnOp};

use super::table::{CompleteLabels, KindTable, labels_key, shard_key};
use crate::address::ShardId;
use crate::error::Error;
use crate::rows::record::encode;

/// Records the result of a check, and returns the revision of the key; `None` if a shard has moved since `checked`.
pub(crate) async fn record(
    kv: &Kv,
    kind: &str,
    checked: &KindTable,
    labels: &CompleteLabels,
) -> Result<Option<Revision>, Error> {
    let mut txn = Txn::default();
    for (&number, assignment) in &checked.assignments {
        let key = shard_key(&ShardId { number, kind: Arc::from(kind) });
        txn.conditions.push(TxnCondition { key, holds: Compare::CreatedAt(assignment.created) });
    }
    txn.then.push(TxnOp::Put { key: labels_key(kind), value: encode(labels), lease: None });

    let done = kv.for_new_user().txn(txn).await?;
    Ok(done.held.then_some(done.revision))
}

/// Removes the labels with the selected names, so that searches for them are partial until the next check ends.
///
/// Returns the names that this call has removed.
pub(crate) async fn withdraw(
    kv: &Kv,
    kind: &str,
    is_selected: &(dyn Fn(&str) -> bool + Sync),
) -> Result<Vec<String>, Error> {
    let kv = kv.for_new_user();
    loop {
        let key = labels_key(kind);
        let Some(item) = kv.get(key.clone()).await? else { return Ok(Vec::new()) };
        let mut labels = CompleteLabels::of(&item);
        let removed: Vec<_> =
            labels.versions.keys().filter(|name| is_selected(name)).cloned().collect();
        labels.versions.retain(|name, _| !is_selected(name));

        let change = match labels.versions.len() {
            0 => TxnOp::Delete(key.clone()),
            _ if removed.is_empty() => return Ok(removed),
            _ => TxnOp::Put { key: key.clone(), value: encode(&labels), lease: None },
        };
        let conditions = vec![TxnCondition { key, holds: Compare::ModifiedAt(item.modified) }];
        if kv.txn(Txn { conditions, then: vec![change], ..Txn::default() }).await?.held {
            return Ok(removed);
        }
    }
}
