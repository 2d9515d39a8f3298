//! Several policies in one world: dials that cross, losses that one side sees first, crashes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;
use macula_infra_transport::overlay::{Overlay, is_overlay};

use super::super::{AcquireId, AttemptId, ConnId, Input, Output, Policy};
use super::{PoolDefect, address, begin, failed, ms, nodes};
use crate::pool::{AddressBook, Config};

/// Time for the simulation to settle before it is checked.
const SETTLING: Duration = Duration::from_secs(60);

/// A wire between two nodes: who dialled, and by which number each end knows it.
#[derive(Debug, Clone)]
struct Wire {
    ends: [usize; 2],
    relayed: bool,
    known: [Option<ConnId>; 2],
    /// True for each end that has begun to drain.
    leaving: [bool; 2],
}

#[derive(Debug, Clone)]
enum Event {
    Tell(usize, u64, Input),
    Dialled { from: usize, incarnation: u64, attempt: AttemptId, to: usize, relayed: bool },
    Wake(usize),
    Want(usize, usize),
    Lose(usize),
    Crash(usize),
}

struct World {
    now: Instant,
    dice: SeededRng,
    ids: Vec<NodeId>,
    policies: Vec<Policy>,
    incarnations: Vec<u64>,
    wires: Vec<Wire>,
    queue: BTreeMap<(Instant, u64), Event>,
    numbers: u64,
    granted: u32,
    /// Number of wires that were closed at once, with operations in flight.
    cut_off: u32,
    faulty: bool,
    /// True while there is no direct path.
    apart: bool,
    bug: Option<PoolDefect>,
}

impl World {
    fn new(seed: u64, count: u8, bug: Option<PoolDefect>) -> Self {
        let ids = nodes(count);
        let mut world = Self {
            now: begin(),
            dice: SeededRng::from_seed(seed),
            policies: Vec::new(),
            incarnations: vec![1; ids.len()],
            wires: Vec::new(),
            queue: BTreeMap::new(),
            numbers: 0,
            granted: 0,
            cut_off: 0,
            faulty: false,
            apart: false,
            bug,
            ids,
        };
        world.policies = (0..world.ids.len()).map(|node| world.policy(node)).collect();
        world
    }

    fn policy(&mut self, node: usize) -> Policy {
        let config = Config { idle_ttl: Duration::from_secs(3_600), ..Config::default() };
        let mut policy =
            Policy::new(self.ids[node], config, AddressBook::default(), self.dice.split());
        for (port, peer) in (1..).zip(&self.ids) {
            policy.book.add(*peer, [address(port), Overlay::address_of(*peer)]);
        }
        policy.config.bug = self.bug;
        policy
    }

    fn next(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    fn later(&mut self, wait: Duration, event: Event) {
        let key = (self.now + wait, self.next());
        self.queue.insert(key, event);
    }

    fn latency(&mut self) -> Duration {
        Duration::from_micros(100 + self.dice.gen_range(20_000))
    }

    fn tell(&mut self, node: usize, wait: Duration, input: Input) {
        let incarnation = self.incarnations[node];
        self.later(wait, Event::Tell(node, incarnation, input));
    }

    fn run_until(&mut self, end: Instant) {
        while let Some((&(at, number), _)) = self.queue.first_key_value() {
            if at > end {
                break;
            }
            let Some(event) = self.queue.remove(&(at, number)) else { break };
            self.now = at;
            self.happen(event);
        }
        self.now = end;
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Tell(node, incarnation, input) if self.incarnations[node] == incarnation => {
                self.policies[node].handle(self.now, input);
                self.obey(node);
            }
            Event::Tell(..) => {}
            Event::Dialled { from, incarnation, attempt, to, relayed } => {
                self.dialled((from, incarnation), attempt, to, relayed);
            }
            Event::Wake(node) => {
                self.policies[node].handle_timeout(self.now);
                self.obey(node);
            }
            Event::Want(from, to) => {
                let (request, peer) = (AcquireId(self.next()), self.ids[to]);
                let input = Input::Acquire { request, peer };
                self.policies[from].handle(self.now, input);
                self.obey(from);
            }
            Event::Lose(wire) => {
                for end in 0..2 {
                    let wait = ms(self.dice.gen_range(3_000));
                    self.cut(wire, end, wait, false);
                }
            }
            Event::Crash(node) => self.crash(node),
        }
    }

    /// Notifies one end of a wire that it is closed.
    fn cut(&mut self, wire: usize, end: usize, wait: Duration, clean: bool) {
        let node = self.wires[wire].ends[end];
        if let Some(conn) = self.wires[wire].known[end].take() {
            self.tell(node, wait, Input::Closed { conn, clean });
        }
    }

    fn crash(&mut self, node: usize) {
        self.incarnations[node] += 1;
        self.policies[node] = self.policy(node);
        for wire in 0..self.wires.len() {
            for end in 0..2 {
                if self.wires[wire].ends[end] == node {
                    self.wires[wire].known[end] = None;
                    let wait = ms(self.dice.gen_range(10_000));
                    self.cut(wire, 1 - end, wait, false);
                }
            }
        }
    }

    fn dialled(
        &mut self,
        (from, incarnation): (usize, u64),
        attempt: AttemptId,
        to: usize,
        relayed: bool,
    ) {
        if self.incarnations[from] != incarnation {
            return;
        }
        if (self.apart && !relayed) || (self.faulty && self.dice.gen_bool(0.2)) {
            return self.tell(from, Duration::ZERO, failed(attempt.0));
        }
        let (conn, theirs) = (ConnId(self.next()), ConnId(self.next()));
        let known = [Some(conn), Some(theirs)];
        self.wires.push(Wire { ends: [from, to], relayed, known, leaving: [false; 2] });
        let (peer, incarnation) = (self.ids[from], self.incarnations[from]);
        let accepted = Input::Accepted { peer, conn: theirs, incarnation, relayed };
        self.tell(to, Duration::ZERO, accepted);
        let (peer, incarnation) = (self.ids[to], self.incarnations[to]);
        let back = self.latency();
        self.tell(
            from,
            back,
            Input::Dialed { attempt, conn, peer, incarnation, relayed, tunnel: None },
        );
    }

    fn find(&self, node: usize, conn: ConnId) -> Option<(usize, usize)> {
        let mut ends = self.wires.iter().enumerate().flat_map(|(wire, held)| {
            (0..2).filter(move |end| held.ends[*end] == node).map(move |end| (wire, end))
        });
        ends.find(|(wire, end)| self.wires[*wire].known[*end] == Some(conn))
    }

    /// An end takes no new work. Nothing is in flight here, so the wire is soon over.
    fn leave(&mut self, node: usize, conn: ConnId) {
        let Some((wire, end)) = self.find(node, conn) else { return };
        if std::mem::replace(&mut self.wires[wire].leaving[end], true) {
            return;
        }
        let (there, other) = (self.latency(), self.wires[wire].ends[1 - end]);
        if let Some(conn) = self.wires[wire].known[1 - end] {
            self.tell(other, there, Input::Draining { conn });
        }
        let back = there + self.latency();
        self.cut(wire, 1 - end, back, true);
        self.cut(wire, end, back, true);
    }

    fn obey(&mut self, node: usize) {
        while let Some(output) = self.policies[node].poll_output() {
            match output {
                Output::Dial { attempt, address, target } => {
                    let incarnation = self.incarnations[node];
                    let to = self.ids.iter().position(|id| Some(*id) == target.peer()).unwrap();
                    let relayed = is_overlay(address);
                    let there = self.latency() * if relayed { 2 } else { 1 };
                    let dialled = Event::Dialled { from: node, incarnation, attempt, to, relayed };
                    self.later(there, dialled);
                }
                Output::Grant { .. } => self.granted += 1,
                Output::Retire { conn, .. } => {
                    self.policies[node].handle(self.now, Input::Retired { conn });
                    self.leave(node, conn);
                }
                Output::Drain { conn, .. } => self.leave(node, conn),
                Output::Close { conn, .. } => {
                    self.cut_off += 1;
                    if let Some((wire, end)) = self.find(node, conn) {
                        self.cut(wire, end, Duration::ZERO, true);
                        let there = self.latency();
                        self.cut(wire, 1 - end, there, true);
                    }
                }
                Output::Abort { .. }
                | Output::Deny { .. }
                | Output::Use { .. }
                | Output::Unuse { .. } => {}
            }
        }
        if let Some((at, _)) = self.policies[node].poll_timeout() {
            let wait = at.saturating_duration_since(self.now).max(Duration::from_nanos(1));
            self.later(wait, Event::Wake(node));
        }
    }

    /// The connections of a pair that both ends know and use.
    fn shared(&self, a: usize, b: usize) -> usize {
        let of = |wire: &&Wire| wire.ends == [a, b] || wire.ends == [b, a];
        self.wires.iter().filter(of).filter(|wire| wire.known.iter().all(Option::is_some)).count()
    }

    /// Checks that a pair of nodes has exactly one connection, and that both use it.
    fn agreed(&self, a: usize, b: usize) -> Result<(), String> {
        let shared = self.shared(a, b);
        if shared != 1 {
            return Err(format!("{shared} connections between {a} and {b}"));
        }
        let uses = |from: usize, to: usize| {
            let used = self.policies[from].peers.get(&self.ids[to])?.used?;
            self.find(from, used).map(|(wire, _)| wire)
        };
        match (uses(a, b), uses(b, a)) {
            (Some(one), Some(other)) if one == other => {
                if self.wires[one].relayed == self.apart {
                    return Ok(());
                }
                Err(format!("{a} and {b} use wire {one}, relayed or not"))
            }
            (one, other) => Err(format!("{a} uses {one:?} and {b} uses {other:?}")),
        }
    }
}

/// Direct connections end while there is no direct path.
impl World {
    fn lose_direct(&mut self) {
        for wire in 0..self.wires.len() {
            if self.apart && !self.wires[wire].relayed {
                self.later(Duration::ZERO, Event::Lose(wire));
            }
        }
        let lost = self.now + SETTLING;
        self.run_until(lost);
    }
}

/// Two nodes that are connected over others begin to reach each other directly.
fn meeting(seed: u64, bug: Option<PoolDefect>) -> Result<(), String> {
    let mut world = World::new(seed, 2, bug);
    world.apart = true;
    for node in 0..2 {
        let wait = Duration::from_micros(world.dice.gen_range(60_000));
        world.later(wait, Event::Want(node, 1 - node));
    }
    let apart = world.now + ms(world.dice.gen_range(20_000) + 1_000);
    world.run_until(apart);
    world.agreed(0, 1).map_err(|reason| format!("apart: {reason}"))?;
    world.apart = false;
    let end = world.now + SETTLING;
    world.run_until(end);
    if world.cut_off > 0 {
        return Err("a connection was closed outright, and the other side may have used it".into());
    }
    world.agreed(0, 1)
}

/// Two nodes dial each other within a few moments.
fn crossing(seed: u64, bug: Option<PoolDefect>) -> Result<(), String> {
    let mut world = World::new(seed, 2, bug);
    for node in 0..2 {
        let wait = Duration::from_micros(world.dice.gen_range(60_000));
        world.later(wait, Event::Want(node, 1 - node));
    }
    let end = world.now + SETTLING;
    world.run_until(end);
    if world.granted != 2 {
        return Err(format!("{} of 2 wishes were granted", world.granted));
    }
    if world.cut_off > 0 {
        return Err("a connection was closed outright, and the other side may have used it".into());
    }
    world.agreed(0, 1)
}

/// Runs nodes that connect to one another while wires are lost, dials fail and nodes crash. After
/// the faults every node requests every other one, and each pair must have one connection.
fn storm(seed: u64, bug: Option<PoolDefect>) -> Result<(), String> {
    let count = 2 + u8::try_from(seed % 4).unwrap_or(0);
    let mut world = World::new(seed, count, bug);
    let nodes = u64::from(count);
    world.faulty = true;
    for step in 0..60 {
        // Direct paths appear and vanish, and the last state is random.
        if step % 10 == 0 {
            world.apart = world.dice.gen_bool(0.5);
        }
        let (from, to) = (world.dice.gen_range(nodes), world.dice.gen_range(nodes));
        let at = ms(world.dice.gen_range(20_000));
        let [from, to] = [from, to].map(|node| usize::try_from(node).unwrap());
        match world.dice.gen_range(10) {
            0 => world.later(at, Event::Crash(from)),
            1 | 2 if !world.wires.is_empty() => {
                let wire = world.dice.gen_range(u64::try_from(world.wires.len()).unwrap());
                world.later(Duration::ZERO, Event::Lose(usize::try_from(wire).unwrap()));
            }
            _ if from != to => world.later(at, Event::Want(from, to)),
            _ => {}
        }
        let pause = world.now + ms(300);
        world.run_until(pause);
    }
    let settled = world.now + SETTLING;
    world.run_until(settled);
    world.faulty = false;
    world.lose_direct();
    let granted = world.granted;
    let everybody = usize::from(count);
    for from in 0..everybody {
        for to in (0..everybody).filter(|to| *to != from) {
            let wait = ms(world.dice.gen_range(50));
            world.later(wait, Event::Want(from, to));
        }
    }
    let end = world.now + SETTLING;
    world.run_until(end);
    let wanted = u32::from(count) * (u32::from(count) - 1);
    if world.granted - granted != wanted {
        return Err(format!("{} of {wanted} wishes were granted", world.granted - granted));
    }
    for a in 0..everybody {
        for b in a + 1..everybody {
            world.agreed(a, b)?;
        }
    }
    Ok(())
}

fn holds(seeds: u64, run: impl Fn(u64, Option<PoolDefect>) -> Result<(), String>) {
    for seed in macula_core::sim::seeds(seeds) {
        if let Err(reason) = run(seed, None) {
            panic!("seed {seed} fails: {reason}");
        }
    }
}

/// The first seed that finds a bug.
fn found(
    bug: PoolDefect,
    run: impl Fn(u64, Option<PoolDefect>) -> Result<(), String>,
) -> Option<(u64, String)> {
    (0..1_000).find_map(|seed| Some((seed, run(seed, Some(bug)).err()?)))
}

#[test]
fn crossing_dials_leave_one_connection() {
    holds(1_000, crossing);
}

#[test]
fn nodes_upgrade_to_direct_connection_when_reachable() {
    holds(1_000, meeting);
}

#[test]
fn each_pair_has_one_connection_after_network_faults() {
    holds(200, storm);
}

#[test]
fn simulation_detects_crossing_connections_closed_by_neither_side() {
    let (seed, reason) = found(PoolDefect::KeepsBothConnections, crossing).unwrap();
    assert!(reason.contains("2 connections"), "seed {seed}: {reason}");
}
