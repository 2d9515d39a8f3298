//! Rows that belong to one entity beside its record, and change with its commits. Only queues of jobs have them.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::error::Error;
use crate::rows;
use crate::store::{EntityStore, RowPage};

/// Rows of an entity as one request sees them: those in the store, and all writes that may not have arrived there.
#[derive(Debug, Clone)]
pub struct OwnRows {
    pub(crate) store: Option<Arc<dyn EntityStore>>,
    prefix: String,
    /// Rows that were written or read.
    known: BTreeMap<String, Option<Bytes>>,
    /// Writes of this request.
    writes: BTreeMap<String, Option<Bytes>>,
    /// True if the store has just refused data. More data would only fail the commit of other requests.
    pub is_store_full: bool,
}

impl OwnRows {
    /// Returns the rows with a prefix. `uncommitted` has the newest write first.
    pub(crate) fn new<'a>(
        prefix: String,
        uncommitted: impl DoubleEndedIterator<Item = &'a (String, Option<Bytes>)>,
        is_store_full: bool,
    ) -> Self {
        let mut known = BTreeMap::new();
        known.extend(uncommitted.rev().filter_map(|(key, value)| {
            Some((key.strip_prefix(&prefix)?.to_owned(), value.clone()))
        }));
        Self { store: None, prefix, known, writes: BTreeMap::new(), is_store_full }
    }

    /// Reads some rows at the same time, so that [`get`](Self::get) has them.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if the store fails.
    pub async fn prefetch(&mut self, mut keys: Vec<String>) -> Result<(), Error> {
        keys.retain(|key| !self.known.contains_key(key));
        keys.dedup();

        let store = self.store()?;
        let reads: Vec<_> = keys.iter().map(|key| store.get(self.full_key(key))).collect();
        let values = futures_util::future::try_join_all(reads).await?;
        self.known.extend(keys.into_iter().zip(values));
        Ok(())
    }

    /// Returns the value of a row.
    ///
    /// # Errors
    ///
    /// As [`prefetch`](Self::prefetch).
    pub async fn get(&mut self, key: &str) -> Result<Option<Bytes>, Error> {
        self.prefetch(vec![key.to_owned()]).await?;
        Ok(self.known.get(key).cloned().flatten())
    }

    /// Returns about `max` rows with the prefix `table`, from a key on. Only the last page can be empty.
    ///
    /// # Errors
    ///
    /// As [`prefetch`](Self::prefetch).
    pub async fn range(&self, table: &str, from: &str, max: usize) -> Result<RowPage, Error> {
        let mut from = from.max(table).to_owned();
        let end = rows::end_of(table);
        while from < end {
            let page = self.store()?.range(self.full_key(&from), self.full_key(&end), max).await?;
            let stored = page
                .rows
                .into_iter()
                .map(|(mut key, value)| (key.split_off(self.prefix.len()), Some(value)));
            let mut all: BTreeMap<_, _> = stored.collect();

            // Known rows are at least as new as the stored ones, and replace them in the range that the page covers.
            let next = match all.keys().next_back() {
                Some(last) if page.has_more => rows::after(last),
                _ => end.clone(),
            };
            all.extend(
                self.known
                    .range(from..next.clone())
                    .map(|(key, value)| (key.clone(), value.clone())),
            );
            let rows: Vec<_> =
                all.into_iter().filter_map(|(key, value)| Some((key, value?))).collect();
            if !rows.is_empty() {
                return Ok(RowPage { rows, has_more: page.has_more });
            }

            // All rows of this page have been deleted.
            from = next;
        }
        Ok(RowPage::default())
    }

    /// Writes a row, or deletes it.
    pub fn set(&mut self, key: String, value: Option<Bytes>) {
        self.known.insert(key.clone(), value.clone());
        self.writes.insert(key, value);
    }

    /// Returns the number of rows that this request has written, and the length of their values.
    #[must_use]
    pub fn written(&self) -> (usize, usize) {
        (self.writes.len(), self.writes.values().flatten().map(Bytes::len).sum())
    }

    pub(crate) fn into_writes(self) -> impl Iterator<Item = (String, Option<Bytes>)> {
        self.writes.into_iter().map(move |(key, value)| ([&*self.prefix, &key].concat(), value))
    }

    fn full_key(&self, key: &str) -> String {
        [&self.prefix, key].concat()
    }

    fn store(&self) -> Result<&dyn EntityStore, Error> {
        self.store
            .as_deref()
            .ok_or_else(|| Error::Unavailable("the entity store is not open".to_owned()))
    }
}

/// Part of a commit that only queues use.
#[derive(Debug, Clone)]
pub struct RowActions {
    /// The rows. Together with its messages, a request writes at most 64.
    pub rows: OwnRows,
    /// Bytes by which the tenant's use of its quota changes. Without growth, a full store takes the commit.
    pub growth: i64,
    /// True if the call gets an empty reply later: when another request wakes it, or at its time limit.
    pub parks: bool,
    /// True if the call that has been parked for the longest time gets its reply now, before the commit.
    pub wakes: bool,
}
