//! Some nodes in virtual time, and a model of what outlives their actors.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::identity::{Keypair, NodeId};
use macula_core::machine::Machine as _;
use macula_core::sim::{self, Address, Faults, NodeStart, NodeTime, OutputEffect, Sim};
use parking_lot::Mutex;

use super::super::api::{Input, Output, PubSubIdentity, PublishRequest, QueuedMessage, Weight};
use super::super::archive::Archive;
use super::super::config::ArchiveLimits;
use super::super::dedup::DedupWindow;
use super::super::event_run::EventRun;
use super::super::ids::{PublisherIncarnation, SessionId, SubId, TopicId};
use super::super::message::{InterestKey, SessionMessage};
use super::super::progress::SkippedCounter;
use super::super::receipt::{ReaderReceipt, ReceiptQueue};
use super::super::rights::TopicRights;
use super::super::state::PubSubState;
use super::super::subscribers::{SubscriberCapacity, SubscriptionSpec};
use super::super::{Config, PubSubDefect};
use super::subscriber::{Sub, capacity_of};
use crate::message::{
    DeadLetter, DeliveryOutcome, DeliveryReport, DropReason, Message, PublishOptions, Qos, Replay,
    SubscriberUncertainty,
};

pub(super) const REALM: [u8; 32] = [7; 32];

pub(super) fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Maximum number of nodes.
const NODES_MAX: u32 = 1_200;

fn nodes() -> &'static [NodeId] {
    static NODES: OnceLock<Vec<NodeId>> = OnceLock::new();
    NODES.get_or_init(|| (0..NODES_MAX).map(|number| key(Address(number)).node_id()).collect())
}

pub(super) fn key(Address(number): Address) -> Keypair {
    let mut seed = [3; 32];
    seed[..4].copy_from_slice(&number.to_be_bytes());
    Keypair::from_seed(seed)
}

pub(super) fn node(Address(number): Address) -> NodeId {
    nodes()[usize::try_from(number).unwrap()]
}

/// State of a node that outlives its actor.
pub(super) struct NodeRecord {
    pub(super) node: NodeId,
    pub(super) incarnation: PublisherIncarnation,
    pub(super) archive: Arc<Mutex<Archive>>,
    pub(super) sequence: u64,
    pub(super) subs: BTreeMap<SubId, Sub>,
    pub(super) topics: BTreeMap<String, TopicId>,
    pub(super) known: BTreeMap<TopicId, usize>,
    /// Numbers of vacant groups.
    vacant: BTreeMap<TopicId, usize>,
    skipped: BTreeMap<TopicId, SkippedCounter>,
    pub(super) dead_letters: Vec<DeadLetter>,
    is_draining: bool,
    pub(super) uncertainties: BTreeMap<TopicId, Option<SubscriberUncertainty>>,
    pub(super) report: DeliveryReport,
    pub(super) waiting: u64,
}

impl NodeRecord {
    fn new(address: Address) -> Self {
        Self {
            node: node(address),
            incarnation: PublisherIncarnation { node: 1, actor: 0 },
            archive: Arc::new(Mutex::new(Archive::new(ArchiveLimits::default()))),
            sequence: 0,
            subs: BTreeMap::new(),
            topics: BTreeMap::new(),
            known: BTreeMap::new(),
            vacant: BTreeMap::new(),
            skipped: BTreeMap::new(),
            dead_letters: Vec::new(),
            is_draining: false,
            uncertainties: BTreeMap::new(),
            report: DeliveryReport::default(),
            waiting: 0,
        }
    }

    pub(super) fn total(&self) -> DeliveryReport {
        let mut report = self.report.clone();
        report.accepted += self.waiting;
        report
    }

    /// The actor has ended: whatever was with it is lost.
    fn actor_ended(&mut self) {
        self.report.accepted += std::mem::take(&mut self.waiting);
        let lost = self.report.pending();
        self.report.ended(DeliveryOutcome::Dropped(DropReason::Restarted), lost);
        self.topics.clear();
        self.known.clear();
    }
}

pub(super) type NodeRecords = Rc<RefCell<BTreeMap<Address, NodeRecord>>>;

/// Returns the nodes with a subscription below a prefix.
fn subscribers_of(records: &BTreeMap<Address, NodeRecord>, prefix: &str) -> BTreeSet<NodeId> {
    let has = |record: &&NodeRecord| {
        let mut wanted = record.subs.values().map(|sub| &sub.spec.interest.pattern);
        wanted.any(|pattern| pattern.prefix() == prefix)
    };
    records.values().filter(has).map(|record| record.node).collect()
}

/// Adapter between the state machine and the simulated network.
pub(super) struct Mesh;

impl sim::MachineAdapter for Mesh {
    type Machine = PubSubState;
    type Message = (SessionId, SessionMessage);
    type Seen = Output;

    fn received(from: Address, (session, message): Self::Message, _moment: NodeTime) -> Input {
        Input::Received { from: node(from), session, message, permit: None }
    }

    fn effect(output: Output) -> OutputEffect<Self::Message, Output> {
        match output {
            Output::Send { to, session, message } => {
                OutputEffect::Send(address(to), (session, message))
            }
            output => OutputEffect::Seen(output),
        }
    }
}

fn address(of: NodeId) -> Address {
    static ADDRESSES: OnceLock<BTreeMap<NodeId, Address>> = OnceLock::new();
    let addresses =
        ADDRESSES.get_or_init(|| nodes().iter().copied().zip((0..).map(Address)).collect());
    addresses[&of]
}

pub(super) struct World {
    pub(super) sim: Sim<Mesh>,
    pub(super) records: NodeRecords,
    ids: u64,
    bug: Rc<RefCell<Option<PubSubDefect>>>,
    /// Reported protocol violations, if the test expects some.
    pub(super) violations: Option<Vec<&'static str>>,
    /// Set if all directory lookups fail.
    pub(super) is_directory_silent: bool,
    /// Start of the virtual time.
    start: Instant,
}

impl World {
    /// Each node has a connection with each other.
    pub(super) fn new(seed: u64, nodes: u32, faults: Faults) -> Self {
        Self::with_connections(seed, nodes, faults, |_, _| true)
    }

    /// Creates a world in which the pairs of nodes chosen by `is_connected` are connected.
    pub(super) fn with_connections(
        seed: u64,
        nodes: u32,
        faults: Faults,
        is_connected: fn(Address, Address) -> bool,
    ) -> Self {
        let records: NodeRecords = Rc::new(RefCell::new(
            (0..nodes).map(Address).map(|address| (address, NodeRecord::new(address))).collect(),
        ));
        let bug: Rc<RefCell<Option<PubSubDefect>>> = Rc::default();
        let (known, planted) = (Rc::clone(&records), Rc::clone(&bug));
        let started: Rc<Cell<Option<Instant>>> = Rc::default();
        let first_start = Rc::clone(&started);
        let make = move |start: NodeStart<PubSubState>| {
            first_start.set(first_start.get().or(Some(start.moment.now)));
            let mut records = known.borrow_mut();
            let here = start.address;
            let others = records
                .keys()
                .copied()
                .filter(|other| *other != here && is_connected(here, *other));
            let met: Vec<NodeId> = others.map(node).collect();
            let record = records.get_mut(&start.address).unwrap();
            record.incarnation.actor += 1;
            let identity = PubSubIdentity {
                node: record.node,
                key: key(start.address),
                incarnation: record.incarnation,
                realm: REALM,
                sequence: record.sequence,
                epoch: (start.moment.now, start.moment.since_epoch),
                config: Config { bug: *planted.borrow(), ..Config::default() },
                rights: TopicRights::all(),
            };
            let archive = Arc::clone(&record.archive);
            let mut machine = PubSubState::new(identity, archive, start.entropy);
            for (id, sub) in &mut record.subs {
                sub.spec.free = sub.spec.capacity.saturating_sub(capacity_of(&sub.unread));
                let spec = Box::new(sub.spec.clone());
                machine.handle(start.moment.now, Input::Subscribe { id: *id, spec });
            }
            machine.handle(start.moment.now, Input::Draining { is_draining: record.is_draining });
            for node in met {
                machine.handle(start.moment.now, Input::Connected { node });
            }
            machine
        };
        let sim = Sim::new(seed, nodes, faults, make);
        let start = started.get().unwrap();
        Self { sim, records, ids: 1, bug, violations: None, is_directory_silent: false, start }
    }

    fn now(&self) -> Instant {
        self.start + self.sim.now()
    }

    pub(super) fn inject(&mut self, bug: PubSubDefect) {
        *self.bug.borrow_mut() = Some(bug);
        for address in self.sim.addresses() {
            self.restart(address, false);
        }
    }

    /// Ends an actor, or the whole node, and begins another.
    pub(super) fn restart(&mut self, address: Address, whole_node: bool) {
        self.apply_outputs();
        self.sim.crash(address);
        {
            let mut records = self.records.borrow_mut();
            let record = records.get_mut(&address).unwrap();
            if let Some(ended) = self.sim.machine(address) {
                record.sequence = ended.sequence();
            }
            record.actor_ended();
            // The restarted actor skips all sequence numbers that the previous one may have used.
            record.sequence += 1_000_000;
            if whole_node {
                let mut restarted = NodeRecord::new(address);
                restarted.incarnation.node = record.incarnation.node + 1;
                restarted.report = record.report.clone();
                restarted.sequence = record.sequence;
                *record = restarted;
            }
        }
        self.sim.start(address);
        if whole_node {
            let gone = node(address);
            for other in self.sim.addresses().into_iter().filter(|other| *other != address) {
                self.sim.input(other, |_| Input::Gone { node: gone });
            }
        }
    }

    /// A connection between two nodes is lost.
    pub(super) fn reconnect(&mut self, one: Address, other: Address) {
        for (here, there) in [(one, other), (other, one)] {
            self.sim.input(here, |_| Input::Disconnected { node: node(there) });
            self.sim.input(here, |_| Input::Connected { node: node(there) });
        }
    }

    pub(super) fn subscribe(
        &mut self,
        address: Address,
        pattern: &str,
        group: Option<&str>,
        capacity: usize,
    ) -> SubId {
        self.subscribe_with(address, pattern, group, (capacity, Replay::default()))
    }

    pub(super) fn subscribe_with(
        &mut self,
        address: Address,
        pattern: &str,
        group: Option<&str>,
        (capacity, replay): (usize, Replay),
    ) -> SubId {
        self.ids += 1;
        let id = SubId(self.ids);
        let capacity = SubscriberCapacity { messages: capacity, bytes: capacity * 1_000 };
        let spec = SubscriptionSpec {
            interest: InterestKey {
                pattern: pattern.parse().unwrap(),
                group: group.map(Arc::from),
            },
            qos: Qos::AtLeastOnce,
            replay,
            since: Some(self.now()),
            capacity,
            free: capacity,
            replayed: BTreeMap::new(),
            gaps: Vec::new(),
        };
        let (unread, duplicates, seen, missed, notices) = <_>::default();
        let dedup = DedupWindow::new(Config::default().credit_messages, 0);
        let sub = Sub {
            spec: spec.clone(),
            unread,
            dedup,
            duplicates,
            seen,
            gaps: 0,
            missed,
            notices,
            failure: None,
            failed: 0,
        };
        self.records.borrow_mut().get_mut(&address).unwrap().subs.insert(id, sub);
        self.sim.input(address, |_| Input::Subscribe { id, spec: Box::new(spec) });
        id
    }

    /// Ends a subscription, and returns the messages that it has handled.
    pub(super) fn unsubscribe(&mut self, address: Address, id: SubId) -> Vec<Message> {
        let sub = self.records.borrow_mut().get_mut(&address).unwrap().subs.remove(&id);
        self.sim.input(address, |_| Input::Unsubscribe { id });
        sub.map(|sub| sub.seen).unwrap_or_default()
    }

    /// Begins or cancels the drain of a node.
    pub(super) fn set_draining(&mut self, address: Address, is_draining: bool) {
        self.records.borrow_mut().get_mut(&address).unwrap().is_draining = is_draining;
        self.sim.input(address, |_| Input::Draining { is_draining });
    }

    /// Cuts a node off, and has all others take it for crashed.
    pub(super) fn pause(&mut self, address: Address) {
        self.sim.partition(&[&[address]]);
        for other in self.sim.addresses().into_iter().filter(|other| *other != address) {
            self.sim.input(other, |_| Input::Gone { node: node(address) });
        }
    }

    /// Ends the pause of a node.
    pub(super) fn resume(&mut self, address: Address) {
        self.sim.heal_partition();
        for other in self.sim.addresses().into_iter().filter(|other| *other != address) {
            self.reconnect(address, other);
            self.sim.input(other, |_| Input::Returned { node: node(address) });
        }
    }

    /// Returns the result of a function of a subscription.
    pub(super) fn with_sub<T>(
        &self,
        address: Address,
        id: SubId,
        with: impl FnOnce(&mut Sub) -> T,
    ) -> T {
        with(self.records.borrow_mut().get_mut(&address).unwrap().subs.get_mut(&id).unwrap())
    }

    pub(super) fn open(&mut self, address: Address, topic: &str) -> TopicId {
        let known = self.records.borrow()[&address].topics.get(topic).copied();
        known.unwrap_or_else(|| {
            self.ids += 1;
            let id = TopicId(self.ids);
            let mut records = self.records.borrow_mut();
            let record = records.get_mut(&address).unwrap();
            record.topics.insert(topic.to_owned(), id);
            let skipped = record.skipped.entry(id).or_default().clone();
            drop(records);
            let topic = topic.parse().unwrap();
            self.sim.input(address, |_| Input::Open { id, topic, skipped });
            id
        })
    }

    /// Publishes a message if a subscriber is known. Returns `true` if it did.
    pub(super) fn publish(
        &mut self,
        address: Address,
        topic: &str,
        options: PublishOptions,
    ) -> bool {
        self.publish_long(address, topic, options, &Bytes::from_static(b"hello"))
    }

    /// Publishes something that is long.
    pub(super) fn publish_long(
        &mut self,
        address: Address,
        topic: &str,
        options: PublishOptions,
        payload: &Bytes,
    ) -> bool {
        self.publish_run(address, topic, options, std::slice::from_ref(payload))
    }

    /// Publishes messages that form a run.
    pub(super) fn publish_run(
        &mut self,
        address: Address,
        topic: &str,
        options: PublishOptions,
        payloads: &[Bytes],
    ) -> bool {
        let id = self.open(address, topic);
        let subscribers = self.records.borrow()[&address].known.get(&id).copied();
        let vacant = self.records.borrow()[&address].vacant.get(&id).copied().unwrap_or(0);
        let vacant = if options.qos == Qos::AtLeastOnce { vacant } else { 0 };
        let is_kept = options.keep || options.retain;
        let weight = match subscribers.map(|count| count + vacant) {
            Some(1..) => {
                let cost = u32::try_from(payloads.len()).unwrap();
                Weight { messages: cost.into(), cost }
            }
            Some(0) if is_kept => Weight::default(),
            Some(0) => {
                // The caller learns that the message is not published, so it needs no other path.
                let _is_counted = self.records.borrow()[&address].skipped[&id].try_skip(self.now());
                self.sim.input(address, |_| Input::Search { id });
                return false;
            }
            None => return false,
        };
        let mut records = self.records.borrow_mut();
        let record = records.get_mut(&address).unwrap();
        // A real topic has capacity for no more.
        if weight.messages > 0 && record.waiting >= 1_024 {
            return false;
        }
        record.waiting += weight.messages;
        drop(records);
        let (payload, more) = payloads.split_first().unwrap();
        let request = PublishRequest { payload: payload.clone(), options, ..<_>::default() };
        let messages =
            vec![QueuedMessage { topic: id, request, more: more.iter().collect(), weight }];
        self.sim.input(address, |_| Input::Publish { messages });
        true
    }

    /// Reads at most `max` events of each subscription of a node.
    pub(super) fn read(&mut self, address: Address, max: usize) {
        self.apply_outputs();
        let (queue, mut consumed) = (ReceiptQueue::default(), Vec::new());
        let mut records = self.records.borrow_mut();
        for (id, sub) in &mut records.get_mut(&address).unwrap().subs {
            let read: Vec<EventRun> = sub.unread.drain(..max.min(sub.unread.len())).collect();
            if read.is_empty() {
                continue;
            }
            consumed.push(Input::Consumed { id: *id, freed: capacity_of(&read) });
            for run in read {
                let (ticket, failure) = (run.ticket, sub.handle(run));
                if let Some(ticket) = ticket {
                    queue.push(ReaderReceipt { sub: *id, ticket, count: 1, failure }, || {});
                }
            }
        }
        drop(records);
        consumed.extend((!consumed.is_empty()).then_some(Input::Receipts { queue }));
        for input in consumed {
            self.sim.input(address, |_| input);
        }
    }

    /// Carries out what the machines want done.
    pub(super) fn apply_outputs(&mut self) {
        for sighting in self.sim.take_seen() {
            for input in self.apply(sighting.address, sighting.what) {
                self.sim.input(sighting.address, |_| input);
            }
        }
    }

    /// Carries out an output, and returns the inputs that follow from it.
    fn apply(&mut self, address: Address, output: Output) -> Vec<Input> {
        let mut records = self.records.borrow_mut();
        let record = records.get_mut(&address).unwrap();
        match output {
            Output::Send { .. } => unreachable!("it is an effect"),
            Output::TakeMessages => unreachable!("nothing is left anywhere"),
            Output::Deliver { to, events } => {
                let freed = record.subs.get_mut(&to).map(|sub| sub.push(events));
                let freed = freed.filter(|freed| freed.messages > 0);
                return freed.map(|freed| Input::Consumed { id: to, freed }).into_iter().collect();
            }
            Output::Recall { from, tickets } => {
                let inputs = record.subs.get_mut(&from).map(|sub| sub.recall(from, &tickets));
                return inputs.into_iter().flatten().collect();
            }
            Output::Find { prefix, .. } => {
                let nodes = subscribers_of(&records, &prefix).into_iter();
                let nodes = (!self.is_directory_silent).then(|| nodes.collect());
                return vec![Input::Found { prefix, nodes }];
            }
            Output::Adopted { topic } => {
                drop(records);
                self.open(address, topic.as_str());
            }
            Output::Announce { .. }
            | Output::Warning { .. }
            | Output::Tree { .. }
            | Output::Dormant { .. } => {}
            Output::Orphan(job) => panic!("no publisher has left with {job:?}"),
            Output::DeadLetter(letter) => record.dead_letters.push(*letter),
            Output::Subscribers { topic, audience } => {
                record.uncertainties.insert(topic, audience.uncertainty);
                record.known.insert(topic, audience.count);
                record.vacant.insert(topic, audience.vacant);
            }
            Output::Report { report, freed, .. } => {
                record.report.add(&report);
                record.waiting -= freed.messages;
            }
            Output::Replayed { to, publisher, replayed } => {
                if let Some(sub) = record.subs.get_mut(&to) {
                    sub.spec.replayed.remove(&publisher);
                    sub.spec.replayed.extend(replayed.map(|replayed| (publisher, replayed)));
                }
            }
            Output::PendingGaps { to, gaps } => {
                if let Some(sub) = record.subs.get_mut(&to) {
                    sub.spec.gaps = gaps;
                }
            }
            Output::Misbehaved { reason, .. } => match &mut self.violations {
                Some(violations) => violations.push(reason),
                None => panic!("a node violated the protocol: {reason}"),
            },
        }
        Vec::new()
    }

    /// Runs for `lasts`, while no subscriber reads.
    pub(super) fn idle(&mut self, lasts: Duration) {
        let (end, step) = (self.sim.now() + lasts, ms(10).max(lasts / 1_000));
        while self.sim.now() < end {
            self.sim.run_until(self.sim.now() + step).unwrap();
            self.apply_outputs();
        }
    }

    /// A node receives a message that belongs to no session.
    pub(super) fn receive(&mut self, at: Address, from: Address, message: SessionMessage) {
        let (from, session) = (node(from), SessionId::NONE);
        self.sim.input(at, |_| Input::Received { from, session, message, permit: None });
    }

    /// Returns the nodes whose subscribers have something to read.
    fn unread(&self) -> Vec<Address> {
        let records = self.records.borrow();
        let has_unread =
            |record: &NodeRecord| record.subs.values().any(|sub| !sub.unread.is_empty());
        let unread = records.iter().filter(|(_, record)| has_unread(record));
        unread.map(|(address, _)| *address).collect()
    }

    /// Runs for `lasts`, while all subscribers read all events.
    pub(super) fn run(&mut self, lasts: Duration) {
        let end = self.sim.now() + lasts;
        while self.sim.now() < end {
            self.sim.run_until(self.sim.now() + ms(10)).unwrap();
            self.apply_outputs();
            for address in self.unread() {
                self.read(address, usize::MAX);
            }
        }
    }

    pub(super) fn seen(&self, address: Address, id: SubId) -> Vec<Message> {
        self.records.borrow()[&address].subs[&id].seen.clone()
    }

    pub(super) fn report(&self, address: Address) -> DeliveryReport {
        self.records.borrow()[&address].total()
    }
}
