//! Inputs and outputs of the state machine.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::identity::{Keypair, NodeId};
use macula_core::topic::Topic;
use macula_infra_transport::memory::MemoryPermit;

use super::super::message::{
    DeadLetter, DeliveryReport, Gap, Priority, PublishOptions, Qos, SubscriberUncertainty,
};
use super::broadcast::TreeId;
use super::config::Config;
use super::event_run::EventRun;
use super::ids::{PublisherIncarnation, SessionId, SubId, Ticket, TopicId};
use super::message::SessionMessage;
use super::progress::SkippedCounter;
use super::receipt::ReceiptQueue;
use super::rights::{SubscriptionRights, TopicRights};
use super::stored::PayloadBuffer;
use super::subscribers::{Replayed, SubscriberCapacity, SubscriptionSpec};

/// Identity and settings of a node's pub/sub.
#[derive(Debug)]
pub(crate) struct PubSubIdentity {
    pub(crate) node: NodeId,
    /// Key of the node, which signs its broadcasts.
    pub(crate) key: Keypair,
    pub(crate) incarnation: PublisherIncarnation,
    pub(crate) realm: [u8; 32],
    /// Last sequence number of the previous incarnation of the actor.
    pub(crate) sequence: u64,
    /// An instant, and the wall clock at that instant as time since the Unix epoch.
    pub(crate) epoch: (Instant, Duration),
    pub(crate) config: Config,
    pub(crate) rights: TopicRights,
}

/// Input of the state machine.
#[derive(Debug)]
pub(crate) enum Input {
    /// A topic that messages will be published to.
    Open { id: TopicId, topic: Topic, skipped: SkippedCounter },
    /// A topic that nothing is published to any more.
    Close { id: TopicId },
    /// Request to search for subscribers of a topic that has none.
    Search { id: TopicId },
    /// Request to search for subscribers of a dormant topic, while publishers wait.
    Refresh { id: TopicId },
    /// Topic whose messages the previous incarnation of the actor may have lost.
    Lost { topic: Topic },
    /// Messages wait in the publish queue.
    MessagesQueued,
    /// Messages to publish, in this order.
    Publish { messages: Vec<QueuedMessage> },
    /// Nodes with subscriptions of a prefix; `None` if the lookup failed.
    Found { prefix: Arc<str>, nodes: Option<Vec<NodeId>> },
    /// Number of keys besides the first at which this node is announced under a prefix; `None` if
    /// it no longer is.
    Announced { prefix: Arc<str>, depth: Option<u8> },
    /// New subscription.
    Subscribe { id: SubId, spec: Box<SubscriptionSpec> },
    /// End of a subscription.
    Unsubscribe { id: SubId },
    /// Capacity that was freed by reading from a subscription.
    Consumed { id: SubId, freed: SubscriberCapacity },
    /// Receipts of readers wait in the queue.
    Receipts { queue: ReceiptQueue },
    /// New access rules, under which the known subscriptions of other nodes are checked again.
    RulesChanged { rights: SubscriptionRights },
    /// Beginning or cancellation of a drain.
    Draining { is_draining: bool },
    /// Beginning of the node's stop: a drain that also hands waiting jobs to their groups.
    Leave,
    /// Message from another node. `permit` holds its bytes of the inbox until the message is
    /// processed.
    Received {
        from: NodeId,
        session: SessionId,
        message: SessionMessage,
        permit: Option<MemoryPermit>,
    },
    /// Message that could not be sent.
    Unsent { to: NodeId, session: SessionId, kind: UnsentMessage },
    /// New connection to a node.
    Connected { node: NodeId },
    /// Lost connection to a node.
    Disconnected { node: NodeId },
    /// A node is gone from the mesh.
    Gone { node: NodeId },
    /// Return of a removed node to the mesh.
    Returned { node: NodeId },
    /// Later incarnation of this node that other nodes know. The node publishes as this one from
    /// now on.
    Exceeded { incarnation: u64 },
    /// Graceful departure of a node. Its earlier announcements no longer count.
    Left { node: NodeId },
}

/// Publish capacity that a message takes until it is sent. A message that is only stored takes
/// none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(crate) struct Weight {
    pub(crate) messages: u64,
    pub(crate) cost: u32,
}

impl Weight {
    /// Removes and returns the weight of `count` messages.
    pub(crate) fn take(&mut self, count: usize) -> Self {
        let messages = u64::try_from(count).unwrap_or(u64::MAX).min(self.messages);
        // Several messages have the same cost.
        let cost = match u32::try_from(self.messages) {
            Ok(all @ 1..) => self.cost / all * u32::try_from(messages).unwrap_or(u32::MAX),
            _ => self.cost,
        };

        self.messages -= messages;
        self.cost -= cost;
        Self { messages, cost }
    }
}

/// Message to publish.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub(crate) struct PublishRequest {
    pub(crate) payload: Bytes,
    pub(crate) options: PublishOptions,
    /// Trace context (`traceparent`), if a trace is recorded.
    pub(crate) trace: Option<Arc<str>>,
    /// The only recipient, if the message is a job that this node has taken over.
    pub(crate) group: Option<Arc<str>>,
}

/// Job of another node that a member here has queued.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ReceivedJob {
    pub(crate) topic: Topic,
    pub(crate) payload: Bytes,
    pub(crate) priority: Priority,
    pub(crate) group: Arc<str>,
}

/// Message in the publish queue, or a run of messages.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct QueuedMessage {
    pub(crate) topic: TopicId,
    pub(crate) request: PublishRequest,
    /// Payloads of the short messages that follow with the same options. Only a message with
    /// subscribers, and without an expiry, storage or a trace, is followed by others.
    pub(crate) more: PayloadBuffer,
    /// Weight of all these messages. Each has the same.
    pub(crate) weight: Weight,
}

/// Kind of a message that could not be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum UnsentMessage {
    /// Message of the publisher's end.
    Publisher,
    /// Welcome or report of the subscriber's end.
    Subscriber,
    /// Interest update or replay request of the subscriber's end.
    Interest,
    /// Message about retained values.
    Retained,
    /// Message that is not repeated.
    Other,
}

impl UnsentMessage {
    pub(crate) const fn of(message: &SessionMessage) -> Self {
        match message {
            SessionMessage::Hello { .. }
            | SessionMessage::InterestRequest { .. }
            | SessionMessage::Batch(_) => Self::Publisher,
            SessionMessage::Welcome { .. } | SessionMessage::Report { .. } => Self::Subscriber,
            SessionMessage::Interest(_) | SessionMessage::Replay(_) => Self::Interest,
            SessionMessage::Retained(_) => Self::Retained,
            _ => Self::Other,
        }
    }
}

/// Known subscribers of a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct TopicAudience {
    /// Number of nodes and queue groups.
    pub(crate) count: usize,
    /// Number of further queue groups, which have just lost their last member.
    pub(crate) vacant: usize,
    /// Reason why more subscribers may exist.
    pub(crate) uncertainty: Option<SubscriberUncertainty>,
}

impl TopicAudience {
    /// Returns the number of subscribers of a message. At-least-once messages wait for vacant groups.
    pub(crate) const fn count_for(self, qos: Qos) -> usize {
        match qos {
            Qos::AtMostOnce => self.count,
            Qos::AtLeastOnce => self.count + self.vacant,
        }
    }
}

/// Output of the state machine, for the actor to carry out.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Output {
    /// Send a message to a node.
    Send { to: NodeId, session: SessionId, message: SessionMessage },
    /// Take messages from the publish queue.
    TakeMessages,
    /// Deliver events to a subscription, in this order.
    Deliver { to: SubId, events: Vec<EventRun> },
    /// Look up at most `max` nodes at a prefix or at one of its keys.
    Find { prefix: Arc<str>, max: usize },
    /// Announce this node under a prefix at `depth` keys besides the first.
    Announce { prefix: Arc<str>, depth: u8 },
    /// Known subscribers of a topic.
    Subscribers { topic: TopicId, audience: TopicAudience },
    /// End of the searches for subscribers of a topic that nothing is published to.
    Dormant { topic: TopicId },
    /// Open a topic whose retained value this node has taken over, so that subscribers find it.
    Adopted { topic: Topic },
    /// Give back the queued messages of a subscription that have one of these ascending tickets.
    Recall { from: SubId, tickets: Vec<Ticket> },
    /// Publish a job again that its member has not handled, and whose publisher has stopped gracefully.
    Orphan(ReceivedJob),
    /// Message that no subscriber could handle.
    DeadLetter(Box<DeadLetter>),
    /// Outcomes of a topic's messages since the last such output, and the released capacity.
    Report { topic: TopicId, report: DeliveryReport, freed: Weight },
    /// Progress of a replay from a publisher's node to a subscription. A restarted actor needs it,
    /// so that nothing is replayed twice. `None` for a publisher that is gone.
    Replayed { to: SubId, publisher: NodeId, replayed: Option<Replayed> },
    /// Gaps that a subscription is notified of once it has capacity. A restarted actor needs them.
    PendingGaps { to: SubId, gaps: Vec<Gap> },
    /// Topic of a broadcast tree of this node, or that this node is a member of; `None` when that
    /// ends. Access to the tree is checked by the topic.
    Tree { id: TreeId, topic: Option<Topic> },
    /// Protocol violation by a node, or a node of another realm.
    Misbehaved { peer: NodeId, reason: &'static str },
    /// Loss of which no subscription can be notified, because its topics are unknown.
    Warning { node: NodeId, loss: PossibleLoss },
}

/// Data that may be lost because another node has ended or was away.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum PossibleLoss {
    /// The node returns with retained values, and has missed deletions that this node has forgotten.
    Deletions,
    /// The node has asked for subscriptions in order to publish, and has ended before any message has arrived.
    FirstMessages,
}
