//! The simulator: many machines in virtual time on a faulty network, all from one seed.
//!
//! A [`MachineAdapter`] connects a machine to the network. A [`Sim`] has one machine for each address, a
//! queue of future events, and a random number generator. It delivers messages and deadlines in the
//! order of virtual time, and executes the outputs; [`Faults`] configures the failures. Nothing
//! depends on real time, threads or memory addresses, so a seed has one trace, and [`Sim::hash`] is
//! the hash of it.
//!
//! A run has two phases. Under faults only safety is checked. Then [`Sim::heal`] ends all faults,
//! and the machines must reach the expected state within a bound: [`Sim::run_until_holds`].
//!
//! Deterministic simulation of a whole distributed system is as in `FoundationDB` (Zhou et al.,
//! SIGMOD 2021, section 4).

mod faults;
mod network;
mod seeds;
pub mod trace;
mod variants;

pub use faults::Faults;
pub use seeds::seeds;
pub use variants::variant_names;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::hash::Hash;
use std::time::{Duration, Instant};

use crate::clock::{Clock, TokioClock};
use crate::machine::Machine;
use crate::random::SeededRng;

use network::{SimulatedLinks, up_to};
use trace::Trace;

/// Wall-clock time at the start of a run, since the Unix epoch.
const EPOCH: Duration = Duration::from_secs(1_700_000_000);

/// Maximum number of outputs for one input. More count as an endless loop.
const OUTPUTS_MAX: usize = 100_000;

/// Maximum number of events at one moment. More count as an endless loop.
const MOMENT_EVENTS_MAX: u64 = 1_000_000;

/// Interval at which a condition is checked, in virtual time.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Address of a machine. The first one is 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address(pub u32);

/// Current time, as one node sees it.
#[derive(Debug, Clone, Copy)]
pub struct NodeTime {
    /// Monotonic time.
    pub now: Instant,
    /// Wall-clock time of the node since the Unix epoch, including its clock skew.
    pub since_epoch: Duration,
}

/// Effect of an output.
#[derive(Debug)]
pub enum OutputEffect<M, S> {
    /// A message goes to another node.
    Send(Address, M),
    /// An event is recorded for the test.
    Seen(S),
    /// Nothing.
    Nothing,
}

/// Adapter between a machine and the simulated network.
pub trait MachineAdapter {
    /// The machine.
    type Machine: Machine;
    /// Message between machines.
    type Message: Clone + Hash + Debug;
    /// Event that is recorded for the test.
    type Seen: Hash + Debug;

    /// Converts a received message to an input.
    fn received(
        from: Address,
        message: Self::Message,
        moment: NodeTime,
    ) -> <Self::Machine as Machine>::Input;

    /// Returns the size of a message on the wire, if a run counts bytes.
    fn bytes(_message: &Self::Message) -> usize {
        0
    }

    /// Converts an output to its effect.
    fn effect(
        output: <Self::Machine as Machine>::Output,
    ) -> OutputEffect<Self::Message, Self::Seen>;
}

/// Start of a machine. The function that creates the machine decides which state of the previous
/// one was durable.
#[derive(Debug)]
pub struct NodeStart<M> {
    /// Address of the machine.
    pub address: Address,
    /// Incarnation at this address, from 1.
    pub life: u64,
    /// Time of the start.
    pub moment: NodeTime,
    /// Random number generator for the machine.
    pub entropy: SeededRng,
    /// Machine of the previous incarnation, as it was when it crashed.
    pub remains: Option<M>,
}

/// Traffic so far, lost messages included.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Sent {
    /// Number of messages.
    pub messages: u64,
    /// Number of bytes, if [`MachineAdapter::bytes`] returns sizes.
    pub bytes: u64,
}

/// Event that is recorded for a test.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordedEvent<S> {
    /// Time since the start of the run.
    pub at: Duration,
    /// Address of the machine.
    pub address: Address,
    /// Recorded event.
    pub what: S,
}

/// A machine broke its contract. The run has ended there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("at {at:?} the machine at {address:?} {what}")]
pub struct ContractViolation {
    /// Time since the start of the run.
    pub at: Duration,
    /// Address of the machine.
    pub address: Address,
    /// Description of the violation.
    pub what: &'static str,
}

enum Event<M> {
    Deliver { from: Address, to: Address, message: M },
    Wake(Address),
    Start(Address),
    Crash,
    Partition,
    Heal,
}

impl<M> Event<M> {
    /// Returns `true` for injected faults, which end when a run heals.
    const fn is_fault(&self) -> bool {
        matches!(self, Self::Start(_) | Self::Crash | Self::Partition | Self::Heal)
    }
}

/// Position of an event in the queue. Events of one moment keep the order of their scheduling.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ScheduleKey {
    at: Duration,
    sequence: u64,
}

struct MachineSlot<M> {
    machine: Option<M>,
    previous: Option<M>,
    incarnation: u64,
    ahead: Duration,
    /// Key of the machine's deadline in the queue.
    timer: Option<ScheduleKey>,
}

/// Function that creates the machines.
type MachineFactory<M> = Box<dyn FnMut(NodeStart<M>) -> M>;

/// Simulation run.
pub struct Sim<N: MachineAdapter> {
    base: Instant,
    now: Duration,
    sequence: u64,
    events_now: u64,
    queue: BTreeMap<ScheduleKey, Event<N::Message>>,
    slots: Vec<MachineSlot<N::Machine>>,
    network: SimulatedLinks,
    faults: Faults,
    entropy: SeededRng,
    make: MachineFactory<N::Machine>,
    trace: Trace,
    seen: Vec<RecordedEvent<N::Seen>>,
    violation: Option<ContractViolation>,
    sent: Sent,
}

impl<N: MachineAdapter> Debug for Sim<N> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sim")
            .field("now", &self.now)
            .field("machines", &self.slots.len())
            .field("faults", &self.faults)
            .finish_non_exhaustive()
    }
}

impl<N: MachineAdapter> Sim<N> {
    /// Creates a run with `machines` machines. `make` creates each one, now and after each crash.
    pub fn new(
        seed: u64,
        machines: u32,
        faults: Faults,
        make: impl FnMut(NodeStart<N::Machine>) -> N::Machine + 'static,
    ) -> Self {
        let mut entropy = SeededRng::from_seed(seed);
        let network = SimulatedLinks::new(entropy.split());
        let slot = |_| MachineSlot {
            machine: None,
            previous: None,
            incarnation: 0,
            ahead: ZERO,
            timer: None,
        };
        let mut sim = Self {
            // Only differences to it are ever used.
            base: TokioClock.now(),
            now: ZERO,
            sequence: 0,
            events_now: 0,
            queue: BTreeMap::new(),
            slots: (0..machines).map(slot).collect(),
            network,
            faults,
            entropy,
            make: Box::new(make),
            trace: Trace::default(),
            seen: Vec::new(),
            violation: None,
            sent: Sent::default(),
        };

        for address in sim.addresses() {
            sim.start(address);
        }
        sim.schedule_fault(faults.crash_every, Event::Crash);
        sim.schedule_fault(faults.partition_every, Event::Partition);
        sim
    }

    /// Keeps the last `lines_max` events as text, for debugging.
    pub fn keep_lines(&mut self, lines_max: usize) {
        self.trace.keep_lines(lines_max);
    }

    /// Returns the last events as text, if they are kept.
    #[must_use]
    pub fn lines(&self) -> String {
        self.trace.lines().collect::<Vec<_>>().join("\n")
    }

    /// Returns a hash of all events so far, in their order.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.trace.hash()
    }

    /// Returns the number of events so far.
    #[must_use]
    pub const fn events(&self) -> u64 {
        self.trace.events()
    }

    /// Returns the traffic so far.
    #[must_use]
    pub const fn sent(&self) -> Sent {
        self.sent
    }

    /// Returns the virtual time since the beginning.
    #[must_use]
    pub const fn now(&self) -> Duration {
        self.now
    }

    /// Returns all addresses, whether their machines run or not.
    #[must_use]
    pub fn addresses(&self) -> Vec<Address> {
        (0..u32::try_from(self.slots.len()).unwrap_or(u32::MAX)).map(Address).collect()
    }

    /// Returns the machine at an address, if it runs.
    #[must_use]
    pub fn machine(&self, address: Address) -> Option<&N::Machine> {
        self.slot(address).and_then(|slot| slot.machine.as_ref())
    }

    /// Returns all running machines, in the order of their addresses.
    pub fn machines(&self) -> impl Iterator<Item = (Address, &N::Machine)> {
        (0..)
            .map(Address)
            .zip(&self.slots)
            .filter_map(|(address, slot)| slot.machine.as_ref().map(|machine| (address, machine)))
    }

    /// Returns the events that were recorded since the last call.
    pub fn take_seen(&mut self) -> Vec<RecordedEvent<N::Seen>> {
        std::mem::take(&mut self.seen)
    }

    /// Passes an input to a machine. Returns `false` if the machine is down.
    pub fn input(
        &mut self,
        address: Address,
        input: impl FnOnce(NodeTime) -> <N::Machine as Machine>::Input,
    ) -> bool {
        if self.machine(address).is_none() {
            return false;
        }
        self.trace.event(self.now, "input", address);
        let input = input(self.moment(address));
        self.drive(address, |machine, now| machine.handle(now, input));
        true
    }

    /// Partitions the network. Nodes of different groups cannot reach each other, and messages in
    /// flight between them are lost. The unlisted nodes form one more group.
    pub fn partition(&mut self, groups: &[&[Address]]) {
        self.trace.event(self.now, "sever", groups);
        self.network.partition(groups);
    }

    /// Ends a partition.
    pub fn heal_partition(&mut self) {
        self.trace.event(self.now, "mend", ());
        self.network.heal();
    }

    /// Crashes a machine. Its state is passed to the next incarnation.
    pub fn crash(&mut self, address: Address) {
        self.trace.event(self.now, "crash", address);
        if let Some(slot) = self.slot_mut(address)
            && let Some(machine) = slot.machine.take()
        {
            slot.previous = Some(machine);
            if let Some(timer) = slot.timer.take() {
                self.queue.remove(&timer);
            }
        }
    }

    /// Starts the machine at an address, unless it is running.
    pub fn start(&mut self, address: Address) {
        if self.machine(address).is_some() {
            return;
        }

        self.trace.event(self.now, "start", address);
        let ahead = up_to(&mut self.entropy, self.faults.skew_max);
        let entropy = self.entropy.split();
        let Some(slot) = self.slot_mut(address) else {
            return;
        };
        slot.ahead = ahead;
        slot.incarnation += 1;
        let incarnation = slot.incarnation;
        let previous = slot.previous.take();
        let moment = self.moment(address);

        let machine = (self.make)(NodeStart {
            address,
            life: incarnation,
            moment,
            entropy,
            remains: previous,
        });
        if let Some(slot) = self.slot_mut(address) {
            slot.machine = Some(machine);
        }

        // A new machine may already have outputs and a deadline.
        self.drive(address, |_, _| {});
    }

    /// Replaces the faults. Machines that are down still start, and a partition still ends.
    pub fn set_faults(&mut self, faults: Faults) {
        self.faults = faults;
        self.queue.retain(|_, event| !matches!(event, Event::Crash | Event::Partition));
        self.schedule_fault(faults.crash_every, Event::Crash);
        self.schedule_fault(faults.partition_every, Event::Partition);
    }

    /// Ends all faults: the network is whole, and every machine runs. What was lost stays lost.
    pub fn heal(&mut self) {
        self.faults = Faults::NONE;
        self.queue.retain(|_, event| !event.is_fault());
        self.heal_partition();
        for address in self.addresses() {
            self.start(address);
        }
    }

    /// Runs until a virtual time since the start, including the events that are due at that time.
    ///
    /// # Errors
    ///
    /// [`ContractViolation`] of a machine, now or in an earlier call.
    pub fn run_until(&mut self, end: Duration) -> Result<(), ContractViolation> {
        while self.step(end) {}
        self.advance(end);
        self.violation.map_or(Ok(()), Err)
    }

    /// Runs until no event is pending, for `timeout` at most. Returns `true` if none is left.
    ///
    /// Machines with a periodic deadline always have one, and so has a run under crashes or
    /// partitions.
    ///
    /// # Errors
    ///
    /// As [`run_until`](Self::run_until).
    pub fn run_until_idle(&mut self, timeout: Duration) -> Result<bool, ContractViolation> {
        let end = self.now + timeout;
        while self.step(end) {}
        self.violation.map_or(Ok(self.queue.is_empty()), Err)
    }

    /// Runs until a condition holds, for `timeout` at most. Returns the time that it took, or `None`
    /// after a timeout.
    ///
    /// The condition is checked every ten milliseconds of virtual time.
    ///
    /// # Errors
    ///
    /// As [`run_until`](Self::run_until).
    pub fn run_until_holds(
        &mut self,
        timeout: Duration,
        mut holds: impl FnMut(&Self) -> bool,
    ) -> Result<Option<Duration>, ContractViolation> {
        let begin = self.now;
        loop {
            if holds(self) {
                return Ok(Some(self.now - begin));
            }
            if self.now - begin >= timeout {
                return Ok(None);
            }
            self.run_until(self.now + POLL_INTERVAL)?;
        }
    }

    /// Handles the next event that is due by `end`. Returns `false` if there is none.
    fn step(&mut self, end: Duration) -> bool {
        if self.violation.is_some() {
            return false;
        }
        let Some(entry) = self.queue.first_entry().filter(|entry| entry.key().at <= end) else {
            return false;
        };
        let (key, event) = entry.remove_entry();
        self.advance(key.at);
        self.events_now += 1;

        match event {
            Event::Deliver { from, to, message } => self.deliver(from, to, message),
            Event::Wake(address) => self.wake(address),
            Event::Start(address) => self.start(address),
            Event::Crash => self.crash_random(),
            Event::Partition => {
                self.trace.event(self.now, "sever", ());
                let addresses = self.addresses();
                self.network.partition_at_random(addresses.into_iter());
                let lasts = up_to(&mut self.entropy, self.faults.partition_max);
                self.schedule(lasts, Event::Heal);
            }
            Event::Heal => {
                self.heal_partition();
                self.schedule_fault(self.faults.partition_every, Event::Partition);
            }
        }
        true
    }

    fn deliver(&mut self, from: Address, to: Address, message: N::Message) {
        if self.machine(to).is_none() || !self.network.connects(from, to) {
            self.trace.event(self.now, "lost", (from, to, &message));
            return;
        }
        if self.entropy.gen_bool(self.faults.early_wake) {
            self.wake_early(to);
        }

        self.trace.event(self.now, "deliver", (from, to, &message));
        let input = N::received(from, message, self.moment(to));
        self.drive(to, |machine, now| machine.handle(now, input));
    }

    fn wake(&mut self, address: Address) {
        self.trace.event(self.now, "wake", address);
        if let Some(slot) = self.slot_mut(address) {
            slot.timer = None;
        }
        if self.events_now > MOMENT_EVENTS_MAX {
            self.report_violation(address, "keeps an expired deadline");
            return;
        }

        self.drive(address, Machine::handle_timeout);
    }

    /// Checks that a machine does nothing if it is woken before its deadline.
    fn wake_early(&mut self, address: Address) {
        let now = self.base + self.now;
        let machine = self.slot_mut(address).and_then(|slot| slot.machine.as_mut());
        if let Some(machine) = machine
            && machine.poll_timeout().is_none_or(|(at, _)| at > now)
        {
            let due = machine.poll_timeout();
            machine.handle_timeout(now);
            if machine.poll_output().is_some() || machine.poll_timeout() != due {
                self.report_violation(address, "acted before its deadline");
            }
        }
    }

    fn crash_random(&mut self) {
        let count = u64::try_from(self.slots.len()).unwrap_or(u64::MAX);
        let address = Address(u32::try_from(self.entropy.gen_range(count)).unwrap_or(0));
        if self.machine(address).is_some() {
            self.crash(address);
            let down = up_to(&mut self.entropy, self.faults.down_max);
            self.schedule(down, Event::Start(address));
        }
        self.schedule_fault(self.faults.crash_every, Event::Crash);
    }

    /// Runs an action on a machine, applies its outputs, and schedules its deadline.
    fn drive(&mut self, address: Address, action: impl FnOnce(&mut N::Machine, Instant)) {
        let now = self.base + self.now;
        let Some(slot) = self.slots.get_mut(index(address)) else {
            return;
        };
        let Some(machine) = slot.machine.as_mut() else {
            return;
        };

        action(machine, now);
        let outputs: Vec<_> =
            std::iter::from_fn(|| machine.poll_output()).take(OUTPUTS_MAX).collect();
        let due = machine.poll_timeout().map(|(at, _reason)| at);

        if let Some(timer) = slot.timer.take() {
            self.queue.remove(&timer);
        }
        if outputs.len() == OUTPUTS_MAX {
            self.report_violation(address, "produces outputs without end");
        }

        for output in outputs {
            self.apply_effect(address, N::effect(output));
        }

        if let Some(due) = due {
            let wait = due.saturating_duration_since(now);
            let timer = Some(self.schedule(wait, Event::Wake(address)));
            if let Some(slot) = self.slot_mut(address) {
                slot.timer = timer;
            }
        }
    }

    fn apply_effect(&mut self, from: Address, effect: OutputEffect<N::Message, N::Seen>) {
        match effect {
            OutputEffect::Send(to, message) => {
                self.trace.event(self.now, "send", (from, to, &message));
                self.sent.messages += 1;
                self.sent.bytes += u64::try_from(N::bytes(&message)).unwrap_or(u64::MAX);
                for at in self.network.arrivals(self.now, (from, to), &self.faults) {
                    let message = message.clone();
                    self.schedule(at - self.now, Event::Deliver { from, to, message });
                }
            }
            OutputEffect::Seen(what) => {
                self.trace.event(self.now, "seen", (from, &what));
                self.seen.push(RecordedEvent { at: self.now, address: from, what });
            }
            OutputEffect::Nothing => {}
        }
    }

    /// Schedules a recurring fault, after zero to two times its mean interval.
    fn schedule_fault(&mut self, mean_interval: Option<Duration>, event: Event<N::Message>) {
        if let Some(mean) = mean_interval {
            // Not at once, or a mean of zero would stop time.
            let wait = up_to(&mut self.entropy, mean * 2).max(Duration::from_micros(1));
            self.schedule(wait, event);
        }
    }

    fn schedule(&mut self, wait: Duration, event: Event<N::Message>) -> ScheduleKey {
        self.sequence += 1;
        let key = ScheduleKey { at: self.now + wait, sequence: self.sequence };
        self.queue.insert(key, event);
        key
    }

    fn advance(&mut self, to: Duration) {
        if to > self.now {
            self.now = to;
            self.events_now = 0;
        }
    }

    fn report_violation(&mut self, address: Address, what: &'static str) {
        self.violation.get_or_insert(ContractViolation { at: self.now, address, what });
    }

    fn moment(&self, address: Address) -> NodeTime {
        let ahead = self.slot(address).map_or(ZERO, |slot| slot.ahead);
        NodeTime { now: self.base + self.now, since_epoch: EPOCH + self.now + ahead }
    }

    fn slot(&self, address: Address) -> Option<&MachineSlot<N::Machine>> {
        self.slots.get(index(address))
    }

    fn slot_mut(&mut self, address: Address) -> Option<&mut MachineSlot<N::Machine>> {
        self.slots.get_mut(index(address))
    }
}

const ZERO: Duration = Duration::ZERO;

fn index(Address(number): Address) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests;
