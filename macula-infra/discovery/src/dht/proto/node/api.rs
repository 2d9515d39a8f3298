//! Commands, inputs and outputs of a node.

use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_infra_transport::contact::Contact;

use crate::dht::key::KademliaId;
use crate::dht::proto::limits::DhtPenaltyReason;
use crate::dht::proto::records::RecordCondition;
use crate::dht::proto::requests::{self, DhtOutboundFailure, RequestId};
use crate::dht::proto::{lookup, table};
use crate::dht::provider::{self, DhtProviderRecord};
use crate::dht::wire::{self, DhtReply, KademliaRpc, OpResult};
use crate::dht::{record, signed};

/// Identifier of a command, chosen by the caller and never used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CommandId(pub u64);

/// Role of a node in the DHT.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DhtMode {
    /// Stores and serves records: others can dial it.
    #[default]
    Server,
    /// Only sends requests.
    Client,
}

/// Number of target nodes that must store a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Quorum {
    /// At least one.
    One,
    /// Fixed number.
    N(usize),
    /// More than half.
    #[default]
    Majority,
    /// Every node.
    All,
}

impl Quorum {
    /// Returns the number of nodes required out of `nodes`; at least one.
    #[doc(hidden)]
    pub fn of(self, nodes: usize) -> usize {
        match self {
            Self::One => 1,
            Self::N(count) => count.max(1),
            Self::Majority => nodes / 2 + 1,
            Self::All => nodes.max(1),
        }
    }
}

/// Command to a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// Find the nodes that are closest to a key.
    Lookup {
        /// The key.
        key: KademliaId,
    },
    /// Find the record under a key.
    Get {
        /// The key.
        key: KademliaId,
        /// True if the cache is bypassed.
        fresh: bool,
    },
    /// Find any record under a key, even if other nodes have a newer one. The first response with a record ends the
    /// search.
    GetAny {
        /// The key.
        key: KademliaId,
    },
    /// Store a record, and republish it until it expires.
    Put {
        /// The record.
        record: record::SignedRecordEnvelope,
        /// Condition on the record that is replaced.
        condition: RecordCondition,
        /// Number of nodes that must store it.
        quorum: Quorum,
    },
    /// Find providers of a key.
    Find {
        /// The key.
        key: KademliaId,
        /// Number of providers that suffices.
        max: usize,
    },
    /// Publish this node as a provider, and reissue that until it is withdrawn.
    Provide {
        /// Provider to publish. Its times are updated with each issue.
        provider: DhtProviderRecord,
        /// Time to live of an issue.
        ttl: Duration,
        /// Number of nodes that must store it.
        quorum: Quorum,
    },
    /// Withdraw this node as a provider.
    Withdraw {
        /// Key.
        key: KademliaId,
        /// Number of nodes that must store the withdrawal.
        quorum: Quorum,
    },
    /// Withdraw all providers of this node, hand the stored entries over, and publish nothing more.
    Leave,
}

/// Input of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// A caller submits a command.
    Command {
        /// Command id, which the result repeats.
        id: CommandId,
        /// Command.
        command: Command,
        /// Latest time of the result.
        deadline: Instant,
    },
    /// Record put by an earlier incarnation, to be republished from now on. It is stored again at
    /// once, and repeatedly until a node accepts it.
    Renew(record::SignedRecordEnvelope),
    /// The caller has abandoned a command.
    Forget {
        /// Command id.
        id: CommandId,
    },
    /// A provider was signed.
    Signed {
        /// Key.
        key: KademliaId,
        /// Signed provider.
        provider: provider::SignedProviderEnvelope,
    },
    /// A peer sends a request.
    Request {
        /// Sender, with the addresses at which it can be dialled, if any.
        from: Contact,
        /// True if the peer uses the names of another realm.
        is_foreign: bool,
        /// Request id, which the reply repeats.
        id: u64,
        /// Operations; `None` if they could not be decoded.
        ops: Option<Vec<KademliaRpc>>,
    },
    /// A peer responds.
    Reply {
        /// Sender.
        from: NodeId,
        /// Request id.
        id: RequestId,
        /// Results; `None` if they could not be decoded.
        results: Option<Vec<OpResult>>,
    },
    /// A request has not reached its peer.
    Undelivered {
        /// Request id.
        id: RequestId,
        /// Reason.
        fault: DhtOutboundFailure,
    },
    /// A connection exists to a peer that can be dialled.
    Connected(Contact),
    /// A peer has restarted, and its store is empty.
    Restarted(Contact),
    /// Members of the mesh that are new, or have new addresses.
    MembersAdded(Vec<Contact>),
    /// The node was paused for so long that others may have dropped its providers.
    Resumed,
    /// A connection to a peer has ended, perhaps with pending requests.
    Lost {
        /// Peer.
        node: NodeId,
        /// True if another connection remains.
        is_connected: bool,
    },
    /// A peer has left the mesh.
    Gone(NodeId),
    /// Current wall-clock time, since the Unix epoch.
    WallClock(Duration),
    /// Reachability of this node has changed.
    Mode(DhtMode),
}

/// Output of a node.
#[derive(Debug, Clone, PartialEq)]
pub enum Output {
    /// Send a request.
    Send {
        /// Request id.
        id: RequestId,
        /// Recipient.
        to: Contact,
        /// Operations.
        ops: Vec<KademliaRpc>,
    },
    /// Answer a peer.
    Reply {
        /// Recipient.
        to: NodeId,
        /// Id of the request.
        id: u64,
        /// Reply.
        reply: DhtReply,
    },
    /// Sign a provider, and return it with [`Input::Signed`].
    Sign {
        /// Key.
        key: KademliaId,
        /// Provider to sign.
        provider: DhtProviderRecord,
    },
    /// A command has ended.
    Done {
        /// Command id.
        id: CommandId,
        /// Result.
        result: Result<DhtQueryResult, DhtQueryError>,
    },
    /// A peer's record or provider was refused, or the peer was denied access to a stored one.
    Refused {
        /// Peer concerned.
        peer: NodeId,
        /// Role of this node.
        side: RecordRole,
        /// Reason.
        refusal: wire::DhtRejectReason,
    },
    /// A peer has misbehaved.
    Misbehaved {
        /// Peer.
        peer: NodeId,
        /// Offence.
        offence: DhtPenaltyReason,
    },
}

/// Role of this node towards a refused record or provider.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RecordRole {
    /// The node was to store it.
    Replica,
    /// The node had requested it.
    Reader,
    /// The node stores it, and was to return it.
    Server,
}

/// Result of a command.
#[derive(Debug, Clone, PartialEq)]
pub enum DhtQueryResult {
    /// The closest nodes.
    Nodes(lookup::DhtLookupOutcome),
    /// The value.
    Value(GetRecordOk),
    /// Result of a put, an issue or a withdrawal at each node.
    Stored(PutRecordOk),
    /// Providers.
    Providers(ProviderList),
    /// The node has handed over as much as other nodes take.
    Left {
        /// Number of stored records that no other node has confirmed, although one was asked.
        unconfirmed: usize,
    },
}

/// Record found under a key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GetRecordOk {
    /// Record; `None` if no queried node has one.
    pub record: Option<std::sync::Arc<record::VerifiedRecordEntry>>,
    /// Number of nodes that have exactly this record.
    pub agreed: usize,
    /// Number of nodes that responded, with or without a record.
    pub answered: usize,
}

/// Result of storing a record at each node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PutRecordOk {
    /// Nodes and their results, closest first.
    pub nodes: Vec<(NodeId, DhtStoreStatus)>,
    /// Number of nodes that store it.
    pub kept: usize,
    /// Number of nodes that must store it.
    pub wanted: usize,
    /// True if this node republishes it until it expires.
    pub is_renewed: bool,
}

impl PutRecordOk {
    /// Returns true if enough nodes store it.
    #[must_use]
    pub const fn is_reached(&self) -> bool {
        self.kept >= self.wanted
    }

    /// Returns the reason why a node does not store it: a refusal before a failure.
    #[must_use]
    pub fn why_not(&self) -> Option<&DhtStoreStatus> {
        let refused = |outcome: &&DhtStoreStatus| matches!(outcome, DhtStoreStatus::Refused(_));
        let mut others = self.nodes.iter().map(|(_, outcome)| outcome);
        others.clone().find(refused).or_else(|| others.find(|outcome| !outcome.is_kept()))
    }
}

/// Result of storing a record at one node.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub enum DhtStoreStatus {
    /// The node stores it.
    #[display("kept")]
    Kept,
    /// The node stored it before.
    #[display("already kept")]
    Already,
    /// The node does not take it.
    #[display("refused: {_0}")]
    Refused(wire::DhtRejectReason),
    /// The node was not reached, or has not answered.
    Failed(&'static str),
}

impl DhtStoreStatus {
    /// Returns true if the node stores it.
    #[must_use]
    pub const fn is_kept(&self) -> bool {
        matches!(self, Self::Kept | Self::Already)
    }
}

/// Providers found under a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GetProvidersOk {
    /// The newest issue of each.
    pub providers: Vec<provider::VerifiedProviderEntry>,
    /// Number of nodes that responded.
    pub answered: usize,
}

/// Providers found under a key, and whether these are all.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ProviderList {
    /// The newest issue of each.
    pub providers: Vec<provider::VerifiedProviderEntry>,
    /// Number of nodes that responded.
    pub answered: usize,
    /// True if the list has all providers that the responding nodes store. False if the search ended at the
    /// requested number or at its time limit, or if a node stores more providers than it returns.
    pub is_complete: bool,
}

/// Reason why a command has no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DhtQueryError {
    /// The record or provider is invalid for every node. No request was sent.
    #[error("refused: {0}")]
    Refused(#[from] signed::ContentRejected),
    /// The node provides nothing under the key.
    #[error("this node provides nothing under the key")]
    NotProvided,
    /// A limit of concurrent work is reached.
    #[error("busy: {0}")]
    Busy(&'static str),
    /// No other node is known.
    #[error("no other node of this realm is known: start another node, or check `mesh.seeds`")]
    Alone,
    /// The mesh has other members, but none of them is in the routing table.
    #[error(
        "this node has no such entry, and can ask none of the {members} other members: only nodes that accept direct connections store entries"
    )]
    NoReplica {
        /// Number of other members.
        members: usize,
    },
    /// None of the queried nodes responded.
    #[error("none of the {asked} queried nodes responded")]
    Unanswered {
        /// Number of nodes queried.
        asked: usize,
    },
}

/// Statistics of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Stats {
    /// The routing table.
    pub table: table::Stats,
    /// Requests to others.
    pub requests: requests::Stats,
    /// Number of records stored for others.
    pub records: usize,
    /// Total size of these records, in bytes.
    pub record_bytes: usize,
    /// Number of providers stored for others.
    pub providers: usize,
    /// Number of searches in progress.
    pub searches: usize,
    /// Number of cached results.
    pub cached: usize,
    /// Estimated number of nodes in the mesh.
    pub population: Option<f64>,
    /// Number of commands served from the cache.
    pub hits: u64,
    /// Number of operations executed for other nodes.
    pub served: u64,
    /// Number of operations refused because their peer exceeds its rate limit, or is ignored.
    pub limited: u64,
    /// Number of refused records and providers from peers.
    pub refused: u64,
    /// Number of offences that no honest node commits.
    pub blamed: u64,
    /// Number of records sent to nodes that lacked them.
    pub repaired: u64,
    /// Number of records and providers that this node publishes.
    pub published: usize,
    /// True if this node can publish no further record or provider.
    pub is_publishing_full: bool,
    /// Number of records and providers that the stores of this node refused or evicted at a limit.
    pub crowded_out: u64,
    /// Number of peers whose rates and penalties are remembered.
    pub rated_peers: usize,
}
