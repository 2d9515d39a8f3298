//! Network in memory, for nodes that share one tokio runtime.
//!
//! A paused runtime jumps to its next timer, so idle time costs nothing. The network of turmoil steps through each
//! millisecond instead. Datagrams arrive at once and in order, and are lost only if no socket has their address.

use core::task::{Context, Poll};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;

use super::datagrams::DatagramSocket;

/// Maximum number of datagrams that wait at a socket. Further ones are lost.
const QUEUE_LEN_MAX: usize = 4_096;

/// Port of a socket that only dials.
const DIAL_PORT: u16 = 49_152;

/// Sockets by their addresses. Clones are the same network.
#[derive(Debug, Clone, Default)]
pub struct MemoryNetwork(Arc<Mutex<BTreeMap<SocketAddr, Weak<MemoryPort>>>>);

#[derive(Debug, Default)]
struct MemoryPort {
    queue: Mutex<VecDeque<(SocketAddr, Vec<u8>)>>,
    waker: AtomicWaker,
}

impl MemoryNetwork {
    /// Disconnects all sockets that a host has now. They neither send nor receive any more.
    pub fn unplug(&self, host: IpAddr) {
        self.0.lock().retain(|address, _| address.ip() != host);
    }

    /// Binds a socket, in place of an earlier one with the address.
    pub(super) fn bind(&self, mut address: SocketAddr) -> MemorySocket {
        if address.port() == 0 {
            address.set_port(DIAL_PORT);
        }
        let port = Arc::<MemoryPort>::default();
        self.0.lock().insert(address, Arc::downgrade(&port));
        MemorySocket { network: self.clone(), address, port }
    }
}

/// Socket of a [`MemoryNetwork`].
pub(super) struct MemorySocket {
    network: MemoryNetwork,
    address: SocketAddr,
    port: Arc<MemoryPort>,
}

impl DatagramSocket for MemorySocket {
    fn local(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.port.waker.register(cx.waker());
        if self.port.queue.lock().is_empty() { Poll::Pending } else { Poll::Ready(Ok(())) }
    }

    fn receive(&self, buffer: &mut [u8]) -> Option<(usize, SocketAddr)> {
        let (from, payload) = self.port.queue.lock().pop_front()?;
        buffer.get_mut(..payload.len())?.copy_from_slice(&payload);
        Some((payload.len(), from))
    }

    fn send(&self, payload: &[u8], to: SocketAddr) {
        let ports = self.network.0.lock();
        let is_plugged =
            ports.get(&self.address).is_some_and(|own| own.as_ptr() == Arc::as_ptr(&self.port));
        let Some(port) = ports.get(&to).and_then(Weak::upgrade).filter(|_| is_plugged) else {
            return;
        };
        let mut queue = port.queue.lock();
        if queue.len() < QUEUE_LEN_MAX {
            queue.push_back((self.address, payload.to_vec()));
        }
        drop((queue, ports));
        port.waker.wake();
    }
}
