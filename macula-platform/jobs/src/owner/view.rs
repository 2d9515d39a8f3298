//! Rows that one request has written, and the ranges for which it can ask.

use std::collections::BTreeMap;

use bytes::Bytes;

/// Values of rows by their keys. `None` stands for an absent or deleted row.
pub(crate) type QueueRows = BTreeMap<String, Option<Bytes>>;

/// Rows with the prefix `table`, from a key on.
pub(crate) struct TableRange {
    pub(crate) table: String,
    pub(crate) from: String,
    /// Approximate limit: uncommitted rows come in addition.
    pub(crate) rows_max: usize,
}

impl TableRange {
    pub(super) fn new(table: &str, from: &str, rows_max: usize) -> Self {
        Self { table: table.to_owned(), from: from.to_owned(), rows_max }
    }
}

/// Rows that one request has written or deleted.
#[derive(Default)]
pub(super) struct WrittenRows {
    rows: QueueRows,
    values_len: usize,
    keys_len: usize,
}

impl WrittenRows {
    /// Writes a row, or deletes it.
    pub(super) fn set(&mut self, key: String, value: Option<Bytes>) {
        let key_len = key.len();
        self.values_len += value.as_ref().map_or(0, Bytes::len);
        match self.rows.insert(key, value) {
            Some(replaced) => self.values_len -= replaced.as_ref().map_or(0, Bytes::len),
            None => self.keys_len += key_len,
        }
    }

    pub(super) const fn rows(&self) -> &QueueRows {
        &self.rows
    }

    pub(super) const fn values_len(&self) -> usize {
        self.values_len
    }

    pub(super) const fn keys_len(&self) -> usize {
        self.keys_len
    }

    pub(super) fn into_rows(self) -> QueueRows {
        self.rows
    }
}
