//! Simulated worlds: several whole nodes, with QUIC, ractor and supervision, on a simulated network
//! in virtual time, all from one seed.
//!
//! A [`Scenario`] defines what each incarnation of a node does, and when the mesh counts as healed.
//! The [`World`] runs it in three phases. In the storm, the seed determines the [`Faults`]: links
//! break or stall, datagrams are lost and reordered, nodes crash and restart. Then all faults end,
//! and the mesh has to heal within a bound. Then it has to stay healed for a while. A [`Log`]
//! records the events with virtual times, and the scenario checks its invariants on that.
//!
//! ```
//! use std::time::Duration;
//!
//! use macula_tests::world::{Faults, Life, Log, Look, Scenario, World};
//!
//! /// Each node connects to all others.
//! #[derive(Clone)]
//! struct Meets;
//!
//! impl Scenario for Meets {
//!     type Seen = (&'static str, usize);
//!
//!     async fn live(&self, life: Life<Self::Seen>) {
//!         for (index, id) in life.others() {
//!             let met = life.node.mesh().connect(id).await.is_ok();
//!             life.saw((if met { "met" } else { "missed" }, index));
//!         }
//!     }
//!
//!     fn healed(&self, look: &Look<'_, Self::Seen>) -> bool {
//!         look.is_whole()
//!     }
//!
//!     fn check(&self, log: &Log<Self::Seen>) -> Result<(), String> {
//!         if log.lines(100).contains("missed") { Err(log.lines(100)) } else { Ok(()) }
//!     }
//! }
//!
//! # fn main() -> Result<(), macula_tests::world::Broken> {
//! let world = World::builder(7).nodes(2).storm(Duration::ZERO).faults(Faults::NONE);
//! let run = world.run(&Meets)?;
//! assert!(run.healed_after < Duration::from_secs(1));
//! # Ok(())
//! # }
//! ```
//!
//! # What a seed replays
//!
//! A seed replays the log and the datagrams, if the scenario uses [`Life::entropy`] as its RNG and
//! tokio's time. TLS keys come from the system's RNG, so the contents of datagrams are not
//! replayed, but their lengths and times are. Voters write their files on real threads, so a scenario that uses the
//! key-value store may differ between runs of one seed.

mod faults;
mod gauges;
mod host;
mod log;
mod many;

pub use faults::{Faults, Part};
pub use host::Life;
pub use log::{Entry, Log, What, first_difference};
pub use macula_workload::test::simulation::meet_quickly;
pub use many::check_all;

use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use macula_core::counters::Counters;
use macula_core::random::SeededRng;
use macula_workload::test::simulation::{
    self, IncarnationSource, InitialContacts, NODES_MAX, NodeRoles, RealmIdentities,
    SimulatedNetwork, SimulatedNode, SpinGuard, VirtualClock,
};
use macula_workload::{Config, Node};
use parking_lot::Mutex;

use faults::{Change, Weather};
use gauges::Gauges;
use host::Host;

/// Interval of checks whether the mesh has healed, in virtual time.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Time for which the mesh has to be healed to count as such. Longer than a dial that was under way
/// takes.
const SETTLED_FOR: Duration = Duration::from_secs(2);

/// Number of the last log entries in a failure report.
const LINES_MAX: usize = 60;

/// Maximum extension of the storm for actors that could not be killed yet.
const STORM_LATE_MAX: Duration = Duration::from_secs(10);

/// Behaviour of the nodes in a world, with its invariants.
pub trait Scenario: Clone + 'static {
    /// Type of the scenario's log entries.
    type Seen: Clone + Hash + Debug + Send + 'static;

    /// Runs one incarnation of a node, from the start of its supervision tree. The future is
    /// dropped when the node crashes. Use [`Life::spawn`] for further tasks.
    fn live(&self, life: Life<Self::Seen>) -> impl Future<Output = ()>;

    /// Returns true if the mesh has healed. Called after the faults have ended.
    fn healed(&self, look: &Look<'_, Self::Seen>) -> bool;

    /// The invariants.
    ///
    /// # Errors
    ///
    /// The first that is violated, in words.
    fn check(&self, log: &Log<Self::Seen>) -> Result<(), String>;
}

/// Builds a world, and runs it.
#[derive(Debug, Clone)]
pub struct World {
    seed: u64,
    nodes: usize,
    storm: Duration,
    healing_max: Duration,
    calm: Duration,
    faults: Faults,
    kills: &'static [Part],
    joins: bool,
    apart: &'static [(usize, usize)],
    met_at_last: bool,
    crashing: usize,
    vanishes: Option<(usize, Duration)>,
    restored: Option<usize>,
    config: Config,
    of_each: fn(usize, &mut Config),
    roles: Option<NodeRoles>,
    loses_counters: bool,
}

/// A run that has gone well.
#[derive(Debug)]
pub struct Run<S> {
    /// Log of the run.
    pub log: Log<S>,
    /// Time from the end of the faults until the mesh had healed.
    pub healed_after: Duration,
}

/// A run that has not. Its `Debug` is its `Display`.
#[derive(Clone, PartialEq, Eq)]
pub struct Broken {
    /// Violated invariant.
    pub why: String,
    /// The last lines of the log.
    pub lines: String,
}

impl Display for Broken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}\nthe last of the log:\n{}", self.why, self.lines)
    }
}

impl Debug for Broken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        Display::fmt(self, f)
    }
}

impl std::error::Error for Broken {}

impl World {
    /// Three nodes, ten seconds of storm, ten to heal, and one of calm.
    #[must_use]
    pub fn builder(seed: u64) -> Self {
        Self {
            seed,
            nodes: 3,
            storm: Duration::from_secs(10),
            healing_max: Duration::from_secs(10),
            calm: Duration::from_secs(1),
            faults: Faults::STORM,
            kills: &[],
            joins: false,
            apart: &[],
            met_at_last: false,
            crashing: NODES_MAX,
            vanishes: None,
            restored: None,
            config: simulation::short_timeouts(),
            of_each: |_, _| {},
            roles: None,
            loses_counters: false,
        }
    }

    /// Sets the number of nodes: 1 to 200.
    #[must_use]
    pub fn nodes(self, nodes: usize) -> Self {
        Self { nodes: nodes.clamp(1, NODES_MAX), ..self }
    }

    /// For how long faults come.
    #[must_use]
    pub fn storm(self, storm: Duration) -> Self {
        Self { storm, ..self }
    }

    /// Sets the maximum time in which the mesh has to heal.
    #[must_use]
    pub fn healing_max(self, healing_max: Duration) -> Self {
        Self { healing_max, ..self }
    }

    /// For how long it has to stay healed.
    #[must_use]
    pub fn calm(self, calm: Duration) -> Self {
        Self { calm, ..self }
    }

    /// Sets the faults.
    #[must_use]
    pub fn faults(self, faults: Faults) -> Self {
        Self { faults, ..self }
    }

    /// Sets the actors to kill during the storm: each of them on each node, one after the other.
    #[must_use]
    pub fn kills(self, kills: &'static [Part]) -> Self {
        Self { kills, ..self }
    }

    /// The nodes know one address, that of the first, and find one another from there. Else they
    /// know all.
    #[must_use]
    pub fn joins(self) -> Self {
        Self { joins: true, ..self }
    }

    /// Blocks all direct traffic between the nodes of each pair, from the start until the end of
    /// the run.
    #[must_use]
    pub fn apart(self, apart: &'static [(usize, usize)]) -> Self {
        Self { apart, ..self }
    }

    /// Limits the effect of [`apart`](Self::apart) to the storm.
    #[must_use]
    pub fn met_at_last(self) -> Self {
        Self { met_at_last: true, ..self }
    }

    /// Limits random crashes to the first `crashing` nodes. With 0, no node crashes.
    #[must_use]
    pub fn crashing(self, crashing: usize) -> Self {
        Self { crashing, ..self }
    }

    /// Sets a function that changes the configuration of each node, by its index.
    #[must_use]
    pub fn of_each(self, of_each: fn(usize, &mut Config)) -> Self {
        Self { of_each, ..self }
    }

    /// Sets the roles in the certificate of each node, by its index. The realm then reserves
    /// operations for some roles, as `macula init` creates realms.
    #[must_use]
    pub fn roles(self, roles: NodeRoles) -> Self {
        Self { roles: Some(roles), ..self }
    }

    /// Deletes the counters of a node at each restart, so that only its wall clock determines the
    /// next incarnation.
    #[must_use]
    pub fn loses_counters(self) -> Self {
        Self { loses_counters: true, ..self }
    }

    /// A node crashes at this time of the storm, and does not come back.
    #[must_use]
    pub fn vanishes(self, node: usize, at: Duration) -> Self {
        Self { vanishes: Some((node, at)), ..self }
    }

    /// Restores the files of a node from a backup at every second start. They are those of the
    /// incarnation before the last one.
    #[must_use]
    pub fn restores(self, node: usize) -> Self {
        Self { restored: Some(node), ..self }
    }

    /// The configuration of all nodes, but for addresses and peers: it begins as one with short
    /// times, so that virtual seconds suffice.
    #[must_use]
    pub fn config(mut self, change: impl FnOnce(&mut Config)) -> Self {
        change(&mut self.config);
        self
    }

    /// Runs a scenario, through all phases.
    ///
    /// # Errors
    ///
    /// [`Broken`] if the mesh does not heal in time or does not stay healed, a node does not start,
    /// or an invariant is violated.
    pub fn run<S: Scenario>(self, scenario: &S) -> Result<Run<S::Seen>, Broken> {
        let log = Log::default();
        let broken = |why: String| Broken { why, lines: log.lines(LINES_MAX) };
        let healed_after = self.phases(scenario, &log).map_err(broken)?;
        scenario.check(&log).map_err(broken)?;
        Ok(Run { log, healed_after })
    }

    fn phases<S: Scenario>(&self, scenario: &S, log: &Log<S::Seen>) -> Result<Duration, String> {
        let mut entropy = SeededRng::from_seed(self.seed);
        let gauges = Gauges::default();
        let _recorded = metrics::set_default_local_recorder(&gauges);
        let mut running = Running::new(self, scenario, &mut entropy, (log, &gauges))
            .map_err(|error| format!("the world cannot be made: {error}"))?;
        let mut weather = Weather::new(entropy.split(), self.faults, self.nodes);
        weather.crash_only(self.crashing);
        for (a, b) in self.apart {
            weather.part_for_good(*a, *b);
            running.change(Change::Part(*a, *b), &mut weather);
        }
        weather.kill_each(self.kills, self.storm);
        if let Some((node, at)) = self.vanishes {
            weather.crash_at(node, at);
        }
        while running.network.elapsed() < self.storm || weather.has_kills() {
            if running.network.elapsed() > self.storm + STORM_LATE_MAX {
                return Err("an actor is never there to be killed".to_owned());
            }
            while let Some(change) = weather.next(running.network.elapsed()) {
                running.change(change, &mut weather);
            }
            running.step()?;
        }
        running.heal(&mut weather, if self.met_at_last { &[] } else { self.apart });
        let since = running.network.elapsed();
        let healed_after = self.healing(scenario, &mut running)?;
        running.tell_all(&What::Healed);
        self.calm_phase(scenario, &mut running, since)?;
        Ok(healed_after)
    }

    /// Runs until the mesh has been healed for a while.
    fn healing<S: Scenario>(
        &self,
        scenario: &S,
        running: &mut Running<'_, S>,
    ) -> Result<Duration, String> {
        let begin = running.network.elapsed();
        let mut healed_at = None;
        loop {
            running.step_until(running.network.elapsed() + LOOK_EVERY)?;
            let (now, look) = (running.network.elapsed(), running.look(begin));
            if !scenario.healed(&look) {
                healed_at = None;
                if now - begin > self.healing_max {
                    return Err(format!("it has not healed: {look:?}"));
                }
                continue;
            }
            let healed_at = *healed_at.get_or_insert(now);
            if now - healed_at >= SETTLED_FOR {
                return Ok(healed_at - begin);
            }
        }
    }

    /// Runs on, and holds the mesh to what it is.
    fn calm_phase<S: Scenario>(
        &self,
        scenario: &S,
        running: &mut Running<'_, S>,
        since: Duration,
    ) -> Result<(), String> {
        let begin = running.network.elapsed();
        while running.network.elapsed() - begin < self.calm {
            running.step_until(running.network.elapsed() + LOOK_EVERY)?;
            let look = running.look(since);
            if !scenario.healed(&look) {
                return Err(format!("it has not stayed healed: {look:?}"));
            }
        }
        Ok(())
    }
}

/// Guards a future of a node, which fails the run if it spins.
fn guarded<F, S>(future: F, log: Log<S>, node: usize) -> SpinGuard<F, impl Fn() + use<F, S>> {
    SpinGuard::new(future, move || log.spins(node, "a task was polled again and again"))
}

/// A world that runs.
struct Running<'a, S: Scenario> {
    network: SimulatedNetwork<'a>,
    hosts: Vec<Arc<Host<S::Seen>>>,
    log: Log<S::Seen>,
}

impl<S: Scenario> Running<'_, S> {
    fn new(
        world: &World,
        scenario: &S,
        entropy: &mut SeededRng,
        (log, gauges): (&Log<S::Seen>, &Gauges),
    ) -> Result<Self, macula_core::identity::IssueError> {
        let identities = RealmIdentities::simulated(world.nodes, world.roles)?;
        let (ids, certificates) = (identities.ids(), identities.issue()?);
        let (seed, Faults { latency_max, loss, .. }) = (entropy.next_u64(), world.faults);
        let mut network = SimulatedNetwork::new(seed, latency_max, loss, log.clock());
        let mut hosts = Vec::new();
        for (index, certificate) in certificates.into_iter().enumerate() {
            let mut config = world.config.clone();
            (world.of_each)(index, &mut config);
            let node = SimulatedNode {
                index,
                ids: Arc::clone(&ids),
                certificate,
                seed: entropy.next_u64(),
                config,
                contacts: if world.joins { InitialContacts::First } else { InitialContacts::All },
                is_restored: world.restored == Some(index),
                clock: VirtualClock::new(log.clock()),
                incarnations: match world.faults.clock_every {
                    None => IncarnationSource::Counted,
                    Some(_) if world.loses_counters => IncarnationSource::WallClock,
                    Some(_) => IncarnationSource::Stored(Counters::in_memory()),
                },
                started: AtomicU64::new(0),
            };
            let host = Arc::new(Host {
                node,
                log: log.clone(),
                gauges: gauges.clone(),
                cuts: AtomicU64::new(0),
                running: Mutex::new(None),
            });
            hosts.push(Arc::clone(&host));
            let scenario = scenario.clone();
            network.add_node(index, move || {
                let (host, scenario) = (Arc::clone(&host), scenario.clone());
                async move {
                    let life = host.begin().await?;
                    guarded(scenario.live(life), host.log.clone(), host.node.index).await;
                    // The node goes on after all that its scenario does.
                    std::future::pending().await
                }
            });
        }
        Ok(Self { network, hosts, log: log.clone() })
    }

    fn step(&mut self) -> Result<(), String> {
        self.network.step().map_err(|error| format!("a node has failed: {error}"))?;
        if let Some(spins) = self.log.spinning() {
            return Err(spins);
        }
        self.network.datagrams(|endpoints, len| self.log.stir((endpoints, len)));
        Ok(())
    }

    fn step_until(&mut self, end: Duration) -> Result<(), String> {
        while self.network.elapsed() < end {
            self.step()?;
        }
        Ok(())
    }

    fn change(&mut self, change: Change, weather: &mut Weather) {
        match change {
            Change::Part(a, b) => {
                self.network.cut(a, b);
                self.tell(a, What::Parted(b));
            }
            Change::Hold(a, b) => {
                self.network.hold(a, b);
                self.tell(a, What::Held(b));
            }
            Change::Mend(a, b) => {
                self.network.release(a, b);
                self.tell(a, What::Mended(b));
            }
            Change::Crash(node) => {
                self.tell(node, What::Crashed);
                if let Some(host) = self.hosts.get(node) {
                    *host.running.lock() = None;
                }
                self.network.crash(node);
            }
            Change::SetClock(node, ahead_ms) => {
                self.tell(node, What::ClockSet(ahead_ms));
                if let Some(host) = self.hosts.get(node) {
                    host.node.clock.set(ahead_ms);
                }
            }
            Change::Start(node) => self.network.start(node),
            Change::Kill(node, part) => {
                if self.hosts.get(node).is_some_and(|host| host.kill(part)) {
                    self.tell(node, What::Killed(part));
                } else {
                    weather.kill_again(self.network.elapsed(), node, part);
                }
            }
        }
    }

    fn heal(&mut self, weather: &mut Weather, apart: &[(usize, usize)]) {
        self.network.calm(Faults::NONE.latency_max);
        self.tell_all(&What::Calm);
        for change in weather.clear() {
            if !matches!(change, Change::Mend(a, b) if apart.contains(&(a, b))) {
                self.change(change, weather);
            }
        }
        // A link may also be broken by loss.
        for a in 0..self.hosts.len() {
            for b in 0..a {
                if !apart.contains(&(b, a)) {
                    self.network.release(a, b);
                }
            }
        }
    }

    fn look(&self, since: Duration) -> Look<'_, S::Seen> {
        let nodes = self.hosts.iter().map(|host| host.running.lock().clone()).collect();
        Look { nodes, log: &self.log, since }
    }

    fn tell(&self, node: usize, what: What<S::Seen>) {
        let life = self.hosts.get(node).map_or(0, |host| host.node.incarnation());
        self.log.push(node, life, what);
    }

    fn tell_all(&self, what: &What<S::Seen>) {
        for node in 0..self.hosts.len() {
            self.tell(node, what.clone());
        }
    }
}

/// The nodes as they are at one moment after the faults.
pub struct Look<'a, S> {
    nodes: Vec<Option<Arc<Node>>>,
    log: &'a Log<S>,
    since: Duration,
}

impl<S> Debug for Look<'_, S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (index, node) in self.nodes.iter().enumerate() {
            write!(f, "\n  node {index}: ")?;
            match node {
                None => write!(f, "down")?,
                Some(node) => {
                    let (members, table) =
                        (node.mesh().membership(), node.mesh().dht().stats().table);
                    let (entries, doubtful) = (table.entries, table.questionable);
                    write!(f, "{} members, {entries} entries ", members.members().len())?;
                    write!(f, "({doubtful} questionable); ")?;
                    for link in node.mesh().links() {
                        write!(f, "{link:?}{} ", if link.is_draining() { " leaving" } else { "" })?;
                    }
                }
            }
        }
        Ok(())
    }
}

impl<S> Look<'_, S> {
    /// The nodes; none for one whose tree is not up.
    #[must_use]
    pub fn nodes(&self) -> &[Option<Arc<Node>>] {
        &self.nodes
    }

    /// The log.
    #[must_use]
    pub const fn log(&self) -> &Log<S> {
        self.log
    }

    /// Returns the time at which the faults ended.
    #[must_use]
    pub const fn since(&self) -> Duration {
        self.since
    }

    /// Returns true if all nodes are up, and each has exactly one usable connection to each other
    /// one.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        let Some(nodes) = self.nodes.iter().map(Option::as_ref).collect::<Option<Vec<_>>>() else {
            return false;
        };
        let usable = |one: &Node, other: &Node| {
            let links = one.mesh().links();
            let to = links.iter().filter(|link| link.node() == other.id() && !link.is_draining());
            to.count()
        };
        let pairs = nodes.iter().flat_map(|one| nodes.iter().map(move |other| (one, other)));
        pairs.filter(|(one, other)| one.id() != other.id()).all(|(a, b)| usable(a, b) == 1)
    }
}
