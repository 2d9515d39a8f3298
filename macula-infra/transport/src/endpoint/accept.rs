//! Incoming connections of one socket, from the QUIC handshake to the hello.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use s2n_quic::{Connection as Quic, Server};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::Shared;
use super::binding::{Binding, BoundNetwork};
use crate::admission::{ConnectionCounters, ConnectionPermit, HelloGuard};
use crate::application;
use crate::close::CloseCode;
use crate::handshake;
use crate::path::ConnectionPath;
use crate::sockets::canonical;

/// Accepts the connections of one listener.
pub(super) struct Acceptor {
    pub(super) shared: Arc<Shared>,
    pub(super) counters: ConnectionCounters,
    pub(super) binding: Weak<Binding>,
}

impl Acceptor {
    pub(super) async fn run(self, mut server: Server) {
        let mut handshakes = JoinSet::new();
        loop {
            tokio::select! {
                biased;
                quic = server.accept() => match quic {
                    Some(quic) => self.accept(quic, &mut handshakes),
                    None => return,
                },
                Some(_ended) = handshakes.join_next() => {}
            }
        }
    }

    /// Runs the handshake in a task, within the handshake timeout.
    fn accept(&self, quic: Quic, handshakes: &mut JoinSet<()>) {
        let (address, hello, permit) = match self.admit(&quic) {
            Ok(admitted) => admitted,
            Err(code) => return quic.close(code.to_quic()),
        };

        let Some(binding) = self.binding.upgrade() else { return };

        let is_punched = binding.udp_socket().is_some_and(|socket| socket.is_invited(address));
        let mut path = ConnectionPath { is_punched, ..binding.path_to(address) };
        close_with_tunnel(&binding, address, &quic, &mut path);

        if let Some(handler) = application::handler_of(&quic, &self.shared.me.credentials) {
            // The limit of applicants takes the place of the limits of members, so that strangers use up none of these.
            let Some(admitted) = self.shared.applicants.begin_hello(address.ip()) else {
                return quic.close(CloseCode::Overloaded.to_quic());
            };
            let node = self.shared.me.credentials.node();
            handshakes.spawn(async move {
                application::serve(quic, address.ip(), node, &*handler).await;
                drop((admitted, path));
            });
            return;
        }

        let shared = Arc::clone(&self.shared);
        let incoming = self.shared.incoming.clone();
        handshakes.spawn(async move {
            let _hello = hello;
            let handle = quic.handle();
            let timeout = shared.config.handshake_timeout;
            if incoming.capacity() == 0 {
                let reason = "too many connections wait to be accepted";
                let rejected = handshake::reject_busy(quic, reason, &shared.limits);
                drop(tokio::time::timeout(timeout, rejected).await);
                return handle.close(CloseCode::Overloaded.to_quic());
            }

            let accepted = handshake::accept(quic, path, &shared.me, shared.limits, permit);
            let code = match tokio::time::timeout(timeout, accepted).await {
                Ok(Ok(connection)) => {
                    // Dropping the connection tells the peer that nothing on it was read.
                    if incoming.try_send(connection).is_err() {
                        tracing::debug!(%address, "dropped connection: too many wait to be accepted");
                    }
                    return;
                }
                Ok(Err(failed)) => {
                    let here = shared.me.credentials.node().short();
                    tracing::debug!(%here, %address, "handshake failed: {failed}");
                    failed.close_code()
                }
                Err(_elapsed) => CloseCode::Protocol,
            };
            handle.close(code.to_quic());
        });
    }

    /// Checks the limits for a new connection. Returns the code to close it with if there is no
    /// capacity.
    fn admit(&self, quic: &Quic) -> Result<(SocketAddr, HelloGuard, ConnectionPermit), CloseCode> {
        if self.shared.stopping.is_cancelled() {
            return Err(CloseCode::Stopping);
        }
        let address = quic.remote_addr().map(canonical).map_err(|_closed| CloseCode::Dropped)?;
        let hello = self.counters.begin_hello(address.ip()).ok_or(CloseCode::Overloaded)?;
        // A client may have got its token before the limit was reached.
        let permit = self.counters.add_connection(address.ip()).ok_or(CloseCode::Overloaded)?;
        Ok((address, hello, permit))
    }
}

/// Closes a connection through a tunnel as soon as the tunnel ends, and not only at its idle timeout.
pub(super) fn close_with_tunnel(
    binding: &Binding,
    address: SocketAddr,
    quic: &Quic,
    path: &mut ConnectionPath,
) {
    if let BoundNetwork::Tcp(_, tunnels) = &binding.network {
        let tunnels = tunnels.clone();
        let handle = quic.handle();
        let dropped = CancellationToken::new();
        path.guards.push(dropped.clone().drop_guard());
        binding.spawn(async move {
            if dropped.run_until_cancelled(tunnels.ended(address)).await.is_some() {
                handle.close(CloseCode::Dropped.to_quic());
            }
        });
    }
}
