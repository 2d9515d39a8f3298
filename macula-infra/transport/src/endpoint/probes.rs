//! Probes, and connections over the paths that they have opened.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use macula_core::identity::NodeId;
use tokio_util::sync::CancellationToken;

use super::Endpoint;
use super::binding::Binding;
use super::dial::OutgoingDial;
use crate::connection::Connection;
use crate::datagrams::DatagramAddresses;
use crate::error::DialError;
use crate::path::{ConnectionPath, SocketId};
use crate::sockets::{self, SocketRole};

/// Time for the last packets of a connection, before its own socket is closed.
pub(super) const LINGER: Duration = Duration::from_secs(1);

/// The UDP sockets of an endpoint, for hole punching.
#[derive(Debug, Clone, Copy)]
pub struct ProbeSockets<'a>(pub(super) &'a Endpoint);

impl ProbeSockets<'_> {
    /// Returns the socket from which an address is dialled.
    pub fn socket_for(self, to: SocketAddr) -> Option<SocketId> {
        self.0.0.udp_for(to).map(|binding| binding.id)
    }

    /// Returns the port of a socket that does not listen, and that an address can reach.
    pub fn second_port(self, to: SocketAddr) -> Option<u16> {
        let mut bindings = self.0.0.udp.iter();
        let second = bindings.find(|binding| !binding.role.listens && binding.role.reaches(to));
        second.map(|binding| binding.role.address.port())
    }

    /// Sends a probe, from the address `local` if that is given. With `hops`, it passes fewer routers than that.
    pub fn send(
        self,
        socket: SocketId,
        local: Option<IpAddr>,
        remote: SocketAddr,
        payload: &[u8],
        hops: Option<u8>,
    ) {
        let binding = self.binding(socket);
        let Some(socket) = binding.as_deref().and_then(Binding::udp_socket) else { return };
        let envelope = DatagramAddresses { local, ..DatagramAddresses::of(remote) };

        match hops {
            Some(hops) => socket.inner().send_with_hop_limit(envelope, payload, hops),
            None => socket.inner().send_one(envelope, payload),
        }
    }

    /// Lets an address dial a socket for a while, even if the node does not listen there.
    pub fn invite(self, socket: SocketId, address: SocketAddr) {
        let Some(binding) = self.binding(socket) else { return };
        let Some(socket) = binding.udp_socket() else { return };

        socket.invite(address);
        if let Err(error) = binding.accept() {
            tracing::warn!(%error, "failed to accept connections on a socket for hole punching");
        }
    }

    /// Opens a further socket that reaches an address. `None` if the system refuses.
    pub fn open(self, to: SocketAddr) -> Option<SocketId> {
        let (socket, address) = sockets::temporary(to).ok()?;
        let role = SocketRole { is_temporary: true, ..SocketRole::new(address, false) };
        let binding = Binding::udp(&self.0.0.shared, socket, role).ok()?;
        let id = binding.id;
        self.0.0.temporary.lock().insert(id, binding);
        Some(id)
    }

    /// Closes a socket of [`open`](Self::open), unless a connection uses it.
    pub fn close(self, socket: SocketId) {
        // The binding is dropped after the lock is released.
        let closed = self.0.0.temporary.lock().remove(&socket);
        drop(closed);
    }

    /// Dials a node over a path that probes have opened. A socket of [`open`](Self::open) is closed with the
    /// connection.
    ///
    /// # Errors
    ///
    /// [`DialError`].
    pub fn dial(
        self,
        socket: SocketId,
        to: SocketAddr,
        node: NodeId,
    ) -> impl Future<Output = Result<Connection, DialError>> + use<> {
        let binding = self.binding(socket);

        // A task takes a temporary socket over, and keeps it open until the connection has dropped the lease.
        let lease = self.0.0.temporary.lock().remove(&socket).map(|binding| {
            let released = CancellationToken::new();
            let ended = self.0.ended();
            let lease = released.clone().drop_guard();
            drop(tokio::spawn(async move {
                ended.run_until_cancelled(released.cancelled()).await;
                tokio::time::sleep(LINGER).await;
                drop(binding);
            }));
            lease
        });

        async move {
            let binding = &binding.ok_or(DialError::NoSocket { address: to })?;
            let path = ConnectionPath {
                is_punched: true,
                guards: Vec::from_iter(lease),
                ..binding.path_to(to)
            };
            OutgoingDial { binding, to, expected: Some(node), aborted: &CancellationToken::new() }
                .run(path)
                .await
        }
    }

    fn binding(self, socket: SocketId) -> Option<Arc<Binding>> {
        let lasting = self.0.0.udp.iter().find(|binding| binding.id == socket).cloned();
        lasting.or_else(|| self.0.0.temporary.lock().get(&socket).cloned())
    }
}

#[cfg(test)]
mod tests;
