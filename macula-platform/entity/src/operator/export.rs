//! Export of a state with the entries of its collections, in the form that a collection has without rows.

use std::time::Duration;

use bytes::Bytes;
use macula_platform_store::kv::limits::PAGE_MAX;
use rmp::encode::{ByteBuf, write_array_len, write_map_len, write_str, write_uint};

use super::stored::read_record;
use crate::address::EntityAddress;
use crate::error::Error;
use crate::limits::EXPORT_LEN_MAX;
use crate::rows;
use crate::rows::record::EntityRecord;
use crate::rows::reference::{self, CollectionRef, CollectionType, entry_key, index_key};
use crate::runtime::{EntityRuntime, EntityRuntimeInternals as _};
use crate::store::EntityStore;
use crate::store::scan::RowScan;

/// Number of reads of an entity that keeps changing.
const ATTEMPTS_MAX: usize = 8;

const RETRY_DELAY: Duration = Duration::from_millis(200);

impl EntityRuntime {
    /// Reads the committed state of an entity in MessagePack, with the entries of its collections in place of their references.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] beyond [`EXPORT_LEN_MAX`], [`Error::Conflict`] if the collections change during each attempt, or
    /// another [`Error`] if the store cannot be read.
    pub async fn export(&self, address: &EntityAddress) -> Result<Option<Bytes>, Error> {
        self.check_access(address)?;
        let Some(store) = self.current_store().await? else { return Ok(None) };
        let export = StateExport { store: &*store, address };

        for _ in 0..ATTEMPTS_MAX {
            let record = read_record(&*store, address).await?;
            if record.rows.collections.is_empty() {
                return Ok(record.state);
            }
            if let Some(state) = export.attempt(&record).await? {
                return Ok(Some(state));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Err(Error::Conflict(format!(
            "the collections of {address} keep changing, or the entries of a large request are still being stored: try again \
             later, or export with `--references`"
        )))
    }
}

struct StateExport<'a> {
    store: &'a dyn EntityStore,
    address: &'a EntityAddress,
}

impl StateExport<'_> {
    /// Returns the state of a record; `None` if the rows do not belong to that state.
    async fn attempt(&self, record: &EntityRecord) -> Result<Option<Bytes>, Error> {
        if record.rows.journal.is_some() {
            return Ok(None);
        }
        let state = record.state.clone().unwrap_or_default();
        let is_stored = |found: &CollectionRef| record.rows.collections.contains(&found.id);
        let found: Vec<_> = reference::locate(&state).filter(|(_, it)| is_stored(it)).collect();

        // Arrays and maps of MessagePack count values and not bytes, so any value can take the place of another.
        let mut exported = Vec::new();
        let mut copied = 0;
        for (position, collection) in &found {
            exported.extend_from_slice(state.get(copied..position.start).unwrap_or_default());
            exported.extend(header_of(*collection));
            if self.append_entries(*collection, &mut exported).await? != collection.len {
                return Ok(None);
            }
            copied = position.end;
        }
        exported.extend_from_slice(&state.slice(copied..));

        // An entry of a log never changes, so their number has confirmed them. A map must still have its revision.
        let now = reference::all_in(read_record(self.store, self.address).await?.state.as_deref());
        let is_current = |it: &CollectionRef| it.of == CollectionType::Log || now.contains(it);
        Ok(found.iter().all(|(_, it)| is_current(it)).then(|| exported.into()))
    }

    /// Appends the entries of a collection, and returns their number.
    async fn append_entries(
        &self,
        collection: CollectionRef,
        to: &mut Vec<u8>,
    ) -> Result<u64, Error> {
        let key = |entry: &str| rows::own_rows(self.address) + &entry_key(collection.id, entry);
        let keys = match collection.of {
            CollectionType::Log => {
                key(&index_key(collection.start))..key(&index_key(collection.end()))
            }
            CollectionType::Map => key("")..rows::end_of(&key("")),
        };
        // A row of a map is an array of two values, whose header has one byte.
        let header_len = usize::from(collection.of == CollectionType::Map);

        let mut count = 0;
        let mut scan = RowScan::between(self.store, keys.start, keys.end).page_rows(PAGE_MAX);
        while let Some(page) = scan.next_page().await? {
            for (_, row) in &page.rows {
                to.extend_from_slice(row.get(header_len..).unwrap_or_default());
                count += 1;
            }
            if to.len() > EXPORT_LEN_MAX {
                return Err(Error::Invalid(format!(
                    "{} has more than {EXPORT_LEN_MAX} bytes with its collections: export it with `--references`, and read \
                     the entries in pages with a request",
                    self.address
                )));
            }
        }
        Ok(count)
    }
}

/// Returns the bytes that precede the entries of a collection.
fn header_of(collection: CollectionRef) -> Vec<u8> {
    // A longer collection exceeds the limit of an export.
    let len = u32::try_from(collection.len).unwrap_or(u32::MAX);
    let mut header = ByteBuf::new();

    if collection.start > 0 {
        let Ok(_) = write_map_len(&mut header, 2);
        let Ok(()) = write_str(&mut header, "start");
        let Ok(_) = write_uint(&mut header, collection.start);
        let Ok(()) = write_str(&mut header, "entries");
    }
    let Ok(_) = match collection.of {
        CollectionType::Log => write_array_len(&mut header, len),
        CollectionType::Map => write_map_len(&mut header, len),
    };
    header.into_vec()
}
