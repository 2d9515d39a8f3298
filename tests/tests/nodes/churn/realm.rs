//! Whole nodes with ever new identities, on one paused runtime and a network in memory.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result};
use macula_core::clock::{Clock as _, RuntimeClock, TokioClock};
use macula_core::identity::{Authority, Keypair, Validity};
use macula_infra::bootstrap::Seed;
use macula_infra::transport::tls::{
    Credentials, Enforcement, KeyAndChain, RealmAuthorities, Trust,
};
use macula_infra::transport::{MemoryNetwork, Sockets};
use macula_tests::nodes::Wait;
use macula_workload::{Config, Node};

/// Wall-clock time at the start, since the Unix epoch.
const EPOCH: Duration = Duration::from_secs(1_700_000_000);

/// Validity of all certificates.
const VALID: Duration = Duration::from_secs(365 * 24 * 3_600);

/// Wait for a state, in virtual time.
pub(crate) const WAIT: Wait =
    Wait { timeout: Duration::from_secs(120), interval_max: Duration::from_millis(500) };

/// Interval at which a node probes one of its members.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);

/// Machine of a node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Host {
    pub(crate) number: usize,
    /// 0 for a node that cannot be dialled.
    port: u16,
}

impl Host {
    pub(crate) const fn listening(number: usize) -> Self {
        Self { number, port: 4_433 }
    }

    pub(crate) const fn dialling(number: usize) -> Self {
        Self { number, port: 0 }
    }

    /// Returns the address on the network in memory.
    pub(crate) fn address(self) -> SocketAddr {
        let number = u32::try_from(self.number).unwrap_or(0);
        (Ipv4Addr::from_bits(Ipv4Addr::new(10, 0, 0, 1).to_bits() + (number << 8)), self.port)
            .into()
    }
}

/// Source of nodes.
pub(crate) struct Realm {
    /// Configuration of further nodes.
    pub(crate) config: Config,
    /// Seeds of further nodes.
    pub(crate) seeds: Vec<Host>,
    network: MemoryNetwork,
    authority: Authority,
    started: u64,
}

/// Runs a test in virtual time.
pub(crate) fn run<T>(test: impl AsyncFnOnce(Realm) -> Result<T>) -> Result<T> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
    runtime.block_on(Box::pin(async {
        let began = TokioClock.now();
        let _clock = RuntimeClock::set(move |_system| EPOCH + (TokioClock.now() - began));
        let authority = Authority::with_key("churn", Keypair::from_seed([255; 32]), validity())?;
        let network = MemoryNetwork::default();
        test(Realm { config: long_intervals(), seeds: Vec::new(), network, authority, started: 0 })
            .await
    }))
}

fn validity() -> Validity {
    Validity::from_now(EPOCH, VALID)
}

/// Returns a configuration with which an idle node does little.
fn long_intervals() -> Config {
    let (mut config, secs) = (Config::default(), Duration::from_secs);
    (config.transport.keep_alive, config.transport.idle_timeout) = (secs(120), secs(300));
    config.mesh.bootstrap.retry_max = secs(600);
    config.pool.idle_ttl = secs(600);
    config.membership.probe_interval = PROBE_INTERVAL;
    config.membership.sync_interval = secs(300);
    config.membership.reconnect_interval = secs(300);
    let cluster = &mut config.consensus.group;
    (cluster.heartbeat_ms, cluster.lease_ms) = (5_000, 15_000);
    // The log is a table with a limit. With the default it would still grow after a day.
    (cluster.snapshot_entries, cluster.kept_entries) = (20, 0);
    config
}

impl Realm {
    /// Returns a host that no node has had, for the next node.
    pub(crate) fn new_host(&self) -> Host {
        Host::listening(usize::try_from(self.started).unwrap_or(0))
    }

    /// Starts a node with a new identity.
    pub(crate) async fn start(
        &mut self,
        host: Host,
        change: impl FnOnce(&mut Config),
    ) -> Result<Node> {
        self.started += 1;
        let mut seed = [0; 32];
        seed.iter_mut().zip(self.started.to_be_bytes()).for_each(|(to, from)| *to = from);
        let key = Keypair::from_seed(seed);
        let chain = vec![self.authority.issue(key.node_id(), validity(), &[])?];
        let authorities = vec![self.authority.certificate().clone()];
        let trust = Trust::Realm(RealmAuthorities { authorities, revocation_lists: Vec::new() });
        let now = || TokioClock.since_epoch();
        let credentials =
            Credentials::new(&KeyAndChain { key, chain }, trust, Enforcement::Enforce, now)?;
        let mut config = self.config.clone();
        config.node.name = format!("node{}", self.started);
        config.mesh.bootstrap.seeds =
            self.seeds.iter().map(|seed| Seed::Address(seed.address())).collect();
        change(&mut config);
        let sockets = Sockets::in_memory(self.network.clone(), host.address());
        let builder = Node::builder().config(config).credentials(credentials);
        Ok(Box::pin(builder.simulated(Some(sockets), self.started, 1).start()).await?)
    }

    /// Drains and stops a node.
    pub(crate) async fn stop(&self, host: Host, node: Node) -> Result<()> {
        node.drain(Duration::from_secs(10)).await;
        node.shutdown().await?;
        self.network.unplug(host.address().ip());
        Ok(())
    }

    /// Ends a node so that no other one learns of it.
    pub(crate) async fn crash(&self, host: Host, node: Node) {
        self.network.unplug(host.address().ip());
        // A node that reaches no other one may take too long, and is then killed.
        drop(node.shutdown().await);
        self.network.unplug(host.address().ip());
    }
}

/// Waits until each node has exactly the others as its members, and can be dialled or has a relay.
pub(crate) async fn until_converged(nodes: &[&Node]) -> Result<()> {
    let is_connected = |node: &&Node| {
        let (mesh, membership) = (node.mesh(), node.mesh().membership());
        nodes.iter().all(|other| other.id() == node.id() || membership.is_member(other.id()))
            && !(mesh.listening().is_empty() && mesh.relay().places().is_empty())
    };
    WAIT.try_until(async || nodes.iter().all(is_connected))
        .await
        .context("the nodes do not find each other")?;
    // Probes have a new order in each turn, so a crashed member may be first in one turn and last in the next.
    let timeout = PROBE_INTERVAL * 2 * u32::try_from(nodes.len())?;
    let has_no_other = |node: &&Node| node.mesh().membership().members().len() + 1 == nodes.len();
    let is_exact = async || nodes.iter().all(|node| is_connected(node) && has_no_other(node));
    Wait { timeout, ..WAIT }
        .try_until(is_exact)
        .await
        .context("a node that has ended is still a member")
}
