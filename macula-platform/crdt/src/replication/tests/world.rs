//! Simulated nodes that hold one bucket, some with a disk, on a faulty network; and a record of the
//! requests.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::machine::Machine;
use macula_core::random::SeededRng;
use macula_core::sim::{Address, Faults, MachineAdapter, NodeStart, NodeTime, OutputEffect, Sim};

use super::disk::Disk;
use crate::codec::StateDigest;
use crate::config::Config;
use crate::context::DotSet;
use crate::replication::gc::epoch::GcGeneration;
use crate::replication::message::KeyStates;
use crate::replication::{
    BucketWriteBatch, ConsistencyLevel, Event, Input, KeyMutation, Output, Replica, ReplicaParts,
    ReplicationDefect, Skew,
};
use crate::types::{LwwElementSet, LwwRegister, OrSet, PnCounter};

/// The longest frame in these worlds.
pub(crate) const FRAME: usize = 2048;

/// For how long a write waits for its level.
const WITHIN: Duration = Duration::from_secs(4);

/// A replica with its disk.
#[derive(Debug)]
pub(crate) struct Host {
    pub(crate) replica: Replica,
    disk: Option<Disk>,
    busy: Option<(Instant, BucketWriteBatch)>,
    dice: SeededRng,
    out: VecDeque<Output>,
    calendar: Duration,
    life: u64,
    /// Offset of the wall clock in milliseconds.
    shift_ms: i64,
    /// Earlier copy of the disk, and whether the next start uses it instead of the disk.
    backup: Option<Disk>,
    restores: bool,
    /// Reported clock skews.
    pub(crate) skews: Vec<Skew>,
}

#[derive(Debug)]
pub(crate) enum Act {
    Event(Event),
    Shift(i64),
    /// The disk is copied.
    BackUp,
    /// The next start finds the copy.
    Restore,
}

#[derive(Debug)]
pub(crate) struct In {
    pub(crate) since_epoch: Duration,
    pub(crate) act: Act,
}

impl Host {
    fn pump(&mut self, now: Instant) {
        while let Some(output) = self.replica.poll_output() {
            match output {
                Output::Persist(batch) => {
                    assert!(self.busy.is_none(), "two batches at a time");
                    let wait = Duration::from_micros(self.dice.gen_range(20_000));
                    self.busy = Some((now + wait, batch));
                }
                Output::Skewed(skew) => self.skews.push(skew),
                other => self.out.push_back(other),
            }
        }
    }

    fn wall(&self) -> Duration {
        let shift = Duration::from_millis(self.shift_ms.unsigned_abs());
        if self.shift_ms < 0 { self.calendar - shift } else { self.calendar + shift }
    }
}

impl Machine for Host {
    type Input = In;
    type Output = Output;

    fn handle(&mut self, now: Instant, In { since_epoch, act }: In) {
        self.calendar = since_epoch;
        match act {
            Act::Event(event) => self.replica.handle(now, Input { wall: self.wall(), event }),
            Act::Shift(ms) => self.shift_ms = ms,
            Act::BackUp => self.backup.clone_from(&self.disk),
            Act::Restore => self.restores = true,
        }
        self.pump(now);
    }

    fn handle_timeout(&mut self, now: Instant) {
        if self.busy.as_ref().is_some_and(|(at, _)| *at <= now) {
            let (_, batch) = self.busy.take().unwrap();
            let event = Event::Written(batch.ticket);
            self.disk.as_mut().unwrap().write(batch);
            self.replica.handle(now, Input { wall: self.wall(), event });
        }
        self.replica.handle_timeout(now);
        self.pump(now);
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let disk = self.busy.as_ref().map(|(at, _)| (*at, "the disk is done"));
        disk.into_iter().chain(self.replica.poll_timeout()).min_by_key(|(at, _)| *at)
    }
}

/// Result of a write or read.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Ended {
    pub(crate) ticket: u64,
    pub(crate) why: Option<String>,
    pub(crate) reached: usize,
}

#[derive(Debug)]
pub(crate) struct Mesh;

pub(crate) fn number(address: Address) -> u64 {
    u64::from(address.0) + 1
}

fn address(node: u64) -> Address {
    Address(u32::try_from(node - 1).unwrap())
}

impl MachineAdapter for Mesh {
    type Machine = Host;
    type Message = Bytes;
    type Seen = Ended;

    fn received(from: Address, frame: Bytes, moment: NodeTime) -> In {
        let act = Act::Event(Event::Frame { from: number(from), frame });
        In { since_epoch: moment.since_epoch, act }
    }

    fn bytes(message: &Bytes) -> usize {
        message.len()
    }

    fn effect(output: Output) -> OutputEffect<Bytes, Ended> {
        match output {
            Output::Send { to, frame } => {
                assert!(frame.len() <= FRAME, "a frame of {} bytes", frame.len());
                OutputEffect::Send(address(to), frame)
            }
            Output::Done { ticket, result } => OutputEffect::Seen(match result {
                Ok(done) => Ended { ticket, why: None, reached: done.reached },
                Err(why) => Ended { ticket, why: Some(why.to_string()), reached: 0 },
            }),
            Output::Persist(_) | Output::Changed { .. } | Output::Skewed(_) => {
                OutputEffect::Nothing
            }
        }
    }
}

pub(crate) fn config() -> Config {
    Config {
        frame_len_max: FRAME,
        message_len_max: 1 << 20,
        buffer_len_max: 16 << 10,
        greet_ms: 200,
        greet_ms_max: 2_000,
        sync_ms: 2_000,
        step_ms: 200,
        collect_ms: 400,
        retire_ms: 0,
        ..Config::default()
    }
}

/// Requested operation on one element of a set.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Asked {
    pub(crate) ticket: u64,
    pub(crate) adds: bool,
}

/// Simulation, with a record of all requests.
pub(crate) struct World {
    pub(crate) sim: Sim<Mesh>,
    pub(crate) dice: SeededRng,
    tickets: u64,
    pub(crate) ended: BTreeMap<u64, Ended>,
    /// Elements of the set that only grows, by the tickets of their additions.
    pub(crate) kept: BTreeSet<u64>,
    /// Counter changes by ticket.
    pub(crate) counted: BTreeMap<u64, i128>,
    /// Requested operations on the elements of the last-writer-wins set, in chronological order.
    pub(crate) latest: BTreeMap<u8, Vec<Asked>>,
    /// Removals of elements that are added once only.
    pub(crate) removed: BTreeMap<u64, u64>,
    /// Progress of each node at the last check.
    marks: BTreeMap<Address, Mark>,
}

/// Progress of a replica, within one start and epoch.
struct Mark {
    of: (u64, GcGeneration),
    seen: DotSet,
    live: DotSet,
}

impl Mark {
    fn of(host: &Host) -> Self {
        let (replica, mut live) = (&host.replica, DotSet::default());
        for (_, entry) in replica.bucket().entries(Bound::Unbounded) {
            live.join(&entry.state().dots());
        }
        let seen = replica.bucket().context().clone();
        Self { of: (host.life, replica.group.epoch), seen, live }
    }
}

pub(crate) struct Setup {
    pub(crate) seed: u64,
    pub(crate) nodes: u32,
    pub(crate) config: Config,
    /// Predicate that selects the nodes with a disk.
    pub(crate) disk: fn(u64) -> bool,
    pub(crate) bug: Option<ReplicationDefect>,
}

impl World {
    /// Starts nodes that discover each other at once.
    pub(crate) fn new(setup: Setup) -> Self {
        let Setup { seed, nodes, config, disk, bug } = setup;
        let all: BTreeSet<u64> = (1..=u64::from(nodes)).collect();
        let make = move |birth: NodeStart<Host>| born(birth, (config, disk, bug), &all);
        Self {
            sim: Sim::new(seed, nodes, Faults::NONE, make),
            dice: SeededRng::from_seed(seed ^ 0x5eed),
            tickets: 0,
            ended: BTreeMap::new(),
            kept: BTreeSet::new(),
            counted: BTreeMap::new(),
            latest: BTreeMap::new(),
            removed: BTreeMap::new(),
            marks: BTreeMap::new(),
        }
    }

    /// Checks that no node has gone back since the last call: it still has seen what it had seen,
    /// and no removed data is live again.
    pub(crate) fn look(&mut self) -> Result<(), String> {
        for (at, host) in self.sim.machines() {
            let now = Mark::of(host);
            let before = self.marks.get(&at).filter(|before| before.of == now.of);
            if let Some(before) = before {
                let back = before.seen.minus(&before.live).meet(&now.live);
                if !back.is_empty() || !now.seen.includes(&before.seen) {
                    return Err(format!("{at:?} goes back: {back:?}"));
                }
            }
            self.marks.insert(at, now);
        }
        Ok(())
    }

    pub(crate) fn run(&mut self, time: Duration) {
        let end = self.sim.now() + time;
        self.sim.run_until(end).unwrap();
        for sighting in self.sim.take_seen() {
            self.ended.insert(sighting.what.ticket, sighting.what);
        }
    }

    pub(crate) fn event(&mut self, at: Address, event: Event) -> bool {
        self.act(at, Act::Event(event))
    }

    pub(crate) fn act(&mut self, at: Address, act: Act) -> bool {
        let input = |moment: NodeTime| In { since_epoch: moment.since_epoch, act };
        let is_there = self.sim.input(at, input);
        self.run(Duration::ZERO);
        is_there
    }

    /// Requests a change from a node. Returns the ticket if the node is running.
    pub(crate) fn write(
        &mut self,
        at: Address,
        key: &str,
        level: ConsistencyLevel,
        change: KeyMutation,
    ) -> Option<u64> {
        self.tickets += 1;
        let ticket = self.tickets;
        let event = Event::Write { ticket, key: key.into(), change, level, within: WITHIN };
        self.event(at, event).then_some(ticket)
    }

    pub(crate) fn next_ticket(&mut self) -> u64 {
        self.tickets += 1;
        self.tickets
    }

    pub(crate) fn is_good(&self, ticket: u64) -> bool {
        self.ended.get(&ticket).is_some_and(|ended| ended.why.is_none())
    }

    /// Adds a unique element that is never removed.
    pub(crate) fn keep(&mut self, at: Address, level: ConsistencyLevel) {
        let element = (self.tickets + 1).to_be_bytes();
        let add = KeyMutation::of(move |set: &OrSet, write| set.add(element, write));
        let ticket = self.write(at, "kept", level, add);
        self.kept.extend(ticket);
    }

    pub(crate) fn count(&mut self, at: Address, level: ConsistencyLevel) {
        let (by, up) = (1 + self.dice.gen_range(9), self.dice.gen_bool(0.7));
        let count = KeyMutation::of(move |sum: &PnCounter, write| match up {
            true => sum.increment(by, write),
            false => sum.decrement(by, write),
        });
        if let Some(ticket) = self.write(at, "sum", level, count) {
            self.counted.insert(ticket, if up { by.into() } else { -i128::from(by) });
        }
    }

    /// Adds an element to the set in which the latest counts, or removes it.
    pub(crate) fn mark(&mut self, at: Address, element: u8, adds: bool, level: ConsistencyLevel) {
        let mark = KeyMutation::of(move |set: &LwwElementSet, write| match adds {
            true => set.add([element], write),
            false => set.remove([element], write),
        });
        if let Some(ticket) = self.write(at, "latest", level, mark) {
            self.latest.entry(element).or_default().push(Asked { ticket, adds });
        }
    }

    /// Adds a unique element, and removes a random existing one.
    pub(crate) fn add_and_remove(&mut self, at: Address, level: ConsistencyLevel) {
        let element = (self.tickets + 1).to_be_bytes();
        let add = KeyMutation::of(move |set: &OrSet, write| set.add(element, write));
        self.write(at, "removed", level, add);
        let there = self.sim.machine(at).map(|host| elements(host, "removed")).unwrap_or_default();
        let lot = self.dice.gen_range(u64::try_from(there.len()).unwrap());
        if let Some(element) = there.get(usize::try_from(lot).unwrap()).copied() {
            let bytes = element.to_be_bytes();
            let remove = KeyMutation::of(move |set: &OrSet, _| Ok(set.remove(&bytes)));
            if let Some(ticket) = self.write(at, "removed", level, remove) {
                self.removed.insert(ticket, element);
            }
        }
    }

    pub(crate) fn set(&mut self, at: Address, key: &str, value: u64) -> Option<u64> {
        let set = move |register: &LwwRegister, write: &mut crate::write::MutationContext<'_>| {
            register.set(value.to_be_bytes(), write)
        };
        self.write(at, key, ConsistencyLevel::Local, KeyMutation::of(set))
    }

    /// Makes a random change at a random node.
    pub(crate) fn something(&mut self, level: ConsistencyLevel) {
        let nodes = self.sim.addresses();
        let lot = self.dice.gen_range(u64::try_from(nodes.len()).unwrap());
        let at = nodes[usize::try_from(lot).unwrap()];
        let element = u8::try_from(self.dice.gen_range(4)).unwrap();
        match self.dice.gen_range(12) {
            0..3 => self.keep(at, level),
            3..5 => self.count(at, level),
            5..7 => {
                let adds = self.dice.gen_bool(0.5);
                self.mark(at, element, adds, level);
            }
            7..9 => self.add_and_remove(at, level),
            9 | 10 => drop(self.set(at, &format!("topic/{element}"), 7)),
            _ => {
                let key = format!("topic/{element}");
                self.write(at, &key, level, KeyMutation::removal());
            }
        }
    }

    pub(crate) fn hosts(&self) -> impl Iterator<Item = &Host> {
        self.sim.machines().map(|(_, host)| host)
    }

    /// Returns `true` if all nodes have the same data and the same members.
    pub(crate) fn is_equal(sim: &Sim<Mesh>) -> bool {
        let mut hosts = sim.machines().map(|(_, host)| &host.replica);
        let Some(first) = hosts.next() else { return true };
        let members = first.members();
        hosts.all(|host| {
            host.bucket().context() == first.bucket().context()
                && host.members() == members
                && host.stats().epoch == first.stats().epoch
        }) && members.len() == sim.addresses().len()
            && Self::has_equal_states(sim)
    }

    fn has_equal_states(sim: &Sim<Mesh>) -> bool {
        let mut all = sim.machines().map(|(_, host)| contents(host));
        let first = all.next();
        all.all(|other| Some(other) == first)
    }

    /// Ends all faults, and waits until all have the same.
    pub(crate) fn heal(&mut self, within: Duration) -> Result<Duration, String> {
        self.sim.heal();
        let took = self.sim.run_until_holds(within, Self::is_equal).unwrap();
        self.run(Duration::ZERO);
        let Some(took) = took else {
            let stats: Vec<String> =
                self.hosts().map(|host| format!("{:?}", host.replica.stats())).collect();
            let differences = self.differences();
            return Err(format!("not equal after {within:?}: {stats:#?} {differences}"));
        };
        Ok(took)
    }

    /// Returns a readable description of the differences.
    fn differences(&self) -> String {
        let all: Vec<Vec<(Arc<str>, StateDigest)>> = self.hosts().map(contents).collect();
        let keys: BTreeSet<Arc<str>> =
            all.iter().flatten().map(|(key, _)| Arc::clone(key)).collect();
        let mut text = String::new();
        for key in keys {
            let of = |host: &Host| {
                let states = KeyStates::of(host.replica.bucket(), Arc::clone(&key)).states;
                format!("{states:?}")
            };
            let states: Vec<String> = self.hosts().map(of).collect();
            if states.iter().any(|state| *state != states[0]) {
                text += &format!("\n{key}:\n{}", states.join("\n"));
            }
        }
        text
    }

    /// Checks that no acknowledged data was lost, and that no removed data came back.
    pub(crate) fn judge(&self) -> Result<(), String> {
        let Some(host) = self.hosts().next() else { return Ok(()) };
        let there = elements(host, "kept");
        if let Some(lost) =
            self.kept.iter().find(|ticket| self.is_good(**ticket) && !there.contains(ticket))
        {
            return Err(format!("{lost} was acknowledged and is lost"));
        }
        let left = elements(host, "removed");
        let back = self.removed.iter();
        let mut back =
            back.filter(|(ticket, element)| self.is_good(**ticket) && left.contains(element));
        if let Some((ticket, element)) = back.next() {
            return Err(format!("{element} was removed by {ticket} and is there"));
        }
        let set = host.replica.bucket().read::<LwwElementSet>("latest").unwrap();
        for (element, asked) in &self.latest {
            let last = asked.iter().rposition(|one| self.is_good(one.ticket)).unwrap_or(0);
            let may = &asked[last..];
            let is_there = set.is_some_and(|set| set.contains(&[*element]));
            let surely = self.is_good(may[0].ticket);
            if surely && may.iter().all(|one| one.adds != is_there) {
                return Err(format!("{element} is {is_there} in the set, of {asked:?}"));
            }
        }
        self.judge_sum(host)
    }

    fn judge_sum(&self, host: &Host) -> Result<(), String> {
        let sum = host.replica.bucket().read::<PnCounter>("sum").unwrap();
        let sum = sum.map_or(0, PnCounter::value);
        let good = |up: bool, sure: bool| -> i128 {
            let all = self.counted.iter().filter(|(_, by)| (**by > 0) == up);
            all.filter(|(ticket, _)| !sure || self.is_good(**ticket)).map(|(_, by)| by).sum()
        };
        // Changes that were not acknowledged may count or not.
        let (least, most) =
            (good(true, true) + good(false, false), good(true, false) + good(false, true));
        if (least..=most).contains(&sum) {
            Ok(())
        } else {
            Err(format!("the sum is {sum}, and has to be {least} to {most}"))
        }
    }
}

fn born(
    birth: NodeStart<Host>,
    (config, disk, bug): (Config, fn(u64) -> bool, Option<ReplicationDefect>),
    all: &BTreeSet<u64>,
) -> Host {
    let node = number(birth.address);
    let mut dice = birth.entropy;
    let (backup, restores) =
        birth.remains.as_ref().map_or((None, false), |host| (host.backup.clone(), host.restores));
    let on_disk = disk(node).then(|| {
        let remains = birth.remains.and_then(|host| host.disk);
        let restored = backup.clone().filter(|_| restores);
        restored.or(remains).unwrap_or_default()
    });
    let wall_ms = u64::try_from(birth.moment.since_epoch.as_millis()).unwrap();
    let written_as = match (bug, &on_disk) {
        (Some(ReplicationDefect::ReusedDots), _) => 1,
        // The number of a start is the time, as that of a node is.
        (_, Some(_)) => wall_ms + birth.life,
        (_, None) => birth.life,
    };
    let parts = ReplicaParts {
        config,
        kinds: Arc::default(),
        node,
        life: written_as,
        seed: dice.next_u64(),
        saved: on_disk.as_ref().map(Disk::saved),
    };
    let mut replica = Replica::new(parts).unwrap();
    replica.bug = bug;
    if bug == Some(ReplicationDefect::KeepsIncarnation) {
        on_disk.iter().for_each(|disk| disk.keep_incarnation(&mut replica));
    }
    let (busy, out, shift_ms) = (None, VecDeque::new(), 0);
    let calendar = birth.moment.since_epoch;
    let life = birth.life;
    let disk = on_disk;
    let mut host = Host {
        replica,
        disk,
        busy,
        dice,
        out,
        calendar,
        life,
        shift_ms,
        backup,
        restores: false,
        skews: Vec::new(),
    };
    let act = Act::Event(Event::Near(all.clone()));
    host.handle(birth.moment.now, In { since_epoch: calendar, act });
    host
}

/// All keys with what they have.
pub(crate) fn contents(host: &Host) -> Vec<(Arc<str>, StateDigest)> {
    let entries = host.replica.bucket().entries(Bound::Unbounded);
    entries.map(|(key, entry)| (Arc::clone(key), entry.digest())).collect()
}

/// The elements of a set, which are tickets.
pub(crate) fn elements(host: &Host, key: &str) -> Vec<u64> {
    let set = host.replica.bucket().read::<OrSet>(key).unwrap();
    let elements = set.into_iter().flat_map(|set| set.iter());
    elements.map(|bytes| u64::from_be_bytes(bytes.as_ref().try_into().unwrap())).collect()
}
