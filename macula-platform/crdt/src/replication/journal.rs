//! Data that must be on disk before any message depends on it.
//!
//! Changes are appended to a log. From time to time a checkpoint writes the states of all changed
//! keys, with the context, and the log starts again. Changes that arrive while the disk is busy are
//! gathered for the next write (group commit). Each message of a replica waits until all earlier
//! changes are on disk. So a dot that another node has seen is never reused, and acknowledged
//! changes are durable.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use super::api::{BucketWriteBatch, Checkpoint, SavedBucket};
use super::gc::epoch::{GcGeneration, GcRound, GroupAncestry};
use super::members::BucketMemberTable;
use crate::bucket::{Bucket, KeyDelta, put_state, take_state};
use crate::codec::{Decoder, Encoder, InvalidEncoding};
use crate::context::DotSet;
use crate::state::Kinds;

/// Minimum length of the log in bytes for a checkpoint.
const LOG_LEN_MAX: usize = 4 << 20;

const DELTA: u8 = 0;
const CLAIM: u8 = 1;

/// Metadata that a replica stores besides its states.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct ReplicaMetadata {
    pub(super) incarnation: u64,
    pub(super) epoch: GcGeneration,
    pub(super) ancestry: GroupAncestry,
    pub(super) members: BucketMemberTable,
    pub(super) gc_round: GcRound,
    /// Updates that were removed here and that other members may still have, until the next
    /// anti-entropy session. Written only if there are any, as earlier releases cannot read them.
    pub(super) removed: DotSet,
}

impl ReplicaMetadata {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Encoder::default();
        out.number(self.incarnation);
        self.epoch.encode(&mut out);
        self.ancestry.encode(&mut out);
        self.members.encode(&mut out);
        self.gc_round.encode(&mut out);
        if !self.removed.is_empty() {
            out.context(&self.removed);
        }
        out.finish()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, InvalidEncoding> {
        let from = &mut Decoder::new(bytes)?;
        let incarnation = from.number()?;
        let epoch = GcGeneration::decode(from)?;
        let ancestry = GroupAncestry::decode(from)?;
        let members = BucketMemberTable::decode(from)?;
        let gc_round = GcRound::decode(from)?;
        let removed = if from.has_more() { from.context()? } else { DotSet::default() };
        from.finish()?;
        Ok(Self { incarnation, epoch, ancestry, members, gc_round, removed })
    }
}

/// Data that waits to be written.
#[derive(Debug, Default)]
pub(super) struct Journal {
    /// True if the bucket is stored on disk.
    is_durable: bool,
    /// Number of the last batch that was emitted, and of the last one that is on disk.
    emitted: u64,
    done: u64,
    records: VecDeque<Vec<u8>>,
    /// Length of the log in bytes.
    log_len: usize,
    /// Keys that changed since the last checkpoint.
    dirty: BTreeSet<Arc<str>>,
    /// True if a checkpoint is due, and if it deletes all existing states first.
    is_checkpoint_due: bool,
    replaces_all: bool,
    /// True if the metadata changed.
    is_group_dirty: bool,
}

impl Journal {
    pub(super) fn new(is_durable: bool) -> Self {
        Self { is_durable, ..Self::default() }
    }

    /// Records a change of the bucket.
    pub(super) fn change(&mut self, change: &KeyDelta) {
        if self.is_durable {
            let mut out = Encoder::default();
            out.byte(DELTA);
            change.encode(&mut out);
            self.record(out);
            self.dirty.insert(Arc::clone(&change.key));
        }
    }

    /// Records that more updates count as seen.
    pub(super) fn claim(&mut self, context: &DotSet) {
        if self.is_durable {
            let mut out = Encoder::default();
            out.byte(CLAIM);
            out.context(context);
            self.record(out);
        }
    }

    fn record(&mut self, out: Encoder) {
        let record = out.finish();
        self.log_len += record.len();
        self.records.push_back(record);
    }

    /// Records a change of the metadata.
    pub(super) const fn group_changed(&mut self) {
        self.is_group_dirty = self.is_durable;
    }

    /// Schedules a checkpoint after a modification that is not a change: of these keys, or of the
    /// whole bucket.
    pub(super) fn rewrite(&mut self, keys: Option<Vec<Arc<str>>>) {
        if self.is_durable {
            self.is_checkpoint_due = true;
            match keys {
                Some(keys) => self.dirty.extend(keys),
                None => self.replaces_all = true,
            }
        }
    }

    /// Returns the number of the batch that must be on disk before the next message is sent.
    pub(super) fn barrier(&self) -> u64 {
        if self.is_clean() { self.emitted } else { self.emitted + 1 }
    }

    /// Returns `true` if no data waits for the next batch.
    fn is_clean(&self) -> bool {
        self.records.is_empty() && !self.is_checkpoint_due && !self.is_group_dirty
    }

    /// Returns the number of the last batch that is on disk.
    pub(super) const fn done(&self) -> u64 {
        self.done
    }

    pub(super) fn on_written(&mut self, ticket: u64) {
        self.done = self.done.max(ticket.min(self.emitted));
    }

    /// Returns the next batch, if data waits and no write is in progress.
    pub(super) fn next(
        &mut self,
        bucket: &Bucket,
        group: &ReplicaMetadata,
    ) -> Option<BucketWriteBatch> {
        let is_writing = self.done < self.emitted;
        if is_writing || self.is_clean() {
            return None;
        }

        self.emitted += 1;
        let mut batch = BucketWriteBatch {
            ticket: self.emitted,
            group: std::mem::take(&mut self.is_group_dirty).then(|| group.encode()),
            checkpoint: None,
            records: std::mem::take(&mut self.records).into(),
        };

        if self.log_len >= LOG_LEN_MAX || self.is_checkpoint_due {
            // The checkpoint includes all records.
            batch.records = Vec::new();
            batch.checkpoint = Some(self.checkpoint(bucket));
            self.log_len = 0;
        }
        Some(batch)
    }

    fn checkpoint(&mut self, bucket: &Bucket) -> Checkpoint {
        self.is_checkpoint_due = false;
        let replaces_all = std::mem::take(&mut self.replaces_all);
        let mut dirty = std::mem::take(&mut self.dirty);
        if replaces_all {
            dirty = bucket.keys(Bound::Unbounded).cloned().collect();
        }
        let rows = dirty.into_iter().map(|key| (Arc::clone(&key), row(bucket, &key))).collect();

        let mut out = Encoder::default();
        out.context(bucket.context());
        Checkpoint { replaces_all, rows, context: out.finish() }
    }
}

/// Encodes the states of a key. Returns `None` if there are none.
fn row(bucket: &Bucket, key: &str) -> Option<Vec<u8>> {
    let slot = bucket.slot(key);
    let mut out = Encoder::default();
    out.list(slot, |out, entry| put_state(out, key, entry.state()));
    (!slot.is_empty()).then(|| out.finish())
}

/// Restores a bucket from disk: first the states and the context, then the log. The stored states
/// lack the changes of the log. So the journal retains these for the next checkpoint.
pub(super) fn restore(
    journal: &mut Journal,
    bucket: &mut Bucket,
    saved: &SavedBucket,
) -> Result<(), InvalidEncoding> {
    let kinds = Arc::clone(bucket.kinds());
    for row in &saved.rows {
        let from = &mut Decoder::new(row)?;
        for (key, state) in from.list(|from| take_state(&kinds, from))? {
            // Two states of one kind under one key were never written: the first one stays.
            let _: Option<()> = bucket.insert(&key, state);
        }
        from.finish()?;
    }

    if let Some(context) = &saved.context {
        let from = &mut Decoder::new(context)?;
        bucket.claim(&from.context()?);
        from.finish()?;
    }

    for record in &saved.records {
        journal.log_len += record.len();
        replay(journal, bucket, &kinds, record)?;
    }
    Ok(())
}

fn replay(
    journal: &mut Journal,
    bucket: &mut Bucket,
    kinds: &Kinds,
    record: &[u8],
) -> Result<(), InvalidEncoding> {
    let from = &mut Decoder::new(record)?;
    match from.byte()? {
        DELTA => {
            let change = KeyDelta::decode(kinds, from)?;
            bucket.apply(&change);
            journal.dirty.insert(change.key);
        }
        CLAIM => bucket.claim(&from.context()?),
        _ => return Err(from.form("invalid log record")),
    }
    from.finish()
}
