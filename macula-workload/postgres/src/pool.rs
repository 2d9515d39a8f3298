//! Connections of a node, all to one server.
//!
//! A server notices a closed socket only when it replies. So a connection counts against the limit until the server has ended
//! its statement, and not only while a caller waits for it.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout, timeout_at};
use tokio_postgres::error::SqlState;

use crate::connection::DatabaseConnection;
use crate::dialer::PrimaryDialer;
use crate::error::Error;

/// Time limit of an operation, with the wait for a connection.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);

/// Time for which a caller waits for the response to a cancelled statement, which names the cause.
const CANCEL_GRACE: Duration = Duration::from_millis(500);

/// Time after a failure to connect in which operations get its error, and make no attempt of their own.
const REDIAL_DELAY: Duration = Duration::from_millis(250);

#[derive(derive_more::Debug)]
#[debug("DatabasePool {{ .. }}")]
pub(crate) struct DatabasePool {
    connections_max: usize,
    /// Connections are made one at a time, so that they agree on the server.
    pub(crate) dialer: Arc<tokio::sync::Mutex<PrimaryDialer>>,
    /// Database and schema in which the store was found. With another role, a session can have other tables of the same names.
    pub(crate) schema: OnceLock<String>,
    timeout: Duration,
    /// A connection has a permit unless it is idle, and is only made if none is idle.
    permits: Arc<Semaphore>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    idle: Vec<DatabaseConnection>,
    /// Number of connections, idle or not.
    open: usize,
    /// Server of the latest connection; `None` after a sign of a failover.
    server: Option<String>,
    /// Processes of connections that were lost, which the server may still have.
    orphans: Vec<String>,
    /// Last attempt to connect, if that has failed.
    failure: Option<FailedSearch>,
}

#[derive(Clone)]
struct FailedSearch {
    at: Instant,
    reason: String,
}

impl State {
    fn set_server(&mut self, server: Option<String>) {
        if self.server != server {
            self.server = server;
            for idle in std::mem::take(&mut self.idle) {
                self.discard(idle.process);
            }
        }
    }

    fn discard(&mut self, orphan: Option<String>) {
        self.open -= 1;
        self.orphans.extend(orphan);
    }

    fn take_idle(&mut self) -> Option<DatabaseConnection> {
        loop {
            let connection = self.idle.pop()?;
            if !connection.is_closed() {
                return Some(connection);
            }
            self.discard(connection.process);
        }
    }
}

/// Fate of a connection after its use.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AfterUse {
    Reuse,
    Close,
    /// A statement may still run.
    Cancel,
}

struct BorrowedConnection {
    pool: Arc<DatabasePool>,
    held: Option<(DatabaseConnection, OwnedSemaphorePermit)>,
    after: AfterUse,
}

impl Drop for BorrowedConnection {
    fn drop(&mut self) {
        let Some((connection, permit)) = self.held.take() else { return };

        let mut state = self.pool.state.lock();
        let is_current_server = state.server.as_ref() == Some(&connection.server);
        if self.after == AfterUse::Reuse && is_current_server {
            state.idle.push(connection);
            return;
        }

        let Ok(runtime) = tokio::runtime::Handle::try_current() else {
            state.discard(connection.process);
            return;
        };
        drop(state);

        let pool = Arc::clone(&self.pool);
        let is_busy = self.after == AfterUse::Cancel;
        runtime.spawn(async move {
            let orphan = connection.close(is_busy).await;
            pool.state.lock().discard(orphan);
            drop(permit);
        });
    }
}

impl DatabasePool {
    pub(crate) fn new(
        dialer: PrimaryDialer,
        connections_max: usize,
        timeout: Duration,
    ) -> Arc<Self> {
        let connections_max = connections_max.clamp(1, Semaphore::MAX_PERMITS);
        Arc::new(Self {
            connections_max,
            dialer: Arc::new(dialer.into()),
            schema: OnceLock::new(),
            timeout,
            permits: Arc::new(Semaphore::new(connections_max)),
            state: Mutex::default(),
        })
    }

    /// Returns a pool with the same time limit, for another server or purpose.
    pub(crate) fn sibling(&self, dialer: PrimaryDialer, connections_max: usize) -> Arc<Self> {
        Self::new(dialer, connections_max, self.timeout)
    }

    pub(crate) const fn connections_max(&self) -> usize {
        self.connections_max
    }

    /// Runs an operation within the time limit. If the future is dropped, the statement is cancelled too.
    pub(crate) async fn run<T>(
        self: &Arc<Self>,
        work: impl AsyncFnOnce(&DatabaseConnection) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.run_within(self.timeout, work).await
    }

    /// Runs an operation with a time limit of its own.
    pub(crate) async fn run_within<T>(
        self: &Arc<Self>,
        limit: Duration,
        work: impl AsyncFnOnce(&DatabaseConnection) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let deadline = (TokioClock.now() + limit).into();
        let mut borrowed = timeout_at(deadline, self.borrow())
            .await
            .map_err(|_elapsed| self.no_connection())??;
        let (connection, _) = borrowed.held.as_ref().ok_or_else(|| self.no_connection())?;

        // The future can be dropped at each await below, while the statement runs.
        borrowed.after = AfterUse::Cancel;
        let mut work = std::pin::pin!(work(connection));
        let (result, is_late) = match timeout_at(deadline, &mut work).await {
            Ok(result) => (result, false),
            Err(_elapsed) => {
                connection.cancel();
                let response = timeout(CANCEL_GRACE, work).await;
                (response.unwrap_or(Err(Error::Silent(limit))), true)
            }
        };

        if result.as_ref().is_err_and(may_be_failover) {
            // Each idle connection to a server that is gone would cost another operation.
            let mut state = self.state.lock();
            if state.server.as_ref() == Some(&connection.server) {
                state.set_server(None);
            }
            return result;
        }

        // A request to cancel may arrive late, and would then hit the next statement of the session.
        let ends_session = is_late || result.as_ref().is_err_and(may_need_new_session);
        borrowed.after = if ends_session { AfterUse::Close } else { AfterUse::Reuse };
        match result {
            Err(error) if is_late && error.rollback_code() == Some(&SqlState::QUERY_CANCELED) => {
                Err(Error::Cancelled(format!(
                    "{}, and `macula doctor` shows whether it waits for a lock: {error}",
                    Error::Silent(limit)
                )))
            }
            result => result,
        }
    }

    fn no_connection(&self) -> Error {
        let state = self.state.lock();
        let silent = Error::Silent(self.timeout);
        match &state.failure {
            Some(failure) => Error::Unusable(failure.reason.clone()),
            None if state.open < self.connections_max => silent,
            None => Error::Unusable(format!(
                "{silent}, and all {} connections of entities.postgres_connections_max are busy",
                self.connections_max
            )),
        }
    }

    fn lend(
        self: &Arc<Self>,
        connection: DatabaseConnection,
        permit: OwnedSemaphorePermit,
    ) -> BorrowedConnection {
        BorrowedConnection {
            pool: Arc::clone(self),
            held: Some((connection, permit)),
            after: AfterUse::Reuse,
        }
    }

    /// Returns a connection. If the server refuses a further one, the operation waits for one that is open.
    async fn borrow(self: &Arc<Self>) -> Result<BorrowedConnection, Error> {
        loop {
            match self.try_borrow().await {
                Err(_) if self.state.lock().open > 0 => sleep(REDIAL_DELAY / 25).await,
                result => return result,
            }
        }
    }

    async fn try_borrow(self: &Arc<Self>) -> Result<BorrowedConnection, Error> {
        let ended = |error: &dyn std::error::Error| Error::Unusable(error.to_string());
        let permit =
            Arc::clone(&self.permits).acquire_owned().await.map_err(|error| ended(&error))?;

        let take_idle = || self.state.lock().take_idle();
        if let Some(connection) = take_idle() {
            return Ok(self.lend(connection, permit));
        }

        // Another operation may return its connection while this one waits for the dialer.
        let mut dialer = Arc::clone(&self.dialer).lock_owned().await;
        if let Some(connection) = take_idle() {
            return Ok(self.lend(connection, permit));
        }

        let failure = self.state.lock().failure.clone();
        if let Some(failure) = failure
            && TokioClock.now() < failure.at + REDIAL_DELAY
        {
            return Err(Error::Unusable(failure.reason));
        }

        // The search may outlast its caller. A later operation then gets the connection.
        let pool = Arc::clone(self);
        let search = tokio::spawn(async move {
            let connected = Box::pin(pool.connect(&mut dialer)).await;
            pool.state.lock().failure = connected
                .as_ref()
                .err()
                .map(|error| FailedSearch { at: TokioClock.now(), reason: error.to_string() });
            Ok(pool.lend(connected?, permit))
        });
        search.await.map_err(|error| ended(&error))?
    }

    async fn connect(&self, dialer: &mut PrimaryDialer) -> Result<DatabaseConnection, Error> {
        let connection = dialer.dial().await?;
        if let Some(known) = self.schema.get().filter(|known| **known != connection.schema) {
            return Err(Error::Unusable(format!(
                "the entities were found in {known}, and a new session has {}: correct the \
                 `search_path` of the role, or restart the node",
                connection.schema
            )));
        }

        let orphans = self.state.lock().orphans.clone();
        if !orphans.is_empty() {
            let found = timeout(self.timeout, connection.terminate(&orphans)).await;
            let found = found.unwrap_or(Err(Error::Silent(self.timeout)))?;
            // An orphan that was added during the query was not looked for, so it stays.
            self.state
                .lock()
                .orphans
                .retain(|orphan| found.contains(orphan) || !orphans.contains(orphan));
        }

        let mut state = self.state.lock();
        if state.open + state.orphans.len() >= self.connections_max {
            return Err(Error::Unusable(format!(
                "the server has not ended {} sessions that this node gave up, and they count against \
                 entities.postgres_connections_max",
                state.orphans.len()
            )));
        }

        state.set_server(Some(connection.server.clone()));
        state.open += 1;
        Ok(connection)
    }
}

/// Returns true unless the error is the response of a primary, whose session continues.
fn may_be_failover(error: &Error) -> bool {
    match error {
        Error::Driver(_) => {
            error.rollback_code().is_none_or(|code| *code == SqlState::READ_ONLY_SQL_TRANSACTION)
        }
        Error::Standby | Error::ReadOnly | Error::Silent(_) => true,
        Error::Unreplicated(_)
        | Error::Unconfirmed(_)
        | Error::Cancelled(_)
        | Error::Unusable(_) => false,
    }
}

/// Returns true if the remedy may be a setting of the role, which only new sessions get.
fn may_need_new_session(error: &Error) -> bool {
    let codes = [SqlState::INSUFFICIENT_PRIVILEGE, SqlState::INVALID_SCHEMA_NAME];
    matches!(error, Error::Unusable(_))
        || error.rollback_code().is_some_and(|code| codes.contains(code))
}
