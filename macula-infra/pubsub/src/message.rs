//! Messages, and what becomes of them.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_core::topic::Topic;
use macula_core::wire::{Limits, from_body};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::error::InvalidPayload;

/// The longest payload, in bytes: 1 MiB.
pub const PAYLOAD_LEN_MAX: usize = 1 << 20;

/// The longest name of a queue group, in bytes.
pub const GROUP_LEN_MAX: usize = 64;

/// Quality of service: the delivery guarantee of a message.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum Qos {
    /// Delivery at most once. A subscriber without capacity misses the message.
    #[default]
    AtMostOnce,
    /// Delivery to every subscriber, as long as both nodes run. The publisher waits for slow
    /// subscribers. A message counts as delivered when its subscriber is done with it.
    ///
    /// The message may be sent again to a node whose pub/sub has restarted, and to another member
    /// of a queue group. A subscription discards a duplicate among the last thousands of messages
    /// of its publisher.
    AtLeastOnce,
}

/// Order of waiting messages.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum Priority {
    /// Before all others.
    Urgent,
    /// Before most.
    High,
    /// As usual.
    #[default]
    Normal,
    /// After all others.
    Low,
}

impl Priority {
    /// All of them, the first to go first.
    pub const ALL: [Self; 4] = [Self::Urgent, Self::High, Self::Normal, Self::Low];
}

/// Options of publishing a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct PublishOptions {
    /// Delivery guarantee. Default: at most once.
    pub qos: Qos,
    /// Priority over other messages. Default: normal.
    pub priority: Priority,
    /// Time until the message expires. An expired message is not sent. In a broadcast to a large
    /// audience it is not delivered either; there, the transmission time is added.
    pub expiry: Option<Duration>,
    /// Retain the message as the value of its topic, for later subscribers that request it.
    pub retain: bool,
    /// Store the message for replay to later subscribers.
    pub keep: bool,
}

impl PublishOptions {
    /// The usual options, with the promise of at least one delivery.
    #[must_use]
    pub fn at_least_once() -> Self {
        Self { qos: Qos::AtLeastOnce, ..Self::default() }
    }
}

/// Options of a subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubscribeOptions {
    /// Delivery guarantee for messages that are published with the same guarantee. Default: at
    /// least once. With at most once, a message counts as delivered when it is queued.
    pub qos: Qos,
    /// Queue group. One member of the group gets each message, on any node. Default: none.
    pub group: Option<String>,
    /// Earlier messages to replay. Default: none.
    pub replay: Replay,
    /// Maximum number of queued messages. Default: 8,192.
    pub queue_len: usize,
    /// Maximum length of queued messages in bytes. The last message may exceed it. Default: 16 MiB.
    pub queue_bytes: usize,
}

impl Default for SubscribeOptions {
    /// At-least-once delivery, no queue group, no replay, and a queue for 8,192 messages and 16
    /// MiB.
    fn default() -> Self {
        Self {
            qos: Qos::AtLeastOnce,
            group: None,
            replay: Replay::default(),
            queue_len: 8_192,
            queue_bytes: 16 << 20,
        }
    }
}

impl SubscribeOptions {
    /// Options of a member of a queue group.
    #[must_use]
    pub fn in_group(name: &str) -> Self {
        Self { group: Some(name.to_owned()), ..Self::default() }
    }

    /// Requests the last `messages` stored messages of each topic.
    #[must_use]
    pub fn with_last(mut self, messages: u32) -> Self {
        self.replay.last = Some(messages);
        self
    }

    /// Requests the retained message of each topic.
    #[must_use]
    pub const fn with_retained(mut self) -> Self {
        self.replay.retained = true;
        self
    }
}

/// Result of publishing a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use = "a message without subscribers is dropped, and only this result says so"]
pub enum PublishOutcome {
    /// Message accepted for delivery.
    Accepted {
        /// To how many nodes and queue groups.
        subscribers: usize,
    },
    /// Message not sent: the queue is full, or the subscribers are not known yet. In the latter
    /// case [`uncertainty`](super::PubSub::uncertainty) gives the reason.
    WouldBlock,
    /// No known subscribers. A message with `keep` or `retain` is stored. More subscribers may
    /// exist: [`uncertainty`](super::PubSub::uncertainty) gives the reason.
    NoSubscribers,
}

/// Earlier messages that a subscription requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Replay {
    /// Maximum number of stored messages of each topic, latest first.
    pub last: Option<u32>,
    /// Maximum age of stored messages.
    pub within: Option<Duration>,
    /// The retained message of each topic.
    pub retained: bool,
}

impl Replay {
    /// Returns `true` if any messages are requested.
    #[must_use]
    pub const fn is_wanted(&self) -> bool {
        self.last.is_some() || self.within.is_some() || self.retained
    }

    /// Returns `true` if only retained values are wanted, so the latest of each topic is enough.
    pub(crate) const fn is_latest(&self) -> bool {
        self.retained && self.last.is_none() && self.within.is_none()
    }
}

/// A message, as its subscriber gets it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Message {
    /// Topic of the message.
    pub topic: Topic,
    /// Payload.
    pub payload: Bytes,
    /// The node that has published it.
    pub publisher: NodeId,
    /// Incarnation of the publisher's node. A restart of its process starts another. Publisher,
    /// incarnation and sequence number identify the message.
    #[doc(alias = "incarnation")]
    pub life: u64,
    /// Sequence number among all messages of this incarnation. The numbers of one topic increase,
    /// with gaps.
    pub sequence: u64,
    /// Delivery guarantee.
    pub qos: Qos,
    /// Priority.
    pub priority: Priority,
    /// Set if the message was published before the subscription began.
    pub is_replayed: bool,
}

impl Message {
    /// Decodes the payload of a message that was published with [`PubSub::send`](super::PubSub::send).
    ///
    /// # Errors
    ///
    /// [`InvalidPayload`] if the payload is not a `T` in MessagePack.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, InvalidPayload> {
        let limits = Limits::for_body(PAYLOAD_LEN_MAX);
        from_body(&self.payload, &limits).map_err(|error| InvalidPayload(error.to_string()))
    }
}

/// Messages of one topic that a subscriber does not receive.
///
/// After a restart or a lost contact, a notice may include messages that the subscriber has
/// received, and its sequence numbers are estimates. A notice can also
/// [stand for other topics](Self::covers_other_topics). Members of a queue group are not notified,
/// because another member may have received the message.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Gap {
    /// Their topic.
    pub topic: Topic,
    /// Publisher's node.
    pub publisher: NodeId,
    /// The number of the first.
    pub from: u64,
    /// The number of the last.
    pub to: u64,
    /// Number of missing messages; 0 if the number is unknown.
    pub count: u64,
    /// Reason of the last missing message.
    #[doc(alias = "reason")]
    pub why: GapReason,
}

impl Gap {
    /// Returns `true` if messages of any topic of the subscription may be missing, and not only of `topic`.
    ///
    /// A node gives such a notice if it cannot name all topics, for example when a full queue has gaps
    /// in more than 64. Reload the state of all topics then. The range from `from` to `to` is empty.
    #[must_use]
    pub const fn covers_other_topics(&self) -> bool {
        self.from > self.to
    }

    /// Makes the notice cover other topics. An empty range marks that, because it misleads no code that goes through the numbers.
    pub(crate) const fn cover_other_topics(&mut self) {
        self.from = 1;
        self.to = 0;
    }
}

/// Reason why a subscriber does not receive a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GapReason {
    /// Message expired before it was sent.
    Expired,
    /// The subscriber, or its node, was too slow for it.
    SlowSubscriber,
    /// The publisher's node did not know the subscription yet, could not reach its node, or took
    /// that node for crashed. In a broadcast: no reachable node had the message any more.
    OutOfReach,
    /// Pub/sub of the subscriber's or the publisher's node was restarted while the message was
    /// under way. The subscriber may have got it all the same.
    Restarted,
}

/// Event of a subscription.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Event {
    /// A message.
    Message(Message),
    /// Messages that it does not get.
    Gap(Gap),
    /// Refusal by a node whose access rules forbid this subscription. The subscription gets no
    /// messages of that node, but still those of others. If the node is the subscriber's own, its rules have
    /// changed, and no message arrives until they allow the subscription again.
    ///
    /// Each refusing node is reported once, and again after a restart of the subscriber's pub/sub.
    /// At most 64 nodes are reported.
    Refused {
        /// The refusing node.
        publisher: NodeId,
    },
}

/// Reason why a message was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DropReason {
    /// Subscriber without capacity.
    SlowSubscriber,
    /// Subscription ended before its subscriber was done with the message, or queue group without
    /// a member for too long.
    Unsubscribed,
    /// No permission: the subscriber's node may not receive the message, or this node may not
    /// publish it there.
    Forbidden,
    /// Subscriber's node removed before the message was sent.
    NodeGone,
    /// Subscriber's node lost while the message was in flight. The message may have been delivered.
    NodeLost,
    /// Subscriber's node unreachable until no node had the broadcast message any more.
    OutOfReach,
    /// Pub/sub of this node restarted while the message was queued or in flight. The message may
    /// have been delivered.
    Restarted,
    /// Subscribers failed in all attempts to handle the message.
    Failed,
    /// No subscriber could decode the payload.
    Undecodable,
}

impl DropReason {
    /// Returns the name of the reason in metrics and logs.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::SlowSubscriber => "slow_subscriber",
            Self::Unsubscribed => "unsubscribed",
            Self::Forbidden => "forbidden",
            Self::NodeGone => "node_gone",
            Self::NodeLost => "node_lost",
            Self::OutOfReach => "out_of_reach",
            Self::Restarted => "restarted",
            Self::Failed => "failed",
            Self::Undecodable => "undecodable",
        }
    }
}

/// At-least-once message of this node that its subscribers did not handle. See
/// [`PubSub::dead_letters`](super::PubSub::dead_letters).
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The message.
    pub message: Message,
    /// Queue group that the message was for, if any.
    pub group: Option<String>,
    /// Reason why the message was given up.
    pub reason: DropReason,
}

/// The reason why a topic may have more subscribers than are known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum SubscriberUncertainty {
    /// The directory of subscriptions has not answered yet, or this node has found no other node
    /// yet.
    #[error("the lookup of subscribers has not finished yet")]
    Unsearched,
    /// A node has announced subscriptions that may match the topic, and does not answer.
    #[error("node {node} has announced subscriptions, but does not respond")]
    Unanswered {
        /// The silent node.
        node: NodeId,
    },
    /// A node has announced subscriptions that may match the topic, and has crashed or hangs since.
    #[error("node {node} has announced subscriptions, but is considered dead")]
    Dead {
        /// Id of the node.
        node: NodeId,
    },
}

impl SubscriberUncertainty {
    /// Returns `true` if waiting may resolve the uncertainty. The subscriptions of a dead node end only
    /// when their announcements expire.
    #[must_use]
    pub const fn is_temporary(&self) -> bool {
        !matches!(self, Self::Dead { .. })
    }
}

/// Delivery statistics of published messages.
///
/// A message is one delivery for each node with subscribers. An at-least-once message is also one
/// for each queue group. Each delivery ends exactly once, as
/// delivered, expired or dropped.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct DeliveryReport {
    /// Accepted deliveries.
    pub accepted: u64,
    /// Deliveries that reached all subscribers of their node. At least once: that all of them
    /// have handled.
    pub delivered: u64,
    /// Deliveries that expired before they were sent, or before a member of a broadcast tree could
    /// deliver them.
    pub expired: u64,
    /// Dropped deliveries by reason. A delivery that misses only some subscribers of a node counts
    /// as dropped.
    pub dropped: BTreeMap<DropReason, u64>,
}

impl DeliveryReport {
    /// Returns the number of deliveries that have not ended.
    #[must_use]
    pub fn pending(&self) -> u64 {
        let ended = self.delivered + self.expired + self.dropped.values().sum::<u64>();
        self.accepted.saturating_sub(ended)
    }

    /// Returns the number of dropped deliveries.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.dropped.values().sum()
    }

    /// Adds another report.
    pub(crate) fn add(&mut self, other: &Self) {
        self.accepted += other.accepted;
        self.delivered += other.delivered;
        self.expired += other.expired;
        for (reason, count) in &other.dropped {
            *self.dropped.entry(*reason).or_default() += count;
        }
    }

    /// Counts accepted deliveries that ended with the same outcome.
    pub(crate) fn ended(&mut self, outcome: DeliveryOutcome, count: u64) {
        match outcome {
            DeliveryOutcome::Delivered => self.delivered += count,
            DeliveryOutcome::Expired => self.expired += count,
            DeliveryOutcome::Dropped(_) if count == 0 => {}
            DeliveryOutcome::Dropped(reason) => *self.dropped.entry(reason).or_default() += count,
        }
    }

    /// Counts deliveries that ended as soon as they were accepted.
    pub(crate) fn accepted_and_ended(&mut self, outcome: DeliveryOutcome, count: u64) {
        self.accepted += count;
        self.ended(outcome, count);
    }
}

/// Outcome of a delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum DeliveryOutcome {
    Delivered,
    Expired,
    Dropped(DropReason),
}
