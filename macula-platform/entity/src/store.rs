//! Stores: ordered rows, with commits that are atomic and fenced. A store does not know what its rows mean.

pub(crate) mod embedded;
pub(crate) mod keys;
pub(crate) mod ownership;
pub(crate) mod scan;
pub(crate) mod selection;
pub(crate) mod servers;

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use macula_core::network::BoxedFuture;

use self::scan::RowScan;
use self::servers::{PartitionSet, StoreServers};
use crate::error::EntityStoreError;

/// Length of the values in a page of [`last_rows`], in bytes. A single row may be longer.
const PAGE_LEN_MAX: usize = 1 << 20;

/// Result of an operation of a store.
pub type StoreFuture<'a, T> = BoxedFuture<'a, Result<T, EntityStoreError>>;

/// Map from text keys to bytes, ordered by the bytes of the keys. Each operation is linearizable, and ends within seconds.
///
/// A store with several [servers](Self::servers) promises that for each partition. An operation on several ones reaches them at
/// different moments, and fails if one of their servers does. A commit has the rows and fences of one server.
pub trait EntityStore: Debug + Send + Sync {
    /// Returns a text that identifies the data: the same on all nodes that reach it. Creates the store if necessary, and
    /// fails if it would refuse or lose commits.
    fn id(&self) -> StoreFuture<'_, String>;

    /// Gives these fences an epoch that none of them has had, and returns it.
    fn acquire(&self, fences: Vec<String>) -> StoreFuture<'_, u64>;

    /// Returns the value of a row.
    fn get(&self, key: String) -> StoreFuture<'_, Option<Bytes>>;

    /// Returns the values of some rows, in the order of the keys. The rows need not be read at the same moment.
    fn get_many(&self, keys: Vec<String>) -> StoreFuture<'_, Vec<Option<Bytes>>> {
        Box::pin(try_join_all(keys.into_iter().map(|key| self.get(key))))
    }

    /// Returns at most `max` rows from `from` on and before `to`.
    fn range(&self, from: String, to: String, max: usize) -> StoreFuture<'_, RowPage>;

    /// Returns at most `max` of the last rows from `from` on and before `to`, in descending order.
    ///
    /// The last key of a page is the `to` of the next one. The provided form reads the whole range, in several operations.
    fn range_rev(&self, from: String, to: String, max: usize) -> StoreFuture<'_, RowPage> {
        Box::pin(last_rows(self, from, to, max))
    }

    /// Reads a range without the rows of the partitions outside of a set. Only a store with several servers leaves rows out.
    fn range_within(&self, _partitions: PartitionSet, range: RowRange) -> StoreFuture<'_, RowPage> {
        let RowRange { from, to, rows_max, is_descending } = range;
        if is_descending {
            self.range_rev(from, to, rows_max)
        } else {
            self.range(from, to, rows_max)
        }
    }

    /// Writes all rows if all fences have their epochs, and none otherwise.
    fn commit(&self, commit: StoreCommit) -> StoreFuture<'_, ()>;

    /// Returns true if a commit may now have 4,096 rows, and not only 128. The rate of jobs with keys depends on that.
    fn takes_wide_commits(&self) -> bool {
        false
    }

    /// Returns the servers of a store that spreads its [partitions](crate::StorePartition) over several. The result is valid
    /// after [`id`](Self::id), and includes what an operation that has failed has found out.
    fn servers(&self) -> Option<Arc<StoreServers>> {
        None
    }

    /// Returns true if a commit may span partitions, but costs less within one, as in the tables that release 0.4.0 has created
    /// on Citus. Hosts then join only the entities of one partition in a commit. The result is valid after [`id`](Self::id).
    fn is_partitioned(&self) -> bool {
        false
    }

    /// Returns a setting with which the store works, but can lose commits. The result is that of the last [`id`](Self::id).
    fn hazard(&self) -> Option<String> {
        None
    }

    /// Returns the further operations of a store that other clusters can reach. Such a store remembers its cluster.
    fn shared(&self) -> Option<&dyn SharedEntityStore> {
        None
    }
}

/// Operations of a store outside of the cluster.
pub trait SharedEntityStore: Send + Sync {
    /// Returns true if the store was created. Its first [`id`](EntityStore::id) does that.
    fn exists(&self) -> StoreFuture<'_, bool>;

    /// Returns true if the store has a row or a fence beside [`OWNER_KEY`](crate::OWNER_KEY).
    fn is_used(&self) -> StoreFuture<'_, bool>;

    #[doc(hidden)]
    #[deprecated(note = "Macula no longer calls this method")]
    fn has_earlier_hosts(&self) -> StoreFuture<'_, bool> {
        Box::pin(async { Ok(false) })
    }

    /// Gives all fences a new epoch and the store a new id. Returns the id, which changes no earlier than the fences.
    fn renew(&self) -> StoreFuture<'_, String>;

    /// Returns the problems of the store, and changes nothing.
    fn diagnose(&self) -> BoxedFuture<'_, Vec<StoreFinding>>;
}

/// Problem of a store.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreFinding {
    /// True if entities do not work, or can lose commits.
    pub is_error: bool,
    /// Description of the problem.
    pub found: String,
    /// Next step for the operator.
    pub advice: String,
}

impl StoreFinding {
    /// Returns a finding.
    #[must_use]
    pub fn new(is_error: bool, found: &str, advice: &str) -> Self {
        Self { is_error, found: found.to_owned(), advice: advice.to_owned() }
    }
}

/// Request for a page of the rows from `from` on and before `to`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowRange {
    /// First key of the range.
    pub from: String,
    /// First key after the range.
    pub to: String,
    /// Maximum number of rows.
    pub rows_max: usize,
    /// True for the last rows, in descending order.
    pub is_descending: bool,
}

/// Rows of a range, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RowPage {
    /// Keys and values.
    pub rows: Vec<(String, Bytes)>,
    /// True if the range may have more rows.
    pub has_more: bool,
}

impl RowPage {
    /// Returns the key at which the next page begins.
    pub(crate) fn next_key(&self) -> Option<String> {
        if !self.has_more {
            return None;
        }
        self.rows.last().map(|(key, _)| keys::after(key))
    }

    /// Adds further rows of the range to an ascending page, as far as the page covers their keys and has at most `rows_max`.
    pub(crate) fn merge(&mut self, mut further: BTreeMap<String, Bytes>, rows_max: usize) {
        if let Some(next) = self.next_key() {
            further.retain(|key, _| *key < next);
        }
        further.extend(std::mem::take(&mut self.rows));
        self.has_more |= further.len() > rows_max;
        self.rows = further.into_iter().take(rows_max).collect();
    }
}

/// Atomic write of at most 128 rows, unless the store [takes more](EntityStore::takes_wide_commits).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoreCommit {
    /// Distinct fences, and the epochs that they must have.
    pub fences: Vec<(String, u64)>,
    /// Distinct keys, each with its value, or `None` to delete the row.
    pub writes: Vec<(String, Option<Bytes>)>,
    /// True if the values are only the stored replies of deleted entities, which expire. A full store should take them.
    pub is_deletion: bool,
}

/// Finds the last rows of a range in a store that reads only forwards.
pub(crate) async fn last_rows<S: EntityStore + ?Sized>(
    store: &S,
    from: String,
    to: String,
    max: usize,
) -> Result<RowPage, EntityStoreError> {
    let mut rows = VecDeque::new();
    let mut len = 0;
    let mut has_more = false;
    let mut scan = RowScan::between(store, from, to);
    while let Some(page) = scan.next_page().await? {
        for (key, value) in page.rows {
            len += value.len();
            rows.push_front((key, value));
        }

        while rows.len() > max || (len > PAGE_LEN_MAX && rows.len() > 1) {
            len -= rows.pop_back().map_or(0, |(_, value)| value.len());
            has_more = true;
        }
    }
    Ok(RowPage { rows: rows.into(), has_more })
}
