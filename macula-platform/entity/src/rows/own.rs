//! Rows that belong to one entity beside its record, and change with its commits. Collections and keepers keep their entries there.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::wire;
use serde::Deserialize;

use crate::address::EntityAddress;
use crate::error::Error;
use crate::rows::{self, outbox};
use crate::store::{EntityStore, RowPage};

/// Key of a row, and its new value or `None` to delete it.
pub(crate) type RowWrite = (String, Option<Bytes>);

pub(crate) type RowWrites = BTreeMap<String, Option<Bytes>>;

/// End of a range at which a read begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RangeEnd {
    First,
    Last,
}

/// Rows of an entity as one request sees them: those in the store, and all writes that may not have arrived there.
#[derive(Debug, Clone)]
pub struct OwnRows {
    pub(crate) store: Option<Arc<dyn EntityStore>>,
    prefix: String,
    /// Ids of the collections among the rows.
    pub(crate) collections: BTreeSet<u64>,
    /// Rows that were read, or that earlier requests have written.
    known: RowWrites,
    /// Writes of this request, which replace the known rows.
    writes: RowWrites,
    /// True if the store has just refused data. More data would only fail the commit of other requests.
    pub is_store_full: bool,
}

impl OwnRows {
    /// Returns the rows with a prefix. `uncommitted` has the newest write first.
    pub(crate) fn new<'a>(
        prefix: String,
        collections: BTreeSet<u64>,
        uncommitted: impl DoubleEndedIterator<Item = &'a RowWrite>,
        is_store_full: bool,
    ) -> Self {
        let mut known = BTreeMap::new();
        known.extend(uncommitted.rev().filter_map(|(key, value)| {
            Some((key.strip_prefix(&prefix)?.to_owned(), value.clone()))
        }));
        Self { store: None, prefix, collections, known, writes: BTreeMap::new(), is_store_full }
    }

    /// Returns true if the turn may be [wide](RowActions::is_wide). In a full store, small commits are the ones that fit.
    #[must_use]
    pub fn may_be_wide(&self) -> bool {
        !self.is_store_full && self.store().is_ok_and(EntityStore::takes_wide_commits)
    }

    /// Reads some rows at the same time, so that [`read`](Self::read) has them.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if the store fails.
    pub async fn prefetch(&mut self, mut keys: Vec<String>) -> Result<(), Error> {
        keys.retain(|key| self.in_memory(key).is_none());
        keys.sort_unstable();
        keys.dedup();
        if keys.is_empty() {
            return Ok(());
        }

        let full_keys = keys.iter().map(|key| self.full_key(key)).collect();
        let values = self.store()?.get_many(full_keys).await?;
        self.known.extend(keys.into_iter().zip(values));
        Ok(())
    }

    /// Returns the value of a row.
    ///
    /// # Errors
    ///
    /// As [`prefetch`](Self::prefetch).
    pub async fn read(&self, key: &str) -> Result<Option<Bytes>, Error> {
        match self.in_memory(key) {
            Some(value) => Ok(value.clone()),
            None => Ok(self.store()?.get(self.full_key(key)).await?),
        }
    }

    /// Returns about `max` rows with the prefix `table`, from a key on. Only the last page can be empty.
    ///
    /// # Errors
    ///
    /// As [`prefetch`](Self::prefetch).
    pub async fn range(&self, table: &str, from: &str, max: usize) -> Result<RowPage, Error> {
        let mut keys = from.max(table).to_owned()..rows::end_of(table);
        while !keys.is_empty() {
            let rows = self.take_page(&mut keys, RangeEnd::First, max).await?;
            if !rows.is_empty() {
                return Ok(RowPage { rows, has_more: !keys.is_empty() });
            }
        }
        Ok(RowPage::default())
    }

    /// Returns about `max` rows from one end of a range that is not empty, and removes the part that they cover from the range.
    ///
    /// The rows begin at that end. There are none if all rows of the page have been deleted.
    pub(crate) async fn take_page(
        &self,
        keys: &mut Range<String>,
        end: RangeEnd,
        max: usize,
    ) -> Result<Vec<(String, Bytes)>, Error> {
        let from = self.full_key(&keys.start);
        let to = self.full_key(&keys.end);
        let mut page = match end {
            RangeEnd::First => self.store()?.range(from, to, max).await?,
            RangeEnd::Last => self.store()?.range_rev(from, to, max).await?,
        };
        for (key, _) in &mut page.rows {
            key.drain(..self.prefix.len());
        }

        let mut covered = keys.clone();
        let cut_after = if page.has_more { page.rows.last() } else { None };
        match (cut_after, end) {
            (Some((last, _)), RangeEnd::First) => {
                covered.end = rows::after(last);
                keys.start.clone_from(&covered.end);
            }
            (Some((last, _)), RangeEnd::Last) => {
                covered.start.clone_from(last);
                keys.end.clone_from(last);
            }
            (None, _) => *keys = Range::default(),
        }

        // Known rows are at least as new as the stored ones, and replace them.
        let mut rows = BTreeMap::from_iter(page.rows);
        for (key, value) in self.known.range(covered.clone()).chain(self.writes.range(covered)) {
            match value {
                Some(value) => rows.insert(key.clone(), value.clone()),
                None => rows.remove(key),
            };
        }
        Ok(match end {
            RangeEnd::First => rows.into_iter().collect(),
            RangeEnd::Last => rows.into_iter().rev().collect(),
        })
    }

    /// Returns the ids and the bodies of the stored messages to the entity, from an id on. An undecodable one has no body.
    ///
    /// The page includes the messages that are still on their way from other servers, and is `None` if those cannot be known now.
    ///
    /// # Errors
    ///
    /// As [`prefetch`](Self::prefetch).
    pub async fn inbox(
        &self,
        of: &EntityAddress,
        from: &str,
        max: usize,
    ) -> Result<Option<RowPage>, Error> {
        #[derive(Default, Deserialize)]
        struct StoredMessageBody {
            body: Bytes,
        }

        let store = self.store()?;
        let prefix = rows::inbox(of);
        let from = [&prefix, from].concat();

        // A message may arrive between the two reads, so the outbox is read first.
        let Some(mut on_their_way) = Box::pin(outbox::on_their_way(store, of)).await? else {
            return Ok(None);
        };
        let on_their_way = on_their_way.split_off(&from);
        let mut page = store.range(from, rows::end_of(&prefix), max).await?;
        page.merge(on_their_way, max);

        for (key, value) in &mut page.rows {
            key.drain(..prefix.len());
            *value = wire::decode::<StoredMessageBody>(value).unwrap_or_default().body;
        }
        Ok(Some(page))
    }

    /// Writes a row, or deletes it.
    pub fn set(&mut self, key: String, value: Option<Bytes>) {
        self.writes.insert(key, value);
    }

    /// Returns the writes of this request, for its commit.
    #[must_use]
    pub fn into_actions(self) -> RowActions {
        RowActions { writes: self.writes, ..RowActions::default() }
    }

    /// Returns the value or the absence of a row, if that needs no read.
    fn in_memory(&self, key: &str) -> Option<&Option<Bytes>> {
        self.writes.get(key).or_else(|| self.known.get(key))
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

/// Changes that a turn makes to the rows of its entity.
#[derive(Debug, Clone, Default)]
pub struct RowActions {
    /// New values by their keys. `None` deletes a row.
    pub writes: BTreeMap<String, Option<Bytes>>,
    /// Ids of new collections.
    pub created: Vec<u64>,
    /// Ids of logs, each with the index before which the host deletes its rows later.
    pub garbage: BTreeMap<u64, u64>,
    /// Bytes by which the tenant's use of its quota changes. Without growth, a full store takes the commit.
    pub growth: i64,
    /// Approximate length of the values that a keeper deletes, in bytes.
    pub freed_len: usize,
    /// True if a full store refuses the commit, also without growth.
    pub needs_space: bool,
    /// Calls that the turn parks or wakes.
    pub wakes: TurnWakes,
    /// True if the turn may have [many rows](crate::limits::WIDE_TURN_ROWS_MAX), and share its commit with further such turns.
    pub is_wide: bool,
    /// Number of the first [further messages](crate::EntityTurn::further_messages) that the turn has handled too.
    pub further_handled: usize,
    /// Function that the host calls once the changes of the turn are committed.
    pub on_commit: Option<CommitHook>,
}

/// Short function that waits for a commit, such as one that logs its changes. After a failed commit, it is only dropped.
#[derive(derive_more::Debug, Clone)]
#[debug("CommitHook")]
pub struct CommitHook(pub Arc<dyn Fn() + Send + Sync>);

/// Calls that a turn parks or wakes. A woken call runs another turn, so its reply shows the change that has woken it.
#[derive(Debug, Clone, Default)]
pub struct TurnWakes {
    /// Wait of the turn's own call, which must be idempotent. The turn does not wake that call.
    pub parking: Option<CallParking>,
    /// Signals whose calls run again.
    pub signals: Vec<u64>,
    /// Signals whose calls end their wait. Such a call gets the reply of its last turn, which does not wait for this one's commit.
    pub releases: Vec<u64>,
    /// True if the longest parked call that [takes any wake](CallParking::takes_any) runs again.
    pub wakes_one: bool,
}

/// Wait of a call for a later turn. Without a wake, the call gets the reply of its last turn.
#[derive(Debug, Clone, Copy)]
pub struct CallParking {
    /// Number by which a turn wakes the call.
    pub signal: u64,
    /// True if [`TurnWakes::wakes_one`] may choose the call.
    pub takes_any: bool,
    /// Longest wait, from the first turn of the call on. The time limit of the call also ends the wait.
    pub wait: Duration,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn rows_without_a_store_have_only_the_uncommitted_writes() {
        let written = [("own/a".to_owned(), Some(Bytes::from("new")))];
        let own = OwnRows::new("own/".to_owned(), BTreeSet::new(), written.iter(), false);
        assert_eq!(own.read("a").await, Ok(Some(Bytes::from("new"))));

        let closed = Error::Unavailable("the entity store is not open".to_owned());
        assert_eq!(own.read("b").await, Err(closed));
    }
}
