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

pub(crate) struct PrimaryDialer {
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

        Ok(Self { files, settings, ignored: None, primary: None })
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

        // The last primary comes first, since `false` sorts before `true`. The others keep their order.
        let mut hosts = self.settings.hosts.clone();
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
            let limit = self.settings.driver.get_connect_timeout().copied().unwrap_or(default);

            for address in addresses {
                let opened =
                    timeout(limit, Box::pin(DatabaseConnection::open(&address, &self.settings)));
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
}

/// Returns the host once for each address that it has now.
async fn resolve(host: &DatabaseHost) -> std::io::Result<Vec<DatabaseHost>> {
    if host.address.is_some() || host.is_socket() {
        return Ok(vec![host.clone()]);
    }
    let found = timeout(CONNECT_TIMEOUT, lookup_host((host.name.as_str(), host.port))).await??;
    Ok(found.map(|found| DatabaseHost { address: Some(found.ip()), ..host.clone() }).collect())
}
