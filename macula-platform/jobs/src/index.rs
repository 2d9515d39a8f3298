//! Index from the number of a job to the key of its row. Its pages and its part of the record are a stored format.
//!
//! A queue numbers its jobs without gaps while it stays in memory, so up to 256 jobs share a page. A page is a sequence of
//! groups: the length of a row's key, the number of its jobs, the key, and the last byte of the number of each job. Both
//! lengths have 16 bits, big-endian.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::rows::{INDEX, is_default};

/// Upper bound of the length of a change in the record, beside the key of its row, in bytes.
const CHANGE_OVERHEAD: usize = 8;

/// New rows of jobs, by the last byte of their numbers. The key is empty for a job that is in no row any more.
pub(crate) type IndexPageChanges = BTreeMap<u8, Bytes>;

/// State of the index, in the record.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct JobIndex {
    /// Version of the rows that the index describes. With another version, or without this field, the index is stale.
    pub(crate) version: u64,
    /// Number from which no page exists.
    pub(crate) end_page: u64,
    /// Key at which the pass that builds the index goes on; `None` if the index is complete.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) cursor: Option<String>,
    /// Time until which that pass waits for space in the store.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) resume_ms: u64,
    /// Changes that the pages lack, by page. Only those for which a commit had no space outlast their request.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) changes: BTreeMap<u64, IndexPageChanges>,
    /// Pages that this owner has used lately. An absent page is empty.
    #[serde(skip)]
    pub(crate) cached: BTreeMap<u64, Bytes>,
    /// True if this owner has numbered a job since it has read the record.
    #[serde(skip)]
    pub(crate) has_numbered: bool,
}

/// Jobs of a page that are in the same row.
pub(crate) struct IndexGroup<'a> {
    pub(crate) row: &'a [u8],
    pub(crate) slots: &'a [u8],
}

impl JobIndex {
    /// Notes that jobs are now in a row.
    pub(crate) fn insert(&mut self, row: &str, numbers: impl IntoIterator<Item = u64>) {
        let row = Bytes::copy_from_slice(row.as_bytes());
        for number in numbers {
            self.reserve(number).insert(slot_of(number), row.clone());
        }
    }

    pub(crate) fn remove(&mut self, number: u64) {
        self.reserve(number).insert(slot_of(number), Bytes::new());
    }

    /// Counts the page of a job among the rows of the commit, before the row of that job is known.
    pub(crate) fn reserve(&mut self, number: u64) -> &mut IndexPageChanges {
        self.changes.entry(page_of(number)).or_default()
    }

    /// Returns true while the pass deletes the stale pages. No page is read or written meanwhile.
    pub(crate) fn is_stale(&self) -> bool {
        self.cursor.as_ref().is_some_and(|cursor| cursor.starts_with(INDEX))
    }

    pub(crate) fn has_work(&self) -> bool {
        self.cursor.is_some() || !self.changes.is_empty()
    }

    pub(crate) fn changes_len(&self) -> usize {
        let rows = self.changes.values().flat_map(BTreeMap::values);
        rows.map(|row| CHANGE_OVERHEAD + row.len()).sum()
    }
}

pub(crate) const fn page_of(number: u64) -> u64 {
    number >> 8
}

pub(crate) const fn slot_of(number: u64) -> u8 {
    let [lowest, ..] = number.to_le_bytes();
    lowest
}

/// Decodes a page; `None` if it is malformed.
pub(crate) fn groups(mut page: &[u8]) -> Option<Vec<IndexGroup<'_>>> {
    let mut groups = Vec::new();
    while !page.is_empty() {
        let (row_len, rest) = page.split_first_chunk()?;
        let (count, rest) = rest.split_first_chunk()?;
        let (row, rest) = rest.split_at_checked(u16::from_be_bytes(*row_len).into())?;
        let (slots, rest) = rest.split_at_checked(u16::from_be_bytes(*count).into())?;
        groups.push(IndexGroup { row, slots });
        page = rest;
    }
    Some(groups)
}

/// Returns a page after some changes; `None` if it is malformed.
pub(crate) fn changed_page(page: &[u8], changes: &IndexPageChanges) -> Option<Bytes> {
    let mut added = BTreeMap::<&[u8], Vec<u8>>::new();
    for (slot, row) in changes.iter().filter(|(_, row)| !row.is_empty()) {
        added.entry(row).or_default().push(*slot);
    }

    let mut encoded = Vec::with_capacity(page.len());
    let mut slots = Vec::new();
    for group in groups(page)? {
        slots.clear();
        slots.extend(group.slots.iter().filter(|slot| !changes.contains_key(*slot)));
        slots.extend(added.remove(group.row).unwrap_or_default());
        write_group(&mut encoded, group.row, &slots)?;
    }
    for (row, slots) in added {
        write_group(&mut encoded, row, &slots)?;
    }
    Some(encoded.into())
}

fn write_group(page: &mut Vec<u8>, row: &[u8], slots: &[u8]) -> Option<()> {
    if !slots.is_empty() {
        page.extend(u16::try_from(row.len()).ok()?.to_be_bytes());
        page.extend(u16::try_from(slots.len()).ok()?.to_be_bytes());
        page.extend_from_slice(row);
        page.extend_from_slice(slots);
    }
    Some(())
}
