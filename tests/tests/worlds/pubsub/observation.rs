//! Log entries of the scenario.

use std::hash::{Hash, Hasher};

use macula_infra::pubsub::DeliveryReport;

/// Unique number of a message, which contains the node and the incarnation of its publisher.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Op(pub(crate) u64);

impl Op {
    pub(crate) const fn new((node, incarnation): (u64, u64), kind: u64, count: u64) -> Self {
        Self((node << 48) | (incarnation << 32) | (kind << 28) | count)
    }

    /// Returns the node and the incarnation of the publisher.
    pub(crate) fn by(self) -> (usize, u64) {
        (usize::try_from(self.0 >> 48).unwrap(), (self.0 >> 32) & 0xffff)
    }
}

/// Result of publishing a message.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum End {
    /// The message was accepted for this number of subscribers.
    Accepted(usize),
    /// No subscriber exists, or the queue is full.
    Not,
    /// Publishing failed.
    Failed(String),
}

/// Delivery reports for all messages of one incarnation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DeliveryReports {
    pub(crate) all: DeliveryReport,
    /// Report of the at-least-once messages alone.
    pub(crate) at_least_once: DeliveryReport,
}

impl Hash for DeliveryReports {
    fn hash<H: Hasher>(&self, state: &mut H) {
        format!("{self:?}").hash(state);
    }
}

/// Entry of the log.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Observation {
    /// A message is about to be published. `topic` is the index of its topic.
    Requested { op: Op, topic: usize },
    /// Publishing the message has ended.
    Ended { op: Op, end: End },
    /// A subscriber has received a message.
    Got { op: Op, topic: usize, sequence: u64, priority: u8 },
    /// A subscriber was notified of this number of lost messages.
    Missed { count: u64 },
    /// All that a node has published has ended.
    Settled(DeliveryReports),
    /// Deliveries have not ended long after they should have.
    Stuck(DeliveryReport),
    /// Another node is reached over a relay.
    Relayed { to: usize },
}
