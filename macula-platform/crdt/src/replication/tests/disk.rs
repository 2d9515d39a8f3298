//! The disk of a replica in virtual time.

use std::collections::BTreeMap;
use std::sync::Arc;

use macula_core::replica::ReplicaId;

use crate::replication::journal::ReplicaMetadata;
use crate::replication::{BucketWriteBatch, Replica, SavedBucket};

/// Simulated disk.
#[derive(Debug, Clone, Default)]
pub(crate) struct Disk {
    group: Option<Vec<u8>>,
    rows: BTreeMap<Arc<str>, Vec<u8>>,
    context: Option<Vec<u8>>,
    records: Vec<Vec<u8>>,
}

impl Disk {
    pub(super) fn write(&mut self, batch: BucketWriteBatch) {
        self.group = batch.group.or_else(|| self.group.take());
        if let Some(checkpoint) = batch.checkpoint {
            if checkpoint.replaces_all {
                self.rows.clear();
            }
            for (key, row) in checkpoint.rows {
                match row {
                    Some(row) => drop(self.rows.insert(key, row)),
                    None => drop(self.rows.remove(&key)),
                }
            }
            self.context = Some(checkpoint.context);
            self.records.clear();
        }
        self.records.extend(batch.records);
    }

    pub(super) fn saved(&self) -> SavedBucket {
        SavedBucket {
            group: self.group.clone(),
            rows: self.rows.values().cloned().collect(),
            context: self.context.clone(),
            records: self.records.clone(),
        }
    }

    /// A planted bug: has a replica write as the incarnation that is stored.
    pub(super) fn keep_incarnation(&self, replica: &mut Replica) {
        let Some(stored) = self.group.as_deref() else { return };
        replica.group = ReplicaMetadata::decode(stored).unwrap();
        let incarnation = replica.group.incarnation;
        replica.bucket.write_as(ReplicaId { node: replica.node, incarnation }, 0, u64::MAX);
    }
}
