//! Network in memory, for nodes that share one tokio runtime.
//!
//! A paused runtime jumps to its next timer, so idle time costs nothing. The network of turmoil steps through each
//! millisecond instead. Datagrams arrive at once and in order, and are lost only if no socket has their address.

use core::task::{Context, Poll};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::datagram_queue::DatagramQueue;
use super::datagrams::{DatagramAddresses, DatagramSocket, OnDatagram, Segments};

/// Port of a socket that only dials.
const DIAL_PORT: u16 = 49_152;

/// Sockets by their addresses. Clones are the same network.
#[derive(Debug, Clone, Default)]
pub struct MemoryNetwork(Arc<Mutex<BTreeMap<SocketAddr, Weak<DatagramQueue>>>>);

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
        let queue = Arc::<DatagramQueue>::default();
        self.0.lock().insert(address, Arc::downgrade(&queue));
        MemorySocket { network: self.clone(), address, queue }
    }
}

/// Socket of a [`MemoryNetwork`].
pub(super) struct MemorySocket {
    network: MemoryNetwork,
    address: SocketAddr,
    queue: Arc<DatagramQueue>,
}

impl DatagramSocket for MemorySocket {
    fn local(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.queue.poll_readable(cx).map(Ok)
    }

    fn receive(&self, buffer: &mut Vec<u8>, on_datagram: OnDatagram<'_>) -> bool {
        self.queue.drain(buffer, on_datagram)
    }

    fn send(&self, Segments { envelope, bytes, .. }: Segments<'_>) -> bool {
        let queues = self.network.0.lock();
        let is_plugged =
            queues.get(&self.address).is_some_and(|own| own.as_ptr() == Arc::as_ptr(&self.queue));
        if !is_plugged {
            return true;
        }
        let receiver = queues.get(&envelope.remote).and_then(Weak::upgrade);
        drop(queues);

        if let Some(receiver) = receiver {
            receiver.push(DatagramAddresses::of(self.address), bytes);
            receiver.wake();
        }
        true
    }
}
