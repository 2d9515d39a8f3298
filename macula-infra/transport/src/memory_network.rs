//! Network in memory, for nodes that share one tokio runtime.
//!
//! A paused runtime jumps to its next timer, so idle time costs nothing. The network of turmoil steps through each
//! millisecond instead. Datagrams arrive at once and in order, and are lost only if no socket has their address, unless their sender
//! has a [limited bandwidth](MemoryNetwork::limit_bandwidth) or [random latencies](MemoryNetwork::reorder).

use core::task::{Context, Poll};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::random::SeededRng;
use parking_lot::Mutex;
use tokio::time::sleep_until;

use super::datagram_queue::DatagramQueue;
use super::datagrams::{DatagramAddresses, DatagramSocket, OnDatagram, Segments};

/// Port of a socket that only dials.
const DIAL_PORT: u16 = 49_152;

/// Longest wait for a limited link. Further datagrams are lost, as in the buffer of a router.
const LINK_WAIT_MAX: Duration = Duration::from_millis(50);

/// Sockets and the links of their hosts. Clones are the same network.
#[derive(Debug, Clone, Default)]
pub struct MemoryNetwork {
    sockets: Arc<Mutex<BTreeMap<SocketAddr, Weak<DatagramQueue>>>>,
    uplinks: Arc<Mutex<BTreeMap<IpAddr, LimitedUplink>>>,
}

#[derive(Debug)]
struct LimitedUplink {
    byte_time: Duration,
    /// Time at which all accepted datagrams have left.
    free_at: Instant,
    /// Maximum of the random latency of a datagram.
    latency_max: Duration,
    entropy: SeededRng,
}

impl Default for LimitedUplink {
    fn default() -> Self {
        Self {
            byte_time: Duration::ZERO,
            free_at: TokioClock.now(),
            latency_max: Duration::ZERO,
            entropy: SeededRng::from_seed(1),
        }
    }
}

impl LimitedUplink {
    /// Returns the time at which a datagram arrives; `None` if it is lost.
    fn accept(&mut self, len: usize) -> Option<Instant> {
        let now = TokioClock.now();
        if self.free_at > now + LINK_WAIT_MAX {
            return None;
        }
        self.free_at = self.free_at.max(now) + self.byte_time * u32::try_from(len).ok()?;

        let latency_max_us = u64::try_from(self.latency_max.as_micros()).ok()?;
        Some(self.free_at + Duration::from_micros(self.entropy.gen_range(latency_max_us + 1)))
    }
}

impl MemoryNetwork {
    /// Limits the bytes that a host sends in a second, to all others together.
    pub fn limit_bandwidth(&self, host: IpAddr, bytes_per_s: u32) {
        let byte_time = Duration::from_secs(1) / bytes_per_s.max(1);
        self.uplinks.lock().entry(host).or_default().byte_time = byte_time;
    }

    /// Gives each datagram of a host a random latency, so that later ones overtake earlier ones.
    pub fn reorder(&self, host: IpAddr, latency_max: Duration) {
        self.uplinks.lock().entry(host).or_default().latency_max = latency_max;
    }

    /// Disconnects all sockets that a host has now. They neither send nor receive any more.
    pub fn unplug(&self, host: IpAddr) {
        self.sockets.lock().retain(|address, _| address.ip() != host);
    }

    /// Binds a socket, in place of an earlier one with the address.
    pub(super) fn bind(&self, mut address: SocketAddr) -> MemorySocket {
        if address.port() == 0 {
            address.set_port(DIAL_PORT);
        }
        let queue = Arc::<DatagramQueue>::default();
        self.sockets.lock().insert(address, Arc::downgrade(&queue));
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
        let queues = self.network.sockets.lock();
        let is_plugged =
            queues.get(&self.address).is_some_and(|own| own.as_ptr() == Arc::as_ptr(&self.queue));
        if !is_plugged {
            return true;
        }
        let receiver = queues.get(&envelope.remote).and_then(Weak::upgrade);
        drop(queues);

        let Some(receiver) = receiver else { return true };

        let from = DatagramAddresses::of(self.address);
        let mut uplinks = self.network.uplinks.lock();
        let Some(uplink) = uplinks.get_mut(&self.address.ip()) else {
            receiver.push(from, bytes);
            receiver.wake();
            return true;
        };
        if let Some(arrival) = uplink.accept(bytes.len()) {
            let bytes = bytes.to_vec();
            drop(tokio::spawn(async move {
                sleep_until(arrival.into()).await;
                receiver.push(from, &bytes);
                receiver.wake();
            }));
        }
        true
    }
}
