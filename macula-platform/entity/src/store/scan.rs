//! Scans: reads of a range of rows, one page at a time.

use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use tokio::time::sleep;

use super::servers::PartitionSet;
use super::{EntityStore, RowPage, RowRange, StoreFuture, keys};
use crate::error::EntityStoreError;
use crate::limits::PAGE_ROWS;

/// Shortest pause of a paced scan.
const PAUSE_MIN: Duration = Duration::from_millis(10);

/// Longest pause of a paced scan. The work on a page may have waited for much longer, for example for space in the store.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Order of the keys in a scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScanOrder {
    Ascending,
    Descending,
}

/// Speed of a scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ScanPace {
    Full,
    /// The scan pauses for as long as the last page took, from the start of its read to the request of the next one.
    Half,
}

/// Partitions that a scan reads, in a store with several servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ScanScope {
    All,
    Only(PartitionSet),
    /// Partitions whose servers work, and which all pages so far have covered.
    Available(PartitionSet),
}

/// Reader of a range of rows. Each page is read at its own moment, so a scan is no snapshot.
#[derive(Debug)]
#[must_use]
pub(crate) struct RowScan<'a, S: ?Sized = dyn EntityStore + 'a> {
    store: &'a S,
    /// Keys that are left: from `from` on and before `to`.
    from: String,
    to: String,
    /// False once the store has said that the range has no further row.
    has_more: bool,
    page_rows: usize,
    order: ScanOrder,
    pace: ScanPace,
    scope: ScanScope,
    last_read_at: Option<Instant>,
}

impl<'a, S: EntityStore + ?Sized> RowScan<'a, S> {
    /// Returns a scan of the keys from `from` on and before `to`.
    pub(crate) fn between(store: &'a S, from: String, to: String) -> Self {
        Self {
            store,
            from,
            to,
            has_more: true,
            page_rows: PAGE_ROWS,
            order: ScanOrder::Ascending,
            pace: ScanPace::Full,
            scope: ScanScope::All,
            last_read_at: None,
        }
    }

    /// Returns a scan of the keys with a prefix.
    pub(crate) fn of_prefix(store: &'a S, prefix: &str) -> Self {
        Self::between(store, prefix.to_owned(), keys::end_of(prefix))
    }

    /// Leaves out the keys up to and including this one.
    pub(crate) fn after(mut self, key: &str) -> Self {
        self.from = self.from.max(keys::after(key));
        self
    }

    /// Sets the maximum number of rows in a page. The store also limits their bytes.
    pub(crate) const fn page_rows(mut self, rows_max: usize) -> Self {
        self.page_rows = rows_max;
        self
    }

    pub(crate) const fn order(mut self, order: ScanOrder) -> Self {
        self.order = order;
        self
    }

    /// Makes the scan pause between its pages, so that it leaves half of the time to requests.
    pub(crate) const fn paced(mut self) -> Self {
        self.pace = ScanPace::Half;
        self
    }

    /// Leaves out the rows of the partitions outside of a set, if the store has several servers.
    pub(crate) const fn within(mut self, partitions: PartitionSet) -> Self {
        self.scope = ScanScope::Only(partitions);
        self
    }

    /// Leaves out the rows of servers that are down, as long as another one works.
    pub(crate) const fn available(mut self) -> Self {
        self.scope = ScanScope::Available(PartitionSet::ALL);
        self
    }

    /// Returns true if the scan has left out a server because that was down.
    pub(crate) fn is_partial(&self) -> bool {
        matches!(self.scope, ScanScope::Available(covered) if covered != PartitionSet::ALL)
    }

    /// Reads the next page, which has at least one row; `None` at the end. After an error, the next call reads the same page.
    pub(crate) async fn next_page(&mut self) -> Result<Option<RowPage>, EntityStoreError> {
        if !self.has_more || self.from >= self.to {
            return Ok(None);
        }
        if self.pace == ScanPace::Half {
            self.pause().await;
        }

        let page = match self.scope {
            ScanScope::All => self.read(PartitionSet::ALL).await?,
            ScanScope::Only(partitions) => self.read(partitions).await?,
            ScanScope::Available(covered) => self.read_available(covered).await?,
        };
        let Some((last, _)) = page.rows.last() else {
            self.has_more = false;
            return Ok(None);
        };

        self.has_more = page.has_more;
        match self.order {
            ScanOrder::Ascending => self.from = keys::after(last),
            ScanOrder::Descending => self.to.clone_from(last),
        }
        Ok(Some(page))
    }

    /// Goes on behind the keys with a prefix, unless the scan is further already.
    pub(crate) fn skip_prefix(&mut self, prefix: &str) {
        match self.order {
            ScanOrder::Ascending => self.from = keys::end_of(prefix).max(self.from.clone()),
            ScanOrder::Descending => self.to = prefix.min(&self.to).to_owned(),
        }
    }

    /// Reads the first page, which is empty if the range is.
    pub(crate) async fn first_page(mut self) -> Result<RowPage, EntityStoreError> {
        Ok(self.next_page().await?.unwrap_or_default())
    }

    /// Returns true if the range has a row.
    pub(crate) async fn has_rows(self) -> Result<bool, EntityStoreError> {
        Ok(self.page_rows(1).next_page().await?.is_some())
    }

    /// Reads all rows.
    pub(crate) async fn for_each(
        mut self,
        mut visit: impl FnMut(&str, &Bytes),
    ) -> Result<(), EntityStoreError> {
        while let Some(page) = self.next_page().await? {
            for (key, value) in &page.rows {
                visit(key, value);
            }
        }
        Ok(())
    }

    fn read(&self, partitions: PartitionSet) -> StoreFuture<'a, RowPage> {
        let range = RowRange {
            from: self.from.clone(),
            to: self.to.clone(),
            rows_max: self.page_rows,
            is_descending: self.order == ScanOrder::Descending,
        };
        self.store.range_within(partitions, range)
    }

    /// Reads a page from the servers that work. A read that finds one of them down is repeated without it.
    async fn read_available(&mut self, covered: PartitionSet) -> Result<RowPage, EntityStoreError> {
        let store = self.store;
        let working = |among: PartitionSet| {
            let found = store.servers().map_or(among, |it| it.working().intersection(among));
            // An empty page from no server at all would be no result.
            if found == PartitionSet::EMPTY { among } else { found }
        };

        let mut partitions = working(covered);
        loop {
            let result = self.read(partitions).await;
            let fewer = if result.is_ok() { partitions } else { working(partitions) };
            if fewer == partitions {
                self.scope = ScanScope::Available(partitions);
                return result;
            }
            partitions = fewer;
        }
    }

    async fn pause(&mut self) {
        if let Some(read_at) = self.last_read_at {
            sleep((TokioClock.now() - read_at).clamp(PAUSE_MIN, PAUSE_MAX)).await;
        }
        self.last_read_at = Some(TokioClock.now());
    }
}
