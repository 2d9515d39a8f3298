//! The forms that the tables can have, and the operations that each of them implements.

use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
use macula_platform_entity::{
    PartitionSet, RowPage, RowRange, StoreCommit, StoreFuture, StoreServers,
};

/// Form of the tables, which stays as it was at their creation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TableLayout {
    /// The [tables](crate::plain) that all releases know.
    Plain,
    /// Tables that [release 0.4.0](crate::citus::earlier) has created on Citus.
    EarlierCitus,
    /// Tables that [Citus](crate::citus) distributes, and whose workers get the statements.
    Citus,
}

impl TableLayout {
    /// Returns the number in the table `macula_entity_store`.
    pub(crate) const fn format(self) -> i32 {
        match self {
            Self::Plain => 1,
            Self::EarlierCitus => 2,
            Self::Citus => 3,
        }
    }
}

/// Operations on the tables of one layout. Each does what the method of the store with its name promises.
pub(crate) trait EntityTables: Debug + Send + Sync {
    fn acquire(&self, fences: Vec<String>) -> StoreFuture<'_, u64>;

    fn get(&self, key: String) -> StoreFuture<'_, Option<Bytes>>;

    fn get_many(&self, keys: Vec<String>) -> StoreFuture<'_, Vec<Option<Bytes>>>;

    fn range_within(&self, partitions: PartitionSet, range: RowRange) -> StoreFuture<'_, RowPage>;

    fn commit(&self, commit: StoreCommit) -> StoreFuture<'_, ()>;

    fn renew(&self) -> StoreFuture<'_, String>;

    fn servers(&self) -> Option<Arc<StoreServers>> {
        None
    }
}
