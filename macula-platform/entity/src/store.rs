//! Storage of entities: ordered rows, with commits that are atomic and fenced.

pub(super) mod copy;
pub(super) mod embedded;
pub(super) mod rows;
pub(super) mod selection;
pub(super) mod usage;

use std::fmt::Debug;

use bytes::Bytes;
use macula_core::network::BoxedFuture;

use super::error::EntityStoreError;

/// Result of an operation of a store.
pub type StoreFuture<'a, T> = BoxedFuture<'a, Result<T, EntityStoreError>>;

/// Map from text keys to bytes, ordered by the bytes of the keys. Each operation is linearizable, and ends within seconds.
pub trait EntityStore: Debug + Send + Sync {
    /// Returns a text that identifies the data: the same on all nodes that reach it. Creates the store if necessary.
    fn id(&self) -> StoreFuture<'_, String>;

    /// Gives these fences an epoch that none of them has had, and returns it.
    fn acquire(&self, fences: Vec<String>) -> StoreFuture<'_, u64>;

    /// Returns the value of a row.
    fn get(&self, key: String) -> StoreFuture<'_, Option<Bytes>>;

    /// Returns at most `max` rows from `from` on and before `to`.
    fn range(&self, from: String, to: String, max: usize) -> StoreFuture<'_, RowPage>;

    /// Writes all rows if all fences have their epochs, and none otherwise.
    fn commit(&self, commit: StoreCommit) -> StoreFuture<'_, ()>;
}

/// Rows of a range, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RowPage {
    /// Keys and values.
    pub rows: Vec<(String, Bytes)>,
    /// True if the range may have more rows.
    pub has_more: bool,
}

/// Atomic write of at most 128 rows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoreCommit {
    /// Distinct fences, and the epochs that they must have.
    pub fences: Vec<(String, u64)>,
    /// Distinct keys, each with its value, or `None` to delete the row.
    pub writes: Vec<(String, Option<Bytes>)>,
    /// True if the values are only the stored replies of deleted entities, which expire. A full store should take them.
    pub is_deletion: bool,
}
