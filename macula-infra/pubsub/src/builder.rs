//! Publishing and subscribing by name, with the options as methods.

use std::cell::Cell;
use std::future::{Ready, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use macula_core::topic::{Pattern, Topic};
use macula_core::wire::to_body;
use serde::Serialize;

use super::client::PubSub;
use super::error::{PublishError, SubscribeError};
use super::message::{
    PAYLOAD_LEN_MAX, Priority, PublishOptions, PublishOutcome, Qos, Replay, SubscribeOptions,
    SubscriberUncertainty,
};
use super::subscription::Subscription;

impl PubSub {
    /// Publishes a value as MessagePack. Await the result to send the message.
    ///
    /// ```no_run
    /// # async fn example(pubsub: macula_infra_pubsub::PubSub) -> Result<(), macula_infra_pubsub::PublishError> {
    /// pubsub.send("sensor.temp.room1", &21.5).await?;
    /// pubsub.send("orders.new", &("tea", 2)).at_least_once().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// A message without subscribers is dropped, unless its options store it.
    /// [`outcome`](PublishBuilder::outcome) reports the number of subscribers.
    ///
    /// # Errors
    ///
    /// [`PublishError`]; the message is not delivered.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it is ready, the message is not delivered.
    #[doc(alias = "publish")]
    pub fn send<T: Serialize + ?Sized>(&self, topic: &str, payload: &T) -> PublishBuilder<'_> {
        let message =
            parse_topic(topic).and_then(|topic| Ok((topic, to_body(payload, PAYLOAD_LEN_MAX)?)));
        PublishBuilder { pubsub: self, message, options: PublishOptions::default(), timeout: None }
    }

    /// Publishes bytes without encoding them. Otherwise the same as [`send`](Self::send).
    pub fn send_bytes(&self, topic: &str, payload: impl Into<Bytes>) -> PublishBuilder<'_> {
        let message = parse_topic(topic).map(|topic| (topic, payload.into()));
        PublishBuilder { pubsub: self, message, options: PublishOptions::default(), timeout: None }
    }

    /// Subscribes to all topics that a pattern matches. Await the result to subscribe.
    ///
    /// Connected publishers learn of the subscription at once, others at their next lookup, within half a minute. A
    /// publisher whose access rules forbid the subscription refuses it with [`Event::Refused`](super::Event::Refused).
    ///
    /// ```no_run
    /// # async fn example(pubsub: macula_infra_pubsub::PubSub) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut temperatures = pubsub.receive("sensor.temp.*").await?;
    /// while let Some(message) = temperatures.next_message().await {
    ///     let celsius: f64 = message.decode()?;
    ///     println!("{}: {celsius}", message.topic);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`SubscribeError`]; nothing changed.
    #[doc(alias = "subscribe")]
    pub fn receive(&self, pattern: &str) -> SubscribeBuilder<'_> {
        let pattern = Pattern::new(pattern).map_err(SubscribeError::from);
        SubscribeBuilder {
            pubsub: self,
            pattern,
            options: SubscribeOptions::default(),
            acknowledges: true,
        }
    }
}

/// Message that is published when this is awaited. See [`PubSub::send`].
#[derive(Debug)]
#[must_use = "a message is published when this is awaited"]
pub struct PublishBuilder<'a> {
    pubsub: &'a PubSub,
    message: Result<(Topic, Bytes), PublishError>,
    options: PublishOptions,
    timeout: Option<Duration>,
}

impl PublishBuilder<'_> {
    /// Waits for slow subscribers, and fails if no subscriber is known while there may be some.
    pub const fn at_least_once(mut self) -> Self {
        self.options.qos = Qos::AtLeastOnce;
        self
    }

    /// Retains the message as the value of its topic, for later subscribers that request it.
    pub const fn retain(mut self) -> Self {
        self.options.retain = true;
        self
    }

    /// Stores the message among the last ones of its topic, for later subscribers that request them.
    pub const fn keep(mut self) -> Self {
        self.options.keep = true;
        self
    }

    /// Sets the priority over other messages. Default: normal.
    pub const fn priority(mut self, priority: Priority) -> Self {
        self.options.priority = priority;
        self
    }

    /// Limits the wait for subscribers and capacity. After that time, the message is not published. Default: none.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Sets the time after which the message is not sent any more. Default: none.
    pub const fn expiry(mut self, expiry: Duration) -> Self {
        self.options.expiry = Some(expiry);
        self
    }

    /// Sets the options that differ from their defaults. The others stay as they are.
    #[doc(hidden)]
    pub const fn options(mut self, options: PublishOptions) -> Self {
        let PublishOptions { qos, priority, expiry, retain, keep } = options;
        if matches!(qos, Qos::AtLeastOnce) {
            self.options.qos = qos;
        }
        if !matches!(priority, Priority::Normal) {
            self.options.priority = priority;
        }
        if expiry.is_some() {
            self.options.expiry = expiry;
        }
        self.options.retain |= retain;
        self.options.keep |= keep;
        self
    }

    /// Publishes the message, and returns whether it has subscribers.
    ///
    /// The future waits until the subscribers are known. An at-least-once message also waits until the queues to all
    /// nodes with subscribers have capacity. Any other message waits until one of the nodes would be idle, and is dropped
    /// for the nodes without capacity. An expiry or a timeout limits the wait.
    ///
    /// The result is [`PublishOutcome::WouldBlock`] if no subscriber is known and the search stays incomplete for some
    /// seconds. Examples are a node that has found no other yet, or an announced subscriber that does not answer.
    ///
    /// # Errors
    ///
    /// [`PublishError`]; the message is not delivered.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it is ready, the message is not delivered.
    pub async fn outcome(self) -> Result<PublishOutcome, PublishError> {
        let (topic, payload) = self.message?;
        let published =
            self.pubsub.begin_publish(&topic, payload, self.options, self.timeout).await;
        keep_topic(topic);
        published
    }

    /// Publishes the message if its subscribers are known and the queue has capacity, without waiting.
    ///
    /// # Errors
    ///
    /// [`PublishError`]; the message is not delivered.
    pub fn try_send(self) -> Result<PublishOutcome, PublishError> {
        let (topic, payload) = self.message?;
        let published = self.pubsub.publish_now(&topic, payload, self.options);
        keep_topic(topic);
        published
    }
}

impl<'a> IntoFuture for PublishBuilder<'a> {
    type Output = Result<(), PublishError>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { pubsub, message, options, timeout } = self;
        Box::pin(async move {
            let (topic, payload) = message?;
            let publish = pubsub.begin_publish(&topic, payload, options, timeout);
            let uncertainty = match publish.await? {
                _ if options.qos == Qos::AtMostOnce => None,
                PublishOutcome::Accepted { .. } => None,
                PublishOutcome::NoSubscribers => pubsub.uncertainty(&topic),
                PublishOutcome::WouldBlock => {
                    Some(pubsub.uncertainty(&topic).unwrap_or(SubscriberUncertainty::Unsearched))
                }
            };

            keep_topic(topic);
            match uncertainty {
                Some(uncertainty) => Err(PublishError::SubscribersUnknown(uncertainty)),
                None => Ok(()),
            }
        })
    }
}

thread_local! {
    /// Topic of the last message of this thread. Most messages have the topic of the one before.
    static LAST_TOPIC: Cell<Option<Topic>> = const { Cell::new(None) };
}

fn parse_topic(text: &str) -> Result<Topic, PublishError> {
    match LAST_TOPIC.try_with(Cell::take) {
        Ok(Some(last)) if last.as_str() == text => Ok(last),
        _ => Ok(Topic::new(text)?),
    }
}

fn keep_topic(topic: Topic) {
    // A thread that ends needs no topic.
    LAST_TOPIC.try_with(|last| last.set(Some(topic))).ok();
}

/// Subscription that begins when this is awaited. See [`PubSub::receive`].
#[derive(Debug)]
#[must_use = "a subscription begins when this is awaited"]
pub struct SubscribeBuilder<'a> {
    pubsub: &'a PubSub,
    pattern: Result<Pattern, SubscribeError>,
    options: SubscribeOptions,
    /// False if messages outside of queue groups count as delivered when they are queued.
    acknowledges: bool,
}

impl SubscribeBuilder<'_> {
    /// Joins a queue group. One member of the group gets each message, on any node.
    #[doc(alias("queue group", "queue_subscribe", "consumer group"))]
    pub fn group(mut self, name: &str) -> Self {
        self.options.group = Some(name.to_owned());
        self
    }

    /// Begins with the retained message of each topic.
    pub const fn retained(mut self) -> Self {
        self.options.replay.retained = true;
        self
    }

    /// Begins with the last stored messages of each topic.
    pub const fn last(mut self, messages: u32) -> Self {
        self.options.replay.last = Some(messages);
        self
    }

    /// Begins with the stored messages that are at most this old.
    pub const fn since(mut self, age_max: Duration) -> Self {
        self.options.replay.within = Some(age_max);
        self
    }

    /// Takes at-least-once messages as at-most-once ones, which count as delivered when they are queued.
    pub const fn at_most_once(mut self) -> Self {
        self.options.qos = Qos::AtMostOnce;
        self
    }

    /// Sets the maximum length of all queued messages in bytes. The last message may exceed it. Default: 16 MiB.
    pub const fn queue_bytes(mut self, bytes: usize) -> Self {
        self.options.queue_bytes = bytes;
        self
    }

    /// Sets the maximum number of queued messages. Default: 8,192.
    pub const fn queue_len_max(mut self, messages: usize) -> Self {
        self.options.queue_len = messages;
        self
    }

    /// Counts a message as delivered when it is queued, until the first call of [`Subscription::next_message`].
    ///
    /// A publisher then never waits for the reader, only for capacity. The option has no effect in a queue group.
    pub const fn acknowledge_on_arrival(mut self) -> Self {
        self.acknowledges = false;
        self
    }

    /// Sets the options that differ from their defaults. The others stay as they are.
    #[doc(hidden)]
    pub fn options(self, options: SubscribeOptions) -> Self {
        fn changed<T: PartialEq>(earlier: T, later: T, default: T) -> T {
            if later == default { earlier } else { later }
        }
        let earlier = self.options;
        let default = SubscribeOptions::default();
        let options = SubscribeOptions {
            qos: changed(earlier.qos, options.qos, default.qos),
            group: options.group.or(earlier.group),
            replay: Replay {
                last: options.replay.last.or(earlier.replay.last),
                within: options.replay.within.or(earlier.replay.within),
                retained: options.replay.retained || earlier.replay.retained,
            },
            queue_len: changed(earlier.queue_len, options.queue_len, default.queue_len),
            queue_bytes: changed(earlier.queue_bytes, options.queue_bytes, default.queue_bytes),
        };
        Self { options, ..self }
    }

    pub(crate) fn subscribe(self) -> Result<Subscription, SubscribeError> {
        self.into_repeatable()()
    }

    /// Returns a function that subscribes with these options each time it is called.
    pub(crate) fn into_repeatable(
        self,
    ) -> impl Fn() -> Result<Subscription, SubscribeError> + Send + Sync + use<> {
        let Self { pattern, options, .. } = self;
        let acknowledges = self.acknowledges || options.group.is_some();
        let pubsub = self.pubsub.clone();
        move || {
            pubsub.add_subscription(pattern.as_ref().map_err(Clone::clone)?, &options, acknowledges)
        }
    }
}

impl IntoFuture for SubscribeBuilder<'_> {
    type Output = Result<Subscription, SubscribeError>;
    type IntoFuture = Ready<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        ready(self.subscribe())
    }
}
