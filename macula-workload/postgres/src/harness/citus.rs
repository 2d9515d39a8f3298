//! Citus cluster of one test. The extension has to be installed.

use std::io;

use super::PostgresServer;

/// Citus would otherwise report statistics to its makers.
const SETTINGS: &str = "
shared_preload_libraries = 'citus'
citus.enable_statistics_collection = off
citus.local_hostname = '127.0.0.1'
citus.node_conninfo = 'sslmode=disable'
citus.recover_2pc_interval = '2s'
citus.shard_count = 8
max_prepared_transactions = 100
wal_level = logical
";

/// Coordinator and workers, which end with this value.
#[derive(Debug)]
pub struct CitusCluster {
    /// Server to which nodes connect.
    pub coordinator: PostgresServer,
    /// Servers that have the rows.
    pub workers: Vec<PostgresServer>,
}

impl CitusCluster {
    /// Starts a coordinator and some workers.
    ///
    /// # Errors
    ///
    /// If a server does not start, or lacks the extension.
    pub fn start(workers: usize) -> io::Result<Self> {
        let coordinator = start_server()?;
        let port = coordinator.port();
        coordinator.sql(&format!("SELECT citus_set_coordinator_host('127.0.0.1', {port})"))?;

        let mut cluster = Self { coordinator, workers: Vec::new() };
        for _ in 0..workers {
            cluster.add_worker()?;
        }
        Ok(cluster)
    }

    /// Starts another worker, which has no rows until a [`rebalance`](Self::rebalance).
    ///
    /// # Errors
    ///
    /// If it does not start.
    pub fn add_worker(&mut self) -> io::Result<()> {
        let worker = start_server()?;
        self.coordinator.sql(&format!("SELECT citus_add_node('127.0.0.1', {})", worker.port()))?;
        self.workers.push(worker);
        Ok(())
    }

    /// Creates the tables as release 0.4.0 does.
    ///
    /// # Errors
    ///
    /// If they exist.
    pub fn create_earlier_tables(&self) -> io::Result<()> {
        self.coordinator.sql(include_str!("earlier_tables.sql")).map(drop)
    }

    /// Gives all workers the same number of Citus's shards.
    ///
    /// # Errors
    ///
    /// If a move fails.
    pub fn rebalance(&self) -> io::Result<()> {
        let rebalance = "SELECT rebalance_table_shards(rebalance_strategy => 'by_shard_count')";
        self.coordinator.sql(rebalance).map(drop)
    }
}

fn start_server() -> io::Result<PostgresServer> {
    let server = PostgresServer::with_settings(None, SETTINGS)?;
    server.sql("CREATE EXTENSION citus")?;
    Ok(server)
}
