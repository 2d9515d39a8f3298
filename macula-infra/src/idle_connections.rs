//! Connections that run on both ends without a policy that would close them: for benchmarks.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use macula_core::supervision::{RunningTree, Supervisor, TreeOptions};
use macula_infra_calls::remote::{RemoteService, ServiceRegistry};
use macula_infra_peers::access::{Authorizer, AuthorizerInternals as _, RuleSet};
use macula_infra_peers::link::{ConnId, PeerConnection, ProtocolHandlers};
use macula_infra_transport::tls::Credentials;
use macula_infra_transport::{AdmissionLimits, Config, Connection, Endpoint, LocalNode, Sockets};
use tokio::sync::mpsc::Receiver;
use tokio_util::sync::CancellationToken;

/// Error of any kind.
type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// Connections between two endpoints of this process, each with its actor on both ends.
#[derive(Debug)]
pub struct BenchConnections {
    root: RunningTree,
    dialler: Endpoint,
    address: SocketAddr,
    arrivals: Receiver<Connection>,
    _acceptor: Endpoint,
    links: Vec<Arc<PeerConnection>>,
    services: ProtocolHandlers,
    gone: CancellationToken,
}

impl BenchConnections {
    /// Starts two endpoints without connections.
    ///
    /// # Errors
    ///
    /// If an endpoint or the tree cannot be started.
    pub fn start(
        acceptor: Credentials,
        dialler: Credentials,
    ) -> BoxFuture<'static, Result<Self, AnyError>> {
        Box::pin(async move {
            // All come from one address, as fast as they can.
            let admission = AdmissionLimits {
                connections_per_address_max: usize::MAX,
                attempts_per_address_per_s: u32::MAX,
                ..AdmissionLimits::default()
            };
            let listen = vec![(Ipv4Addr::LOCALHOST, 0).into()];
            let access = Authorizer::new(acceptor.clone(), [0; 32], RuleSet::default());
            let config = Config { listen, admission, ..Config::default() };

            let (acceptor, arrivals) = endpoint(config.clone(), acceptor).await?;
            let address = *acceptor.listening().first().ok_or("the acceptor does not listen")?;
            let (dialler, _none) = endpoint(config, dialler).await?;

            let root =
                Supervisor::dynamic("peers", 1_000_000)?.start(TreeOptions::default()).await?;
            Ok(Self {
                root,
                dialler,
                address,
                arrivals,
                _acceptor: acceptor,
                links: Vec::new(),
                services: ProtocolHandlers::default()
                    .with(Arc::new(RemoteService(ServiceRegistry::new(access, <_>::default())))),
                gone: CancellationToken::new(),
            })
        })
    }

    /// Opens more connections.
    ///
    /// # Errors
    ///
    /// If a connection cannot be opened.
    pub fn grow(&mut self, count: usize) -> BoxFuture<'_, Result<(), AnyError>> {
        Box::pin(async move {
            for _ in 0..count {
                let dialled = self.dialler.dial(self.address, None).await?;
                let accepted = self.arrivals.recv().await.ok_or("the endpoint has stopped")?;
                self.start_actor(dialled).await?;
                self.start_actor(accepted).await?;
            }
            Ok(())
        })
    }

    async fn start_actor(&mut self, connection: Connection) -> Result<(), AnyError> {
        let limits = self.dialler.config().connection_limits();
        let id = ConnId(u64::try_from(self.links.len())?);
        let (link, ends) =
            PeerConnection::new(id, connection, limits, &self.services, Box::new(|_| {}));
        let ended = Box::new(|_: &Arc<PeerConnection>, _| {});
        let worker = macula_infra_peers::link::child(&link, ends, self.gone.clone(), ended);
        self.root.handle().start_child(worker).await?;
        self.links.push(link);
        Ok(())
    }

    /// Closes all connections.
    pub fn stop(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.root.stop().await;
        })
    }
}

async fn endpoint(
    config: Config,
    credentials: Credentials,
) -> Result<(Endpoint, Receiver<Connection>), AnyError> {
    let sockets = Arc::new(Sockets::bind(&config)?);
    let me = LocalNode {
        credentials,
        incarnation: 1,
        listen: sockets.listening(),
        realm: [0; 32],
        seed: None,
    };
    Ok(Endpoint::start(config, sockets, me).await?)
}

#[cfg(test)]
mod tests;
