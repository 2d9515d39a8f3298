//! Replication of retained values: their order, and the protocol between the nodes that store them.
//!
//! A retained value belongs to its topic. Each node that has published one stores the latest value
//! of that topic, whichever node published it. So the value exists for as long as one of these
//! nodes does. Values are ordered by a [`Version`]: a hybrid logical clock, then the publisher's
//! id. A deletion is an empty value. Deletions are remembered within the limits of the archive.
//!
//! Nodes that store values are *replicas*. A replica announces itself to its connected nodes, with
//! its clock. So a later publication has a later version, whatever the publisher's wall clock
//! shows. Replicas exchange the versions of their values when they connect and when one changes,
//! and request values that are later than their own. A node accepts a value only from a peer that
//! may publish to the topic, and only if it already stores one itself. A node that may publish to a
//! topic but not subscribe to it stores only its own value, until there is a later one.
//!
//! A node without either right learns neither the name of the topic nor the version.
//!
//! A draining replica offers each value to a few nodes that may publish and subscribe to its topic,
//! which take it over. So the values outlive a deploy that replaces all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::hlc::{Hlc, Timestamp};
use macula_core::identity::NodeId;
use macula_core::rate_limit::{FullTablePolicy, PeerRateLimiter, TokenRate};
use macula_core::topic::Topic;
use serde::{Deserialize, Serialize};

use super::super::message::{Priority, Qos};

/// Maximum number of topics in one frame.
pub(crate) const TOPICS_MAX: usize = 200;

/// Maximum number of topics that two replicas compare in one step.
pub(crate) const COMPARED_MAX: usize = 4_096;

/// Maximum number of known replicas.
const REPLICAS_MAX: usize = 1_024;

/// Rate limit of the values that one node gets, in bytes.
const SENT_RATE: TokenRate = TokenRate { per_s: 16 << 20, burst: 16 << 20 };

/// Maximum lead of a peer's clock over the wall clock. The limit only keeps a broken clock from
/// exhausting the range of timestamps: versions are not used as time of day.
const AHEAD_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3_600);

/// Order of the values of a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Version {
    pub(crate) at: Timestamp,
    /// The publisher's node.
    pub(crate) by: NodeId,
}

/// Message between replicas.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ReplicaMessage {
    /// Announcement of a replica, with its clock. Another replica responds with its versions.
    #[serde(rename = "keeper")]
    Announce { at: Timestamp },
    /// Versions of the sender's values: topic, clock and publisher.
    Have {
        versions: Vec<(Topic, Timestamp, NodeId)>,
        /// Set if the sender drains. The receiver requests the values that it lacks, and confirms the
        /// others. Release 0f40337 ignores it.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_offer: bool,
    },
    /// Request for values.
    Want {
        topics: Vec<Topic>,
        /// Topics to which the sender may not subscribe, as set by the receiver.
        #[serde(skip)]
        forbidden: Vec<Topic>,
    },
    /// Value of a topic.
    Value(RetainedValue),
}

/// Retained value that is sent to another replica.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct RetainedValue {
    pub(crate) topic: Topic,
    pub(crate) at: Timestamp,
    /// The publisher's node.
    pub(crate) by: NodeId,
    /// Empty if the topic has no value any more, or if the value is withheld.
    pub(crate) payload: Bytes,
    pub(crate) qos: Qos,
    pub(crate) priority: Priority,
    /// Remaining time until the value expires.
    pub(crate) left_ms: Option<u64>,
    /// Set if the receiver may not subscribe to the topic, and only learns that its own value is
    /// outdated.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) withheld: bool,
    /// Set if the receiver shall store the value even if it has none of the topic.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_offered: bool,
    /// Set by the receiver if the sender may not publish to the topic.
    #[serde(skip)]
    pub(crate) is_forbidden: bool,
}

/// The clock of versions, and the other replicas.
#[derive(Debug)]
pub(crate) struct RetainedReplicas {
    local: NodeId,
    clock: Hlc,
    /// An instant, and the wall clock at that instant.
    epoch: (Instant, Duration),
    /// Connected replicas.
    others: BTreeSet<NodeId>,
    /// Disconnected replicas, each with the sequence number of this node's last message at that time.
    absent: BTreeMap<NodeId, u64>,
    /// Last topic that was compared with each replica whose comparison is not complete.
    pub(crate) compared: BTreeMap<NodeId, Topic>,
    /// New versions of which the other replicas are not notified yet.
    pub(crate) changed: BTreeMap<Topic, Version>,
    /// Set once this node stores a value.
    pub(crate) is_replica: bool,
    /// Set if the clock has advanced since its last announcement.
    pub(crate) is_clock_due: bool,
    /// Values of this draining node that no other node has confirmed.
    pub(crate) offered: BTreeMap<Topic, Version>,
    /// Number of offers in this drain.
    pub(crate) offers: usize,
    /// Number of connected nodes that these offers have gone to, or have passed over.
    pub(crate) passed: usize,
    /// Offered topics whose values this node has requested from each node.
    pub(crate) requested: BTreeMap<NodeId, BTreeSet<Topic>>,
    /// Topics whose values each node waits for, and whether the payload is withheld.
    pub(crate) wanted: BTreeMap<NodeId, BTreeMap<Topic, bool>>,
    pub(crate) sent: PeerRateLimiter<NodeId>,
}

impl RetainedReplicas {
    /// Creates the state of a node that stores values already, if `is_replica` is set. `epoch` is
    /// an instant, and the wall clock at that instant.
    pub(crate) fn new(local: NodeId, epoch: (Instant, Duration), is_replica: bool) -> Self {
        Self {
            local,
            clock: Hlc::new(AHEAD_MAX),
            epoch,
            others: BTreeSet::new(),
            absent: BTreeMap::new(),
            compared: BTreeMap::new(),
            changed: BTreeMap::new(),
            is_replica,
            is_clock_due: false,
            offered: BTreeMap::new(),
            offers: 0,
            passed: 0,
            requested: BTreeMap::new(),
            wanted: BTreeMap::new(),
            sent: PeerRateLimiter::new(SENT_RATE, REPLICAS_MAX, FullTablePolicy::Refuse),
        }
    }

    fn wall_clock(&self, now: Instant) -> Duration {
        let (then, since_epoch) = self.epoch;
        since_epoch + now.saturating_duration_since(then)
    }

    /// Returns a version later than `known` and all that this node has received.
    pub(crate) fn next(&mut self, now: Instant, known: Option<Version>) -> Version {
        if let Some(known) = known {
            self.observe(now, known.at);
        }
        Version { at: self.clock.tick(self.wall_clock(now)), by: self.local }
    }

    /// Advances the clock to a timestamp of another node.
    pub(crate) fn observe(&mut self, now: Instant, at: Timestamp) {
        if let Err(error) = self.clock.observe(at, self.wall_clock(now)) {
            tracing::debug!(%error, "ignored invalid timestamp of a retained value");
        }
    }

    /// Returns the latest timestamp of the clock.
    pub(crate) const fn at(&self) -> Timestamp {
        self.clock.last()
    }

    /// Adds a replica. Returns `true` if it is new.
    pub(crate) fn add(&mut self, node: NodeId) -> bool {
        self.others.len() < REPLICAS_MAX && self.others.insert(node)
    }

    /// Ends the absence of a replica, and returns the sequence number at its beginning.
    pub(crate) fn end_absence(&mut self, node: NodeId) -> Option<u64> {
        self.absent.remove(&node)
    }

    /// Removes a replica that is no longer connected. `sequence` is that of this node's last message.
    pub(crate) fn remove(&mut self, node: NodeId, sequence: u64) {
        if self.others.remove(&node) {
            self.absent.insert(node, sequence);
        }
        if self.absent.len() > REPLICAS_MAX
            && let Some((&oldest, _)) = self.absent.iter().min_by_key(|(_, since)| **since)
        {
            self.absent.remove(&oldest);
        }

        self.compared.remove(&node);
        self.requested.remove(&node);
        self.wanted.remove(&node);
    }

    pub(crate) fn others(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.others.iter().copied()
    }
}

#[cfg(test)]
mod tests;
