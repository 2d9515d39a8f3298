//! Connection to a primary, directly or through a pooler.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_postgres::config::SslMode;
use tokio_postgres::error::Severity;
use tokio_postgres::types::{FromSql, ToSql, Type};
use tokio_postgres::{AsyncMessage, Client, Connection, NoTls, Row, Socket, Statement};

use crate::cancel::StatementCanceller;
use crate::error::Error;
use crate::settings::{DatabaseHost, DatabaseSettings};

/// Time limit of a request to cancel.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

/// Time between two such requests. The server ignores one that arrives before its statement.
const CANCEL_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of such requests before the socket is closed.
const CANCELS_MAX: usize = 2;

/// Length of the prepared statements of a session from which they are dropped. Each move of Citus outdates some, and their plans
/// take the server's memory.
const PREPARED_LEN_MAX: usize = 512 << 10;

const GREETING: &str = "
    SELECT pg_is_in_recovery(), current_setting('transaction_read_only')::bool, pg_backend_pid(),
        extract(epoch FROM pg_postmaster_start_time())::text,
        concat(current_database(), '.', coalesce(
            (SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = to_regclass('macula_entity_store')),
            quote_ident(current_schema())))";

/// Returns the id and the start of the process. With a time limit, its wait for a lock also ends if the node has died.
///
/// Citus would open further connections to a worker for a read of all shards, which takes longer than such a read.
const BEGIN_SESSION: &str = "
    SELECT concat(pid, ' ', extract(epoch FROM backend_start)),
        CASE current_setting('lock_timeout') WHEN '0' THEN set_config('lock_timeout', '4s', false) END,
        CASE WHEN current_setting('citus.version', true) <> '' THEN set_config('citus.max_adaptive_executor_pool_size', '1', false) END
    FROM pg_stat_get_activity(pg_backend_pid())";

/// The start tells a process from a later one with its id.
const PROCESSES: &str = "
    SELECT name, pid FROM pg_stat_get_activity(NULL), concat(pid, ' ', extract(epoch FROM backend_start)) AS name
    WHERE name = ANY ($1) AND backend_start IS NOT NULL";

const TERMINATE: &str = "SELECT pg_terminate_backend($1)";

/// Clause that makes a read fail on a standby, to which a pooler can move an open connection. Without the subquery, the planner
/// would use up a transaction id for its estimate.
const ON_PRIMARY: &str = " OFFSET (SELECT CASE WHEN pg_is_in_recovery() THEN txid_current() END)";

pub(crate) type SqlValues<'a> = [(&'a (dyn ToSql + Sync), Type)];

/// Warnings of the server since the end of the last statement. The server reports a commit as a success in spite of them.
#[derive(Default)]
struct ServerWarnings {
    /// The server has stopped waiting for a standby.
    of_replication: Option<String>,
    other: Option<String>,
}

type SharedWarnings = Arc<Mutex<ServerWarnings>>;

pub(crate) struct DatabaseConnection {
    client: Client,
    /// Task that has the socket. Its result is true if all statements have ended.
    driver: JoinSet<bool>,
    canceller: StatementCanceller,
    warnings: SharedWarnings,
    prepared: Mutex<BTreeMap<String, Statement>>,
    /// Text that differs between servers, between schemas, and after a restart.
    pub(crate) server: String,
    /// Database and schema in which the session finds or creates the tables.
    pub(crate) schema: String,
    /// Process at the server. `None` behind a pooler, where each statement may get another one.
    pub(crate) process: Option<String>,
}

pub(crate) fn column<'a, T: FromSql<'a>>(row: Option<&'a Row>, index: usize) -> Result<T, Error> {
    let row = row.ok_or_else(|| Error::Unusable("the server has returned no row".to_owned()))?;
    Ok(row.try_get(index)?)
}

/// Checks a row whose first columns say whether the server is a standby, and whether it is read-only.
pub(crate) fn check_primary(row: Option<&Row>) -> Result<(), Error> {
    match (column(row, 0)?, column(row, 1)?) {
        (true, _) => Err(Error::Standby),
        (_, true) => Err(Error::ReadOnly),
        _ => Ok(()),
    }
}

/// Starts the task that has the socket of a connection.
fn drive<T: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    (client, mut connection): (Client, Connection<Socket, T>),
    warnings: &SharedWarnings,
) -> (Client, JoinSet<bool>) {
    let mut driver = JoinSet::new();
    let warnings = Arc::clone(warnings);
    driver.spawn(async move {
        while let Some(message) = poll_fn(|cx| connection.poll_message(cx)).await {
            match message {
                // The warning has no code of its own, and its text depends on the language of the server.
                Ok(AsyncMessage::Notice(notice))
                    if notice.routine() == Some("SyncRepWaitForLSN") =>
                {
                    warnings.lock().of_replication = Some(notice.message().to_owned());
                }
                Ok(AsyncMessage::Notice(notice))
                    if notice.parsed_severity() == Some(Severity::Warning) =>
                {
                    warnings.lock().other = Some(notice.message().to_owned());
                }
                Ok(_) => {}
                Err(_) => return false,
            }
        }
        true
    });

    (client, driver)
}

impl DatabaseConnection {
    /// Connects to a socket or to a host with an address, and checks that the server takes writes.
    pub(crate) async fn open(
        host: &DatabaseHost,
        settings: &DatabaseSettings,
    ) -> Result<Self, Error> {
        let mut config = settings.driver.clone();
        config.host(&host.name).port(host.port);
        if let Some(address) = host.address {
            config.hostaddr(address);
        }

        let tls = if host.is_socket() { None } else { settings.tls.clone() };
        let warnings = SharedWarnings::default();
        let (client, driver) = match tls {
            Some(tls) => drive(config.ssl_mode(SslMode::Require).connect(tls).await?, &warnings),
            None => drive(config.ssl_mode(SslMode::Disable).connect(NoTls).await?, &warnings),
        };

        let canceller = StatementCanceller::new(&client, host, settings).await?;
        let greeting = client.query_typed(GREETING, &[]).await?;
        check_primary(greeting.first())?;
        let schema: String = column(greeting.first(), 4)?;
        let started_at: String = column(greeting.first(), 3)?;
        let server = started_at + &schema;

        let process_id = column(greeting.first(), 2)?;
        let process = if canceller.names_process(process_id) {
            let session = client.query_typed(BEGIN_SESSION, &[]).await?;
            Some(column(session.first(), 0)?)
        } else {
            None
        };

        Ok(Self {
            client,
            driver,
            canceller,
            warnings,
            prepared: Mutex::default(),
            server,
            schema,
            process,
        })
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// Runs a statement as a transaction of its own.
    pub(crate) async fn query(&self, sql: &str, values: &SqlValues<'_>) -> Result<Vec<Row>, Error> {
        self.confirmed(self.send(sql, values).await)
    }

    /// Runs a write through Citus, which only warns if a worker or its standby has missed the end of a transaction.
    pub(crate) async fn query_unwarned(
        &self,
        sql: &str,
        values: &SqlValues<'_>,
    ) -> Result<Vec<Row>, Error> {
        let result = self.send(sql, values).await;
        let warning = self.warnings.lock().other.take();
        let rows = self.confirmed(result)?;
        warning.map_or(Ok(rows), |warning| Err(Error::Unconfirmed(warning)))
    }

    async fn send(
        &self,
        sql: &str,
        values: &SqlValues<'_>,
    ) -> Result<Vec<Row>, tokio_postgres::Error> {
        // A prepared statement belongs to one process of the server, and a pooler may choose another one each time.
        if self.process.is_none() {
            return self.client.query_typed(sql, values).await;
        }

        let known = self.prepared.lock().get(sql).cloned();
        let statement = match known {
            Some(statement) => statement,
            None => {
                let types: Vec<_> = values.iter().map(|(_, kind)| kind.clone()).collect();
                let statement = self.client.prepare_typed(sql, &types).await?;
                self.keep_prepared(sql, statement.clone());
                statement
            }
        };

        let values: Vec<_> = values.iter().map(|(value, _)| *value).collect();
        self.client.query(&statement, &values).await
    }

    fn keep_prepared(&self, sql: &str, statement: Statement) {
        let mut prepared = self.prepared.lock();
        if prepared.keys().map(String::len).sum::<usize>() > PREPARED_LEN_MAX {
            prepared.clear();
        }
        prepared.insert(sql.to_owned(), statement);
    }

    /// Runs a `SELECT` whose rows have to be those of the primary.
    pub(crate) async fn read(&self, sql: &str, values: &SqlValues<'_>) -> Result<Vec<Row>, Error> {
        match self.process {
            Some(_) => self.query(sql, values).await,
            None => Ok(self.client.query_typed(&[sql, ON_PRIMARY].concat(), values).await?),
        }
    }

    /// Runs several statements as one transaction.
    pub(crate) async fn batch(&self, sql: &str) -> Result<(), Error> {
        self.confirmed(self.client.batch_execute(sql).await)
    }

    /// Returns the result of a statement, unless the server has warned that no standby has the commit.
    fn confirmed<T>(&self, result: Result<T, tokio_postgres::Error>) -> Result<T, Error> {
        let warnings = std::mem::take(&mut *self.warnings.lock());
        match warnings.of_replication {
            Some(warning) => Err(Error::Unreplicated(warning)),
            None => Ok(result?),
        }
    }

    /// Tells the processes of lost connections to end, and returns those that the server has.
    pub(crate) async fn terminate(&self, processes: &[String]) -> Result<Vec<String>, Error> {
        let rows = self.query(PROCESSES, &[(&processes, Type::TEXT_ARRAY)]).await?;
        let mut found = Vec::new();
        for row in &rows {
            found.push(row.try_get(0)?);
            // Without the right to this function, the process stays and counts.
            drop(self.query(TERMINATE, &[(&row.try_get::<_, i32>(1)?, Type::INT4)]).await);
        }
        Ok(found)
    }

    /// Asks the server to cancel the running statement. The request may arrive late, so start no further statement.
    pub(crate) fn cancel(&self) {
        cancel(&self.canceller);
    }

    /// Ends the session, and its statement if one may run. Returns the process if the server may still have it.
    pub(crate) async fn close(self, is_busy: bool) -> Option<String> {
        let Self { client, mut driver, canceller, process, .. } = self;
        drop(client);

        for _ in 0..CANCELS_MAX {
            if is_busy {
                cancel(&canceller);
            }
            if let Ok(ended) = timeout(CANCEL_INTERVAL, driver.join_next()).await {
                let has_ended_cleanly = matches!(ended, Some(Ok(true)));
                return if has_ended_cleanly { None } else { process };
            }
        }
        process
    }
}

fn cancel(canceller: &StatementCanceller) {
    let sent = timeout(CANCEL_TIMEOUT, canceller.clone().send());
    tokio::spawn(async move {
        if let Err(error) = sent.await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            tracing::debug!(%error, "failed to cancel a statement in PostgreSQL");
        }
    });
}
