//! The two QUIC endpoints on one socket. Each starts when it is first needed.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use s2n_quic::Client;
use tokio::task::JoinSet;

use super::accept::Acceptor;
use super::{Shared, quic};
use crate::close::Side;
use crate::datagrams::DatagramSocket;
use crate::event_loop::EventLoop;
use crate::io::DatagramIo;
use crate::overlay::Overlay;
use crate::path::{Carrier, ConnectionPath, SocketId};
use crate::shared_socket::SharedSocket;
use crate::sockets::SocketRole;
use crate::tunnel::Tunnels;

/// Maximum size of a packet on the overlay or in a tunnel, in bytes. Streams carry it, so the limit of no path applies.
const STREAM_MTU: u16 = 8_192;

/// Socket with its QUIC endpoints. Dropping it ends them, and their connections.
pub(super) struct Binding {
    pub(super) shared: Arc<Shared>,
    pub(super) id: SocketId,
    pub(super) role: SocketRole,
    pub(super) network: BoundNetwork,
    dialler: Mutex<Option<Arc<Dialler>>>,
    acceptor: Mutex<Option<EventLoop>>,
    pub(super) tasks: Mutex<JoinSet<()>>,
}

/// Network of a binding.
pub(super) enum BoundNetwork {
    Udp(Arc<SharedSocket>),
    Overlay(Overlay),
    Tcp(Arc<SharedSocket>, Tunnels),
}

/// Client of the QUIC library. Fields drop in order.
pub(super) struct Dialler {
    pub(super) client: Client,
    pub(super) event_loop: EventLoop,
}

impl Binding {
    pub(super) fn udp(
        shared: &Arc<Shared>,
        socket: Box<dyn DatagramSocket>,
        role: SocketRole,
    ) -> Result<Arc<Self>, quic::QuicStartError> {
        let socket = SharedSocket::new(socket, shared.id_key.clone(), role.listens);
        Self::start(shared, BoundNetwork::Udp(socket), role)
    }

    pub(super) fn overlay(
        shared: &Arc<Shared>,
        overlay: Overlay,
        listens: bool,
    ) -> Result<Arc<Self>, quic::QuicStartError> {
        let role = SocketRole::new(overlay.side(Side::Acceptor).local()?, listens);
        Self::start(shared, BoundNetwork::Overlay(overlay), role)
    }

    pub(super) fn tcp(
        shared: &Arc<Shared>,
        tunnels: Tunnels,
        listens: bool,
    ) -> Result<Arc<Self>, quic::QuicStartError> {
        let role = SocketRole::new(tunnels.local()?, listens);
        let socket = SharedSocket::new(Box::new(tunnels.clone()), shared.id_key.clone(), listens);
        Self::start(shared, BoundNetwork::Tcp(socket, tunnels), role)
    }

    fn start(
        shared: &Arc<Shared>,
        network: BoundNetwork,
        role: SocketRole,
    ) -> Result<Arc<Self>, quic::QuicStartError> {
        let id = SocketId(shared.last_socket.fetch_add(1, Ordering::Relaxed));
        let binding = Arc::new(Self {
            shared: Arc::clone(shared),
            id,
            role,
            network,
            dialler: Mutex::default(),
            acceptor: Mutex::default(),
            tasks: Mutex::default(),
        });

        binding.receive();
        if role.listens {
            binding.accept()?;
        }
        Ok(binding)
    }

    /// Starts the task that receives for both sides.
    fn receive(&self) {
        let (socket, takes_probes) = match &self.network {
            BoundNetwork::Udp(socket) => (Arc::clone(socket), true),
            BoundNetwork::Tcp(socket, _) => (Arc::clone(socket), false),
            BoundNetwork::Overlay(_) => return,
        };

        let id = self.id;
        let sockets = Arc::clone(&self.shared.sockets);
        self.spawn_essential(async move {
            let on_probe = |envelope, payload: &[u8]| {
                if takes_probes {
                    sockets.deliver_probe(id, envelope, payload);
                }
            };
            socket.run(on_probe).await;
        });
    }

    /// Starts a task without which the endpoint fails. The end of a temporary socket is no failure.
    pub(super) fn spawn_essential(&self, task: impl Future<Output = ()> + Send + 'static) {
        let ended = self.shared.ended.clone();
        let guard = (!self.role.is_temporary).then(|| ended.clone().drop_guard());
        self.tasks.lock().spawn(async move {
            // A clone of an endpoint that has ended must not take the datagrams of its successor.
            ended.run_until_cancelled(task).await;
            drop(guard);
        });
    }

    /// Starts a task that ends with the binding at the latest.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        // A finished task stays in the set until it is joined.
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task);
    }

    /// Starts to accept connections, unless that has happened.
    pub(super) fn accept(self: &Arc<Self>) -> Result<(), quic::QuicStartError> {
        let mut acceptor = self.acceptor.lock();
        if acceptor.is_some() {
            return Ok(());
        }

        let Shared { direct, relayed, .. } = &*self.shared;
        let counters = if self.carrier() == Carrier::Overlay { relayed } else { direct };
        let (server, event_loop) = quic::server(self, counters)?;
        let loop_ended = acceptor.insert(event_loop).ended().clone();

        let binding: Weak<Self> = Arc::downgrade(self);
        let acceptor =
            Acceptor { shared: Arc::clone(&self.shared), counters: counters.clone(), binding };
        self.spawn_essential(async move {
            loop_ended.run_until_cancelled(acceptor.run(server)).await;
        });
        Ok(())
    }

    /// Returns the client, which is started again after its event loop has ended.
    pub(super) fn dialler(&self) -> Result<Arc<Dialler>, quic::QuicStartError> {
        let mut slot = self.dialler.lock();
        let is_alive = |dialler: &&Arc<Dialler>| !dialler.event_loop.ended().is_cancelled();
        if let Some(dialler) = slot.as_ref().filter(is_alive) {
            return Ok(Arc::clone(dialler));
        }

        let (client, event_loop) = quic::client(self)?;
        Ok(Arc::clone(slot.insert(Arc::new(Dialler { client, event_loop }))))
    }

    /// Returns the IO provider of one side.
    pub(super) fn io(&self, side: Side) -> std::io::Result<DatagramIo> {
        match &self.network {
            BoundNetwork::Udp(socket) => {
                DatagramIo::new(socket.side(side), self.shared.config.mtu_max)
            }
            BoundNetwork::Tcp(socket, _) => DatagramIo::new(socket.side(side), STREAM_MTU),
            BoundNetwork::Overlay(overlay) => {
                DatagramIo::new(Arc::new(overlay.side(side)), STREAM_MTU)
            }
        }
    }

    pub(super) const fn carrier(&self) -> Carrier {
        match self.network {
            BoundNetwork::Udp(_) => Carrier::Udp,
            BoundNetwork::Overlay(_) => Carrier::Overlay,
            BoundNetwork::Tcp(..) => Carrier::Tcp,
        }
    }

    /// Returns the socket if it is one of UDP.
    pub(super) const fn udp_socket(&self) -> Option<&Arc<SharedSocket>> {
        match &self.network {
            BoundNetwork::Udp(socket) => Some(socket),
            BoundNetwork::Overlay(_) | BoundNetwork::Tcp(..) => None,
        }
    }

    /// Returns the path of a connection between this socket and an address.
    pub(super) fn path_to(&self, remote: SocketAddr) -> ConnectionPath {
        let listening_port = self.role.listens.then_some(self.role.address.port());
        ConnectionPath {
            carrier: self.carrier(),
            socket: self.id,
            listening_port,
            remote,
            is_punched: false,
            guards: Vec::new(),
        }
    }

    /// Ends the event loop of one side, as a fault would.
    #[cfg(test)]
    pub(super) fn kill(&self, side: Side) {
        match side {
            Side::Dialler => {
                self.dialler.lock().iter().for_each(|dialler| dialler.event_loop.kill());
            }
            Side::Acceptor => self.acceptor.lock().iter().for_each(EventLoop::kill),
        }
    }
}
