//! Servers that have the shard tables, as the coordinator has last named them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_platform_entity::{PartitionServer, PartitionSet, StoreServerId, StoreServers};
use parking_lot::Mutex;
use tokio_postgres::Row;

use super::server::{CitusServer, ServerAccess, ServerRelay, ServerRoute};
use super::statements::{ServerTables, ShardTables, WorkerGuard};
use crate::connection::{DatabaseConnection, column};
use crate::dialer::{PrimaryDialer, WorkerTarget};
use crate::error::Error;
use crate::pool::DatabasePool;
use crate::settings::DatabaseHost;

/// Age from which a check of the store reads the placement again. A statement for a former place causes a read at once.
const AGE_MAX: Duration = Duration::from_secs(30);

/// The same while a worker is down or relayed, because its standby may have taken over at another address.
const AGE_IN_OUTAGE_MAX: Duration = Duration::from_secs(1);

/// Group of the coordinator, which may also have shard tables.
const COORDINATOR_GROUP: i32 = 0;

/// Minimum number of connections to the coordinator for the relayed statements of one worker.
const RELAY_CONNECTIONS_MIN: usize = 2;

const STORE: &str = "
    SELECT current_database()::text, relnamespace::regnamespace::text, quote_literal(token)
    FROM macula_entity_store, pg_class WHERE pg_class.oid = 'macula_entity_store'::regclass";

const SHARDS: &str = "
    SELECT node.groupid, node.nodename, node.nodeport, rows_shard, fences_shard, array_agg(part ORDER BY part)
    FROM generate_series(0, 127) AS part,
        get_shard_id_for_distribution_column('macula_entity_rows', part) AS rows_shard,
        get_shard_id_for_distribution_column('macula_entity_fences', part) AS fences_shard,
        pg_dist_placement AS placement, pg_dist_node AS node
    WHERE placement.shardid = rows_shard AND node.groupid = placement.groupid AND node.noderole = 'primary'
    GROUP BY 1, 2, 3, 4, 5 ORDER BY 1, 4";

pub(super) struct CitusPlacement {
    pub(super) coordinator: PlacedServer,
    /// Servers with partitions, by their groups.
    pub(super) workers: Vec<PlacedServer>,
    layout: ClusterLayout,
}

pub(super) struct PlacedServer {
    /// Connections and health, which outlast the placement.
    pub(super) server: Arc<CitusServer>,
    pub(super) tables: ServerTables,
    partitions: PartitionSet,
    address: Option<WorkerAddress>,
}

/// Result of the queries.
#[derive(Debug, PartialEq, Eq)]
struct ClusterLayout {
    store: StoreNames,
    shards: BTreeMap<WorkerAddress, Vec<ShardIds>>,
}

#[derive(Debug, PartialEq, Eq)]
struct StoreNames {
    database: String,
    /// Name of the schema, quoted for SQL.
    schema: String,
    /// Token of the store, quoted for SQL.
    token: String,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct WorkerAddress {
    group: i32,
    host: String,
    port: u16,
}

#[derive(Debug, PartialEq, Eq)]
struct ShardIds {
    rows: i64,
    fences: i64,
    partitions: PartitionSet,
}

pub(super) struct PlacementCache {
    coordinator: Arc<DatabasePool>,
    /// Dialer of the URL that has made no connection, from which those of the workers are derived.
    dialer: PrimaryDialer,
    current: Mutex<Option<Arc<CitusPlacement>>>,
    /// Time of the last read. The lock orders the reads, so that no older result replaces a newer one.
    read_at: tokio::sync::Mutex<Option<Instant>>,
}

impl CitusPlacement {
    pub(super) fn all(&self) -> impl Iterator<Item = &PlacedServer> {
        self.workers.iter().chain([&self.coordinator])
    }

    pub(super) fn describe(&self) -> StoreServers {
        let workers = self.workers.iter().map(|placed| PartitionServer {
            id: StoreServerId(placed.address.as_ref().map_or(0, |it| it.group.cast_unsigned())),
            partitions: placed.partitions,
            failure: placed.server.failure(),
        });
        StoreServers {
            workers: workers.collect(),
            coordinator_failure: self.coordinator.server.failure(),
        }
    }
}

impl PlacedServer {
    fn new(server: Arc<CitusServer>, tables: ServerTables, address: Option<WorkerAddress>) -> Self {
        Self { server, partitions: tables.partitions(), tables, address }
    }
}

impl PlacementCache {
    pub(super) fn new(coordinator: Arc<DatabasePool>, dialer: PrimaryDialer) -> Self {
        Self { coordinator, dialer, current: None.into(), read_at: None.into() }
    }

    pub(super) fn current(&self) -> Option<Arc<CitusPlacement>> {
        self.current.lock().clone()
    }

    pub(super) async fn update_if_due(&self, connection: &DatabaseConnection) -> Result<(), Error> {
        let has_outage =
            self.current().is_some_and(|it| it.all().any(|it| it.server.is_unreachable()));
        let age_max = if has_outage { AGE_IN_OUTAGE_MAX } else { AGE_MAX };

        let mut read_at = self.read_at.lock().await;
        if read_at.is_none_or(|at| TokioClock.now() >= at + age_max) {
            self.install(ClusterLayout::read(connection).await?);
            *read_at = Some(TokioClock.now());
        }
        Ok(())
    }

    /// Reads the placement after one has proved wrong, unless another operation has just done so.
    pub(super) async fn update_after(&self, wrong: &Arc<CitusPlacement>) -> Result<(), Error> {
        // The connection comes before the lock, as in a check of the store.
        let update = self.coordinator.run(async |connection| {
            let mut read_at = self.read_at.lock().await;
            if self.current().is_some_and(|current| Arc::ptr_eq(&current, wrong)) {
                self.install(ClusterLayout::read(connection).await?);
                *read_at = Some(TokioClock.now());
            }
            Ok(())
        });
        wrong.coordinator.server.observe(update).await
    }

    /// Makes a layout the current placement. Servers that stay keep their connections.
    fn install(&self, layout: ClusterLayout) {
        let last = self.current();
        if last.as_ref().is_some_and(|last| last.layout == layout) {
            return;
        }
        let last = last.filter(|last| last.layout.store == layout.store);
        let known = |address: Option<&WorkerAddress>| {
            let placed = last.as_ref()?.all().find(|placed| placed.address.as_ref() == address)?;
            Some(Arc::clone(&placed.server))
        };

        let StoreNames { schema, token, .. } = &layout.store;
        let mut workers = Vec::new();
        for (address, shards) in &layout.shards {
            let guard =
                WorkerGuard { schema: schema.clone(), token: token.clone(), group: address.group };
            let tables = shards.iter().map(|ids| ids.tables(schema)).collect();
            let tables = ServerTables::new(tables, Some(guard.clone()));

            let call = relay_call(schema, tables.partitions());
            let server = known(Some(address)).inspect(|it| it.set_relay_call(Arc::clone(&call)));
            let server =
                server.unwrap_or_else(|| self.start_worker(&layout, address, &guard, call));
            workers.push(PlacedServer::new(server, tables, Some(address.clone())));
        }

        let central = ShardTables {
            shard: None,
            rows: format!("{schema}.macula_entity_central_rows"),
            fences: format!("{schema}.macula_entity_central_fences"),
            partitions: PartitionSet::EMPTY,
        };
        let server = known(None).unwrap_or_else(|| self.start_coordinator());
        let coordinator = PlacedServer::new(server, ServerTables::new(vec![central], None), None);
        *self.current.lock() = Some(Arc::new(CitusPlacement { coordinator, workers, layout }));
    }

    fn start_coordinator(&self) -> Arc<CitusServer> {
        let access = ServerAccess {
            name: "the coordinator".to_owned(),
            direct: Arc::clone(&self.coordinator),
            relay: None,
            probe: "SELECT 1".to_owned(),
        };
        Arc::new(CitusServer::start(access, ServerRoute::Direct))
    }

    fn start_worker(
        &self,
        layout: &ClusterLayout,
        WorkerAddress { group, host, port }: &WorkerAddress,
        guard: &WorkerGuard,
        call: Arc<str>,
    ) -> Arc<CitusServer> {
        let connections_max = self.coordinator.connections_max();

        // The coordinator's own address in Citus is often `localhost`.
        let is_coordinator = *group == COORDINATOR_GROUP;
        let target = if is_coordinator {
            WorkerTarget::Coordinator
        } else {
            let host = DatabaseHost { name: host.clone(), address: None, port: *port };
            WorkerTarget::Server { host, database: layout.store.database.clone() }
        };
        let direct = self.coordinator.sibling(self.dialer.for_worker(target), connections_max);

        // The workers share the connections of a node to the coordinator.
        let relay = (!is_coordinator).then(|| {
            let share = (connections_max / layout.shards.len()).max(RELAY_CONNECTIONS_MIN);
            ServerRelay {
                pool: self.coordinator.sibling(self.dialer.clone(), share),
                call: call.into(),
            }
        });

        let name = format!("the worker {host}:{port}");
        let access = ServerAccess { name, direct, relay, probe: guard.probe() };
        Arc::new(CitusServer::start(access, ServerRoute::Unknown))
    }
}

impl ClusterLayout {
    async fn read(connection: &DatabaseConnection) -> Result<Self, Error> {
        let names = connection.query(STORE, &[]).await?;
        let store = StoreNames {
            database: column(names.first(), 0)?,
            schema: column(names.first(), 1)?,
            token: column(names.first(), 2)?,
        };

        let mut shards = BTreeMap::<_, Vec<_>>::new();
        let mut placed = Vec::new();
        for row in connection.query(SHARDS, &[]).await? {
            let (address, ids) = parse_shard(&row)?;
            placed.extend(ids.partitions.numbers());
            shards.entry(address).or_default().push(ids);
        }

        // A commit writes one copy, so a second one would fall behind.
        placed.sort_unstable();
        if !placed.into_iter().eq(PartitionSet::ALL.numbers()) {
            return Err(Error::Unusable(
                "each shard of `macula_entity_rows` needs exactly one placement, on a primary: see `citus_shards`".to_owned(),
            ));
        }
        Ok(Self { store, shards })
    }
}

impl ShardIds {
    fn tables(&self, schema: &str) -> ShardTables {
        ShardTables {
            shard: Some(self.rows),
            rows: format!("{schema}.macula_entity_rows_{}", self.rows),
            fences: format!("{schema}.macula_entity_fences_{}", self.fences),
            partitions: self.partitions,
        }
    }
}

/// Reads a row of [`SHARDS`].
fn parse_shard(row: &Row) -> Result<(WorkerAddress, ShardIds), Error> {
    let port = u16::try_from(row.try_get::<_, i32>(2)?).unwrap_or_default();
    let address = WorkerAddress { group: row.try_get(0)?, host: row.try_get(1)?, port };

    let parts: Vec<i32> = row.try_get(5)?;
    let partitions = parts.into_iter().filter_map(|part| u8::try_from(part).ok()).collect();
    Ok((address, ShardIds { rows: row.try_get(3)?, fences: row.try_get(4)?, partitions }))
}

/// Returns the statement that runs another one at the worker of some partitions. Citus sends a query that reads only one partition
/// to its worker as a whole. No fence has an empty name, and the count is one row all the same.
fn relay_call(schema: &str, partitions: PartitionSet) -> Arc<str> {
    let part = partitions.numbers().next().unwrap_or_default();
    format!(
        "SELECT relayed.* FROM (SELECT count(*) FROM {schema}.macula_entity_fences WHERE part = {part} AND name = '') AS anchor,
            {schema}.macula_entity_relay($1, $2, $3, $4, $5, $6, $7, $8, $9, $10) AS relayed"
    )
    .into()
}
