//! Whole nodes on a simulated network, in virtual time.
//!
//! The network is that of [turmoil](https://docs.rs/turmoil). Each node is a host with an address and a tokio runtime
//! of its own. Time goes on only while all hosts wait. A seed repeats the order, the delay and the loss of datagrams.
//! With `--cfg tokio_unstable`, the seed also repeats the choices of Tokio.

mod identities;
mod node;
mod spinning;
mod timing;

use std::fmt::Debug;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use macula_core::threads::SimulationThread;

pub use identities::{HostIdentity, NodeRoles, RealmIdentities, VirtualClock, shifted};
pub use node::{IncarnationSource, InitialContacts, SimulatedNode, take_over};
pub use spinning::SpinGuard;
pub use timing::{Timeline, meet_quickly, short_timeouts};

/// Error of a host, which ends the simulation.
pub use turmoil::Result as HostResult;

/// Maximum number of nodes.
pub const NODES_MAX: usize = 200;

/// Capacity of a socket in datagrams. QUIC's event loop on this network takes up to 1,024 at once,
/// and spins forever if there are more.
const UDP_CAPACITY: usize = 512;

/// Minimum time that a datagram is under way.
const LATENCY_MIN: Duration = Duration::from_millis(1);

/// The port of every node.
const PORT: u16 = 4433;

/// Address of the host that runs a test.
const TEST_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 1, 1));

/// Returns the IP address of a node.
fn ip(index: usize) -> IpAddr {
    let last = u8::try_from(index + 1).unwrap_or(u8::MAX);
    Ipv4Addr::new(10, 0, 0, last).into()
}

/// Returns the address at which a node listens.
#[must_use]
pub fn address(index: usize) -> SocketAddr {
    SocketAddr::new(ip(index), PORT)
}

/// Network with its hosts.
pub struct SimulatedNetwork<'a> {
    sim: turmoil::Sim<'a>,
    /// Virtual time in milliseconds, which [`VirtualClock`] reads.
    now_ms: Arc<AtomicU64>,
    latency_max: Duration,
}

impl Debug for SimulatedNetwork<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SimulatedNetwork").field("elapsed", &self.elapsed()).finish_non_exhaustive()
    }
}

impl<'a> SimulatedNetwork<'a> {
    /// Creates a network without hosts. Each datagram takes up to `latency_max`, and breaks its link for a moment with
    /// the probability `loss`. Each step writes the virtual time to `now_ms`.
    #[must_use]
    pub fn new(seed: u64, latency_max: Duration, loss: f64, now_ms: Arc<AtomicU64>) -> Self {
        let latency_max = latency_max.max(LATENCY_MIN);
        let sim = turmoil::Builder::new()
            .rng_seed(seed)
            .enable_random_order()
            .simulation_duration(Duration::MAX)
            .udp_capacity(UDP_CAPACITY)
            .min_message_latency(LATENCY_MIN)
            .max_message_latency(latency_max)
            .fail_rate(loss)
            .repair_rate(1.0)
            .build();
        Self { sim, now_ms, latency_max }
    }

    /// Adds the host of a node. `run` is called at each start, and its future is dropped when the node crashes.
    pub fn add_node<F>(&mut self, index: usize, run: impl Fn() -> F + 'a)
    where
        F: Future<Output = HostResult> + 'static,
    {
        self.sim.host(ip(index), run);
    }

    /// Adds the host that runs a test. Steps report when it has ended.
    pub fn add_test(&mut self, run: impl Future<Output = HostResult> + 'static) {
        self.sim.client(TEST_ADDRESS, run);
    }

    /// Returns the virtual time since the start.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.sim.elapsed()
    }

    /// Runs all hosts for one virtual millisecond. Returns true if the test has ended.
    ///
    /// # Errors
    ///
    /// The error of a host, or its panic.
    pub fn step(&mut self) -> HostResult<bool> {
        let _simulated = SimulationThread::enter();
        self.publish_time();
        let has_ended = self.sim.step();
        self.publish_time();
        has_ended
    }

    fn publish_time(&self) {
        let now_ms = u64::try_from(self.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.now_ms.store(now_ms, Ordering::Relaxed);
    }

    /// Calls a function for each datagram that is under way, with its endpoints and its length.
    pub fn datagrams(&self, mut each: impl FnMut((SocketAddr, SocketAddr), usize)) {
        self.sim.links(|links| {
            for sent in links.flatten() {
                if let turmoil::Protocol::Udp(datagram) = sent.protocol() {
                    each(sent.pair(), datagram.0.len());
                }
            }
        });
    }

    /// Ends a node abruptly. Its future and its runtime are dropped.
    pub fn crash(&mut self, node: usize) {
        self.sim.crash(ip(node));
    }

    /// Starts a node, again if it runs.
    pub fn start(&mut self, node: usize) {
        self.sim.bounce(ip(node));
    }

    /// Drops all datagrams between two nodes, also those that are under way.
    pub fn cut(&self, a: usize, b: usize) {
        self.sim.partition(ip(a), ip(b));
    }

    /// Holds all datagrams between two nodes until [`release`](Self::release).
    pub fn hold(&self, a: usize, b: usize) {
        self.sim.hold(ip(a), ip(b));
    }

    /// Ends what [`cut`](Self::cut) or [`hold`](Self::hold) has begun, or the loss of a datagram. Held datagrams arrive.
    pub fn release(&self, a: usize, b: usize) {
        self.sim.release(ip(a), ip(b));
    }

    /// Sets the time that each datagram between two nodes is under way. With `None` it is as for all others.
    pub fn set_latency(&self, a: usize, b: usize, latency: Option<Duration>) {
        self.sim.set_link_latency(ip(a), ip(b), latency.unwrap_or(LATENCY_MIN));
        if latency.is_none() {
            self.sim.set_link_max_message_latency(ip(a), ip(b), self.latency_max);
        }
    }

    /// Ends all losses, and sets the maximum latency of all links.
    pub fn calm(&mut self, latency_max: Duration) {
        self.sim.set_fail_rate(0.0);
        self.sim.set_max_message_latency(latency_max);
    }
}
