//! Messages between the two ends of a session.

use std::sync::Arc;

use bytes::Bytes;
use macula_core::clock::millis;
use macula_core::topic::{Pattern, Topic};
use serde::{Deserialize, Serialize};

use super::super::message::{DeliveryOutcome, DropReason, GapReason, Replay};
use super::broadcast::{PlumtreeMessage, TreeDecline, TreeId, TreeInvite};
use super::config::Config;
use super::ids::{FlowId, PublisherIncarnation, SubId};
use super::retained::{ReplicaMessage, Version};
use super::stored::{FollowingPayloads, MessageRun};

/// Maximum number of prefixes in a message.
pub(crate) const PREFIXES_MAX: usize = 200;

/// Maximum number of entries in an interest message. More are sent in several messages.
pub(crate) const ENTRIES_MAX: usize = 4_096;

/// Maximum number of entries in a batch.
pub(crate) const BATCH_ENTRIES_MAX: usize = 512;

/// Maximum number of queue groups that a message is addressed to.
pub(crate) const GROUPS_MAX: usize = 64;

/// Maximum number of failures in a flow report, and so of messages in flight in the flow.
pub(crate) const FAILURES_MAX: usize = 8_192;

/// Maximum number of receipts in a flow report.
pub(crate) const RECEIPTS_MAX: usize = 512;

/// Credit of a flow: the maximum that may be in flight, until the subscriber's node has delivered
/// it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Window {
    /// Number of entries.
    pub(crate) messages: u32,
    /// Length in bytes. The last message may exceed it.
    pub(crate) bytes: u32,
}

impl Window {
    /// Returns the credit that publishers get.
    pub(crate) const fn new(config: &Config) -> Self {
        Self { messages: config.credit_messages, bytes: config.credit_len }
    }
}

/// Subscriptions of a node that a message is for.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub(crate) struct DeliveryTarget {
    /// Set for all subscriptions outside of queue groups.
    pub(crate) plain: bool,
    /// Queue groups of which one member each gets the message.
    pub(crate) groups: Vec<Arc<str>>,
    /// The only subscription that gets the message.
    pub(crate) only: Option<SubId>,
}

impl DeliveryTarget {
    /// All subscriptions outside of queue groups.
    pub(crate) const PLAIN: Self = Self { plain: true, groups: Vec::new(), only: None };

    pub(crate) fn one(sub: SubId) -> Self {
        Self { only: Some(sub), ..Self::default() }
    }
}

/// Message to the subscriptions of a node, or a run of messages with consecutive sequence numbers.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct RoutedMessage {
    pub(crate) topic: Topic,
    pub(crate) sequence: u64,
    pub(crate) payload: Bytes,
    /// Payloads of the messages that follow. Only a message for all subscriptions outside of queue
    /// groups, without a version and a trace, is followed by others.
    pub(crate) more: FollowingPayloads,
    pub(crate) target: DeliveryTarget,
    /// Version of the topic's value, if the message is retained.
    pub(crate) version: Option<Box<Version>>,
    /// Trace context (`traceparent`), if a trace is recorded.
    pub(crate) trace: Option<Arc<str>>,
    /// Set by the receiver if the publisher may not publish the message.
    pub(crate) is_forbidden: bool,
}

impl RoutedMessage {
    /// Returns stored messages for some subscriptions of a node.
    pub(crate) fn new(run: &MessageRun, target: DeliveryTarget) -> Self {
        let stored = &run.stored;
        Self {
            topic: stored.topic.clone(),
            sequence: stored.sequence,
            payload: stored.payload.clone(),
            more: run.more().clone(),
            target,
            version: stored.version.clone(),
            trace: stored.trace.clone(),
            is_forbidden: false,
        }
    }

    /// Returns the number of messages.
    pub(crate) const fn count(&self) -> usize {
        1 + self.more.len()
    }

    /// Returns the length of all payloads, in bytes.
    pub(crate) fn payload_len(&self) -> usize {
        self.payload.len() + self.more.payload_len()
    }

    /// Removes the first `count` messages. Returns `false`, and changes nothing, if none would be
    /// left.
    pub(crate) fn skip(&mut self, count: usize) -> bool {
        let Some(payload) = self.more.skip(count) else { return count == 0 };
        self.payload = payload;
        self.sequence = self.sequence.saturating_add(u64::try_from(count).unwrap_or(u64::MAX));
        true
    }

    /// Returns the first message alone.
    pub(crate) fn first(&self) -> Self {
        Self { more: FollowingPayloads::default(), ..self.clone() }
    }
}

/// Messages of one topic that are not delivered.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct MissingMessages {
    pub(crate) topic: Topic,
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) count: u64,
    pub(crate) reason: GapReason,
    /// Age of the last message when the notice was created, if only older subscriptions have missed it.
    pub(crate) age_ms: Option<u64>,
}

impl MissingMessages {
    pub(crate) fn one(topic: &Topic, sequence: u64, reason: GapReason) -> Self {
        Self { topic: topic.clone(), from: sequence, to: sequence, count: 1, reason, age_ms: None }
    }

    /// Returns messages of which only the topic is known.
    pub(crate) const fn unknown(topic: Topic, reason: GapReason) -> Self {
        Self { topic, from: 0, to: 0, count: 0, reason, age_ms: None }
    }

    /// Returns messages of a topic, and of any other topics of the subscription that is notified. Their range is empty.
    pub(crate) const fn of_any_topic(topic: Topic, reason: GapReason) -> Self {
        Self { topic, from: 1, to: 0, count: 0, reason, age_ms: None }
    }

    /// Returns all messages of a run.
    pub(crate) fn of(run: &MessageRun, reason: GapReason) -> Self {
        let from = run.stored.sequence;
        let count = run.deliveries();
        let to = from.saturating_add(count.saturating_sub(1));
        Self { topic: run.stored.topic.clone(), from, to, count, reason, age_ms: None }
    }

    /// Adds later ones of the same topic.
    pub(crate) fn add(&mut self, later: &Self) {
        self.from = self.from.min(later.from);
        self.to = self.to.max(later.to);
        self.count = self.count.saturating_add(later.count);
        self.reason = later.reason;
        // `None` is the least value, and concerns all subscriptions.
        self.age_ms = self.age_ms.min(later.age_ms);
    }
}

/// Entry of a flow.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum FlowEntry {
    /// A message, or a run of messages that has a position for each.
    Message(RoutedMessage),
    /// Gap of messages that were never in the flow.
    Missing(MissingMessages),
    /// Placeholder of an expired message.
    Expired(MissingMessages),
    /// End of the replay to a subscription. The following messages are new.
    ReplayEnd(SubId),
}

impl FlowEntry {
    /// Returns the length of the payloads, in bytes.
    pub(crate) fn payload_len(&self) -> usize {
        if let Self::Message(message) = self { message.payload_len() } else { 0 }
    }

    /// Returns the number of positions.
    pub(crate) const fn count(&self) -> usize {
        if let Self::Message(message) = self { message.count() } else { 1 }
    }

    /// Removes the first `count` messages of a run. Returns `false`, and changes nothing, if none
    /// would be left.
    pub(crate) fn skip(&mut self, count: usize) -> bool {
        if let Self::Message(message) = self { message.skip(count) } else { count == 0 }
    }
}

/// Consecutive entries of a flow.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct FlowBatch {
    pub(crate) flow: FlowId,
    /// Position of the first entry.
    pub(crate) first: u64,
    /// Position up to which the publisher knows the outcomes of the entries.
    pub(crate) known: u64,
    pub(crate) entries: Vec<FlowEntry>,
}

/// Progress of a flow.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct FlowReport {
    pub(crate) flow: FlowId,
    /// Next position to receive.
    pub(crate) received: u64,
    /// Next position to deliver.
    pub(crate) done: u64,
    /// Failed entries before that position, as far as the publisher may not know of them.
    pub(crate) failures: Vec<(u64, DeliveryFailure)>,
    /// Request to send the entries from `received` on again.
    pub(crate) again: bool,
    /// Receipts, if the publisher has asked for them and the flow is at-least-once. An entry before
    /// `done` is only queued then, and ends with its receipt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) receipts: Option<FlowReceipts>,
}

/// Receipts of a flow that the publisher has not confirmed.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct FlowReceipts {
    /// Number of all receipts of the flow, up to the last one of this list.
    pub(crate) upto: u64,
    pub(crate) list: Vec<FlowReceipt>,
}

/// Report that the subscribers of a node are done with consecutive entries of a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct FlowReceipt {
    pub(crate) position: u64,
    pub(crate) count: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) failure: Option<DeliveryFailure>,
}

/// Reason why an entry was not delivered. Releases up to 0f40337 know the first four, so the others
/// occur only in receipts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DeliveryFailure {
    /// Message expired.
    Expired,
    /// Subscriber without capacity.
    Slow,
    /// No subscription.
    Unsubscribed,
    /// No permission to publish the message.
    Forbidden,
    /// Message given back unread.
    Returned,
    /// Subscription or node stopped while the subscriber had the message.
    Interrupted,
    /// Failure of the subscriber, which allows this number of attempts.
    Failed(u32),
    /// Payload of a type that the subscriber does not know.
    Undecodable,
}

impl DeliveryFailure {
    /// Returns the outcome of a delivery, which may have failed.
    pub(crate) const fn outcome(failure: Option<Self>) -> DeliveryOutcome {
        match failure {
            None => DeliveryOutcome::Delivered,
            Some(Self::Expired) => DeliveryOutcome::Expired,
            Some(Self::Slow) => DeliveryOutcome::Dropped(DropReason::SlowSubscriber),
            Some(Self::Unsubscribed | Self::Returned | Self::Interrupted) => {
                DeliveryOutcome::Dropped(DropReason::Unsubscribed)
            }
            Some(Self::Failed(_)) => DeliveryOutcome::Dropped(DropReason::Failed),
            Some(Self::Undecodable) => DeliveryOutcome::Dropped(DropReason::Undecodable),
            Some(Self::Forbidden) => DeliveryOutcome::Dropped(DropReason::Forbidden),
        }
    }
}

/// State of an interest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum InterestState {
    /// At least one subscriber with capacity.
    Open,
    /// Subscribers without capacity.
    Paused,
    /// No subscribers.
    Gone,
}

/// Key of an interest. All subscriptions of a node with the same pattern and group share one
/// interest.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct InterestKey {
    pub(crate) pattern: Pattern,
    pub(crate) group: Option<Arc<str>>,
}

impl InterestKey {
    /// Returns the interest that covers all patterns with a prefix. A prefix of maximum length leaves no
    /// space for one.
    pub(crate) fn covering(prefix: &str) -> Option<Self> {
        let all = if prefix.is_empty() { "**".to_owned() } else { format!("{prefix}.**") };
        all.parse().ok().map(|pattern| Self { pattern, group: None })
    }
}

/// Changed interest of a node.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct InterestEntry {
    pub(crate) pattern: Pattern,
    pub(crate) group: Option<Arc<str>>,
    #[serde(rename = "standing")]
    pub(crate) state: InterestState,
    /// Number of members of the queue group at the node; 0 while the node drains. Releases up to
    /// 0f40337 neither set nor read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) members: Option<u32>,
    /// Age of the oldest subscription outside of queue groups, likewise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) age_ms: Option<u64>,
    /// Set if the node compares the age in a gap notice with that of each subscription. Releases up to
    /// 0.4.0 neither set nor read it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) compares_ages: bool,
}

impl InterestEntry {
    pub(crate) fn new(InterestKey { pattern, group }: InterestKey, state: InterestState) -> Self {
        Self { pattern, group, state, members: None, age_ms: None, compares_ages: false }
    }

    pub(crate) fn key(&self) -> InterestKey {
        InterestKey { pattern: self.pattern.clone(), group: self.group.clone() }
    }
}

/// Changed interests of a node.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct InterestUpdate {
    /// Number of the update.
    pub(crate) version: u64,
    /// Prefixes whose earlier interests are replaced.
    #[serde(rename = "anew")]
    pub(crate) replaced: Vec<Arc<str>>,
    pub(crate) entries: Vec<InterestEntry>,
    /// Set if the next update continues this one. Release 546fc10 neither sets nor reads it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_more: bool,
    /// Patterns without permission, which the receiver has removed from the interests.
    #[serde(skip)]
    pub(crate) forbidden: Vec<Pattern>,
}

/// Request of one subscription for earlier messages.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct ReplayRequest {
    pub(crate) sub: SubId,
    pub(crate) pattern: Pattern,
    /// Maximum number of stored messages of each topic, latest first.
    pub(crate) last: Option<u32>,
    /// Maximum age of stored messages.
    #[serde(rename = "within_ms")]
    pub(crate) age_max_ms: Option<u64>,
    /// Include retained messages.
    pub(crate) retained: bool,
    /// Maximum number of messages.
    pub(crate) max: u32,
    /// Include deletions of retained messages, as empty messages.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) with_deleted: bool,
}

impl ReplayRequest {
    pub(crate) fn new(sub: SubId, pattern: Pattern, replay: Replay, max: usize) -> Self {
        Self {
            sub,
            pattern,
            last: replay.last,
            age_max_ms: replay.within.map(millis),
            retained: replay.retained,
            max: u32::try_from(max).unwrap_or(u32::MAX),
            with_deleted: replay.is_latest(),
        }
    }
}

impl SessionMessage {
    /// Creates a message to another member of a broadcast tree.
    pub(crate) const fn to_member(tree: TreeId, message: PlumtreeMessage) -> Self {
        Self::TreeMessage { tree, message, is_forbidden: false }
    }
}

/// Message between the two ends of a session.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SessionMessage {
    /// Start of a session by the publisher, or continuation after a lost connection.
    Hello {
        #[serde(with = "serde_bytes")]
        realm: [u8; 32],
        #[serde(rename = "life")]
        incarnation: PublisherIncarnation,
        is_new: bool,
        /// Set if the publisher takes receipts. Releases up to 0f40337 neither set nor read it.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        wants_receipts: bool,
    },
    /// Publisher's confirmation of the first `upto` receipts of a flow.
    Confirm { flow: FlowId, upto: u64 },
    /// Publisher's request for all interests in these prefixes.
    #[serde(rename = "ask")]
    InterestRequest { prefixes: Vec<Arc<str>> },
    /// Batch of messages, which has an encoding of its own.
    #[serde(skip)]
    Batch(FlowBatch),
    /// End of the session by the publisher.
    Bye,
    /// Patterns that the publisher's access rules forbid. Matching messages are not sent.
    Forbidden { patterns: Vec<Pattern> },
    /// Subscriber's response to `Hello`, with its credit, the version of its last interests, and
    /// the received position of each flow.
    Welcome {
        #[serde(rename = "life")]
        incarnation: PublisherIncarnation,
        window: Window,
        version: u64,
        received: Vec<u64>,
    },
    /// Interests of the subscriber.
    Interest(InterestUpdate),
    /// Replay request of one subscription.
    Replay(ReplayRequest),
    /// Report of received and delivered entries.
    Report {
        #[serde(rename = "life")]
        incarnation: PublisherIncarnation,
        flows: Vec<FlowReport>,
    },
    /// Notification that the session is unknown.
    Reset,
    /// Refusal of the session.
    Refused {
        #[serde(rename = "why")]
        reason: String,
    },
    /// Prefixes with new subscriptions. The message belongs to no session.
    #[serde(rename = "news")]
    NewPrefixes { prefixes: Vec<Arc<str>> },
    /// Invitation to a broadcast of the sender.
    #[serde(rename = "plant")]
    TreeInvite(TreeInvite),
    /// Message between the members of a broadcast tree.
    #[serde(rename = "branch")]
    TreeMessage {
        tree: TreeId,
        #[serde(rename = "said")]
        message: PlumtreeMessage,
        /// Set by the receiver if the sender may not be a member.
        #[serde(skip)]
        is_forbidden: bool,
    },
    /// Notification that the sender is not a member of a broadcast, or that the receiver no longer
    /// is.
    #[serde(rename = "fell")]
    TreeLeave { tree: TreeId },
    /// Refusal of an invitation to a broadcast.
    #[serde(rename = "declined")]
    TreeDecline {
        tree: TreeId,
        #[serde(rename = "why")]
        reason: TreeDecline,
    },
    /// Message about retained values, which has a frame kind of its own and belongs to no session.
    #[serde(skip)]
    Retained(ReplicaMessage),
}

impl SessionMessage {
    /// Returns true if the message brings publications to subscribers. All other messages are upkeep.
    pub(crate) const fn has_publications(&self) -> bool {
        matches!(
            self,
            Self::Batch(_) | Self::TreeMessage { message: PlumtreeMessage::Gossip { .. }, .. }
        )
    }
}
