//! Rows that one commit writes for one entity, and the capacity that they leave.

use bytes::Bytes;

use super::space::{EntityRemoval, RowBalance, SealedEntity, SpaceFacts, StoreSpace};
use crate::address::EntityAddress;
use crate::config::KindClass;
use crate::limits::{
    COMMIT_LEN_MAX, COMMIT_ROWS_MAX, FREED_LEN, MESSAGES_MAX, REQUEST_LEN_MAX,
    WIDE_COMMIT_ROWS_MAX, WIDE_TURN_ROWS_MAX,
};
use crate::rows::own::{RowWrite, RowWrites};
use crate::rows::record::EntityRecord;

/// Maximum length of the state, reminders, messages and replies in one commit. The rest is for keys and failures.
pub(crate) const COMMIT_DATA_LEN_MAX: usize = COMMIT_LEN_MAX - (56 << 10);

/// Number of rows that one call can need for its outcome: that of its key, and that of its client.
pub(crate) const CALL_ROWS: usize = 2;

/// Rows that the seal adds: the record, and its two old and two new rows in the index of due times.
const RECORD_ROWS: usize = 5;

/// Rows of the record that a commit writes. Each variant includes the earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RecordWrite {
    /// The record, and its rows in the index of due times if their times change.
    Record,
    RecordAndIndex,
}

#[derive(Debug, Default)]
pub(crate) struct EntityChanges {
    /// `None` if the commit leaves the record as it is.
    record: Option<RecordWrite>,
    rows: Vec<RowWrite>,
    /// Entities to which the rows send messages.
    receivers: Vec<EntityAddress>,
    space: SpaceFacts,
    capacity: CommitCapacity,
    /// Bytes by which the tenant's use of its quota changes.
    growth: i64,
}

/// Facts that limit further changes, beside the rows themselves.
#[derive(Debug, Default)]
struct CommitCapacity {
    /// True if a turn has found that the store takes a wide commit.
    is_wide: bool,
    /// Number of rows that one turn can need for labels, and the seal for projections.
    reserved_rows: usize,
    /// Number of the rows that the upkeep has added.
    upkeep_rows: usize,
    /// Length of the values that turns have deleted among the entity's own rows.
    freed_len: usize,
}

impl EntityChanges {
    pub(crate) const fn is_empty(&self) -> bool {
        self.record.is_none() && self.rows.is_empty()
    }

    pub(crate) const fn has_record(&self) -> bool {
        self.record.is_some()
    }

    pub(super) fn has_index(&self) -> bool {
        self.record == Some(RecordWrite::RecordAndIndex)
    }

    pub(crate) fn rows(&self) -> &[RowWrite] {
        &self.rows
    }

    pub(super) fn into_rows(self) -> Vec<RowWrite> {
        self.rows
    }

    pub(crate) fn rows_len(&self) -> usize {
        self.rows.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, Bytes::len)).sum()
    }

    pub(crate) fn receivers(&self) -> &[EntityAddress] {
        &self.receivers
    }

    pub(crate) fn into_receivers(self) -> Vec<EntityAddress> {
        self.receivers
    }

    pub(crate) const fn growth(&self) -> i64 {
        self.growth
    }

    pub(crate) const fn upkeep_rows(&self) -> usize {
        self.capacity.upkeep_rows
    }

    /// Returns true if the commit has capacity for all that another turn may add.
    pub(crate) fn has_capacity(&self) -> bool {
        self.spare_rows() > 0
            && self.rows_len() <= REQUEST_LEN_MAX
            && self.capacity.freed_len < FREED_LEN
    }

    /// Returns the number of rows that are left beside the record, and the messages and labels of one more turn.
    pub(crate) const fn spare_rows(&self) -> usize {
        let beside_turn = if self.capacity.is_wide {
            WIDE_COMMIT_ROWS_MAX - WIDE_TURN_ROWS_MAX
        } else {
            COMMIT_ROWS_MAX - MESSAGES_MAX
        };
        beside_turn.saturating_sub(self.rows.len() + RECORD_ROWS + self.capacity.reserved_rows)
    }

    /// Returns true if the commit can take a row that belongs to no turn.
    pub(crate) fn has_spare_row(&self) -> bool {
        self.spare_rows() > CALL_ROWS && self.has_capacity()
    }

    /// Adds a write whose key the commit cannot have yet.
    pub(crate) fn add_row(&mut self, key: String, value: Option<Bytes>) {
        self.rows.push((key, value));
    }

    /// Adds a write, in place of an earlier one with its key.
    pub(crate) fn set_row(&mut self, key: String, value: Option<Bytes>) {
        self.rows.retain(|(known, _)| *known != key);
        self.rows.push((key, value));
    }

    /// Adds the writes of rows below a prefix, in place of earlier ones with their keys.
    pub(super) fn set_rows(&mut self, prefix: &str, writes: RowWrites) {
        let is_replaced =
            |key: &str| key.strip_prefix(prefix).is_some_and(|key| writes.contains_key(key));
        self.rows.retain(|(key, _)| !is_replaced(key));
        self.rows.extend(writes.into_iter().map(|(key, value)| ([prefix, &key].concat(), value)));
    }

    /// Adds a write of the upkeep. Each task of the upkeep ends by deleting rows, so a full store should take it.
    pub(crate) fn set_upkeep_row(&mut self, key: String, value: Option<Bytes>) {
        self.set_row(key, value);
        self.capacity.upkeep_rows += 1;
        self.note_balance(RowBalance::Frees);
    }

    /// As [`set_upkeep_row`](Self::set_upkeep_row), for writes whose keys the commit cannot have yet.
    pub(crate) fn add_upkeep_rows(&mut self, writes: Vec<RowWrite>) {
        if !writes.is_empty() {
            self.capacity.upkeep_rows += writes.len();
            self.note_balance(RowBalance::Frees);
            self.rows.extend(writes);
        }
    }

    /// Adds the row of a message.
    pub(crate) fn add_message(&mut self, to: EntityAddress, key: String, value: Bytes) {
        self.rows.push((key, Some(value)));
        self.receivers.push(to);
    }

    pub(crate) const fn add_growth(&mut self, growth: i64) {
        self.growth += growth;
    }

    pub(crate) fn note_balance(&mut self, balance: RowBalance) {
        self.space.balance = self.space.balance.max(balance);
    }

    pub(crate) fn note_removal(&mut self, removal: EntityRemoval) {
        self.space.removal = self.space.removal.max(Some(removal));
    }

    pub(super) fn write_record(&mut self, write: RecordWrite) {
        self.record = self.record.max(Some(write));
    }

    pub(super) const fn reserve_rows(&mut self, count: usize) {
        self.capacity.reserved_rows += count;
    }

    pub(super) const fn widen(&mut self) {
        self.capacity.is_wide = true;
    }

    pub(super) const fn add_freed_len(&mut self, len: usize) {
        self.capacity.freed_len += len;
    }

    /// Returns the space that the changes need, if they lead to a record.
    pub(super) fn needed_space(&self, class: KindClass, record: &EntityRecord) -> StoreSpace {
        let sends_messages = !self.receivers.is_empty();
        self.space.needed(SealedEntity { class, has_data: record.has_data(), sends_messages })
    }

    /// Returns the changes, and leaves empty ones with the same reserved rows.
    pub(super) fn take(&mut self) -> Self {
        let taken = std::mem::take(self);
        self.capacity.reserved_rows = taken.capacity.reserved_rows;
        taken
    }
}
