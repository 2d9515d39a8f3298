//! Tables that release 0.4.0 has created on Citus, and its statements. Its hosts share these tables during a deploy, and know no
//! outbox. So they keep this protocol until `macula entity copy` moves their entities.
//!
//! All statements go through the coordinator. A host joins only the entities of one partition in a commit, which is a call of the
//! function `macula_entity_commit` at one worker. If the commit has a message for another worker, the first one makes it a
//! two-phase commit.
//!
//! After a crash, a two-phase commit can be decided while its part on some worker is only prepared, and so invisible. Two
//! rules keep a host from acting on such a state:
//!
//! 1. Citus reports such a commit as a success with a warning. The store reports an unknown outcome, so the host takes a new epoch.
//! 2. An epoch is returned only after all transactions have ended that were prepared when its fences were taken.

mod prepared;
mod reads;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use macula_platform_entity::{
    EntityStoreError, PartitionSet, RowPage, RowRange, StoreCommit, StoreFuture, StorePartition,
};
use tokio_postgres::types::Type;

use crate::connection::{DatabaseConnection, SqlValues, column};
use crate::error::Error;
use crate::layout::EntityTables;
use crate::pool::DatabasePool;
use crate::ranges::KeyOrder;

/// With any further column, the coordinator would run the function itself.
const COMMIT: &str = "SELECT macula_entity_commit($1, $2, $3, $4, $5, $6, $7)";

/// Changes no row, but waits until the coordinator has finished moving a partition.
const AWAIT_MOVE: &str =
    "UPDATE macula_entity_fences SET epoch = epoch WHERE part = $1 AND name = ''";

/// The row of the store has the last epoch, and orders all requests for epochs. Within a partition, all statements lock fences in the order of their names.
const ACQUIRE: &str = "
    WITH next AS (UPDATE macula_entity_store SET epoch = epoch + 1 RETURNING epoch),
    written AS (
        INSERT INTO macula_entity_fences SELECT name, part, epoch FROM unnest($1, $2) AS wanted (name, part), next ORDER BY name
        ON CONFLICT (name, part) DO UPDATE SET epoch = excluded.epoch)
    SELECT next.epoch FROM next";

const RENEW: &str = "
    WITH next AS (UPDATE macula_entity_store SET epoch = epoch + 1, id = gen_random_uuid()::text RETURNING epoch, id),
    written AS (UPDATE macula_entity_fences SET epoch = (SELECT epoch FROM next))
    SELECT id FROM next";

#[derive(Debug)]
pub(crate) struct EarlierCitusTables {
    pool: Arc<DatabasePool>,
}

impl EarlierCitusTables {
    pub(crate) const fn new(pool: Arc<DatabasePool>) -> Self {
        Self { pool }
    }
}

impl EntityTables for EarlierCitusTables {
    fn acquire(&self, fences: Vec<String>) -> StoreFuture<'_, u64> {
        Box::pin(async move {
            Ok(self.pool.run(async |it| acquire(it, &fences).await).await?.cast_unsigned())
        })
    }

    fn get(&self, key: String) -> StoreFuture<'_, Option<Bytes>> {
        Box::pin(async move { Ok(self.pool.run(async |it| reads::get(it, &key).await).await?) })
    }

    fn get_many(&self, keys: Vec<String>) -> StoreFuture<'_, Vec<Option<Bytes>>> {
        Box::pin(
            async move { Ok(self.pool.run(async |it| reads::get_many(it, &keys).await).await?) },
        )
    }

    fn range_within(&self, _partitions: PartitionSet, range: RowRange) -> StoreFuture<'_, RowPage> {
        Box::pin(async move {
            let order = KeyOrder::of(&range);
            let RowRange { from, to, rows_max, .. } = range;
            Ok(self.pool.run(async |it| reads::page(it, order, &from, &to, rows_max).await).await?)
        })
    }

    fn commit(&self, changes: StoreCommit) -> StoreFuture<'_, ()> {
        Box::pin(async move {
            let holds_fences = self.pool.run(async |it| commit(it, &changes).await).await?;
            if holds_fences { Ok(()) } else { Err(EntityStoreError::Fenced) }
        })
    }

    fn renew(&self) -> StoreFuture<'_, String> {
        Box::pin(async move { Ok(self.pool.run(async |it| renew(it).await).await?) })
    }
}

async fn acquire(connection: &DatabaseConnection, fences: &[String]) -> Result<i64, Error> {
    let names: Vec<_> = fences.iter().map(String::as_bytes).collect();
    let parts: Vec<_> = fences.iter().map(|name| part(StorePartition::of_fence(name))).collect();
    let values: &SqlValues<'_> = &[(&names, Type::BYTEA_ARRAY), (&parts, Type::INT4_ARRAY)];
    let rows = connection.query_unwarned(ACQUIRE, values).await?;

    prepared::await_ends(connection).await?;
    column(rows.first(), 0)
}

async fn renew(connection: &DatabaseConnection) -> Result<String, Error> {
    let rows = connection.query_unwarned(RENEW, &[]).await?;
    prepared::await_ends(connection).await?;
    column(rows.first(), 0)
}

/// Writes a commit, and returns false if one of its fences has another epoch.
async fn commit(connection: &DatabaseConnection, commit: &StoreCommit) -> Result<bool, Error> {
    let fences = commit.fences.iter();
    let fence_parts: Vec<_> =
        fences.clone().map(|(name, _)| part(StorePartition::of_fence(name))).collect();
    let names: Vec<_> = fences.clone().map(|(name, _)| name.as_bytes()).collect();
    let epochs: Vec<_> = fences.map(|(_, epoch)| epoch.cast_signed()).collect();

    let writes = commit.writes.iter();
    let row_parts: Vec<_> =
        writes.clone().map(|(key, _)| part(StorePartition::of_row(key))).collect();
    let keys: Vec<_> = writes.clone().map(|(key, _)| key.as_bytes()).collect();
    let contents: Vec<_> = writes.map(|(_, value)| value.as_deref()).collect();

    let home = fence_parts.first().or_else(|| row_parts.first()).copied().unwrap_or_default();
    let values: &SqlValues<'_> = &[
        (&home, Type::INT4),
        (&fence_parts, Type::INT4_ARRAY),
        (&names, Type::BYTEA_ARRAY),
        (&epochs, Type::INT8_ARRAY),
        (&row_parts, Type::INT4_ARRAY),
        (&keys, Type::BYTEA_ARRAY),
        (&contents, Type::BYTEA_ARRAY),
    ];
    let rows = connection.query_unwarned(COMMIT, values).await?;
    let outcome: &str = column(rows.first(), 0)?;

    if outcome == "fenced" {
        return Ok(false);
    }

    // The workers learn of a move just before the coordinator does. Until it does, it sends reads to the old copy of the
    // partition, which lacks this commit. Only for `home` does the outcome tell whether the two have disagreed.
    let may_have_moved = |part: &i32| *part != home || outcome == "forwarded";
    let awaited: BTreeSet<i32> = row_parts.iter().copied().filter(may_have_moved).collect();
    for part in awaited {
        let moved = connection.query(AWAIT_MOVE, &[(&part, Type::INT4)]).await;
        // The commit is written, so this error must not pass for its rollback.
        moved.map_err(|error| Error::Unconfirmed(error.to_string()))?;
    }
    Ok(true)
}

/// Returns the value of the distribution column.
fn part(partition: StorePartition) -> i32 {
    partition.number().into()
}
