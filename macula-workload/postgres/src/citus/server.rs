//! Server of a Citus cluster: the way to it, and whether it is down.
//!
//! An operation that fails or takes long starts a *probe*. The server is down if the probe fails and no operation gets a response
//! meanwhile. Operations then fail at once, and the probes go on until one succeeds. A worker that this node cannot reach is not
//! down if the coordinator reaches it: the coordinator then *relays* the same statements.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use macula_core::backoff::exponential_delay;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::schema::shows_move;
use super::statements::{ServerRequest, ServerTables, StatementUse, StatementValues};
use crate::connection::DatabaseConnection;
use crate::error::Error;
use crate::pool::DatabasePool;

/// Time after which an operation without a response starts a probe.
const SUSPICION_DELAY: Duration = Duration::from_secs(1);

/// Time for which a probe waits for the direct way, before it also tries the coordinator.
const RELAY_DELAY: Duration = Duration::from_millis(500);

/// Limits of the time between two probes.
const PROBE_DELAY_MIN: Duration = Duration::from_millis(100);
const PROBE_DELAY_MAX: Duration = Duration::from_secs(1);

/// Time after which a node whose statements are relayed tries the direct way again.
const DIRECT_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Longest wait for the result of a probe.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ServerRoute {
    /// The first probe has not ended.
    Unknown,
    Direct,
    /// The direct way fails for this reason.
    Relayed(Arc<str>),
    /// The text names the server, and says why it is down.
    Down(Arc<str>),
}

pub(super) struct CitusServer {
    state: Arc<ServerState>,
    /// Task of the probes, which ends with this value.
    _prober: JoinSet<()>,
}

/// Ways to a server.
pub(super) struct ServerAccess {
    /// Name for messages, such as "the worker 10.0.0.2:5432".
    pub(super) name: String,
    pub(super) direct: Arc<DatabasePool>,
    pub(super) relay: Option<ServerRelay>,
    /// Statement that succeeds if the server works.
    pub(super) probe: String,
}

/// Way to a worker through the coordinator.
pub(super) struct ServerRelay {
    /// Connections for this worker alone, because a silent worker blocks its sessions at the coordinator.
    pub(super) pool: Arc<DatabasePool>,
    /// Statement that calls the function `macula_entity_relay` at the worker.
    pub(super) call: Mutex<Arc<str>>,
}

struct ServerState {
    access: ServerAccess,
    /// Result of the last probe. Each probe sends one, also if it is the same.
    route: watch::Sender<ServerRoute>,
    suspicion: Notify,
    /// Number of the operations to which the server has responded.
    responses: AtomicU64,
}

impl CitusServer {
    /// Returns a server, and starts its first probe.
    pub(super) fn start(access: ServerAccess, route: ServerRoute) -> Self {
        let route = watch::Sender::new(route);
        let state =
            Arc::new(ServerState { access, route, suspicion: Notify::new(), responses: 0.into() });

        let mut prober = JoinSet::new();
        prober.spawn(Arc::clone(&state).run_probes());
        Self { state, _prober: prober }
    }

    pub(super) fn name(&self) -> &str {
        &self.state.access.name
    }

    /// Returns the reason why the server is down.
    pub(super) fn failure(&self) -> Option<String> {
        match &*self.state.route.borrow() {
            ServerRoute::Down(failure) => Some(failure.to_string()),
            ServerRoute::Unknown | ServerRoute::Direct | ServerRoute::Relayed(_) => None,
        }
    }

    /// Returns true if the direct way to the server has failed.
    pub(super) fn is_unreachable(&self) -> bool {
        matches!(*self.state.route.borrow(), ServerRoute::Relayed(_) | ServerRoute::Down(_))
    }

    pub(super) fn set_relay_call(&self, call: Arc<str>) {
        if let Some(relay) = &self.state.access.relay {
            *relay.call.lock() = call;
        }
    }

    /// Returns the way to the server, once that is known. Fails if the server is down.
    pub(super) async fn route(&self) -> Result<ServerRoute, Error> {
        let mut routes = self.state.route.subscribe();
        let known = timeout(VERDICT_TIMEOUT, routes.wait_for(|it| *it != ServerRoute::Unknown));
        match known.await.ok().and_then(Result::ok).map(|route| route.clone()) {
            Some(ServerRoute::Down(failure)) => Err(Error::Unusable(failure.to_string())),
            Some(route) => Ok(route),
            None => Err(Error::Unusable(format!("{} has not responded", self.name()))),
        }
    }

    /// Runs this server's part of a request.
    pub(super) async fn send(
        &self,
        tables: &ServerTables,
        request: &ServerRequest<'_>,
    ) -> Result<Vec<Row>, Error> {
        let route = self.route().await?;
        let relay = self.state.relay_of(&route);
        let operation = self.state.pool_of(relay).run(async |connection| {
            let is_prepared = relay.is_none() && connection.process.is_some();
            let usage = if is_prepared { StatementUse::Prepared } else { StatementUse::Once };
            let (statement, values) = tables.bind(request, usage);
            execute(connection, relay, &statement, &values, request.is_write()).await
        });
        self.watch_operation(Box::pin(operation), relay.is_some()).await
    }

    /// Runs a statement that reads no entities, and has the columns of [all statements](super::statements).
    pub(super) async fn query(&self, statement: &str) -> Result<Vec<Row>, Error> {
        let route = self.route().await?;
        let relay = self.state.relay_of(&route);
        self.watch_operation(Box::pin(self.state.query(relay, statement)), relay.is_some()).await
    }

    /// Runs an operation on the direct connections, unless the server is down.
    pub(super) async fn observe<T>(
        &self,
        operation: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        self.route().await?;
        self.watch_operation(operation, false).await
    }

    /// Runs an operation. One that fails returns after a probe, so that its caller learns whether the server is down.
    async fn watch_operation<T>(
        &self,
        operation: impl Future<Output = Result<T, Error>>,
        is_relayed: bool,
    ) -> Result<T, Error> {
        let state = &self.state;
        let mut operation = pin!(operation);
        let result = match timeout(SUSPICION_DELAY, &mut operation).await {
            Ok(result) => result,
            Err(_elapsed) => {
                state.suspicion.notify_one();
                operation.await
            }
        };

        // An error that the coordinator relays may be its own, about a worker that is down.
        let has_responded = match &result {
            Ok(_) => true,
            Err(error) => shows_move(error) || (!is_relayed && error.is_response()),
        };
        if has_responded {
            state.responses.fetch_add(1, Ordering::Relaxed);
            return result;
        }

        let mut verdicts = state.route.subscribe();
        if self.failure().is_none() {
            state.suspicion.notify_one();
            drop(timeout(VERDICT_TIMEOUT, verdicts.changed()).await);
        }
        self.failure().map_or(result, |failure| Err(Error::Unusable(failure)))
    }
}

impl ServerState {
    fn relay_of(&self, route: &ServerRoute) -> Option<&ServerRelay> {
        self.access.relay.as_ref().filter(|_| matches!(route, ServerRoute::Relayed(_)))
    }

    fn pool_of<'a>(&'a self, relay: Option<&'a ServerRelay>) -> &'a Arc<DatabasePool> {
        relay.map_or(&self.access.direct, |relay| &relay.pool)
    }

    async fn query(&self, relay: Option<&ServerRelay>, statement: &str) -> Result<Vec<Row>, Error> {
        let values = StatementValues::default();
        self.pool_of(relay)
            .run(async |it| execute(it, relay, statement, &values, false).await)
            .await
    }

    async fn run_probes(self: Arc<Self>) {
        let mut failures = 0_u32;
        loop {
            let last = self.route.borrow().clone();
            match last {
                ServerRoute::Unknown | ServerRoute::Down(_) => {}
                ServerRoute::Direct => self.suspicion.notified().await,
                ServerRoute::Relayed(_) => {
                    drop(timeout(DIRECT_RETRY_DELAY, self.suspicion.notified()).await);
                }
            }

            // A probe may also fail because all connections are busy.
            let responses = self.responses.load(Ordering::Relaxed);
            let found = Box::pin(self.probe()).await;
            let has_responded = self.responses.load(Ordering::Relaxed) > responses;
            let route =
                if has_responded && found != ServerRoute::Direct { last.clone() } else { found };

            self.log_change(&last, &route);
            let is_down = matches!(route, ServerRoute::Down(_));
            failures = if is_down { failures.saturating_add(1) } else { 0 };
            self.route.send_replace(route);
            sleep(exponential_delay(PROBE_DELAY_MIN, PROBE_DELAY_MAX, failures.max(1))).await;
        }
    }

    async fn probe(&self) -> ServerRoute {
        let ServerAccess { name, relay, probe, .. } = &self.access;
        let mut direct = Box::pin(self.query(None, probe));
        let relayed = async {
            match relay {
                Some(relay) => Some(Box::pin(self.query(Some(relay), probe)).await),
                None => None,
            }
        };

        let results = match timeout(RELAY_DELAY, &mut direct).await {
            Ok(Ok(_)) => return ServerRoute::Direct,
            Ok(failure) => (failure, relayed.await),
            Err(_elapsed) => tokio::join!(direct, relayed),
        };
        match results {
            (Ok(_), _) => ServerRoute::Direct,
            (Err(error), Some(Ok(_))) => ServerRoute::Relayed(error.to_string().into()),
            (Err(error), Some(Err(relayed))) => ServerRoute::Down(
                format!("{name} fails: {error}; through the coordinator: {relayed}").into(),
            ),
            (Err(error), None) => ServerRoute::Down(format!("{name} fails: {error}").into()),
        }
    }

    /// Logs that statements begin to be relayed. A host logs the servers that are down.
    fn log_change(&self, last: &ServerRoute, route: &ServerRoute) {
        if let ServerRoute::Relayed(why) = route
            && !matches!(last, ServerRoute::Relayed(_))
        {
            let server = &self.access.name;
            tracing::warn!(%server, %why, "cannot reach a worker of Citus, so its statements go through the coordinator");
        }
    }
}

/// Runs a statement at the server of a connection, or has that server relay it.
async fn execute(
    connection: &DatabaseConnection,
    relay: Option<&ServerRelay>,
    statement: &str,
    values: &StatementValues<'_>,
    is_write: bool,
) -> Result<Vec<Row>, Error> {
    let mut values = values.typed();
    let Some(relay) = relay else {
        return if is_write {
            connection.query(statement, &values).await
        } else {
            connection.read(statement, &values).await
        };
    };

    let call = Arc::clone(&relay.call.lock());
    values.push((&statement, Type::TEXT));
    if is_write {
        connection.query_unwarned(&call, &values).await
    } else {
        connection.query(&call, &values).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt as _;
    use tokio::sync::{Notify, watch};
    use tokio::task::JoinSet;
    use tokio::time::timeout;

    use super::{CitusServer, SUSPICION_DELAY, ServerAccess, ServerRoute, ServerState};
    use crate::error::Error;
    use crate::pool::{DatabasePool, TIMEOUT};
    use crate::tests::fixture::TestFolder;

    /// Returns a server without the task of the probes, so that nothing connects.
    fn unprobed(route: ServerRoute) -> CitusServer {
        let dialer = TestFolder::new().dialer("host=worker.invalid sslmode=disable");
        let access = ServerAccess {
            name: "the worker".to_owned(),
            direct: DatabasePool::new(dialer, 1, TIMEOUT),
            relay: None,
            probe: String::new(),
        };

        let route = watch::Sender::new(route);
        let state = ServerState { access, route, suspicion: Notify::new(), responses: 0.into() };
        CitusServer { state: Arc::new(state), _prober: JoinSet::new() }
    }

    #[tokio::test(start_paused = true)]
    async fn route_fails_if_the_first_probe_does_not_end() {
        let server = unprobed(ServerRoute::Unknown);
        assert_eq!(server.route().await.unwrap_err().to_string(), "the worker has not responded");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_operation_starts_a_probe_and_continues() {
        let server = unprobed(ServerRoute::Direct);
        let operation = server.observe(async {
            server.state.suspicion.notified().await;
            Ok(7)
        });

        let result = timeout(2 * SUSPICION_DELAY, operation).await;
        assert_eq!(result.expect("the operation has started no probe").unwrap(), 7);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_operation_starts_no_probe_if_the_server_is_down_by_then() {
        let server = unprobed(ServerRoute::Direct);
        let operation = server.observe(async {
            server.state.route.send_replace(ServerRoute::Down("the worker fails".into()));
            Err::<(), _>(Error::Standby)
        });

        assert_eq!(operation.await.unwrap_err().to_string(), "the worker fails");
        assert_eq!(server.state.suspicion.notified().now_or_never(), None);
    }
}
