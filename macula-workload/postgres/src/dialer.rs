//! Search for the primary among the hosts of the URL and their addresses.

use std::time::Duration;

use tokio::net::lookup_host;
use tokio::time::timeout;

use crate::connection::DatabaseConnection;
use crate::error::{Error, InvalidDatabaseUrl};
use crate::settings::{DatabaseFiles, DatabaseHost, DatabaseSettings};

/// Default time limit for one of several addresses.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(2);

/// Default time limit for the only address, and for the lookup of a name.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Settings for a session at a worker of Citus. The statements there have many parts, which are too costly to plan for each
/// execution. So one plan has to stay right as the tables grow, and that is the one with their primary keys.
const WORKER_SESSION: &str = "
    SET plan_cache_mode = force_generic_plan; SET enable_seqscan = off; SET enable_bitmapscan = off; SET jit = off;
    SET default_transaction_isolation = 'read committed'";

/// Server of Citus that has shard tables.
#[derive(Debug, Clone)]
pub(crate) enum WorkerTarget {
    /// The server of the URL.
    Coordinator,
    /// Another server, with the other options of the URL. A pooler in the URL may have another name for the database.
    Server { host: DatabaseHost, database: String },
}

#[derive(Clone)]
pub(crate) struct PrimaryDialer {
    worker: Option<WorkerTarget>,
    files: DatabaseFiles,
    settings: DatabaseSettings,
    /// Reason why the current content of the files is not used.
    ignored: Option<String>,
    /// Host and address of the last connection, which are tried first.
    primary: Option<DatabaseHost>,
}

impl PrimaryDialer {
    pub(crate) fn new(files: DatabaseFiles) -> Result<Self, InvalidDatabaseUrl> {
        let settings = DatabaseSettings::read(&files)?;
        if settings.accepts_any_name {
            tracing::warn!(
                "with `sslmode=verify-ca`, the name of the PostgreSQL server is not verified: write `verify-full` if its \
                 certificate has the name"
            );
        }

        Ok(Self { worker: None, files, settings, ignored: None, primary: None })
    }

    pub(crate) fn for_worker(&self, target: WorkerTarget) -> Self {
        Self { worker: Some(target), ..self.clone() }
    }

    pub(crate) const fn accepts_any_name(&self) -> bool {
        self.settings.accepts_any_name
    }

    /// Reads the files again, for a new password or certificate.
    async fn reload(&mut self) {
        let files = self.files.clone();
        let Ok(read) = tokio::task::spawn_blocking(move || DatabaseSettings::read(&files)).await
        else {
            return;
        };

        let ignored = match read {
            Ok(settings)
                if self.primary.is_none() || settings.has_same_database(&self.settings) =>
            {
                self.settings = settings;
                None
            }
            // Entities in memory would continue with the rows of another database.
            Ok(_) => {
                Some("a change of the hosts, the database or `options` needs a restart".to_owned())
            }
            Err(error) => Some(error.to_string()),
        };

        if let Some(reason) = &ignored
            && ignored != self.ignored
        {
            tracing::warn!(why = %reason, "kept the earlier content of entities.postgres_url_file");
        }
        self.ignored = ignored;
    }

    /// Connects to the first server that takes writes. The error has the cause for each of them.
    pub(crate) async fn dial(&mut self) -> Result<DatabaseConnection, Error> {
        self.reload().await;

        let mut settings = self.settings.clone();
        if let Some(WorkerTarget::Server { host, database }) = &self.worker {
            settings.hosts = vec![host.clone()];
            settings.driver.dbname(database);
        }

        // The last primary comes first, since `false` sorts before `true`. The others keep their order.
        let mut hosts = settings.hosts.clone();
        let last = self.primary.clone();
        hosts.sort_by_key(|host| {
            last.as_ref().map(|last| last.name != host.name || last.port != host.port)
        });

        let mut failures = Vec::new();
        for host in &hosts {
            let mut addresses = resolve(host).await.unwrap_or_else(|error| {
                failures.push(format!("{host}: {error}"));
                Vec::new()
            });
            addresses.sort_by_key(|address| Some(address) != last.as_ref());

            let has_alternatives = hosts.len() > 1 || addresses.len() > 1;
            let default = if has_alternatives { ADDRESS_TIMEOUT } else { CONNECT_TIMEOUT };
            let limit = settings.driver.get_connect_timeout().copied().unwrap_or(default);

            for address in addresses {
                let opened = timeout(limit, Box::pin(self.open(&address, &settings)));
                match opened.await.unwrap_or(Err(Error::Silent(limit))) {
                    Ok(connection) => {
                        self.primary = Some(address);
                        return Ok(connection);
                    }
                    Err(error) => failures.push(format!("{host}: {error}")),
                }
            }
        }

        failures.dedup();
        if let Some(reason) = &self.ignored {
            failures.push(format!("the node uses its earlier URL: {reason}"));
        }
        Err(Error::Unusable(failures.join("; ")))
    }

    async fn open(
        &self,
        host: &DatabaseHost,
        settings: &DatabaseSettings,
    ) -> Result<DatabaseConnection, Error> {
        let connection = DatabaseConnection::open(host, settings).await?;
        // Behind a pooler, the settings would stay for the sessions of others.
        if self.worker.is_some() && connection.process.is_some() {
            connection.batch(WORKER_SESSION).await?;
        }
        Ok(connection)
    }
}

/// Returns the host once for each address that it has now.
async fn resolve(host: &DatabaseHost) -> std::io::Result<Vec<DatabaseHost>> {
    if host.address.is_some() || host.is_socket() {
        return Ok(vec![host.clone()]);
    }
    let found = timeout(CONNECT_TIMEOUT, lookup_host((host.name.as_str(), host.port))).await??;
    Ok(found.map(|found| DatabaseHost { address: Some(found.ip()), ..host.clone() }).collect())
}
