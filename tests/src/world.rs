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
//! use macula_tests::world::{Faults, Incarnation, Log, View, Scenario, World};
//!
//! /// Each node connects to all others.
//! #[derive(Clone)]
//! struct Meets;
//!
//! impl Scenario for Meets {
//!     type Observation = (&'static str, usize);
//!
//!     async fn run_node(&self, incarnation: Incarnation<Self::Observation>) {
//!         for (index, id) in incarnation.others() {
//!             let met = incarnation.node.mesh().connect(id).await.is_ok();
//!             incarnation.record((if met { "met" } else { "missed" }, index));
//!         }
//!     }
//!
//!     fn healed(&self, view: &View<'_, Self::Observation>) -> bool {
//!         view.is_whole()
//!     }
//!
//!     fn check(&self, log: &Log<Self::Observation>) -> Result<(), String> {
//!         if log.lines(100).contains("missed") { Err(log.lines(100)) } else { Ok(()) }
//!     }
//! }
//!
//! # fn main() -> Result<(), macula_tests::world::Violation> {
//! let world = World::builder(7).nodes(2).storm(Duration::ZERO).faults(Faults::NONE);
//! let run = world.run(&Meets)?;
//! assert!(run.healed_after < Duration::from_secs(1));
//! # Ok(())
//! # }
//! ```
//!
//! # What a seed replays
//!
//! A seed replays the log and the datagrams, if the scenario uses [`Incarnation::rng`] as its RNG and
//! tokio's time. TLS keys come from the system's RNG, so the contents of datagrams are not
//! replayed, but their lengths and times are. Voters write their files on real threads, so a scenario that uses the
//! key-value store may differ between runs of one seed.

mod faults;
mod gauges;
mod host;
mod log;
mod parallel;

pub use faults::{Faults, Part};
pub use host::Incarnation;
pub use log::{Entry, Log, LogEvent, first_difference};
pub use macula_workload::test::simulation::meet_quickly;
pub use parallel::check_all;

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

use faults::{Change, FaultSchedule};
use gauges::Gauges;
use host::Host;

/// Interval of checks whether the mesh has healed, in virtual time.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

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
    type Observation: Clone + Hash + Debug + Send + 'static;

    /// Runs one incarnation of a node, from the start of its supervision tree. The future is
    /// dropped when the node crashes. Use [`Incarnation::spawn`] for further tasks.
    fn run_node(&self, incarnation: Incarnation<Self::Observation>) -> impl Future<Output = ()>;

    /// Returns true if the mesh has healed. Called after the faults have ended.
    fn healed(&self, view: &View<'_, Self::Observation>) -> bool;

    /// Checks the invariants.
    ///
    /// # Errors
    ///
    /// The description of the first violated invariant.
    fn check(&self, log: &Log<Self::Observation>) -> Result<(), String>;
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
    apart_ends_with_storm: bool,
    crashing: usize,
    vanishes: Option<(usize, Duration)>,
    restored: Option<usize>,
    config: Config,
    configure_node: fn(usize, &mut Config),
    roles: Option<NodeRoles>,
    loses_counters: bool,
}

/// Result of a successful run.
#[derive(Debug)]
pub struct Run<S> {
    /// Log of the run.
    pub log: Log<S>,
    /// Time from the end of the faults until the mesh had healed.
    pub healed_after: Duration,
}

/// Error of a failed run. Its `Debug` is its `Display`.
#[derive(Clone, PartialEq, Eq)]
pub struct Violation {
    /// Violated invariant.
    pub reason: String,
    /// The last lines of the log.
    pub lines: String,
}

impl Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}\nthe last of the log:\n{}", self.reason, self.lines)
    }
}

impl Debug for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        Display::fmt(self, f)
    }
}

impl std::error::Error for Violation {}

impl World {
    /// Returns a world of three nodes, with ten seconds of storm, ten to heal, and one of calm.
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
            apart_ends_with_storm: false,
            crashing: NODES_MAX,
            vanishes: None,
            restored: None,
            config: simulation::short_timeouts(),
            configure_node: |_, _| {},
            roles: None,
            loses_counters: false,
        }
    }

    /// Sets the number of nodes: 1 to 200.
    #[must_use]
    pub fn nodes(self, nodes: usize) -> Self {
        Self { nodes: nodes.clamp(1, NODES_MAX), ..self }
    }

    /// Sets the duration of the faults.
    #[must_use]
    pub fn storm(self, storm: Duration) -> Self {
        Self { storm, ..self }
    }

    /// Sets the maximum time in which the mesh has to heal.
    #[must_use]
    pub fn healing_max(self, healing_max: Duration) -> Self {
        Self { healing_max, ..self }
    }

    /// Sets the time for which the mesh has to stay healed.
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

    /// Gives each node only the address of the first node. By default, each node knows all addresses.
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
    pub fn apart_ends_with_storm(self) -> Self {
        Self { apart_ends_with_storm: true, ..self }
    }

    /// Limits random crashes to the first `crashing` nodes. With 0, no node crashes.
    #[must_use]
    pub fn crashing(self, crashing: usize) -> Self {
        Self { crashing, ..self }
    }

    /// Sets a function that changes the configuration of each node, by its index.
    #[must_use]
    pub fn configure_node(self, configure_node: fn(usize, &mut Config)) -> Self {
        Self { configure_node, ..self }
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

    /// Crashes a node at this time of the storm, without a restart.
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

    /// Changes the configuration of all nodes, except addresses and peers. The default has short
    /// timeouts, so that virtual seconds suffice.
    #[must_use]
    pub fn config(mut self, change: impl FnOnce(&mut Config)) -> Self {
        change(&mut self.config);
        self
    }

    /// Runs a scenario, through all phases.
    ///
    /// # Errors
    ///
    /// [`Violation`] if the mesh does not heal in time or does not stay healed, a node does not start,
    /// or an invariant is violated.
    pub fn run<S: Scenario>(self, scenario: &S) -> Result<Run<S::Observation>, Violation> {
        let log = Log::default();
        let violation = |reason: String| Violation { reason, lines: log.lines(LINES_MAX) };
        let healed_after = self.phases(scenario, &log).map_err(violation)?;
        scenario.check(&log).map_err(violation)?;
        Ok(Run { log, healed_after })
    }

    fn phases<S: Scenario>(
        &self,
        scenario: &S,
        log: &Log<S::Observation>,
    ) -> Result<Duration, String> {
        let mut rng = SeededRng::from_seed(self.seed);
        let gauges = Gauges::default();
        let _recorded = metrics::set_default_local_recorder(&gauges);
        let mut running = Running::new(self, scenario, &mut rng, log, &gauges)
            .map_err(|error| format!("the world cannot be made: {error}"))?;
        let mut schedule = FaultSchedule::new(rng.split(), self.faults, self.nodes);
        schedule.crash_only(self.crashing);
        for (a, b) in self.apart {
            schedule.partition_permanently(*a, *b);
            running.change(Change::Part(*a, *b), &mut schedule);
        }
        schedule.kill_each(self.kills, self.storm);
        if let Some((node, at)) = self.vanishes {
            schedule.crash_at(node, at);
        }
        while running.network.elapsed() < self.storm || schedule.has_kills() {
            if running.network.elapsed() > self.storm + STORM_LATE_MAX {
                return Err("an actor is never there to be killed".to_owned());
            }
            while let Some(change) = schedule.next(running.network.elapsed()) {
                running.change(change, &mut schedule);
            }
            running.step()?;
        }
        running.heal(&mut schedule, if self.apart_ends_with_storm { &[] } else { self.apart });
        let since = running.network.elapsed();
        let healed_after = self.healing(scenario, &mut running)?;
        running.record_all(&LogEvent::Healed);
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
            running.step_until(running.network.elapsed() + POLL_INTERVAL)?;
            let (now, view) = (running.network.elapsed(), running.view(begin));
            if !scenario.healed(&view) {
                healed_at = None;
                if now - begin > self.healing_max {
                    return Err(format!("it has not healed: {view:?}"));
                }
                continue;
            }
            let healed_at = *healed_at.get_or_insert(now);
            if now - healed_at >= SETTLED_FOR {
                return Ok(healed_at - begin);
            }
        }
    }

    /// Runs on, and checks that the mesh stays healed.
    fn calm_phase<S: Scenario>(
        &self,
        scenario: &S,
        running: &mut Running<'_, S>,
        since: Duration,
    ) -> Result<(), String> {
        let begin = running.network.elapsed();
        while running.network.elapsed() - begin < self.calm {
            running.step_until(running.network.elapsed() + POLL_INTERVAL)?;
            let view = running.view(since);
            if !scenario.healed(&view) {
                return Err(format!("it has not stayed healed: {view:?}"));
            }
        }
        Ok(())
    }
}

/// Guards a future of a node, which fails the run if it spins.
fn guarded<F, S>(future: F, log: Log<S>, node: usize) -> SpinGuard<F, impl Fn() + use<F, S>> {
    SpinGuard::new(future, move || log.spins(node, "a task was polled again and again"))
}

/// Running world.
struct Running<'a, S: Scenario> {
    network: SimulatedNetwork<'a>,
    hosts: Vec<Arc<Host<S::Observation>>>,
    log: Log<S::Observation>,
}

impl<S: Scenario> Running<'_, S> {
    fn new(
        world: &World,
        scenario: &S,
        rng: &mut SeededRng,
        log: &Log<S::Observation>,
        gauges: &Gauges,
    ) -> Result<Self, macula_core::identity::IssueError> {
        let identities = RealmIdentities::simulated(world.nodes, world.roles)?;
        let (ids, certificates) = (identities.ids(), identities.issue()?);
        let (seed, Faults { latency_max, loss, .. }) = (rng.next_u64(), world.faults);
        let mut network = SimulatedNetwork::new(seed, latency_max, loss, log.clock());
        let mut hosts = Vec::new();
        for (index, certificate) in certificates.into_iter().enumerate() {
            let mut config = world.config.clone();
            (world.configure_node)(index, &mut config);
            let node = SimulatedNode {
                index,
                ids: Arc::clone(&ids),
                certificate,
                seed: rng.next_u64(),
                config,
                contacts: if world.joins { InitialContacts::First } else { InitialContacts::All },
                is_restored: world.restored == Some(index),
                clock: VirtualClock::new(log.clock()),
                incarnations: match world.faults.clock_interval {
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
                    let incarnation = host.begin().await?;
                    guarded(scenario.run_node(incarnation), host.log.clone(), host.node.index)
                        .await;
                    // The node keeps running after its scenario has ended.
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
        self.network.datagrams(|endpoints, len| self.log.hash_details((endpoints, len)));
        Ok(())
    }

    fn step_until(&mut self, end: Duration) -> Result<(), String> {
        while self.network.elapsed() < end {
            self.step()?;
        }
        Ok(())
    }

    fn change(&mut self, change: Change, schedule: &mut FaultSchedule) {
        match change {
            Change::Part(a, b) => {
                self.network.cut(a, b);
                self.record(a, LogEvent::Partitioned(b));
            }
            Change::Hold(a, b) => {
                self.network.hold(a, b);
                self.record(a, LogEvent::Held(b));
            }
            Change::Repair(a, b) => {
                self.network.release(a, b);
                self.record(a, LogEvent::Repaired(b));
            }
            Change::Crash(node) => {
                self.record(node, LogEvent::Crashed);
                if let Some(host) = self.hosts.get(node) {
                    *host.running.lock() = None;
                }
                self.network.crash(node);
            }
            Change::SetClock(node, ahead_ms) => {
                self.record(node, LogEvent::ClockSet(ahead_ms));
                if let Some(host) = self.hosts.get(node) {
                    host.node.clock.set(ahead_ms);
                }
            }
            Change::Start(node) => self.network.start(node),
            Change::Kill(node, part) => {
                if self.hosts.get(node).is_some_and(|host| host.kill(part)) {
                    self.record(node, LogEvent::Killed(part));
                } else {
                    schedule.retry_kill(self.network.elapsed(), node, part);
                }
            }
        }
    }

    fn heal(&mut self, schedule: &mut FaultSchedule, apart: &[(usize, usize)]) {
        self.network.calm(Faults::NONE.latency_max);
        self.record_all(&LogEvent::Calm);
        for change in schedule.clear() {
            if !matches!(change, Change::Repair(a, b) if apart.contains(&(a, b))) {
                self.change(change, schedule);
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

    fn view(&self, since: Duration) -> View<'_, S::Observation> {
        let nodes = self.hosts.iter().map(|host| host.running.lock().clone()).collect();
        View { nodes, log: &self.log, since }
    }

    fn record(&self, node: usize, event: LogEvent<S::Observation>) {
        let incarnation = self.hosts.get(node).map_or(0, |host| host.node.incarnation());
        self.log.push(node, incarnation, event);
    }

    fn record_all(&self, event: &LogEvent<S::Observation>) {
        for node in 0..self.hosts.len() {
            self.record(node, event.clone());
        }
    }
}

/// State of the nodes at one moment after the faults.
pub struct View<'a, S> {
    nodes: Vec<Option<Arc<Node>>>,
    log: &'a Log<S>,
    since: Duration,
}

impl<S> Debug for View<'_, S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (index, node) in self.nodes.iter().enumerate() {
            write!(f, "\n  node {index}: ")?;
            match node {
                None => write!(f, "down")?,
                Some(node) => {
                    let (members, table) =
                        (node.mesh().membership(), node.mesh().dht().stats().table);
                    let (entries, questionable) = (table.entries, table.questionable);
                    write!(f, "{} members, {entries} entries ", members.members().len())?;
                    write!(f, "({questionable} questionable); ")?;
                    for link in node.mesh().links() {
                        write!(f, "{link:?}{} ", if link.is_draining() { " leaving" } else { "" })?;
                    }
                }
            }
        }
        Ok(())
    }
}

impl<S> View<'_, S> {
    /// Returns the nodes, with `None` for a node whose tree is not up.
    #[must_use]
    pub fn nodes(&self) -> &[Option<Arc<Node>>] {
        &self.nodes
    }

    /// Returns the log.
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
