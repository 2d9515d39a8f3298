//! Messages between the members of a broadcast tree.

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_core::topic::Topic;
use serde::{Deserialize, Serialize};

use super::super::super::message::{DeliveryOutcome, DropReason};
use super::super::ids::{FlowId, PublisherIncarnation};

/// Maximum number of contacts that an invitation contains.
pub(crate) const CONTACTS_MAX: usize = 3;

/// Maximum number of entries of a list in a message.
pub(crate) const LIST_LEN_MAX: usize = 1_024;

/// Id of a broadcast: its publisher, and a number that the publisher assigns. The lowest bits of
/// the number encode the priority and QoS of the messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct TreeId {
    pub(crate) publisher: NodeId,
    pub(crate) number: u64,
}

impl TreeId {
    /// Creates the id of a broadcast of a flow from a random number.
    pub(crate) fn new(publisher: NodeId, random: u64, flow: FlowId) -> Self {
        let flow_bits = u64::from(u8::from(flow));
        Self { publisher, number: random - random % 8 + flow_bits }
    }

    /// Returns the priority and QoS of the messages.
    pub(crate) fn flow(self) -> FlowId {
        FlowId::of_low_bits(self.number)
    }

    /// Returns the publisher as the tree names it.
    pub(crate) const fn origin(self) -> BroadcastOrigin {
        BroadcastOrigin { node: self.publisher, incarnation: self.number }
    }
}

/// Invitation to a broadcast.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct TreeInvite {
    pub(crate) number: u64,
    /// Incarnation of the publisher.
    #[serde(rename = "life")]
    pub(crate) incarnation: PublisherIncarnation,
    pub(crate) topic: Topic,
    /// First message for the member.
    pub(crate) from: u64,
    /// Number of earlier messages that were lost in restarts of the member's pub/sub.
    #[serde(default)]
    pub(crate) lost: u64,
    /// Other members.
    pub(crate) contacts: Vec<NodeId>,
    /// Set by the receiver if the publisher may not publish the topic here.
    #[serde(skip)]
    pub(crate) is_forbidden: bool,
}

/// Reason for declining a broadcast.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TreeDecline {
    /// No permission of the publisher to publish the topic here.
    Forbidden,
    /// Maximum number of broadcasts reached. The publisher can send the messages directly.
    Full,
}

/// Publisher of a tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct BroadcastOrigin {
    /// Publisher's node.
    pub(crate) node: NodeId,
    /// Number that differs between the publisher's trees.
    #[serde(rename = "life")]
    pub(crate) incarnation: u64,
}

/// Summary of the messages that a node has of one publisher.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct GossipDigest {
    pub(crate) origin: BroadcastOrigin,
    /// First stored message.
    pub(crate) oldest: u64,
    /// Last message before the first gap.
    pub(crate) have: u64,
    /// Last message that the node knows to exist.
    pub(crate) seen: u64,
}

/// Message between members of a broadcast tree.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PlumtreeMessage {
    /// Message about the views of the members.
    View(HyParViewMessage),
    /// Heartbeat of a neighbour, with a summary for each publisher.
    #[serde(rename = "pulse")]
    Heartbeat { digests: Vec<GossipDigest> },
    /// A published message.
    Gossip {
        origin: BroadcastOrigin,
        sequence: u64,
        /// Remaining time until the message expires, in milliseconds. At zero, the message has no
        /// payload and only keeps its position.
        left_ms: Option<u64>,
        /// Payload, or its hash if the message has expired.
        payload: Bytes,
        /// Proof that the publisher sent the message.
        #[serde(rename = "seal")]
        proof: Bytes,
    },
    /// Publishers and sequence numbers of messages that the sender has.
    Have { messages: Vec<(BroadcastOrigin, u64)> },
    /// Request for sequence numbers instead of messages.
    Prune,
    /// Request for these messages, and for all later ones.
    Graft { origin: BroadcastOrigin, messages: Vec<u64> },
    /// First message that the publisher still has.
    #[serde(rename = "floor")]
    LowWatermark { origin: BroadcastOrigin, oldest: u64 },
    /// Acknowledgement of all messages of the publisher up to this one.
    Ack {
        origin: BroadcastOrigin,
        /// First message for the sender, as stated in its invitation. With another value, the
        /// acknowledgement is outdated.
        from: u64,
        upto: u64,
        /// Messages since the first that the sender's subscribers have not received.
        failed: UndeliveredCounts,
    },
}

/// Message about the views of nodes.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum HyParViewMessage {
    /// Request of a new node to join.
    Join,
    /// Random walk of a join, with the new node and the remaining steps.
    ForwardJoin { node: NodeId, walk: u8 },
    /// Request to become neighbours. An urgent one is not refused: the sender has no other
    /// neighbour, or was found by a random walk.
    Neighbour { urgent: bool },
    /// Acceptance of a neighbour request or a join.
    Accept,
    /// Refusal of a neighbour request.
    Refuse,
    /// End of a neighbour relation.
    Disconnect,
    /// Random walk of a shuffle, with the node that started it, the remaining steps, and a sample
    /// of the nodes that it knows.
    Shuffle { node: NodeId, walk: u8, known: Vec<NodeId> },
    /// Response to a shuffle, with a sample of known nodes.
    ShuffleReply { known: Vec<NodeId> },
}

/// Number of messages that a member's subscribers have not received, by reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub(crate) struct UndeliveredCounts {
    /// Subscriber without capacity.
    pub(crate) slow: u64,
    /// No subscription left.
    pub(crate) unsubscribed: u64,
    /// No permission to publish the messages there.
    pub(crate) forbidden: u64,
    /// Expired messages.
    pub(crate) expired: u64,
    /// No reachable node with the message.
    pub(crate) unreached: u64,
    /// Failures of subscribers. Releases up to 0f40337 neither set nor read it.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) failed: u64,
}

const fn is_zero(count: &u64) -> bool {
    *count == 0
}

impl UndeliveredCounts {
    /// Returns the number of messages with each outcome.
    pub(crate) const fn outcomes(&self) -> [(DeliveryOutcome, u64); 6] {
        [
            (DeliveryOutcome::Expired, self.expired),
            (DeliveryOutcome::Dropped(DropReason::SlowSubscriber), self.slow),
            (DeliveryOutcome::Dropped(DropReason::Unsubscribed), self.unsubscribed),
            (DeliveryOutcome::Dropped(DropReason::Forbidden), self.forbidden),
            (DeliveryOutcome::Dropped(DropReason::OutOfReach), self.unreached),
            (DeliveryOutcome::Dropped(DropReason::Failed), self.failed),
        ]
    }

    /// Counts messages with an outcome.
    pub(crate) const fn add(&mut self, outcome: DeliveryOutcome, count: u64) {
        match outcome {
            DeliveryOutcome::Delivered => {}
            DeliveryOutcome::Expired => self.expired += count,
            DeliveryOutcome::Dropped(DropReason::SlowSubscriber) => self.slow += count,
            DeliveryOutcome::Dropped(DropReason::Unsubscribed) => self.unsubscribed += count,
            DeliveryOutcome::Dropped(DropReason::Forbidden) => self.forbidden += count,
            DeliveryOutcome::Dropped(DropReason::Failed | DropReason::Undecodable) => {
                self.failed += count;
            }
            DeliveryOutcome::Dropped(_) => self.unreached += count,
        }
    }
}

impl PlumtreeMessage {
    /// Returns the content that concerns one publisher, or `None` if there is none.
    pub(crate) fn only(mut self, publisher: BroadcastOrigin) -> Option<Self> {
        match &mut self {
            Self::View(_) | Self::Prune => {}
            Self::Heartbeat { digests } => digests.retain(|digest| digest.origin == publisher),
            Self::Have { messages } => messages.retain(|(origin, _)| *origin == publisher),
            Self::Gossip { origin, .. }
            | Self::Graft { origin, .. }
            | Self::LowWatermark { origin, .. }
            | Self::Ack { origin, .. } => return (*origin == publisher).then_some(self),
        }
        Some(self)
    }

    /// Returns the number of entries of the list in the message.
    pub(crate) const fn len(&self) -> usize {
        match self {
            Self::View(
                HyParViewMessage::Shuffle { known, .. } | HyParViewMessage::ShuffleReply { known },
            ) => known.len(),
            Self::Heartbeat { digests } => digests.len(),
            Self::Have { messages } => messages.len(),
            Self::Graft { messages, .. } => messages.len(),
            _ => 0,
        }
    }
}
