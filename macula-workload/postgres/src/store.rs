//! The store: it finds or creates the tables, and leaves each operation to their layout.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::network::BoxedFuture;
use macula_platform_entity::{
    EntityStore, OWNER_KEY, PartitionSet, RowPage, RowRange, SharedEntityStore, StoreCommit,
    StoreFinding, StoreFuture, StoreServers,
};
use parking_lot::Mutex;
use tokio_postgres::types::Type;

use crate::checks::{UsableDatabase, check_usable, diagnose};
use crate::citus::earlier::EarlierCitusTables;
use crate::citus::{self, CitusTables};
use crate::connection::{DatabaseConnection, SqlValues, column};
use crate::dialer::PrimaryDialer;
use crate::error::{Error, InvalidDatabaseUrl};
use crate::layout::{EntityTables, TableLayout};
use crate::plain::PlainTables;
use crate::pool::{DatabasePool, TIMEOUT};
use crate::settings::DatabaseFiles;

const ID: &str = "SELECT id FROM macula_entity_store WHERE format = $1";

const IS_USED: &str = "
    SELECT EXISTS (SELECT 1 FROM macula_entity_fences WHERE name <> $1 LIMIT 1)
        OR EXISTS (SELECT 1 FROM macula_entity_rows WHERE key <> $1 LIMIT 1)";

/// Store of entities in a PostgreSQL database.
#[derive(Debug)]
pub struct PostgresStore {
    /// Connections to the server of the URL.
    pub(crate) pool: Arc<DatabasePool>,
    pub(crate) plain: PlainTables,
    earlier_citus: EarlierCitusTables,
    citus: CitusTables,
    /// Layout that the last check has found.
    layout: Mutex<TableLayout>,
    /// Setting with which the server can lose commits, as of the last check.
    hazard: Mutex<Option<&'static str>>,
}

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
        Ok(Self::new(PrimaryDialer::new(files)?, connections_max, TIMEOUT))
    }

    pub(crate) fn new(dialer: PrimaryDialer, connections_max: usize, timeout: Duration) -> Self {
        let pool = DatabasePool::new(dialer.clone(), connections_max, timeout);
        Self {
            plain: PlainTables::new(Arc::clone(&pool)),
            earlier_citus: EarlierCitusTables::new(Arc::clone(&pool)),
            citus: CitusTables::new(Arc::clone(&pool), dialer),
            pool,
            layout: TableLayout::Plain.into(),
            hazard: None.into(),
        }
    }

    fn tables(&self) -> &dyn EntityTables {
        let layout = *self.layout.lock();
        match layout {
            TableLayout::Plain => &self.plain,
            TableLayout::EarlierCitus => &self.earlier_citus,
            TableLayout::Citus => &self.citus,
        }
    }

    /// Checks the database, and remembers its hazard and the layout of its tables.
    async fn check(&self, connection: &DatabaseConnection) -> Result<Option<TableLayout>, Error> {
        let UsableDatabase { layout, hazard } = check_usable(connection).await?;
        *self.hazard.lock() = hazard;

        // An operation must not find the layout of Citus without its servers.
        if layout == Some(TableLayout::Citus) {
            self.citus.update_placement(connection).await?;
        }
        if let Some(layout) = layout {
            *self.layout.lock() = layout;
        }
        Ok(layout)
    }

    /// Returns the id, or `None` if the database is Citus and has no tables.
    async fn read_id(&self, connection: &DatabaseConnection) -> Result<Option<String>, Error> {
        let layout = match self.check(connection).await? {
            Some(layout) => layout,
            None if citus::has_citus(connection).await? => return Ok(None),
            None => {
                PlainTables::create(connection).await?;
                *self.layout.lock() = TableLayout::Plain;
                TableLayout::Plain
            }
        };
        self.pool.schema.get_or_init(|| connection.schema.clone());

        if layout == TableLayout::Plain {
            self.plain.tune(connection).await?;
        }
        column(connection.read(ID, &[(&layout.format(), Type::INT4)]).await?.first(), 0)
    }
}

impl EntityStore for PostgresStore {
    fn id(&self) -> StoreFuture<'_, String> {
        Box::pin(async move {
            let read = || Box::pin(self.pool.run(async |it| self.read_id(it).await));
            if let Some(id) = self.citus.at_coordinator(read()).await? {
                return Ok(id);
            }

            citus::create_tables(&self.pool).await?;
            let missing =
                || Error::Unusable("only some of the tables of entities exist".to_owned());
            Ok(read().await?.ok_or_else(missing)?)
        })
    }

    fn acquire(&self, fences: Vec<String>) -> StoreFuture<'_, u64> {
        self.tables().acquire(fences)
    }

    fn get(&self, key: String) -> StoreFuture<'_, Option<Bytes>> {
        self.tables().get(key)
    }

    fn get_many(&self, keys: Vec<String>) -> StoreFuture<'_, Vec<Option<Bytes>>> {
        self.tables().get_many(keys)
    }

    fn range(&self, from: String, to: String, rows_max: usize) -> StoreFuture<'_, RowPage> {
        self.range_within(PartitionSet::ALL, RowRange { from, to, rows_max, is_descending: false })
    }

    fn range_rev(&self, from: String, to: String, rows_max: usize) -> StoreFuture<'_, RowPage> {
        self.range_within(PartitionSet::ALL, RowRange { from, to, rows_max, is_descending: true })
    }

    fn range_within(&self, partitions: PartitionSet, range: RowRange) -> StoreFuture<'_, RowPage> {
        self.tables().range_within(partitions, range)
    }

    fn commit(&self, commit: StoreCommit) -> StoreFuture<'_, ()> {
        self.tables().commit(commit)
    }

    fn takes_wide_commits(&self) -> bool {
        true
    }

    fn servers(&self) -> Option<Arc<StoreServers>> {
        self.tables().servers()
    }

    fn is_partitioned(&self) -> bool {
        *self.layout.lock() == TableLayout::EarlierCitus
    }

    fn hazard(&self) -> Option<String> {
        self.hazard.lock().map(str::to_owned)
    }

    fn shared(&self) -> Option<&dyn SharedEntityStore> {
        Some(self)
    }
}

impl SharedEntityStore for PostgresStore {
    fn exists(&self) -> StoreFuture<'_, bool> {
        Box::pin(async move {
            Ok(self.pool.run(async |connection| self.check(connection).await).await?.is_some())
        })
    }

    fn is_used(&self) -> StoreFuture<'_, bool> {
        Box::pin(async move {
            let values: &SqlValues<'_> = &[(&OWNER_KEY.as_bytes(), Type::BYTEA)];
            let rows = self.pool.run(async |it| it.read(IS_USED, values).await).await?;
            Ok(column(rows.first(), 0)?)
        })
    }

    fn renew(&self) -> StoreFuture<'_, String> {
        self.tables().renew()
    }

    fn diagnose(&self) -> BoxedFuture<'_, Vec<StoreFinding>> {
        Box::pin(diagnose(&self.pool, &self.citus))
    }
}
