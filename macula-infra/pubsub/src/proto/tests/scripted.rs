//! One state machine, whose peers are played by the test.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;
use macula_core::sim::Address;
use parking_lot::Mutex;

use super::super::Config;
use super::super::api::{
    Input, Output, PossibleLoss, PubSubIdentity, PublishRequest, QueuedMessage, TopicAudience,
    Weight,
};
use super::super::archive::Archive;
use super::super::event_run::EventRun;
use super::super::ids::{FlowId, PublisherIncarnation, SessionId, SubId, TopicId};
use super::super::message::{
    DeliveryFailure, DeliveryTarget, FlowBatch, FlowEntry, FlowReport, InterestEntry, InterestKey,
    InterestState, InterestUpdate, MissingMessages, RoutedMessage, SessionMessage, Window,
};
use super::super::rights::TopicRights;
use super::super::state::PubSubState;
use super::super::stored::StoredMessage;
use super::super::subscribers::{SubscriberCapacity, SubscriptionSpec};
use super::world::{REALM, key, ms};
use crate::message::{
    DeliveryReport, DropReason, Event, GapReason, Priority, PublishOptions, Qos, Replay,
};

/// The topic `feed`, which is open from the start.
pub(super) const FEED: TopicId = TopicId(1);
pub(super) const FIRST: PublisherIncarnation = PublisherIncarnation { node: 1, actor: 1 };
pub(super) const SECOND: PublisherIncarnation = PublisherIncarnation { node: 2, actor: 1 };
pub(super) const LAST: Replay = Replay { last: Some(9), within: None, retained: false };
pub(super) const WORKERS: Option<&str> = Some("workers");

pub(super) fn peer(number: u32) -> NodeId {
    key(Address(number)).node_id()
}

pub(super) fn many_nodes(count: usize) -> impl Iterator<Item = NodeId> {
    let id = |number: u32| {
        NodeId::from_bytes(std::array::from_fn(|at| number.to_le_bytes()[at % 4])).ok()
    };
    (1..).filter_map(id).take(count)
}

pub(super) fn flow() -> FlowId {
    FlowId::of(Priority::Normal, Qos::AtLeastOnce)
}

pub(super) fn flow_report(received: u64, done: u64) -> FlowReport {
    FlowReport { flow: flow(), received, done, failures: Vec::new(), again: false, receipts: None }
}

pub(super) fn interest(pattern: &str, group: Option<&str>) -> InterestKey {
    InterestKey { pattern: pattern.parse().unwrap(), group: group.map(Arc::from) }
}

pub(super) fn routed(topic: &str, sequence: u64, target: DeliveryTarget) -> FlowEntry {
    FlowEntry::Message(RoutedMessage {
        topic: topic.parse().unwrap(),
        sequence,
        payload: "hello".into(),
        more: <_>::default(),
        target,
        version: None,
        trace: None,
        is_forbidden: false,
    })
}

pub(super) fn for_workers() -> DeliveryTarget {
    DeliveryTarget { groups: vec!["workers".into()], ..<_>::default() }
}

/// Returns the gap notice for consecutive messages of the feed.
pub(super) fn missing(from: u64, to: u64, reason: GapReason) -> FlowEntry {
    let (topic, count) = ("feed".parse().unwrap(), to - from + 1);
    FlowEntry::Missing(MissingMessages { topic, from, to, count, reason, age_ms: None })
}

pub(super) fn hello(is_new: bool) -> SessionMessage {
    SessionMessage::Hello { realm: REALM, incarnation: FIRST, is_new, wants_receipts: true }
}

pub(super) fn ask(prefixes: &[&str]) -> SessionMessage {
    SessionMessage::InterestRequest { prefixes: prefixes.iter().copied().map(Arc::from).collect() }
}

pub(in crate::proto) fn stored(topic: &str, sequence: u64, len: usize) -> StoredMessage {
    StoredMessage {
        topic_id: FEED,
        topic: topic.parse().unwrap(),
        payload: Bytes::from(vec![0; len]),
        sequence,
        qos: Qos::AtLeastOnce,
        priority: Priority::Normal,
        until: None,
        at: TokioClock.now(),
        version: None,
        trace: None,
    }
}

/// Node 0 and its outputs.
pub(super) struct Scripted {
    pub(super) state: PubSubState,
    pub(super) archive: Arc<Mutex<Archive>>,
    now: Instant,
    /// Result of each lookup: no subscriber at first, `None` for a failure.
    pub(super) directory: Option<Vec<NodeId>>,
    pub(super) lookups: usize,
    pub(super) sessions: BTreeMap<NodeId, SessionId>,
    sent: Vec<(NodeId, SessionMessage)>,
    pub(super) report: DeliveryReport,
    pub(super) freed: u64,
    pub(super) freed_cost: u32,
    pub(super) audience: Option<TopicAudience>,
    pub(super) events: Vec<Event>,
    pub(super) violations: Vec<(NodeId, &'static str)>,
    pub(super) others: Vec<Output>,
}

impl Scripted {
    pub(super) fn new() -> Self {
        Self::with(Config::default())
    }

    pub(super) fn with(config: Config) -> Self {
        Self::with_rights(config, TopicRights::all())
    }

    pub(super) fn with_rights(config: Config, rights: TopicRights) -> Self {
        let now = TokioClock.now();
        let identity = PubSubIdentity {
            node: peer(0),
            key: key(Address(0)),
            incarnation: FIRST,
            realm: REALM,
            sequence: 0,
            epoch: (now, Duration::from_secs(1_800_000_000)),
            config,
            rights,
        };
        let archive = Arc::new(Mutex::new(Archive::new(config.kept)));
        let state = PubSubState::new(identity, Arc::clone(&archive), SeededRng::from_seed(1));
        let (sessions, sent, report, freed, audience, events, violations, others) = <_>::default();
        let mut node = Self {
            state,
            archive,
            now,
            directory: Some(Vec::new()),
            lookups: 0,
            sessions,
            sent,
            report,
            freed,
            freed_cost: 0,
            audience,
            events,
            violations,
            others,
        };
        node.open(FEED, "feed");
        node
    }

    /// Returns a node whose feed the first peer subscribes to.
    pub(super) fn with_subscriber(group: Option<&str>, credit: u32) -> Self {
        let mut node = Self::new();
        node.add_subscriber(peer(1), group, credit);
        node
    }

    pub(super) fn open(&mut self, id: TopicId, topic: &str) {
        self.input(Input::Open { id, topic: topic.parse().unwrap(), skipped: <_>::default() });
    }

    /// Passes an input without running the timers that are due.
    pub(super) fn handle(&mut self, input: Input) {
        self.state.handle(self.now, input);
    }

    pub(super) fn input(&mut self, input: Input) {
        self.handle(input);
        self.wait(Duration::ZERO);
    }

    pub(super) fn wait(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            while let Some(output) = self.state.poll_output() {
                self.apply(output);
            }
            let Some((at, _)) = self.state.poll_timeout().filter(|(at, _)| *at <= end) else {
                break;
            };
            self.now = self.now.max(at);
            self.state.handle_timeout(self.now);
        }
        self.now = end;
    }

    /// Waits, and asserts that a peer gets nothing before the last millisecond.
    #[track_caller]
    pub(super) fn wait_silently(&mut self, to: NodeId, millis: u64) {
        self.wait(ms(millis - 1));
        assert_eq!(self.take_sent(to), [], "sent before {millis} ms");
        self.wait(ms(1));
    }

    fn apply(&mut self, output: Output) {
        match output {
            Output::Find { prefix, .. } => {
                self.lookups += 1;
                self.handle(Input::Found { prefix, nodes: self.directory.clone() });
            }
            Output::Send { to, session, message } => {
                if matches!(message, SessionMessage::Hello { .. }) {
                    self.sessions.insert(to, session);
                }
                self.sent.push((to, message));
            }
            Output::Report { report, freed, .. } => {
                self.report.add(&report);
                self.freed += freed.messages;
                self.freed_cost += freed.cost;
            }
            Output::Subscribers { audience, .. } => self.audience = Some(audience),
            Output::Deliver { events, .. } => {
                self.events.extend(events.into_iter().flat_map(EventRun::into_events));
            }
            Output::Misbehaved { peer, reason } => self.violations.push((peer, reason)),
            other => self.others.push(other),
        }
    }

    pub(super) fn receive(&mut self, from: NodeId, message: SessionMessage) {
        let session = self.sessions.get(&from).copied().unwrap_or(SessionId(1));
        self.input(Input::Received { from, session, message, permit: None });
    }

    pub(super) fn hello(&mut self, from: NodeId, incarnation: PublisherIncarnation) {
        self.sessions.insert(from, SessionId(incarnation.node));
        self.receive(
            from,
            SessionMessage::Hello { realm: REALM, incarnation, is_new: true, wants_receipts: true },
        );
    }

    pub(super) fn batch(&mut self, from: NodeId, entries: Vec<FlowEntry>) {
        self.receive(
            from,
            SessionMessage::Batch(FlowBatch { flow: flow(), first: 0, known: 0, entries }),
        );
    }

    pub(super) fn welcome(&mut self, from: NodeId, incarnation: PublisherIncarnation, credit: u32) {
        let window = Window { messages: credit, bytes: 1 << 20 };
        self.receive(
            from,
            SessionMessage::Welcome { incarnation, window, version: 0, received: Vec::new() },
        );
    }

    pub(super) fn interests(&mut self, from: NodeId, version: u64, entries: Vec<InterestEntry>) {
        let replaced = vec!["".into(), "feed".into()];
        let update =
            InterestUpdate { version, replaced, entries, has_more: false, forbidden: Vec::new() };
        self.receive(from, SessionMessage::Interest(update));
    }

    /// Lets a peer subscribe to the feed, with credit for a number of messages.
    pub(super) fn add_subscriber(&mut self, from: NodeId, group: Option<&str>, credit: u32) {
        self.receive(from, SessionMessage::NewPrefixes { prefixes: vec!["feed".into()] });
        self.welcome(from, FIRST, credit);
        self.interests(
            from,
            1,
            vec![InterestEntry::new(interest("feed", group), InterestState::Open)],
        );
        self.take_sent(from);
    }

    /// Pauses the interest of a peer that has just subscribed.
    pub(super) fn pause(&mut self, from: NodeId, group: Option<&str>) {
        let entry = InterestEntry::new(interest("feed", group), InterestState::Paused);
        self.interests(from, 2, vec![entry]);
    }

    /// Lets a peer start a session as publisher.
    pub(super) fn add_publisher(&mut self, from: NodeId) {
        self.hello(from, FIRST);
        self.take_sent(from);
    }

    /// Adds subscription 1, with capacity for a number of messages.
    pub(super) fn subscribe_to_feed(&mut self, group: Option<&str>, messages: usize) {
        self.subscribe(1, interest("feed", group), messages, Replay::default());
    }

    /// Reads one message of subscription 1.
    pub(super) fn consume(&mut self, bytes: usize) {
        let freed = SubscriberCapacity { messages: 1, bytes };
        self.input(Input::Consumed { id: SubId(1), freed });
    }

    pub(super) fn subscribe(
        &mut self,
        id: u64,
        interest: InterestKey,
        messages: usize,
        replay: Replay,
    ) {
        let capacity = SubscriberCapacity { messages, bytes: 1 << 20 };
        let spec = Box::new(SubscriptionSpec {
            interest,
            qos: Qos::AtLeastOnce,
            replay,
            since: None,
            capacity,
            free: capacity,
            replayed: BTreeMap::new(),
            gaps: Vec::new(),
        });
        self.input(Input::Subscribe { id: SubId(id), spec });
    }

    /// Publishes short messages to the feed.
    pub(super) fn publish(&mut self, count: u32, options: PublishOptions) {
        self.publish_long(count, 5, options);
    }

    pub(super) fn publish_long(&mut self, count: u32, len: usize, options: PublishOptions) {
        let payload = Bytes::from(vec![0; len]);
        let more = (1..count).map(|_| payload.clone()).collect();
        let request = PublishRequest { payload, options, ..<_>::default() };
        let weight = Weight { messages: count.into(), cost: count };
        self.input(Input::Publish {
            messages: vec![QueuedMessage { topic: FEED, request, more, weight }],
        });
    }

    pub(super) fn reported(&mut self, from: NodeId, report: FlowReport) {
        self.receive(from, SessionMessage::Report { incarnation: FIRST, flows: vec![report] });
    }

    /// Lets the first peer report the failure of the message at a position.
    pub(super) fn fail(&mut self, position: u64, failure: DeliveryFailure) {
        let failures = vec![(position, failure)];
        self.reported(peer(1), FlowReport { failures, ..flow_report(position + 1, position + 1) });
    }

    pub(super) fn take_sent(&mut self, to: NodeId) -> Vec<SessionMessage> {
        self.sent.extract_if(.., |(node, _)| *node == to).map(|(_, message)| message).collect()
    }

    /// Takes the messages to a peer, and returns the entries of their batches.
    pub(super) fn take_entries(&mut self, to: NodeId) -> Vec<FlowEntry> {
        let entries = |message| match message {
            SessionMessage::Batch(batch) => batch.entries,
            _ => Vec::new(),
        };
        self.take_sent(to).into_iter().flat_map(entries).collect()
    }

    /// Takes the messages to a peer, and returns the sequence numbers in their batches.
    pub(super) fn take_sequences(&mut self, to: NodeId) -> Vec<u64> {
        let mut sequences = Vec::new();
        for entry in self.take_entries(to) {
            let FlowEntry::Message(run) = entry else { continue };
            sequences.extend((run.sequence..).take(run.count()));
        }
        sequences
    }

    /// Returns the sequence number of each delivered message, and the length of each gap as an error.
    pub(super) fn delivered(&self) -> Vec<Result<u64, u64>> {
        let number = |event: &Event| match event {
            Event::Message(message) => Ok(message.sequence),
            Event::Gap(gap) => Err(gap.count),
            Event::Refused { .. } => panic!("{event:?}"),
        };
        self.events.iter().map(number).collect()
    }

    pub(super) fn warnings(&self) -> Vec<(NodeId, PossibleLoss)> {
        let warning = |output: &Output| match output {
            Output::Warning { node, loss } => Some((*node, *loss)),
            _ => None,
        };
        self.others.iter().filter_map(warning).collect()
    }

    #[track_caller]
    pub(super) fn assert_dropped(&self, reason: DropReason, count: u64) {
        assert_eq!(self.report.dropped, [(reason, count)].into());
    }
}
