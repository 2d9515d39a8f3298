//! The scenario: every node that does not only relay subscribes, and publishes all the time; some
//! of them are slow.

use std::time::Duration;

use bytes::Bytes;
use macula_core::random::SeededRng;
use macula_core::topic::{Pattern, Topic};
use macula_infra::mesh::MeshInternals as _;
use macula_infra::pubsub::{
    DeliveryReport, Event, Priority, PubSub, PublishOptions, PublishOutcome, Qos, SubscribeOptions,
    Subscription,
};
use macula_infra::transport::overlay::is_overlay;
use macula_tests::world::{Incarnation, Log, Part, Scenario, View};

use super::history::History;
use super::invariants;
use super::observation::{DeliveryReports, End, Observation, Op};

/// Topics of the messages. Those with a `p` are published at-least-once.
pub(crate) const TOPICS: [&str; 4] = ["p.a", "p.b", "q.a", "q.b.c"];

/// Subscription of each node that is not only a relay.
pub(crate) const PATTERNS: [&str; 5] = ["**", "p.*", "q.**", "*.a", "p.a"];

/// Positions in that list of the subscribers that are slow during the storm.
const SLOW: [usize; 2] = [2, 4];

/// Queue length of a subscriber, in messages.
pub(crate) const QUEUE_LEN: usize = 16;

/// Maximum time that a slow subscriber takes for a message, in milliseconds.
const SLOW_MAX_MS: u64 = 40;

/// Maximum time until a subscriber stops gracefully, in milliseconds.
const STOP_MAX_MS: u64 = 2_000;

/// The longest pause between two messages of one publisher, in milliseconds.
const PAUSE_MAX_MS: u64 = 60;

/// Maximum number of messages in a burst.
const BURST_MAX: u64 = 6;

/// The pause between two rounds once the storm is over.
const ROUND: Duration = Duration::from_millis(300);

/// Interval of checks whether all deliveries have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns true if a topic's messages are published at-least-once.
pub(crate) fn is_at_least_once(topic: usize) -> bool {
    TOPICS[topic].starts_with('p')
}

/// Roles of the nodes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Topology {
    /// Number of nodes that are only relays. They are the first ones.
    pub(crate) relays: usize,
    /// The others are one queue group, which subscribes to everything.
    pub(crate) is_queue_group: bool,
}

/// The queue group.
const QUEUE_GROUP: &str = "team";

impl Topology {
    /// Returns the pattern to which a node subscribes. `None` for a node that is only a relay.
    fn pattern(self, node: usize) -> Option<Pattern> {
        let position = node.checked_sub(self.relays)?;
        Some(if self.is_queue_group { "**" } else { PATTERNS[position] }.parse().unwrap())
    }

    /// Returns true if a node publishes and subscribes.
    pub(crate) const fn takes_part(self, node: usize) -> bool {
        node >= self.relays
    }

    /// Returns true if a node's subscriber is slow during the storm.
    pub(crate) fn is_slow(self, node: usize) -> bool {
        node.checked_sub(self.relays).is_some_and(|position| SLOW.contains(&position))
    }

    /// Returns the subscriber to which a node belongs: the queue group, or the node itself.
    pub(crate) const fn subscriber(self, node: usize) -> usize {
        if self.is_queue_group { usize::MAX } else { node }
    }

    /// Returns true if a node subscribes to a topic.
    pub(crate) fn wants(self, node: usize, topic: usize) -> bool {
        self.pattern(node).is_some_and(|pattern| pattern.matches(&name(topic)))
    }
}

fn name(topic: usize) -> Topic {
    TOPICS[topic].parse().unwrap()
}

/// The scenario. Nodes crash, or they do not.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    /// True if publishers and subscribers crash.
    pub(crate) crashes: bool,
    /// True if nodes drain during the storm, and their subscribers stop gracefully and come back.
    pub(crate) stops: bool,
    pub(crate) topology: Topology,
    /// Duration of the faults.
    pub(crate) storm: Duration,
    /// Maximum virtual time until all deliveries have ended.
    pub(crate) ending_max: Duration,
    /// Number of subscribers to which a publisher sends directly, if not the default.
    pub(crate) direct_max: Option<usize>,
    /// Actors and connections that are killed on each node.
    pub(crate) kills: &'static [Part],
}

impl Scenario for Load {
    type Observation = Observation;

    async fn run_node(&self, mut incarnation: Incarnation<Observation>) {
        let Some(pattern) = self.topology.pattern(incarnation.index) else { return };
        let slow_until = self.topology.is_slow(incarnation.index).then_some(self.storm);
        let queue_len = if slow_until.is_some() { QUEUE_LEN } else { 8_192 };
        let group = self.topology.is_queue_group.then(|| QUEUE_GROUP.to_owned());
        let options = SubscribeOptions { queue_len, group, ..SubscribeOptions::default() };
        let subscription = subscribe(&incarnation, &pattern, &options);
        let rng = incarnation.rng.split();
        if self.stops {
            let reading = read_with_stops(incarnation.clone(), subscription, options, self.storm);
            incarnation.spawn(reading);
        } else {
            incarnation.spawn(read(incarnation.clone(), subscription, rng, slow_until));
        }
        let publishers = (0..2).map(|kind| {
            let rng = incarnation.rng.split();
            Publisher { incarnation: incarnation.clone(), kind, rng, count: 0 }
        });
        let publishers: Vec<Publisher> = publishers.collect();
        let storms =
            publishers.into_iter().map(|publisher| tokio::spawn(publisher.storm(self.storm)));
        let storms: Vec<_> = storms.collect();
        for storm in storms {
            if before_deadline(&incarnation, *self, storm).await.is_none() {
                return;
            }
        }
        let rng = incarnation.rng.split();
        Publisher { incarnation, kind: 2, rng, count: 0 }.rounds(*self).await;
    }

    fn healed(&self, view: &View<'_, Observation>) -> bool {
        let is_up = view.nodes().iter().all(Option::is_some);
        is_up
            && view
                .log()
                .read(|entries| History::of(entries, self.topology).is_settled(view.since()))
    }

    fn check(&self, log: &Log<Observation>) -> Result<(), String> {
        log.read(|entries| invariants::check(entries, self))
    }
}

/// Logs the nodes that this one reaches over a relay.
fn record_relayed(incarnation: &Incarnation<Observation>) {
    let links = incarnation.node.mesh().links();
    let relayed = links.iter().filter(|link| is_overlay(link.peer().address));
    let relayed: Vec<_> = relayed.map(|link| link.node()).collect();
    for (to, _) in incarnation.others().filter(|(_, id)| relayed.contains(id)) {
        incarnation.record(Observation::Relayed { to });
    }
}

/// Waits for a future that completes after all deliveries have ended. If that takes too long, logs
/// it and returns `None`.
async fn before_deadline<T>(
    incarnation: &Incarnation<Observation>,
    load: Load,
    waiting: impl Future<Output = T>,
) -> Option<T> {
    let left =
        (load.storm.max(incarnation.now()) + load.ending_max).saturating_sub(incarnation.now());
    let done = tokio::time::timeout(left, waiting).await.ok();
    if done.is_none() {
        incarnation
            .record(Observation::Stuck(incarnation.node.mesh().pubsub().delivery_report_of_all()));
    }
    done
}

/// Reads all messages, slowly until `slow_until`.
async fn read(
    incarnation: Incarnation<Observation>,
    mut subscription: Subscription,
    mut rng: SeededRng,
    slow_until: Option<Duration>,
) {
    while let Some(event) = subscription.next().await {
        match event {
            Event::Message(message) => {
                let text = std::str::from_utf8(&message.payload).unwrap();
                let topic = TOPICS.iter().position(|topic| *topic == message.topic.as_str());
                incarnation.record(Observation::Got {
                    op: Op(text.parse().unwrap()),
                    topic: topic.unwrap(),
                    sequence: message.sequence,
                    priority: u8::try_from(position(message.priority)).unwrap(),
                });
            }
            Event::Gap(gap) => incarnation.record(Observation::Missed { count: gap.count }),
            other => panic!("{other:?}"),
        }
        if slow_until.is_some_and(|until| incarnation.now() < until) {
            tokio::time::sleep(Duration::from_millis(rng.gen_range(SLOW_MAX_MS))).await;
        }
    }
}

/// Subscribes so that a message counts as delivered only when it is read.
fn subscribe(
    incarnation: &Incarnation<Observation>,
    pattern: &Pattern,
    options: &SubscribeOptions,
) -> Subscription {
    let builder =
        incarnation.node.mesh().pubsub().receive(pattern.as_str()).options(options.clone());
    builder.into_future().into_inner().unwrap()
}

/// Reads slowly. Until the end of the storm the node drains now and then, and the subscriber stops
/// and subscribes again.
async fn read_with_stops(
    mut incarnation: Incarnation<Observation>,
    mut subscription: Subscription,
    options: SubscribeOptions,
    storm: Duration,
) {
    let pattern = subscription.pattern().clone();
    while incarnation.now() < storm {
        let reading = read(incarnation.clone(), subscription, incarnation.rng.split(), Some(storm));
        let lasts = Duration::from_millis(incarnation.rng.gen_range(STOP_MAX_MS));
        let drains = incarnation.rng.gen_bool(0.5);
        let stop = async {
            tokio::time::sleep(lasts).await;
            if drains {
                incarnation.node.mesh().drain();
                tokio::time::sleep(lasts / 4).await;
            }
        };
        tokio::select! {
            biased;
            () = reading => return,
            () = stop => incarnation.node.mesh().cancel_drain(),
        }
        subscription = subscribe(&incarnation, &pattern, &options);
    }
    read(incarnation.clone(), subscription, incarnation.rng.split(), None).await;
}

fn position(priority: Priority) -> usize {
    Priority::ALL.iter().position(|of| *of == priority).unwrap()
}

/// Publisher of sequential messages.
struct Publisher {
    incarnation: Incarnation<Observation>,
    kind: u64,
    rng: SeededRng,
    count: u64,
}

impl Publisher {
    fn pubsub(&self) -> PubSub {
        self.incarnation.node.mesh().pubsub().clone()
    }

    fn below(&mut self, of: usize) -> usize {
        usize::try_from(self.rng.gen_range(u64::try_from(of).unwrap())).unwrap()
    }

    async fn storm(mut self, until: Duration) {
        while self.incarnation.now() < until {
            let half = TOPICS.len() / 2;
            let topic = self.below(half) + if self.kind == 0 { 0 } else { half };
            let expiry = (!is_at_least_once(topic) && self.rng.gen_bool(0.3))
                .then(|| Duration::from_millis(self.rng.gen_range(500) + 1));
            let priority = Priority::ALL[self.below(2)];
            let at_once = self.rng.gen_bool(0.3);
            let options = PublishOptions { expiry, priority, ..PublishOptions::default() };
            let burst = if self.rng.gen_bool(0.5) { self.rng.gen_range(BURST_MAX) } else { 0 };
            for _ in 0..=burst {
                self.publish(topic, options, at_once).await;
            }
            let pause = self.rng.gen_range(PAUSE_MAX_MS) + 1;
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
    }

    /// Publishes to each topic, waits until all deliveries have ended, and logs that.
    async fn rounds(mut self, load: Load) {
        let incarnation = self.incarnation.clone();
        record_relayed(&incarnation);
        while before_deadline(&incarnation, load, self.round()).await.is_some() {
            let mut at_least_once = DeliveryReport::default();
            for topic in (0..TOPICS.len()).filter(|topic| is_at_least_once(*topic)) {
                let report = self.pubsub().delivery_report_of(&name(topic)).unwrap();
                at_least_once.accepted += report.accepted;
                at_least_once.delivered += report.delivered;
                at_least_once.expired += report.expired;
                for (reason, count) in report.dropped {
                    *at_least_once.dropped.entry(reason).or_default() += count;
                }
            }
            let all = self.pubsub().delivery_report_of_all();
            self.incarnation.record(Observation::Settled(DeliveryReports { all, at_least_once }));
            tokio::time::sleep(ROUND).await;
        }
    }

    async fn round(&mut self) {
        for topic in 0..TOPICS.len() {
            self.publish(topic, PublishOptions::default(), false).await;
        }
        while self.pubsub().delivery_report_of_all().pending() > 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn publish(&mut self, topic: usize, options: PublishOptions, at_once: bool) {
        self.count += 1;
        let by = (u64::try_from(self.incarnation.index).unwrap(), self.incarnation.number);
        let op = Op::new(by, self.kind, self.count);
        let qos = if is_at_least_once(topic) { Qos::AtLeastOnce } else { Qos::AtMostOnce };
        let (options, payload) = (PublishOptions { qos, ..options }, Bytes::from(op.0.to_string()));
        self.incarnation.record(Observation::Requested { op, topic });
        let (pubsub, to) = (self.pubsub(), name(topic));
        let published = if at_once {
            pubsub.send_bytes(&to, payload).options(options).try_send()
        } else {
            pubsub.send_bytes(&to, payload).options(options).outcome().await
        };
        let end = match published {
            Ok(PublishOutcome::Accepted { subscribers }) => End::Accepted(subscribers),
            Ok(PublishOutcome::NoSubscribers | PublishOutcome::WouldBlock) => End::Not,
            Err(macula_infra::pubsub::PublishError::Expired { .. }) => End::Not,
            Err(error) => End::Failed(error.to_string()),
        };
        self.incarnation.record(Observation::Ended { op, end });
    }
}
