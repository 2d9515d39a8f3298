//! Entities in PostgreSQL.
//!
//! Each operation is one statement, so a node that is paused holds no lock. A commit takes shared locks on its fences, for
//! which a new owner waits.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use deadpool_postgres::{Manager, Object, Pool};
use macula_infra::transport::tls::postgres_connector;
use macula_platform::entity::{EntityStore, EntityStoreError, RowPage, StoreCommit, StoreFuture};
use tokio_postgres::Row;
use tokio_postgres::config::{Host, SslMode};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::ToSql;

use crate::error_text::describe;

/// Maximum number of connections of a node.
const CONNECTIONS_MAX: usize = 12;

/// Time limit of an operation, with the wait for a connection.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Length of the values in a page, after which no further row is read.
const PAGE_LEN_MAX: i64 = 1 << 20;

/// Beginnings of those errors of the driver's parser that name an option, and quote no other part of the URL.
const OPTION_ERRORS: [&str; 2] = ["invalid value for option `", "unknown option `ssl"];

/// The lock keeps nodes that start together from creating the same tables.
const SCHEMA: &str = "
    SELECT pg_advisory_xact_lock(hashtext('macula_entity_store'));
    CREATE TABLE IF NOT EXISTS macula_entity_rows (key bytea PRIMARY KEY, value bytea NOT NULL) WITH (fillfactor = 70);
    CREATE TABLE IF NOT EXISTS macula_entity_fences (name bytea PRIMARY KEY, epoch bigint NOT NULL);
    CREATE SEQUENCE IF NOT EXISTS macula_entity_epochs;
    CREATE TABLE IF NOT EXISTS macula_entity_store (format integer PRIMARY KEY, id text NOT NULL);
    INSERT INTO macula_entity_store VALUES (1, gen_random_uuid()::text) ON CONFLICT DO NOTHING;";

const ID: &str = "
    SELECT id, pg_is_in_recovery(), current_setting('synchronous_commit') = 'off' FROM macula_entity_store WHERE format = 1";

/// Both this and [`COMMIT`] lock the fences in the order of their names.
const ACQUIRE: &str = "
    WITH next AS (SELECT nextval('macula_entity_epochs') AS epoch),
    written AS (
        INSERT INTO macula_entity_fences SELECT name, epoch FROM unnest($1::bytea[]) AS name, next ORDER BY name
        ON CONFLICT (name) DO UPDATE SET epoch = excluded.epoch)
    SELECT epoch FROM next";

const GET: &str = "SELECT value FROM macula_entity_rows WHERE key = $1";

const RANGE: &str = "
    SELECT key, value, count FROM (
        SELECT key, value, count(*) OVER () AS count, sum(length(value)) OVER (ORDER BY key) - length(value) AS before
        FROM (SELECT key, value FROM macula_entity_rows WHERE key >= $1 AND key < $2 ORDER BY key LIMIT $3) AS page) AS sums
    WHERE before < $4 ORDER BY key";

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
    SELECT holds FROM checked";

#[derive(Debug)]
pub(crate) struct PostgresStore(Pool);

/// Connection with a statement in flight. Unless that ends, the connection is closed and not used again.
struct BusyConnection(Option<Object>);

impl Drop for BusyConnection {
    fn drop(&mut self) {
        drop(self.0.take().map(Object::take));
    }
}

fn store_error(error: tokio_postgres::Error) -> EntityStoreError {
    let reason = format!("PostgreSQL: {}", describe(&error));
    if error.code() == Some(&SqlState::DISK_FULL) {
        EntityStoreError::Full(reason)
    } else {
        EntityStoreError::Failed(reason)
    }
}

fn column<'a, T: tokio_postgres::types::FromSql<'a>>(
    row: Option<&'a Row>,
    index: usize,
) -> Result<T, EntityStoreError> {
    let row =
        row.ok_or_else(|| EntityStoreError::Failed("PostgreSQL has returned no row".to_owned()))?;
    row.try_get(index).map_err(store_error)
}

/// Parses a URL or a connection string. The error has no part of the password.
fn parse_url(url: &str) -> Result<tokio_postgres::Config, String> {
    let invalid = |reason: &str| {
        format!(
            "invalid connection string: {reason}: write postgresql://USER:PASSWORD@HOST/DATABASE, and percent-encode the password"
        )
    };
    let config = url.parse::<tokio_postgres::Config>().map_err(|error| {
        let cause = std::error::Error::source(&error).map(ToString::to_string);
        let cause = cause.filter(|text| OPTION_ERRORS.iter().any(|start| text.starts_with(start)));
        invalid(cause.as_deref().unwrap_or("unknown option or wrong syntax"))
    })?;
    // The driver ends the password at its first `@`, and would send the rest to a name server.
    let has_password = |host: &Host| matches!(host, Host::Tcp(name) if name.contains('@'));
    if config.get_hosts().iter().any(has_password) {
        return Err(invalid("more than one `@`"));
    }
    Ok(config)
}

impl PostgresStore {
    /// Reads the URL, and connects later. The error never has the URL, which may have a password.
    pub(crate) fn open(url_file: &Path, ca_file: Option<&Path>) -> Result<Self, String> {
        let in_file = |path: &Path, error: &dyn std::error::Error| {
            format!("{}: {}", path.display(), describe(error))
        };
        // A program may have set the URL itself as the path.
        let url = std::fs::read_to_string(url_file)
            .map_err(|error| format!("cannot read the file: {error}"))?;
        // The driver knows only `require`, which verifies the certificate and the name here.
        let url = url
            .replace("sslmode=verify-full", "sslmode=require")
            .replace("sslmode=verify-ca", "sslmode=require");
        let url = url.trim_start_matches('\u{feff}').trim();
        let mut config =
            parse_url(url).map_err(|reason| format!("{}: {reason}", url_file.display()))?;
        if config.get_hosts().is_empty() && config.get_hostaddrs().is_empty() {
            return Err(format!(
                "{} names no host: write postgresql://USER:PASSWORD@HOST/DATABASE",
                url_file.display()
            ));
        }
        // `prefer` would accept anyone who says that the server has no TLS.
        if config.get_ssl_mode() != SslMode::Disable {
            config.ssl_mode(SslMode::Require);
        }
        if config.get_application_name().is_none() {
            config.application_name("macula");
        }
        let tls = postgres_connector(ca_file)
            .map_err(|error| in_file(ca_file.unwrap_or(url_file), &error))?;
        let pool = Pool::builder(Manager::new(config, tls)).max_size(CONNECTIONS_MAX).build();
        pool.map(Self).map_err(|error| error.to_string())
    }

    async fn with_connection<T>(
        &self,
        work: impl AsyncFnOnce(&Object) -> Result<T, tokio_postgres::Error>,
    ) -> Result<T, EntityStoreError> {
        let operation = async {
            let connection = self.0.get().await;
            let connection = connection.map_err(|error| {
                EntityStoreError::Failed(format!("PostgreSQL: {}", describe(&error)))
            })?;
            let mut busy = BusyConnection(None);
            let result = work(busy.0.insert(connection)).await;
            // After a failover, the connections to the old primary only fail.
            drop(busy.0.take_if(|_| result.is_ok()));
            result.map_err(store_error)
        };
        let timed_out = || {
            EntityStoreError::Failed(format!(
                "PostgreSQL has not responded within {} s",
                TIMEOUT.as_secs()
            ))
        };
        tokio::time::timeout(TIMEOUT, operation).await.unwrap_or_else(|_| Err(timed_out()))
    }

    async fn query(
        &self,
        statement: &'static str,
        values: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Row>, EntityStoreError> {
        self.with_connection(async |connection| {
            connection.query(&connection.prepare_cached(statement).await?, values).await
        })
        .await
    }
}

impl EntityStore for PostgresStore {
    fn id(&self) -> StoreFuture<'_, String> {
        let read = async |connection: &Object| match connection.query_opt(ID, &[]).await {
            Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => {
                connection.batch_execute(SCHEMA).await?;
                connection.query_opt(ID, &[]).await
            }
            row => row,
        };
        Box::pin(async move {
            let row = self.with_connection(read).await?;
            match (column(row.as_ref(), 1)?, column(row.as_ref(), 2)?) {
                (true, _) => {
                    Err(EntityStoreError::Failed("the PostgreSQL server is a standby".to_owned()))
                }
                (_, true) => Err(EntityStoreError::Failed(
                    "with `synchronous_commit = off`, PostgreSQL can lose commits".to_owned(),
                )),
                _ => column(row.as_ref(), 0),
            }
        })
    }

    fn acquire(&self, fences: Vec<String>) -> StoreFuture<'_, u64> {
        Box::pin(async move {
            let names: Vec<_> = fences.iter().map(String::as_bytes).collect();
            column(self.query(ACQUIRE, &[&names]).await?.first(), 0).map(i64::cast_unsigned)
        })
    }

    fn get(&self, key: String) -> StoreFuture<'_, Option<Bytes>> {
        Box::pin(async move {
            let rows = self.query(GET, &[&key.as_bytes()]).await?;
            rows.first().map(|row| column(Some(row), 0).map(Bytes::copy_from_slice)).transpose()
        })
    }

    fn range(&self, from: String, to: String, max: usize) -> StoreFuture<'_, RowPage> {
        Box::pin(async move {
            let limit = i64::try_from(max).unwrap_or(i64::MAX).saturating_add(1);
            let found = self
                .query(RANGE, &[&from.as_bytes(), &to.as_bytes(), &limit, &PAGE_LEN_MAX])
                .await?;
            let mut page = RowPage::default();
            for (row, number) in found.iter().take(max).zip(1..) {
                let key = String::from_utf8_lossy(column(Some(row), 0)?).into_owned();
                page.rows.push((key, Bytes::copy_from_slice(column(Some(row), 1)?)));
                page.has_more = column::<i64>(Some(row), 2)? > number;
            }
            Ok(page)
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
            let rows = self.query(COMMIT, &[&names, &epochs, &keys, &values, &deletions]).await?;
            column::<bool>(rows.first(), 0)?.then_some(()).ok_or(EntityStoreError::Fenced)
        })
    }
}

#[cfg(test)]
mod tests;
