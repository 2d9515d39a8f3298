//! Tables of the entities on one server, and their statements. All releases store their entities in these tables.
//!
//! Each operation is one statement, so a node that is paused holds no lock. A commit takes shared locks on its fences, for
//! which a new owner waits. Each write enables warnings, since only a warning says that no standby has the commit.

use std::sync::Arc;

use bytes::Bytes;
use macula_platform_entity::{
    EntityStoreError, PartitionSet, RowPage, RowRange, StoreCommit, StoreFuture,
};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::connection::{DatabaseConnection, SqlValues, column};
use crate::error::Error;
use crate::layout::EntityTables;
use crate::pool::DatabasePool;
use crate::ranges::{KeyOrder, OrderedRange, RangeReader};
use crate::vacuum::{TableTuner, create_tuned};

/// The lock keeps nodes that start together from creating the same tables.
const SCHEMA: &str = "
    SELECT pg_advisory_xact_lock(hashtext('macula_entity_store')), set_config('client_min_messages', 'warning', true);
    CREATE TABLE IF NOT EXISTS macula_entity_rows (key bytea PRIMARY KEY, value bytea NOT NULL) WITH (fillfactor = 70);
    CREATE TABLE IF NOT EXISTS macula_entity_fences (name bytea PRIMARY KEY, epoch bigint NOT NULL);
    CREATE SEQUENCE IF NOT EXISTS macula_entity_epochs;
    CREATE TABLE IF NOT EXISTS macula_entity_store (format integer PRIMARY KEY, id text NOT NULL);
    INSERT INTO macula_entity_store VALUES (1, gen_random_uuid()::text) ON CONFLICT DO NOTHING;";

const RENEW: &str = "
    WITH next AS (SELECT nextval('macula_entity_epochs') AS epoch),
    written AS (
        INSERT INTO macula_entity_fences SELECT name, next.epoch FROM macula_entity_fences, next ORDER BY name
        ON CONFLICT (name) DO UPDATE SET epoch = excluded.epoch)
    UPDATE macula_entity_store SET id = gen_random_uuid()::text WHERE format = 1
    RETURNING id, set_config('client_min_messages', 'warning', true)";

/// All statements lock the fences in the order of their names.
const ACQUIRE: &str = "
    WITH next AS (SELECT nextval('macula_entity_epochs') AS epoch),
    written AS (
        INSERT INTO macula_entity_fences SELECT name, epoch FROM unnest($1::bytea[]) AS name, next ORDER BY name
        ON CONFLICT (name) DO UPDATE SET epoch = excluded.epoch)
    SELECT epoch, set_config('client_min_messages', 'warning', true) FROM next";

const GET: &str = "SELECT value FROM macula_entity_rows WHERE key = $1::bytea";

/// The index has the versions of a row in the order of their pages. A table that keeps dead versions grows at its end, so a
/// backward scan finds the live one first. With `key = $1`, the planner would ignore the order.
const GET_LATEST: &str =
    "SELECT value FROM macula_entity_rows WHERE key >= $1 AND key <= $1 ORDER BY key DESC LIMIT 1";

/// Each key is looked up as in [`GET_LATEST`]. An absent row gives a null.
const GET_MANY: &str = "
    SELECT (SELECT value FROM macula_entity_rows WHERE key >= wanted.name AND key <= wanted.name ORDER BY key DESC LIMIT 1)
    FROM unnest($1::bytea[]) WITH ORDINALITY AS wanted (name, place) ORDER BY place";

const COMMIT: &str = "
    WITH held AS (
        SELECT 1 FROM macula_entity_fences AS fence
        JOIN unnest($1::bytea[], $2::bigint[]) AS wanted (name, epoch) USING (name, epoch)
        ORDER BY name FOR SHARE OF fence),
    checked AS (SELECT count(*) = cardinality($1::bytea[]) AS holds FROM held),
    written AS (
        INSERT INTO macula_entity_rows SELECT * FROM unnest($3::bytea[], $4::bytea[]) WHERE (SELECT holds FROM checked)
        ON CONFLICT (key) DO UPDATE SET value = excluded.value),
    deleted AS (DELETE FROM macula_entity_rows WHERE key = ANY ($5::bytea[]) AND (SELECT holds FROM checked))
    SELECT holds, set_config('client_min_messages', 'warning', true) FROM checked";

#[derive(derive_more::Debug)]
#[debug("PlainTables {{ .. }}")]
pub(crate) struct PlainTables {
    pool: Arc<DatabasePool>,
    pub(crate) ranges: RangeReader,
    tuner: TableTuner,
}

impl PlainTables {
    pub(crate) fn new(pool: Arc<DatabasePool>) -> Self {
        Self { pool, ranges: RangeReader::default(), tuner: TableTuner::default() }
    }

    /// Creates the tables, unless another node has done so.
    pub(crate) async fn create(connection: &DatabaseConnection) -> Result<(), Error> {
        create_tuned(connection, SCHEMA).await
    }

    /// Gives the tables the settings that they lack.
    pub(crate) async fn tune(&self, connection: &DatabaseConnection) -> Result<(), Error> {
        self.tuner.tune(connection).await
    }

    async fn write(&self, sql: &str, values: &SqlValues<'_>) -> Result<Vec<Row>, Error> {
        self.pool.run(async |connection| connection.query(sql, values).await).await
    }

    async fn read(&self, sql: &str, values: &SqlValues<'_>) -> Result<Vec<Row>, Error> {
        self.pool.run(async |connection| connection.read(sql, values).await).await
    }
}

impl EntityTables for PlainTables {
    fn acquire(&self, fences: Vec<String>) -> StoreFuture<'_, u64> {
        Box::pin(async move {
            let names: Vec<_> = fences.iter().map(String::as_bytes).collect();
            let rows = self.write(ACQUIRE, &[(&names, Type::BYTEA_ARRAY)]).await?;
            Ok(column::<i64>(rows.first(), 0)?.cast_unsigned())
        })
    }

    fn get(&self, key: String) -> StoreFuture<'_, Option<Bytes>> {
        Box::pin(async move {
            let sql = if self.ranges.skips() { GET_LATEST } else { GET };
            let rows = self.read(sql, &[(&key.as_bytes(), Type::BYTEA)]).await?;
            let value = rows.first().map(|row| column(Some(row), 0)).transpose()?;
            Ok(value.map(Bytes::copy_from_slice))
        })
    }

    fn get_many(&self, keys: Vec<String>) -> StoreFuture<'_, Vec<Option<Bytes>>> {
        Box::pin(async move {
            let keys: Vec<_> = keys.iter().map(String::as_bytes).collect();
            let mut values = Vec::with_capacity(keys.len());
            for row in self.read(GET_MANY, &[(&keys, Type::BYTEA_ARRAY)]).await? {
                let value: Option<&[u8]> = column(Some(&row), 0)?;
                values.push(value.map(Bytes::copy_from_slice));
            }
            Ok(values)
        })
    }

    fn range_within(&self, _partitions: PartitionSet, range: RowRange) -> StoreFuture<'_, RowPage> {
        Box::pin(async move {
            let order = KeyOrder::of(&range);
            let RowRange { from, to, rows_max, .. } = range;
            let range = OrderedRange { bounds: from.into_bytes()..to.into_bytes(), order };
            Ok(self.pool.run(async |it| self.ranges.read(it, &range, rows_max).await).await?)
        })
    }

    fn commit(&self, commit: StoreCommit) -> StoreFuture<'_, ()> {
        Box::pin(async move {
            let fences =
                commit.fences.iter().map(|(name, epoch)| (name.as_bytes(), epoch.cast_signed()));
            let (names, epochs): (Vec<_>, Vec<_>) = fences.unzip();

            let puts = commit
                .writes
                .iter()
                .filter_map(|(key, value)| Some((key.as_bytes(), value.as_deref()?)));
            let (keys, values): (Vec<_>, Vec<_>) = puts.unzip();
            let deletions = commit.writes.iter().filter(|(_, value)| value.is_none());
            let deletions: Vec<_> = deletions.map(|(key, _)| key.as_bytes()).collect();

            let values: &SqlValues<'_> = &[
                (&names, Type::BYTEA_ARRAY),
                (&epochs, Type::INT8_ARRAY),
                (&keys, Type::BYTEA_ARRAY),
                (&values, Type::BYTEA_ARRAY),
                (&deletions, Type::BYTEA_ARRAY),
            ];
            let holds_fences: bool = column(self.write(COMMIT, values).await?.first(), 0)?;
            if holds_fences { Ok(()) } else { Err(EntityStoreError::Fenced) }
        })
    }

    fn renew(&self) -> StoreFuture<'_, String> {
        Box::pin(async move { Ok(column(self.write(RENEW, &[]).await?.first(), 0)?) })
    }
}
