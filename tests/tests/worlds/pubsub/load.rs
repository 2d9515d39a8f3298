//! The scenario: every node that does not only relay subscribes, and publishes all the time; some
//! of them are slow.

use std::time::Duration;

use bytes::Bytes;
use macula_core::random::SeededRng;
use macula_core::topic::{Pattern, Topic};
use macula_infra::pubsub::{
    DeliveryReport, Event, Priority, PubSub, PublishOptions, PublishOutcome, Qos, SubscribeOptions,
    Subscription,
};
use macula_infra::transport::overlay::is_overlay;
use macula_tests::world::{Life, Log, Look, Part, Scenario};

use super::history::History;
use super::invariants;
use super::seen::{End, Op, Seen, Told};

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

/// Maximum time until a subscriber stops in order, in milliseconds.
const STOP_MAX_MS: u64 = 2_000;

/// The longest pause between two messages of one publisher, in milliseconds.
const PAUSE_MAX_MS: u64 = 60;

/// Maximum number of messages in a burst.
const BURST_MAX: u64 = 6;

/// The pause between two rounds once the storm is over.
const ROUND: Duration = Duration::from_millis(300);

/// Interval of checks whether all deliveries have ended.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Returns true if a topic's messages are published at-least-once.
pub(crate) fn is_promised(topic: usize) -> bool {
    TOPICS[topic].starts_with('p')
}

/// Roles of the nodes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Cast {
    /// Number of nodes that are only relays. They are the first ones.
    pub(crate) relays: usize,
    /// The others are one queue group, which subscribes to everything.
    pub(crate) is_team: bool,
}

/// The queue group.
const TEAM: &str = "team";

impl Cast {
    /// Returns the pattern to which a node subscribes. `None` for a node that is only a relay.
    fn pattern(self, node: usize) -> Option<Pattern> {
        let place = node.checked_sub(self.relays)?;
        Some(if self.is_team { "**" } else { PATTERNS[place] }.parse().unwrap())
    }

    /// Returns true if a node publishes and subscribes.
    pub(crate) const fn takes_part(self, node: usize) -> bool {
        node >= self.relays
    }

    /// Returns true if a node's subscriber is slow during the storm.
    pub(crate) fn is_slow(self, node: usize) -> bool {
        node.checked_sub(self.relays).is_some_and(|place| SLOW.contains(&place))
    }

    /// Returns the subscriber to which a node belongs: the queue group, or the node itself.
    pub(crate) const fn subscriber(self, node: usize) -> usize {
        if self.is_team { usize::MAX } else { node }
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
    /// True if nodes drain during the storm, and their subscribers stop in order and come back.
    pub(crate) stops: bool,
    pub(crate) cast: Cast,
    /// Duration of the faults.
    pub(crate) storm: Duration,
    /// Maximum virtual time until all deliveries have ended.
    pub(crate) ending_max: Duration,
    /// To how many subscribers a publisher sends directly, if that is not as usual.
    pub(crate) direct_max: Option<usize>,
    /// Actors and connections that are killed on each node.
    pub(crate) kills: &'static [Part],
}

impl Scenario for Load {
    type Seen = Seen;

    async fn live(&self, mut life: Life<Seen>) {
        let Some(pattern) = self.cast.pattern(life.index) else { return };
        let slow_until = self.cast.is_slow(life.index).then_some(self.storm);
        let queue_len = if slow_until.is_some() { QUEUE_LEN } else { 8_192 };
        let group = self.cast.is_team.then(|| TEAM.to_owned());
        let options = SubscribeOptions { queue_len, group, ..SubscribeOptions::default() };
        let subscription = subscribe(&life, &pattern, &options);
        let entropy = life.entropy.split();
        if self.stops {
            let reading = read_with_stops(life.clone(), subscription, options, self.storm);
            life.spawn(reading);
        } else {
            life.spawn(read(life.clone(), subscription, entropy, slow_until));
        }
        let publishers = (0..2).map(|kind| {
            let entropy = life.entropy.split();
            Publisher { life: life.clone(), kind, entropy, count: 0 }
        });
        let publishers: Vec<Publisher> = publishers.collect();
        let storms =
            publishers.into_iter().map(|publisher| tokio::spawn(publisher.storm(self.storm)));
        let storms: Vec<_> = storms.collect();
        for storm in storms {
            if within_bound(&life, *self, storm).await.is_none() {
                return;
            }
        }
        let entropy = life.entropy.split();
        Publisher { life, kind: 2, entropy, count: 0 }.rounds(*self).await;
    }

    fn healed(&self, look: &Look<'_, Seen>) -> bool {
        let is_up = look.nodes().iter().all(Option::is_some);
        is_up && look.log().read(|entries| History::of(entries, self.cast).is_settled(look.since()))
    }

    fn check(&self, log: &Log<Seen>) -> Result<(), String> {
        log.read(|entries| invariants::check(entries, self))
    }
}

/// Logs the nodes that this one reaches over a relay.
fn tell_relayed(life: &Life<Seen>) {
    let links = life.node.mesh().links();
    let relayed = links.iter().filter(|link| is_overlay(link.peer().address));
    let relayed: Vec<_> = relayed.map(|link| link.node()).collect();
    for (to, _) in life.others().filter(|(_, id)| relayed.contains(id)) {
        life.saw(Seen::Relayed { to });
    }
}

/// Waits for a future that completes after all deliveries have ended. If that takes too long, logs
/// it and returns `None`.
async fn within_bound<T>(
    life: &Life<Seen>,
    load: Load,
    waiting: impl Future<Output = T>,
) -> Option<T> {
    let left = (load.storm.max(life.now()) + load.ending_max).saturating_sub(life.now());
    let done = tokio::time::timeout(left, waiting).await.ok();
    if done.is_none() {
        life.saw(Seen::Stuck(life.node.mesh().pubsub().delivery_report_of_all()));
    }
    done
}

/// Reads what comes, more or less fast.
async fn read(
    life: Life<Seen>,
    mut subscription: Subscription,
    mut entropy: SeededRng,
    slow_until: Option<Duration>,
) {
    while let Some(event) = subscription.next().await {
        match event {
            Event::Message(message) => {
                let text = std::str::from_utf8(&message.payload).unwrap();
                let topic = TOPICS.iter().position(|topic| *topic == message.topic.as_str());
                life.saw(Seen::Got {
                    op: Op(text.parse().unwrap()),
                    topic: topic.unwrap(),
                    sequence: message.sequence,
                    priority: u8::try_from(place(message.priority)).unwrap(),
                });
            }
            Event::Gap(gap) => life.saw(Seen::Missed { count: gap.count }),
            other => panic!("{other:?}"),
        }
        if slow_until.is_some_and(|until| life.now() < until) {
            tokio::time::sleep(Duration::from_millis(entropy.gen_range(SLOW_MAX_MS))).await;
        }
    }
}

/// Subscribes so that a message counts as delivered only when it is read.
fn subscribe(life: &Life<Seen>, pattern: &Pattern, options: &SubscribeOptions) -> Subscription {
    let builder = life.node.mesh().pubsub().receive(pattern.as_str()).options(options.clone());
    builder.into_future().into_inner().unwrap()
}

/// Reads slowly. Until the end of the storm the node drains now and then, and the subscriber stops
/// and subscribes again.
async fn read_with_stops(
    mut life: Life<Seen>,
    mut subscription: Subscription,
    options: SubscribeOptions,
    storm: Duration,
) {
    let pattern = subscription.pattern().clone();
    while life.now() < storm {
        let reading = read(life.clone(), subscription, life.entropy.split(), Some(storm));
        let lasts = Duration::from_millis(life.entropy.gen_range(STOP_MAX_MS));
        let drains = life.entropy.gen_bool(0.5);
        let stop = async {
            tokio::time::sleep(lasts).await;
            if drains {
                life.node.mesh().drain();
                tokio::time::sleep(lasts / 4).await;
            }
        };
        tokio::select! {
            biased;
            () = reading => return,
            () = stop => life.node.mesh().cancel_drain(),
        }
        subscription = subscribe(&life, &pattern, &options);
    }
    read(life.clone(), subscription, life.entropy.split(), None).await;
}

fn place(priority: Priority) -> usize {
    Priority::ALL.iter().position(|of| *of == priority).unwrap()
}

/// Publisher of sequential messages.
struct Publisher {
    life: Life<Seen>,
    kind: u64,
    entropy: SeededRng,
    count: u64,
}

impl Publisher {
    fn pubsub(&self) -> PubSub {
        self.life.node.mesh().pubsub().clone()
    }

    fn below(&mut self, of: usize) -> usize {
        usize::try_from(self.entropy.gen_range(u64::try_from(of).unwrap())).unwrap()
    }

    async fn storm(mut self, until: Duration) {
        while self.life.now() < until {
            let half = TOPICS.len() / 2;
            let topic = self.below(half) + if self.kind == 0 { 0 } else { half };
            let expiry = (!is_promised(topic) && self.entropy.gen_bool(0.3))
                .then(|| Duration::from_millis(self.entropy.gen_range(500) + 1));
            let priority = Priority::ALL[self.below(2)];
            let at_once = self.entropy.gen_bool(0.3);
            let options = PublishOptions { expiry, priority, ..PublishOptions::default() };
            let burst =
                if self.entropy.gen_bool(0.5) { self.entropy.gen_range(BURST_MAX) } else { 0 };
            for _ in 0..=burst {
                self.publish(topic, options, at_once).await;
            }
            let pause = self.entropy.gen_range(PAUSE_MAX_MS) + 1;
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
    }

    /// Publishes to each topic, waits until all deliveries have ended, and logs that.
    async fn rounds(mut self, load: Load) {
        let life = self.life.clone();
        tell_relayed(&life);
        while within_bound(&life, load, self.round()).await.is_some() {
            let mut promised = DeliveryReport::default();
            for topic in (0..TOPICS.len()).filter(|topic| is_promised(*topic)) {
                let report = self.pubsub().delivery_report(&name(topic));
                promised.accepted += report.accepted;
                promised.delivered += report.delivered;
                promised.expired += report.expired;
                for (reason, count) in report.dropped {
                    *promised.dropped.entry(reason).or_default() += count;
                }
            }
            let all = self.pubsub().delivery_report_of_all();
            self.life.saw(Seen::Settled(Told { all, promised }));
            tokio::time::sleep(ROUND).await;
        }
    }

    async fn round(&mut self) {
        for topic in 0..TOPICS.len() {
            self.publish(topic, PublishOptions::default(), false).await;
        }
        while self.pubsub().delivery_report_of_all().pending() > 0 {
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    async fn publish(&mut self, topic: usize, options: PublishOptions, at_once: bool) {
        self.count += 1;
        let by = (u64::try_from(self.life.index).unwrap(), self.life.number);
        let op = Op::new(by, self.kind, self.count);
        let qos = if is_promised(topic) { Qos::AtLeastOnce } else { Qos::AtMostOnce };
        let (options, payload) = (PublishOptions { qos, ..options }, Bytes::from(op.0.to_string()));
        self.life.saw(Seen::Asked { op, topic });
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
        self.life.saw(Seen::Ended { op, end });
    }
}
