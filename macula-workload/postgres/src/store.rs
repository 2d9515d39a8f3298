//! Tables of the entities, and their statements.
//!
//! Each operation is one statement, so a node that is paused holds no lock. A commit takes shared locks on its fences, for
//! which a new owner waits. Each write enables warnings, since only a warning says that no standby has the commit.
//!
//! All releases store their entities in these tables. If the database is Citus, the store creates [distributed ones](crate::citus) instead.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use macula_core::network::BoxedFuture;
use macula_platform_entity::{
    EntityStore, EntityStoreError, OWNER_KEY, RowPage, SharedEntityStore, StoreCommit,
    StoreFinding, StoreFuture,
};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::checks::{UsableDatabase, check_usable, diagnose};
use crate::citus;
use crate::connection::{DatabaseConnection, SqlValues, column};
use crate::dialer::PrimaryDialer;
use crate::error::{Error, InvalidDatabaseUrl};
use crate::layout::TableLayout;
use crate::pool::{DatabasePool, TIMEOUT};
use crate::ranges::{KeyOrder, OrderedRange};
use crate::settings::DatabaseFiles;
use crate::vacuum::create_tuned;

/// The lock keeps nodes that start together from creating the same tables.
const SCHEMA: &str = "
    SELECT pg_advisory_xact_lock(hashtext('macula_entity_store')), set_config('client_min_messages', 'warning', true);
    CREATE TABLE IF NOT EXISTS macula_entity_rows (key bytea PRIMARY KEY, value bytea NOT NULL) WITH (fillfactor = 70);
    CREATE TABLE IF NOT EXISTS macula_entity_fences (name bytea PRIMARY KEY, epoch bigint NOT NULL);
    CREATE SEQUENCE IF NOT EXISTS macula_entity_epochs;
    CREATE TABLE IF NOT EXISTS macula_entity_store (format integer PRIMARY KEY, id text NOT NULL);
    INSERT INTO macula_entity_store VALUES (1, gen_random_uuid()::text) ON CONFLICT DO NOTHING;";

const ID: &str = "SELECT id FROM macula_entity_store WHERE format = $1";

const IS_USED: &str = "
    SELECT EXISTS (SELECT 1 FROM macula_entity_fences WHERE name <> $1 LIMIT 1)
        OR EXISTS (SELECT 1 FROM macula_entity_rows WHERE key <> $1 LIMIT 1)";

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

/// Store of entities in a PostgreSQL database.
#[derive(Debug)]
pub struct PostgresStore(pub(crate) Arc<DatabasePool>);

impl PostgresStore {
    /// Reads the URL, and connects later. `ca_file` has the authorities for a URL that names none.
    ///
    /// # Errors
    ///
    /// [`InvalidDatabaseUrl`], which never has the password.
    pub fn open(
        url_file: &Path,
        ca_file: Option<&Path>,
        connections_max: usize,
    ) -> Result<Self, InvalidDatabaseUrl> {
        let files =
            DatabaseFiles { url: url_file.to_owned(), authorities: ca_file.map(Path::to_owned) };
        Ok(Self(DatabasePool::new(PrimaryDialer::new(files)?, connections_max, TIMEOUT)))
    }

    fn page(
        &self,
        order: KeyOrder,
        from: String,
        to: String,
        max: usize,
    ) -> StoreFuture<'_, RowPage> {
        Box::pin(async move {
            if self.is_partitioned() {
                let read = async |connection: &DatabaseConnection| {
                    citus::page(connection, order, &from, &to, max).await
                };
                return Ok(self.0.run(read).await?);
            }

            let range = OrderedRange { bounds: from.into_bytes()..to.into_bytes(), order };
            Ok(self
                .0
                .run(async |connection| self.0.ranges.read(connection, &range, max).await)
                .await?)
        })
    }

    /// Checks the database, and remembers its hazard and the layout of its tables.
    async fn check(&self, connection: &DatabaseConnection) -> Result<Option<TableLayout>, Error> {
        let UsableDatabase { layout, hazard } = check_usable(connection).await?;
        *self.0.hazard.lock() = hazard;
        if let Some(layout) = layout {
            self.0.is_distributed.store(layout == TableLayout::Distributed, Ordering::Relaxed);
        }
        Ok(layout)
    }

    /// Returns the id, or `None` if the database is Citus and has no tables.
    async fn read_id(&self, connection: &DatabaseConnection) -> Result<Option<String>, Error> {
        let layout = match self.check(connection).await? {
            Some(layout) => layout,
            None if citus::has_citus(connection).await? => return Ok(None),
            None => {
                create_tuned(connection, SCHEMA).await?;
                self.0.is_distributed.store(false, Ordering::Relaxed);
                TableLayout::Plain
            }
        };
        self.0.schema.get_or_init(|| connection.schema.clone());

        let format = match layout {
            TableLayout::Plain => {
                self.0.tuner.tune(connection).await?;
                1
            }
            TableLayout::Distributed => 2,
        };
        column(connection.read(ID, &[(&format, Type::INT4)]).await?.first(), 0)
    }

    /// Writes a commit to the plain tables, and returns false if one of its fences has another epoch.
    async fn commit_plain(&self, commit: &StoreCommit) -> Result<bool, Error> {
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
        column(self.write(COMMIT, values).await?.first(), 0)
    }

    async fn write(&self, sql: &'static str, values: &SqlValues<'_>) -> Result<Vec<Row>, Error> {
        self.0.run(async |connection| connection.query(sql, values).await).await
    }

    async fn read(&self, sql: &'static str, values: &SqlValues<'_>) -> Result<Vec<Row>, Error> {
        self.0.run(async |connection| connection.read(sql, values).await).await
    }
}

impl EntityStore for PostgresStore {
    fn id(&self) -> StoreFuture<'_, String> {
        Box::pin(async move {
            let read = || self.0.run(async |connection| self.read_id(connection).await);
            if let Some(id) = read().await? {
                return Ok(id);
            }

            citus::create_tables(&self.0).await?;
            let missing =
                || Error::Unusable("only some of the tables of entities exist".to_owned());
            Ok(read().await?.ok_or_else(missing)?)
        })
    }

    fn acquire(&self, fences: Vec<String>) -> StoreFuture<'_, u64> {
        Box::pin(async move {
            if self.is_partitioned() {
                let epoch =
                    self.0.run(async |connection| citus::acquire(connection, &fences).await);
                return Ok(epoch.await?.cast_unsigned());
            }

            let names: Vec<_> = fences.iter().map(String::as_bytes).collect();
            let rows = self.write(ACQUIRE, &[(&names, Type::BYTEA_ARRAY)]).await?;
            Ok(column::<i64>(rows.first(), 0)?.cast_unsigned())
        })
    }

    fn get(&self, key: String) -> StoreFuture<'_, Option<Bytes>> {
        Box::pin(async move {
            if self.is_partitioned() {
                return Ok(self
                    .0
                    .run(async |connection| citus::get(connection, &key).await)
                    .await?);
            }

            let sql = if self.0.ranges.skips() { GET_LATEST } else { GET };
            let rows = self.read(sql, &[(&key.as_bytes(), Type::BYTEA)]).await?;
            let value = rows.first().map(|row| column(Some(row), 0)).transpose()?;
            Ok(value.map(Bytes::copy_from_slice))
        })
    }

    fn get_many(&self, keys: Vec<String>) -> StoreFuture<'_, Vec<Option<Bytes>>> {
        Box::pin(async move {
            if self.is_partitioned() {
                return Ok(self
                    .0
                    .run(async |connection| citus::get_many(connection, &keys).await)
                    .await?);
            }

            let keys: Vec<_> = keys.iter().map(String::as_bytes).collect();
            let mut values = Vec::with_capacity(keys.len());
            for row in self.read(GET_MANY, &[(&keys, Type::BYTEA_ARRAY)]).await? {
                let value: Option<&[u8]> = column(Some(&row), 0)?;
                values.push(value.map(Bytes::copy_from_slice));
            }
            Ok(values)
        })
    }

    fn range(&self, from: String, to: String, max: usize) -> StoreFuture<'_, RowPage> {
        self.page(KeyOrder::Ascending, from, to, max)
    }

    fn range_rev(&self, from: String, to: String, max: usize) -> StoreFuture<'_, RowPage> {
        self.page(KeyOrder::Descending, from, to, max)
    }

    fn takes_wide_commits(&self) -> bool {
        true
    }

    fn is_partitioned(&self) -> bool {
        self.0.is_distributed.load(Ordering::Relaxed)
    }

    fn hazard(&self) -> Option<String> {
        self.0.hazard.lock().map(str::to_owned)
    }

    fn commit(&self, commit: StoreCommit) -> StoreFuture<'_, ()> {
        Box::pin(async move {
            let holds_fences = if self.is_partitioned() {
                self.0.run(async |connection| citus::commit(connection, &commit).await).await?
            } else {
                self.commit_plain(&commit).await?
            };
            if holds_fences { Ok(()) } else { Err(EntityStoreError::Fenced) }
        })
    }

    fn shared(&self) -> Option<&dyn SharedEntityStore> {
        Some(self)
    }
}

impl SharedEntityStore for PostgresStore {
    fn exists(&self) -> StoreFuture<'_, bool> {
        Box::pin(async move {
            Ok(self.0.run(async |connection| self.check(connection).await).await?.is_some())
        })
    }

    fn is_used(&self) -> StoreFuture<'_, bool> {
        Box::pin(async move {
            let values: &SqlValues<'_> = &[(&OWNER_KEY.as_bytes(), Type::BYTEA)];
            let rows = self.read(IS_USED, values).await?;
            Ok(column(rows.first(), 0)?)
        })
    }

    fn renew(&self) -> StoreFuture<'_, String> {
        Box::pin(async move {
            if self.is_partitioned() {
                return Ok(self.0.run(async |connection| citus::renew(connection).await).await?);
            }
            Ok(column(self.write(RENEW, &[]).await?.first(), 0)?)
        })
    }

    fn diagnose(&self) -> BoxedFuture<'_, Vec<StoreFinding>> {
        Box::pin(diagnose(&self.0))
    }
}
