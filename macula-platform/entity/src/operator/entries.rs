//! Collections of a stored entity, and pages of their entries.

use std::ops::Range;

use bytes::Bytes;
use macula_core::wire;
use macula_platform_store::kv::limits::PAGE_MAX;

use super::stored::read_record;
use crate::address::EntityAddress;
use crate::error::Error;
use crate::rows;
use crate::rows::record::EntityRecord;
use crate::rows::reference::{
    self, CollectionRef, CollectionType, entry_key, index_key, parse_index, split_pair,
};
use crate::runtime::{EntityRuntime, EntityRuntimeInternals as _};
use crate::store::scan::RowScan;

/// Log or map in the state of a stored entity.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredCollection {
    /// Number that identifies the collection within its entity.
    pub id: u64,
    /// Text that stands for the collection in the state.
    pub reference: String,
    /// Index of the oldest entry of a log; `None` for a map.
    pub first_index: Option<u64>,
    /// Number of entries.
    pub len: u64,
}

/// Entries of a collection in their order. Keys and values are in MessagePack, and the key of a log's entry is its index.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoredEntryPage {
    /// The keys with their values.
    pub entries: Vec<(Bytes, Bytes)>,
    /// Cursor after which the next page begins; `None` on the last page.
    pub next: Option<String>,
}

impl StoredCollection {
    pub(super) fn all_of(record: &EntityRecord) -> Vec<Self> {
        let state = record.state.as_deref().unwrap_or_default();
        // The text in the state can have more than the parsed reference: the shape of a map's keys.
        let text_at = |position| wire::decode(state.get(position)?).ok();
        let describe = |(position, found): (Range<usize>, CollectionRef)| Self {
            id: found.id,
            reference: text_at(position).unwrap_or_else(|| found.to_string()),
            first_index: (found.of == CollectionType::Log).then_some(found.start),
            len: found.len,
        };
        references(record).map(describe).collect()
    }
}

/// Reads at most `max` entries of a collection; `None` if the entity does not have it.
///
/// The page begins behind `after`, which is the `next` of another page, or for a log any index.
///
/// # Errors
///
/// [`Error::Invalid`] if `after` is no index of a log, or another [`Error`] if the store cannot be read.
pub async fn read_entries(
    runtime: &EntityRuntime,
    address: &EntityAddress,
    id: u64,
    after: Option<&str>,
    max: usize,
) -> Result<Option<StoredEntryPage>, Error> {
    runtime.check_access(address)?;
    let Some(store) = runtime.current_store().await? else { return Ok(None) };
    let record = read_record(&*store, address).await?;
    let Some((_, collection)) = references(&record).find(|(_, found)| found.id == id) else {
        return Ok(None);
    };

    // The rows of a log's removed entries may still exist, so its reference bounds the range.
    let prefix = rows::own_rows(address) + &entry_key(id, "");
    let keys = match collection.of {
        CollectionType::Log => {
            let first = index_after(after)?.clamp(collection.start, collection.end());
            let key = |index| format!("{prefix}{}", index_key(index));
            key(first)..key(collection.end())
        }
        CollectionType::Map => {
            let first = after.map(rows::after).unwrap_or_default();
            format!("{prefix}{first}")..rows::end_of(&prefix)
        }
    };
    if keys.is_empty() {
        return Ok(Some(StoredEntryPage::default()));
    }
    let read = RowScan::between(&*store, keys.start, keys.end)
        .page_rows(max.clamp(1, PAGE_MAX))
        .first_page()
        .await?;

    let mut page = StoredEntryPage::default();
    for (key, row) in read.rows {
        let entry = key.strip_prefix(&prefix).unwrap_or(&key);
        let damaged = || Error::Undecodable(format!("the entry {entry:?} of {address} is damaged"));

        if collection.of == CollectionType::Log {
            let index = parse_index(entry).ok_or_else(damaged)?;
            page.entries.push((wire::encode(&index).map_err(|_unencodable| damaged())?, row));
            page.next = Some(index.to_string());
        } else {
            page.entries.push(split_pair(&row).ok_or_else(damaged)?);
            page.next = Some(entry.to_owned());
        }
    }
    page.next.take_if(|_| !read.has_more);
    Ok(Some(page))
}

/// Returns the references of a record with their positions. A user's text that only looks like one is not in the inventory.
fn references(record: &EntityRecord) -> impl Iterator<Item = (Range<usize>, CollectionRef)> {
    let found = reference::locate(record.state.as_deref().unwrap_or_default());
    found.filter(|(_, found)| record.rows.collections.contains(&found.id))
}

fn index_after(cursor: Option<&str>) -> Result<u64, Error> {
    let Some(text) = cursor else { return Ok(0) };
    let invalid = |error| Error::Invalid(format!("`after` is no index of a log: {error}"));
    Ok(text.parse::<u64>().map_err(invalid)?.saturating_add(1))
}
