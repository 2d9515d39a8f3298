//! Messages between nodes, and the inputs and outputs of the state machine.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_infra_transport::contact::Contact;
use serde::{Deserialize, Serialize};

use super::super::config::Config;
use super::super::event::Event;
use super::super::update::{MemberRole, RecordVersion, Update};

/// Maximum number of updates that are piggybacked on one message.
pub const UPDATES_MAX: usize = 32;

/// Maximum number of entries on a page of a view.
pub const PAGE_ENTRIES_MAX: usize = 256;

/// Maximum number of nodes whose records one message requests.
pub const ASK_NODES_MAX: usize = 256;

/// Maximum number of updates in one [`GossipBody::Tell`].
pub const TELL_UPDATES_MAX: usize = 64;

/// Number of buckets of a view. Each has a checksum.
pub const BUCKETS: usize = 64;

/// Maximum number of stored seeds.
pub const SEEDS_MAX: usize = 64;

/// Entry of a view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "EncodedEntry", into = "EncodedEntry")]
pub struct DigestEntry {
    /// Node id.
    pub node: NodeId,
    /// Incarnation and version of the known record.
    pub stamp: RecordVersion,
    /// True if the node is considered down or has left.
    pub gone: bool,
}

/// Encoding of a [`DigestEntry`].
#[derive(Serialize, Deserialize)]
struct EncodedEntry {
    node: NodeId,
    #[serde(rename = "life")]
    incarnation: u64,
    version: u64,
    gone: bool,
}

impl From<DigestEntry> for EncodedEntry {
    fn from(DigestEntry { node, stamp, gone }: DigestEntry) -> Self {
        Self { node, incarnation: stamp.incarnation(), version: stamp.version, gone }
    }
}

impl From<EncodedEntry> for DigestEntry {
    fn from(EncodedEntry { node, incarnation, version, gone }: EncodedEntry) -> Self {
        Self { node, stamp: RecordVersion::new(incarnation, version), gone }
    }
}

/// Part of a view: all that the sender knows of the nodes in a range.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ViewPage {
    /// Nodes of this bucket.
    pub bucket: u8,
    /// Nodes above this one.
    pub after: Option<NodeId>,
    /// Nodes up to this one.
    pub upto: Option<NodeId>,
    /// Entries in the order of node ids.
    pub entries: Vec<DigestEntry>,
}

/// Content of a message. `U` is the type of its updates: verified ones, unless the message is being
/// decoded.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GossipBody<U = Update> {
    /// Request for an [`Ack`](Self::Ack).
    Ping {
        /// Number of the ping.
        nonce: u64,
    },
    /// Response to a ping, from the pinged node or from one that pinged it for the receiver.
    Ack {
        /// Number of the ping.
        nonce: u64,
    },
    /// Request to ping another node.
    PingReq {
        /// Number of the sender's ping.
        nonce: u64,
        /// Node to ping.
        target: NodeId,
        /// Time without a response after which a [`Nack`](Self::Nack) is due.
        #[serde(rename = "wait_ms", with = "millis")]
        wait: Duration,
    },
    /// Report that the target of a [`PingReq`](Self::PingReq) has not responded so far.
    Nack {
        /// Number of the receiver's ping.
        nonce: u64,
    },
    /// Nothing but the piggybacked updates.
    Gossip,
    /// Checksums of the sender's view, bucket by bucket.
    Digest {
        /// Checksum of each bucket.
        sums: Vec<u64>,
    },
    /// Part of the sender's view that differs from the receiver's.
    Page(ViewPage),
    /// Request for the records of nodes.
    Ask {
        /// Requested nodes.
        nodes: Vec<NodeId>,
    },
    /// Records that the receiver lacks or has in an older version. An accusation follows the record
    /// that it is about.
    Tell {
        /// The updates.
        updates: Vec<U>,
    },
}

/// Encoding of a duration as whole milliseconds.
mod millis {
    use std::time::Duration;

    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(wait: &Duration, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u32(u32::try_from(wait.as_millis()).unwrap_or(u32::MAX))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        u32::deserialize(from).map(|wait| Duration::from_millis(wait.into()))
    }
}

/// Message between two nodes.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Message<U = Update> {
    /// Piggybacked updates.
    #[serde(default = "Vec::new")]
    pub updates: Vec<U>,
    /// Content.
    pub body: GossipBody<U>,
}

/// Input of the state machine.
#[derive(Debug, Clone, PartialEq)]
pub enum Input {
    /// Join the mesh of these members. Without seeds, wait for other nodes.
    Join {
        /// Nodes to contact. The first [`SEEDS_MAX`] are stored.
        seeds: Vec<Contact>,
    },
    /// No other node is configured as a seed: unless others join, this node is the first of its mesh.
    SetFounder,
    /// Message from another node. All records in it are verified.
    Message {
        /// Sender, authenticated by the connection.
        from: NodeId,
        /// Received message.
        message: Message,
    },
    /// A message could not be sent.
    Undelivered {
        /// Receiver of the message.
        to: NodeId,
    },
    /// New connection to a node: a hint.
    Connected {
        /// Connected node.
        node: NodeId,
    },
    /// A connection to a node was lost: a hint, and no proof.
    Disconnected {
        /// Disconnected node.
        node: NodeId,
    },
    /// Traffic on one connection: a response to [`Output::CheckTraffic`].
    Traffic {
        /// Connected node.
        node: NodeId,
        /// Incarnation with which the node has connected.
        incarnation: u64,
        /// Time at which the last packet of the node has arrived.
        received_at: Instant,
        /// Smoothed round-trip time of the connection.
        round_trip: Duration,
        /// True if the connection goes through a relay.
        is_relayed: bool,
    },
    /// The realm has revoked a member or a departed one.
    Revoked {
        /// Revoked node.
        node: NodeId,
    },
    /// New addresses or new role of this node.
    ChangeRecord {
        /// Addresses of this node, the best first.
        addresses: Vec<SocketAddr>,
        /// Role of this node.
        role: MemberRole,
    },
    /// New configuration.
    Reconfigure(Config),
    /// Announce the departure of this node. [`Output::Departed`] follows.
    Leave,
}

/// Protocol violation by a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum MembershipViolation {
    /// List above its limit.
    TooMany,
    /// Response to a ping that the peer did not get.
    UnexpectedResponse,
    /// Checksums of another number of buckets.
    Digest,
    /// Page with entries out of order or out of its range.
    Page,
    /// Request to ping the requester, or this node itself.
    PingReq,
}

/// Output of the state machine.
#[derive(Debug, Clone, PartialEq)]
pub enum Output {
    /// Send a message. The message may be lost.
    Send {
        /// Receiver; without addresses if only an existing connection can reach it.
        to: Contact,
        /// Message to send.
        message: Message,
    },
    /// Report the [traffic](Input::Traffic) on each connection to these nodes.
    CheckTraffic {
        /// Neighbours, and members that do not respond or are suspected.
        nodes: BTreeSet<NodeId>,
        /// True for the check of each tick, whose `nodes` are the neighbours. Keep their connections open, and also
        /// report each direct connection to a member that uses relays.
        is_periodic: bool,
    },
    /// Send a packet that the transport of a connected member acknowledges.
    PingTransport {
        /// Silent member.
        node: NodeId,
    },
    /// Change of a member.
    Event(Event),
    /// Protocol violation by a peer.
    Misbehaved {
        /// Peer that violated the protocol.
        peer: NodeId,
        /// Kind of the violation.
        reason: MembershipViolation,
    },
    /// New incarnation of this node, because other nodes knew a later one than its own. The next
    /// process must begin with a greater one.
    Exceeded {
        /// New incarnation.
        incarnation: u64,
    },
    /// Other process with this node's key, in a later incarnation. One of the two should stop.
    Superseded {
        /// Incarnation of the other process.
        incarnation: u64,
    },
    /// End of the departure announcement. This node sends nothing more.
    Departed,
}
