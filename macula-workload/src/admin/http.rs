//! Admin endpoint: HTTP for operators, probes, Prometheus and the console.
//!
//! | path | purpose |
//! |---|---|
//! | `/healthz` | liveness: the process responds |
//! | `/readyz` | readiness: 503 and the problems if the node is not ready |
//! | `/metrics` | Prometheus |
//! | `/api/v1/..` | requests of the `macula` command, see `/api/v1/openapi.json` |
//! | `/console` | web console |
//!
//! The handlers are those of the admin socket. [`guard`] decides which requests are allowed.

mod api;
mod console;
mod guard;
mod openapi;
mod routes;
mod sse;
mod token;

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use macula_core::path::InvalidId;
use macula_core::supervision::{Backoff, Worker};
use macula_infra::transport::tls::TcpAcceptor;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::context::{AdminEndpointAddress, NodeContext};
use crate::telemetry;
use guard::Guard;
use routes::{REQUEST_WITHIN, Router};

pub(crate) use token::FILE as TOKEN;

/// The address of the endpoint unless the configuration has another one.
pub(crate) const ADDRESS: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 9464);

/// Delays before the endpoint is restarted after a failure: the first, and the longest.
const START_AGAIN: Duration = Duration::from_secs(1);
const START_AGAIN_MAX: Duration = Duration::from_secs(60);

/// Delay after the system has no further connection for this process.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);

/// Delay before an address that is in use is tried again.
const BIND_AGAIN: Duration = Duration::from_secs(5);

/// Address, token and certificate of the endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AdminEndpointSettings {
    /// The address; without one it is [`ADDRESS`], or a free port of loopback if that is in use.
    pub(crate) listen: Option<SocketAddr>,
    /// The file of the token that changes need.
    pub(crate) token_file: Option<PathBuf>,
    /// The files of the certificate chain and its key.
    pub(crate) tls: Option<(PathBuf, PathBuf)>,
}

/// The server has ended, for this reason.
#[derive(Debug)]
pub(crate) struct AdminEndpointStopped(String);

/// The actor that serves.
#[derive(Debug)]
pub(crate) struct HttpServer;

/// Arguments of the actor.
#[derive(Debug, Clone)]
pub(crate) struct AdminEndpointParts {
    settings: AdminEndpointSettings,
    reached: AdminEndpointAddress,
    about: Arc<OnceLock<NodeContext>>,
}

/// Makes the worker of the endpoint, with the id `http`.
///
/// # Errors
///
/// Never: the id is valid.
pub(crate) fn worker(
    settings: AdminEndpointSettings,
    reached: AdminEndpointAddress,
    about: Arc<OnceLock<NodeContext>>,
) -> Result<Worker<HttpServer>, InvalidId> {
    let parts = AdminEndpointParts { settings, reached, about };
    let worker = Worker::new("http", move || (HttpServer, parts.clone()))?;
    // A node works without the endpoint, whose certificate may be missing, for instance.
    Ok(worker.backoff(Backoff::exponential(START_AGAIN, START_AGAIN_MAX)))
}

/// The server's tasks and their connections, which end with the actor.
pub(crate) struct State {
    reached: AdminEndpointAddress,
    _serving: JoinSet<()>,
}

impl Drop for State {
    fn drop(&mut self) {
        self.reached.set(None);
    }
}

impl Actor for HttpServer {
    type Msg = AdminEndpointStopped;
    type State = State;
    type Arguments = AdminEndpointParts;

    async fn pre_start(
        &self,
        myself: ActorRef<AdminEndpointStopped>,
        parts: AdminEndpointParts,
    ) -> Result<State, ActorProcessingErr> {
        let (mut serving, reached) = (JoinSet::new(), parts.reached.clone());
        serving.spawn(telemetry::upkeep());
        serving.spawn(async move {
            let Err(error) = serve(parts).await;
            drop(myself.cast(AdminEndpointStopped(error.to_string())));
        });
        Ok(State { reached, _serving: serving })
    }

    async fn handle(
        &self,
        _myself: ActorRef<AdminEndpointStopped>,
        AdminEndpointStopped(why): AdminEndpointStopped,
        _state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        Err(format!("the admin endpoint stopped: {why}").into())
    }
}

/// Serves until the task is dropped.
async fn serve(
    AdminEndpointParts { settings, reached, about }: AdminEndpointParts,
) -> std::io::Result<Infallible> {
    let listener = listener(settings.listen).await;
    let address = listener.local_addr()?;
    let token = token::load(settings.token_file.as_deref());
    let router = Arc::new(Router::new(about, Guard::new(address, token)));
    let tls = settings.tls.map(|(certificate, key)| TcpAcceptor::open(&certificate, &key));
    let tls = tls.transpose()?;
    listener.set_nonblocking(true)?;
    let listener = tokio::net::TcpListener::from_std(listener)?;
    let url = format!("{}://{address}", if tls.is_some() { "https" } else { "http" });
    tracing::info!(console = format!("{url}/console"), "admin endpoint is listening");
    reached.set(Some(url));
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, from)) => {
                    connections.spawn(connection(stream, from, tls.clone(), Arc::clone(&router)));
                }
                Err(error) => {
                    tracing::debug!(%error, "admin endpoint failed to accept a connection");
                    tokio::time::sleep(ACCEPT_AGAIN).await;
                }
            },
            Some(_ended) = connections.join_next() => {}
        }
    }
}

/// Bytes from and to a client, with TLS or without.
trait ClientStream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> ClientStream for S {}

/// Answers the requests of a connection. A client that is slow to send one is cut off.
async fn connection(
    stream: TcpStream,
    from: SocketAddr,
    tls: Option<TcpAcceptor>,
    router: Arc<Router>,
) {
    let stream: Box<dyn ClientStream> = match tls {
        None => Box::new(stream),
        Some(tls) => match timeout(REQUEST_WITHIN, tls.accept(stream)).await {
            Ok(Ok(stream)) => Box::new(stream),
            Ok(Err(error)) => {
                tracing::debug!(%from, %error, "TLS handshake of an admin client failed");
                return;
            }
            Err(_elapsed) => return,
        },
    };
    let service = service_fn(|request| {
        let router = Arc::clone(&router);
        async move { Ok::<_, Infallible>(router.answer(from, request).await) }
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(REQUEST_WITHIN)
        .serve_connection(TokioIo::new(stream), service)
        .await;
    if let Err(error) = served {
        tracing::debug!(%from, %error, "connection of an admin client failed");
    }
}

/// Binds the address, and tries again for as long as another process has it.
async fn listener(wanted: Option<SocketAddr>) -> TcpListener {
    let mut was_told = false;
    loop {
        let error = match TcpListener::bind(wanted.unwrap_or(ADDRESS)) {
            Ok(listener) => return listener,
            Err(error) => error,
        };
        if wanted.is_none()
            && let Ok(listener) = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
        {
            return listener;
        }
        if !std::mem::replace(&mut was_told, true) {
            let address = wanted.unwrap_or(ADDRESS);
            tracing::warn!(%address, %error, "admin endpoint cannot listen and retries: set admin.listen to a free address");
        }
        tokio::time::sleep(BIND_AGAIN).await;
    }
}
