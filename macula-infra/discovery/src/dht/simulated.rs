//! Simulated mesh of many nodes in one process and in virtual time, for tests and benchmarks.
//!
//! Each node has a [`KBuckets`](super::proto::table::KBuckets) and makes
//! [`Lookup`](super::proto::lookup::Lookup)s, whose requests have one response each. One seed
//! determines the run. Every lookup is compared with an [`Oracle`], which knows all nodes.

mod node;
mod oracle;

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use macula_core::identity::NodeId;
use macula_core::random::SeededRng;
use macula_core::sim::{Address, ContractViolation, Faults, Sent, Sim};
use macula_infra_transport::contact::Contact;

use crate::dht::key::KademliaId;
use crate::dht::proto::peer::KeyedContact;

pub use node::{
    Behaviour, DhtSimAdapter, DhtSimLookupResult, DhtSimPeer, DhtSimSettings, Input, Message,
    Output,
};
pub use oracle::Oracle;

/// Network with a delay of 5 to 40 ms each way. Messages of one link need no order here, which
/// saves memory in the simulator.
pub const NETWORK: Faults = Faults {
    delay_min: Duration::from_millis(5),
    delay_max: Duration::from_millis(40),
    reordering: 1.0,
    ..Faults::NONE
};

/// Timeout of a lookup, in virtual time.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum size of a join wave, as a divisor of the number of joined nodes.
const JOIN_PART: usize = 4;

/// Time in which a wave of nodes joins and fills its buckets.
const JOIN_WAVE: Duration = Duration::from_secs(20);

/// Simulated mesh.
pub struct DhtSimMesh {
    sim: Sim<DhtSimAdapter>,
    /// First node, through which all others join.
    bootstrap: KeyedContact,
    hostile: BTreeSet<Address>,
    entropy: SeededRng,
}

/// Parameters of a simulation.
#[derive(Debug, Clone)]
pub struct DhtSimPlan {
    /// Seed of all random numbers.
    pub seed: u64,
    /// Number of nodes. 1 to 1,000,000.
    pub nodes: u32,
    /// Fraction of hostile nodes, from 0.0 to 1.0. The first node is never hostile.
    pub hostile: f64,
    /// Settings of the nodes.
    pub settings: DhtSimSettings,
    /// Network faults.
    pub faults: Faults,
}

impl DhtSimPlan {
    /// Returns the plan of a mesh without hostile nodes.
    #[must_use]
    pub fn honest(seed: u64, nodes: u32) -> Self {
        Self { seed, nodes, hostile: 0.0, settings: DhtSimSettings::default(), faults: NETWORK }
    }
}

/// Results of a number of lookups.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Figures {
    /// Number of lookups.
    pub lookups: usize,
    /// Number of lookups that found exactly the k closest nodes.
    pub exact: usize,
    /// Number of closest nodes found in all lookups together, and number of those that exist.
    pub found: (usize, usize),
    /// Steps of each lookup, in ascending order.
    pub hops: Vec<usize>,
    /// Messages of each lookup, in ascending order.
    pub messages: Vec<usize>,
    /// Bytes of each lookup, in ascending order.
    pub bytes: Vec<usize>,
    /// Virtual time of each lookup, in ascending order.
    pub times: Vec<Duration>,
}

impl Figures {
    /// Returns the percentage of exact lookups.
    #[must_use]
    pub fn exact_percent(&self) -> f64 {
        percent(self.exact, self.lookups)
    }

    /// Returns the percentage of the closest nodes that were found.
    #[must_use]
    pub fn found_percent(&self) -> f64 {
        percent(self.found.0, self.found.1)
    }

    fn add(
        &mut self,
        truth: &[KeyedContact],
        DhtSimLookupResult { outcome, bytes }: &DhtSimLookupResult,
        time: Duration,
    ) {
        let closest: BTreeSet<NodeId> = outcome.closest.iter().map(KeyedContact::node).collect();
        let found = truth.iter().filter(|peer| closest.contains(&peer.node())).count();

        self.lookups += 1;
        self.exact += usize::from(found == truth.len());
        self.found.0 += found;
        self.found.1 += truth.len();
        self.hops.push(outcome.hops);
        self.messages.push(outcome.messages);
        self.bytes.push(*bytes);
        self.times.push(time);
    }

    fn sort(&mut self) {
        self.hops.sort_unstable();
        self.messages.sort_unstable();
        self.bytes.sort_unstable();
        self.times.sort_unstable();
    }
}

/// Returns a quantile of a sorted list: 0.5 for the median.
#[must_use]
pub fn quantile<T: Copy + Default>(sorted: &[T], part: f64) -> T {
    let last = u32::try_from(sorted.len().saturating_sub(1)).unwrap_or(u32::MAX);
    let at = Duration::from_secs(last.into()).mul_f64(part.clamp(0.0, 1.0)).as_secs();
    sorted.get(usize::try_from(at).unwrap_or(0)).copied().unwrap_or_default()
}

impl DhtSimMesh {
    /// Creates the nodes of a plan, none of which has joined.
    #[must_use]
    pub fn new(plan: &DhtSimPlan) -> Self {
        let mut entropy = SeededRng::from_seed(plan.seed);
        let mut ids = entropy.split();
        let peers: Vec<KeyedContact> =
            (0..plan.nodes).map(|number| peer_at(&mut ids, Address(number))).collect();
        let hostile: BTreeSet<Address> =
            (1..plan.nodes).map(Address).filter(|_| entropy.gen_bool(plan.hostile)).collect();

        let pick = |wanted: bool| {
            let numbered = (0..).map(Address).zip(&peers);
            let picked = numbered.filter(|(address, _)| hostile.contains(address) == wanted);
            Arc::new(Oracle::new(picked.map(|(_, peer)| peer.clone())))
        };
        let accomplices = pick(true);
        let all = Arc::new(Oracle::new(peers.iter().cloned()));
        let bootstrap = peers.first().cloned().unwrap_or_else(|| peer_at(&mut ids, Address(0)));
        let settings = Arc::new(plan.settings.clone());
        let hostile_nodes = hostile.clone();

        let sim = Sim::new(plan.seed, plan.nodes, plan.faults, move |mut node_start| {
            let at = usize::try_from(node_start.address.0).unwrap_or(usize::MAX);
            // A node that starts after a crash has a new id.
            let first = if node_start.life == 1 { peers.get(at).cloned() } else { None };
            let own = first.unwrap_or_else(|| peer_at(&mut node_start.entropy, node_start.address));
            let behaviour = match (hostile_nodes.contains(&node_start.address), at % 4) {
                (false, _) => Behaviour::Honest,
                (true, 0) => Behaviour::Scatters(Arc::clone(&all)),
                (true, _) => Behaviour::Colludes(Arc::clone(&accomplices)),
            };
            let settings = Arc::clone(&settings);
            DhtSimPeer::new(node_start.moment.now, own, settings, behaviour, node_start.entropy)
        });
        Self { sim, bootstrap, hostile, entropy }
    }

    /// Lets all nodes join through the first, in growing waves.
    ///
    /// # Errors
    ///
    /// [`ContractViolation`] of a node.
    pub fn join_all(&mut self) -> Result<(), ContractViolation> {
        let mut left = self.sim.addresses().into_iter().skip(1);
        let mut joined = 1;
        loop {
            let wave: Vec<Address> = left.by_ref().take((joined / JOIN_PART).max(1)).collect();
            if wave.is_empty() {
                return Ok(());
            }

            joined += wave.len();
            // The first few nodes only need a connection; the others take longer.
            let duration = if wave.len() > 1 { JOIN_WAVE } else { Duration::from_secs(1) };
            let pause = duration / u32::try_from(wave.len()).unwrap_or(u32::MAX);
            for address in wave {
                let via = self.bootstrap.clone();
                self.sim.input(address, |_| Input::Join(via));
                self.run(pause)?;
            }
        }
    }

    /// Lets time pass.
    ///
    /// # Errors
    ///
    /// [`ContractViolation`] of a node.
    pub fn run(&mut self, duration: Duration) -> Result<(), ContractViolation> {
        self.sim.run_until(self.sim.now() + duration)
    }

    /// Replaces a fraction of the nodes, one after the other, over some time. Each crashes, and
    /// another joins instead through a running one. The first and hostile ones stay.
    ///
    /// # Errors
    ///
    /// [`ContractViolation`] of a node.
    pub fn churn(&mut self, part: f64, duration: Duration) -> Result<(), ContractViolation> {
        let all = self.honest();
        let chosen: Vec<Address> =
            all.into_iter().skip(1).filter(|_| self.entropy.gen_bool(part)).collect();
        let pause = duration / u32::try_from(chosen.len().max(1)).unwrap_or(u32::MAX);
        for address in self.shuffled(chosen) {
            self.sim.crash(address);
            self.sim.start(address);
            let via = self.any_honest(address);
            self.sim.input(address, |_| Input::Join(via));
            self.run(pause)?;
        }
        Ok(())
    }

    /// Partitions the network into two random halves for some time.
    ///
    /// # Errors
    ///
    /// [`ContractViolation`] of a node.
    pub fn part(&mut self, duration: Duration) -> Result<(), ContractViolation> {
        let mut half = self.sim.addresses();
        half.retain(|_| self.entropy.gen_bool(0.5));
        self.sim.partition(&[&half]);
        self.run(duration)?;
        self.sim.heal_partition();
        Ok(())
    }

    /// Looks a key up from a node, and waits for the outcome.
    ///
    /// # Errors
    ///
    /// [`ContractViolation`] of a node.
    pub fn lookup(
        &mut self,
        from: Address,
        key: KademliaId,
    ) -> Result<Option<DhtSimLookupResult>, ContractViolation> {
        self.sim.take_seen();
        self.sim.input(from, |_| Input::Lookup(key));
        let end = self.sim.now() + LOOKUP_TIMEOUT;
        while self.sim.now() < end {
            self.run(Duration::from_millis(10))?;
            if let Some(seen) = self.sim.take_seen().pop() {
                return Ok(Some(seen.what));
            }
        }
        Ok(None)
    }

    /// Looks random keys up from random honest nodes, one after the other, and compares the
    /// outcomes with the truth.
    ///
    /// # Errors
    ///
    /// [`ContractViolation`] of a node.
    pub fn measure(&mut self, lookups: usize) -> Result<Figures, ContractViolation> {
        let mut figures = Figures::default();
        let honest = self.honest();
        let oracle = self.oracle();
        let k = 20;
        for _ in 0..lookups {
            let key = KademliaId::random(&mut self.entropy);
            let begin = self.sim.now();
            let from = self.pick(&honest);

            // A node does not look for itself.
            let own = self.sim.machine(from).map(|node| node.peer().node());
            let mut truth = oracle.closest(key, k + 1);
            truth.retain(|peer| Some(peer.node()) != own);
            truth.truncate(k);

            if let Some(found) = self.lookup(from, key)? {
                figures.add(&truth, &found, self.sim.now() - begin);
            }
        }
        figures.sort();
        Ok(figures)
    }

    /// Returns an oracle that knows all running nodes.
    #[must_use]
    pub fn oracle(&self) -> Oracle {
        Oracle::new(self.sim.machines().map(|(_, node)| node.peer().clone()))
    }

    /// Returns the simulation itself, to partition its network or to crash a node.
    pub const fn sim(&mut self) -> &mut Sim<DhtSimAdapter> {
        &mut self.sim
    }

    /// Returns the mean memory of a node, in bytes.
    #[must_use]
    pub fn memory(&self) -> usize {
        let (sum, count) = self
            .sim
            .machines()
            .fold((0, 0), |(sum, count), (_, node)| (sum + node.memory(), count + 1));
        sum / count.max(1)
    }

    /// Returns the traffic so far.
    #[must_use]
    pub const fn sent(&self) -> Sent {
        self.sim.sent()
    }

    fn honest(&self) -> Vec<Address> {
        let all = self.sim.machines().map(|(address, _)| address);
        all.filter(|address| !self.hostile.contains(address)).collect()
    }

    fn any_honest(&mut self, besides: Address) -> KeyedContact {
        let mut honest = self.honest();
        honest.retain(|address| *address != besides);
        let address = self.pick(&honest);
        self.sim.machine(address).map_or_else(|| self.bootstrap.clone(), |node| node.peer().clone())
    }

    fn pick(&mut self, among: &[Address]) -> Address {
        let count = u64::try_from(among.len()).unwrap_or(u64::MAX);
        let at = usize::try_from(self.entropy.gen_range(count)).unwrap_or(0);
        among.get(at).copied().unwrap_or(Address(0))
    }

    fn shuffled(&mut self, mut addresses: Vec<Address>) -> Vec<Address> {
        for last in (1..addresses.len()).rev() {
            let bound = u64::try_from(last).unwrap_or(u64::MAX).saturating_add(1);
            let other = usize::try_from(self.entropy.gen_range(bound)).unwrap_or(0);
            addresses.swap(last, other);
        }
        addresses
    }
}

impl Debug for DhtSimMesh {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let hostile = self.hostile.len();
        f.debug_struct("DhtSimMesh").field("sim", &self.sim).field("hostile", &hostile).finish()
    }
}

/// Returns a node id without an owner: random bytes that are a point on the curve.
pub fn node_id(entropy: &mut SeededRng) -> NodeId {
    loop {
        if let Ok(node) = NodeId::from_bytes(*KademliaId::random(entropy).as_bytes()) {
            return node;
        }
    }
}

/// Creates a peer at an address, in a network of its own.
fn peer_at(entropy: &mut SeededRng, Address(number): Address) -> KeyedContact {
    let ip = (number << 8 | 1).to_be_bytes();
    KeyedContact::new(Contact::new(node_id(entropy), [SocketAddr::from((ip, 4_433))]))
}

fn percent(part: usize, whole: usize) -> f64 {
    let number = |count: usize| f64::from(u32::try_from(count).unwrap_or(u32::MAX));
    100.0 * number(part) / number(whole.max(1))
}
