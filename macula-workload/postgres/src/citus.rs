//! Tables that Citus distributes over its workers. Citus places and moves them, and a node sends its statements to the workers.
//!
//! The tables are those of plain PostgreSQL with one more column: `part`, the [partition](StorePartition) of a row or fence. Citus
//! divides them by that column into *shard tables*, each with some partitions. The coordinator has two further tables, for the rows
//! and fences of no partition. Each operation is one statement for each server that it concerns, and a commit concerns one.
//!
//! # Invariants
//!
//! 1. **No statement uses a former place.** Each one first calls the [guard](schema), which takes the lock for which a move waits,
//!    and then checks that the server still has the shard tables. So a move copies each commit that has succeeded, and a read
//!    misses none.
//! 2. **Servers share nothing.** Each has its own connections, and the epochs are random, so that no server has to hand them out.
//!
//! | file | subject |
//! |---|---|
//! | `schema` | the tables, and the two functions |
//! | `placement` | which server has which shard tables |
//! | `statements` | the statements for the shard tables of one server |
//! | `server` | the way to one server, and whether it is down |
//! | `checks` | tables that a host refuses, and the findings of `macula doctor` |
//! | `earlier` | the tables of release 0.4.0 |

mod checks;
pub(crate) mod earlier;
mod placement;
mod schema;
mod server;
mod statements;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use macula_core::random::SeededRng;
use macula_platform_entity::{
    EntityStoreError, PartitionSet, RowPage, RowRange, StoreCommit, StoreFinding, StoreFuture,
    StorePartition, StoreServers,
};
use tokio::time::sleep;
use tokio_postgres::Row;

pub(crate) use self::checks::{check_cluster, cluster_findings, has_citus};
use self::placement::{CitusPlacement, PlacementCache};
pub(crate) use self::schema::create_tables;
use self::statements::{RowEntry, ServerRequest};
use crate::connection::{DatabaseConnection, column};
use crate::dialer::PrimaryDialer;
use crate::error::Error;
use crate::layout::EntityTables;
use crate::pool::DatabasePool;
use crate::ranges::{PAGE_LEN_MAX, page_of};

/// Maximum number of attempts of an operation whose shard tables move.
const ATTEMPTS_MAX: u32 = 5;

/// Time by which the delay grows from one such attempt to the next.
const ATTEMPT_DELAY: Duration = Duration::from_millis(50);

const RENEW_ID: &str = "
    UPDATE macula_entity_store SET id = gen_random_uuid()::text RETURNING id, set_config('client_min_messages', 'warning', true)";

#[derive(derive_more::Debug)]
#[debug("CitusTables {{ .. }}")]
pub(crate) struct CitusTables {
    coordinator: Arc<DatabasePool>,
    placements: PlacementCache,
}

impl CitusTables {
    pub(crate) fn new(coordinator: Arc<DatabasePool>, dialer: PrimaryDialer) -> Self {
        Self { placements: PlacementCache::new(Arc::clone(&coordinator), dialer), coordinator }
    }

    /// Reads where the shard tables are, unless that was just done.
    pub(crate) async fn update_placement(
        &self,
        connection: &DatabaseConnection,
    ) -> Result<(), Error> {
        self.placements.update_if_due(connection).await
    }

    /// Runs an operation at the server of the URL. If that is a coordinator, the operation fails at once while it is down.
    pub(crate) async fn at_coordinator<T>(
        &self,
        operation: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        match self.placements.current() {
            Some(placement) => placement.coordinator.server.observe(operation).await,
            None => operation.await,
        }
    }

    /// Returns the problems of the workers that have entities.
    pub(crate) async fn worker_findings(&self) -> Vec<StoreFinding> {
        let Some(placement) = self.placements.current() else { return Vec::new() };
        let workers = placement.workers.iter().map(|it| checks::diagnose_worker(&it.server));
        join_all(workers.collect::<Vec<_>>()).await.into_iter().flatten().collect()
    }

    /// Runs an operation, and repeats it with the new placement if a shard table has moved. Such an attempt has changed nothing.
    async fn placed<T, F: Future<Output = Result<T, Error>>>(
        &self,
        operation: impl Fn(Arc<CitusPlacement>) -> F,
    ) -> Result<T, Error> {
        let mut attempts = 0;
        loop {
            let placement = self.placements.current();
            let placement =
                placement.ok_or_else(|| Error::Unusable("it is not open".to_owned()))?;
            attempts += 1;
            match operation(Arc::clone(&placement)).await {
                Err(error) if schema::shows_move(&error) && attempts < ATTEMPTS_MAX => {}
                result => return result,
            }

            sleep(ATTEMPT_DELAY * (attempts - 1)).await;
            Box::pin(self.placements.update_after(&placement)).await?;
        }
    }

    /// Sends each server its part of a request, and returns the rows of each.
    async fn send(&self, request: &ServerRequest<'_>) -> Result<Vec<Vec<Row>>, Error> {
        self.placed(|placement| async move {
            // A statement that is dropped would cost its connection, so all of them run to their ends.
            let concerned = placement.all().filter(|placed| placed.tables.is_concerned_by(request));
            let sent: Vec<_> = concerned.map(|it| it.server.send(&it.tables, request)).collect();
            join_all(sent).await.into_iter().collect()
        })
        .await
    }
}

impl EntityTables for CitusTables {
    fn acquire(&self, mut fences: Vec<String>) -> StoreFuture<'_, u64> {
        Box::pin(async move {
            // All statements lock the fences of a table in the order of their names.
            fences.sort_unstable();
            let epoch = random_epoch();
            let entries = fences.iter().map(|name| RowEntry::of_fence(name, epoch)).collect();
            self.send(&ServerRequest::acquire(entries, epoch)).await?;
            Ok(epoch)
        })
    }

    fn get(&self, key: String) -> StoreFuture<'_, Option<Bytes>> {
        Box::pin(async move { Ok(self.get_many(vec![key]).await?.pop().flatten()) })
    }

    fn get_many(&self, keys: Vec<String>) -> StoreFuture<'_, Vec<Option<Bytes>>> {
        Box::pin(async move {
            let entries = keys.iter().map(|key| RowEntry::of_row(key, None)).collect();
            let responses = self.send(&ServerRequest::get(entries)).await?;

            let mut found = BTreeMap::<&[u8], &[u8]>::new();
            for row in responses.iter().flatten() {
                found.insert(column(Some(row), 0)?, column(Some(row), 1)?);
            }
            let values = keys.iter().map(|key| found.get(key.as_bytes()));
            Ok(values.map(|value| value.copied().map(Bytes::copy_from_slice)).collect())
        })
    }

    fn range_within(&self, partitions: PartitionSet, range: RowRange) -> StoreFuture<'_, RowPage> {
        Box::pin(async move {
            let only = StorePartition::of_range(&range.from, &range.to);
            let possible = only.map_or(PartitionSet::ALL, |it| [it.number()].into_iter().collect());
            let mut places: Vec<_> =
                partitions.intersection(possible).numbers().map(Some).collect();
            if StorePartition::reaches_coordinator(&range.from, &range.to) {
                places.push(None);
            }

            let mut pages = Vec::new();
            for rows in self.send(&ServerRequest::page(places, &range)).await? {
                pages.push(page_of(&rows, range.rows_max)?);
            }
            Ok(merge_pages(pages, &range))
        })
    }

    fn commit(&self, commit: StoreCommit) -> StoreFuture<'_, ()> {
        Box::pin(async move {
            let request = &ServerRequest::commit(&commit);
            self.placed(|placement| async move {
                let concerned: Vec<_> = placement
                    .all()
                    .filter(|placed| placed.tables.is_concerned_by(request))
                    .collect();
                let placed = match concerned.as_slice() {
                    [] => return Ok(Ok(())),
                    [only] => only,
                    _ => return Ok(Err(EntityStoreError::Moved)),
                };

                let rows = placed.server.send(&placed.tables, request).await?;
                let holds_fences = column::<i64>(rows.first(), 2)? == 1;
                Ok(if holds_fences { Ok(()) } else { Err(EntityStoreError::Fenced) })
            })
            .await?
        })
    }

    fn renew(&self) -> StoreFuture<'_, String> {
        Box::pin(async move {
            self.send(&ServerRequest::renew(random_epoch())).await?;
            let rows = self.coordinator.run(async |it| it.query(RENEW_ID, &[]).await).await?;
            Ok(column(rows.first(), 0)?)
        })
    }

    fn servers(&self) -> Option<Arc<StoreServers>> {
        Some(Arc::new(self.placements.current()?.describe()))
    }
}

/// Returns an epoch of 62 random bits, which is positive as a `bigint`. Unlike a counter, it does not repeat after a restore.
fn random_epoch() -> u64 {
    (SeededRng::from_process().next_u64() >> 1) | 1
}

/// Joins the pages of several servers into one.
fn merge_pages(mut pages: Vec<RowPage>, range: &RowRange) -> RowPage {
    if pages.len() <= 1 {
        return pages.pop().unwrap_or_default();
    }

    // Behind the last row of a server that has more, the page could have gaps.
    let mut rows = Vec::new();
    for page in pages {
        let count = page.rows.len();
        let numbered = page.rows.into_iter().zip(1..);
        rows.extend(numbered.map(|(row, number)| (row, page.has_more && number == count)));
    }
    rows.sort_unstable_by(|((one, _), _), ((other, _), _)| one.cmp(other));
    if range.is_descending {
        rows.reverse();
    }

    let mut merged = RowPage::default();
    let mut len = 0;
    for ((key, value), precedes_gap) in rows {
        if merged.has_more || merged.rows.len() == range.rows_max || len >= PAGE_LEN_MAX {
            merged.has_more = true;
            break;
        }
        len += i64::try_from(value.len()).unwrap_or(PAGE_LEN_MAX);
        merged.rows.push((key, value));
        merged.has_more = precedes_gap;
    }
    merged
}

#[cfg(test)]
mod tests {
    use macula_platform_entity::{RowPage, RowRange};

    use super::merge_pages;

    fn page(keys: &str, has_more: bool) -> RowPage {
        RowPage { rows: keys.chars().map(|key| (key.to_string(), "".into())).collect(), has_more }
    }

    #[test]
    fn merged_page_ends_where_a_server_may_have_further_rows() {
        let merge = |pages: [RowPage; 2], rows_max, is_descending| {
            let range =
                RowRange { from: String::new(), to: "z".to_owned(), rows_max, is_descending };
            merge_pages(pages.into(), &range)
        };
        assert_eq!(merge([page("ac", true), page("bd", false)], 9, false), page("abc", true));
        assert_eq!(merge([page("db", true), page("ca", false)], 9, true), page("dcb", true));
        assert_eq!(merge([page("ac", false), page("bd", false)], 4, false), page("abcd", false));
        assert_eq!(merge([page("ac", false), page("bd", false)], 3, false), page("abc", true));
    }
}
