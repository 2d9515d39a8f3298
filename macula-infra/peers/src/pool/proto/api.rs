//! Inputs and outputs of the policy.

use std::net::SocketAddr;
use std::time::Instant;

use macula_core::identity::NodeId;
use macula_infra_transport::{DialError, SocketId};

use super::super::config::Config;
use super::super::error::ConnectError;
use crate::link::ConnId;

/// Id of one attempt to dial one address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AttemptId(pub u64);

/// Id of a caller's request for a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AcquireId(pub u64);

/// Attempt id of connections that an earlier incarnation of the policy dialled.
pub const ADOPTED: AttemptId = AttemptId(u64::MAX);

/// Reason to protect the connection to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ProtectReason {
    /// The peer is a Raft voter of this node's cluster.
    Voter,
    /// The peer relays for this node.
    Relay,
    /// The program or an operator has pinned the peer.
    Pinned,
}

/// Node that an attempt expects at its address, and the way there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DialTarget {
    /// A peer at one of its addresses in the address book. Only the policy makes such attempts.
    Listed(NodeId),
    /// Any trusted node, as at the address of a seed.
    Anyone,
    /// A known node that has responded at the address of another.
    Moved(NodeId),
    /// A peer over UDP, even if it is connected. The new connection replaces the earlier one.
    Udp(NodeId),
    /// The same from a socket whose probes have opened a path.
    Punched(NodeId, SocketId),
}

impl DialTarget {
    /// Returns the expected node.
    #[must_use]
    pub const fn peer(self) -> Option<NodeId> {
        match self {
            Self::Listed(peer) | Self::Moved(peer) | Self::Udp(peer) | Self::Punched(peer, _) => {
                Some(peer)
            }
            Self::Anyone => None,
        }
    }
}

/// Attempt to dial one address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DialAttempt {
    /// Address to dial.
    pub address: SocketAddr,
    /// Expected node.
    pub target: DialTarget,
    /// Request that waits for this attempt alone.
    pub request: Option<AcquireId>,
}

/// Input of the policy.
#[derive(Debug, Clone, PartialEq)]
pub enum Input {
    /// A caller requests a connection for a program.
    Acquire {
        /// Id of the request.
        request: AcquireId,
        /// Node id of the peer.
        peer: NodeId,
    },
    /// A service requests a connection for the node's own upkeep.
    AcquireForUpkeep {
        /// Id of the request.
        request: AcquireId,
        /// Node id of the peer.
        peer: NodeId,
    },
    /// A relayed connection carries the traffic of a program.
    Needed {
        /// Connection id.
        conn: ConnId,
    },
    /// A service requests one attempt at an address of its choice.
    Dial(DialAttempt),
    /// A caller has cancelled its request.
    Cancel {
        /// Id of the request.
        request: AcquireId,
    },
    /// The connection to a peer becomes protected.
    Protect {
        /// Node id of the peer.
        peer: NodeId,
        /// Reason of the protection.
        reason: ProtectReason,
    },
    /// A reason to protect the connection ends.
    Unprotect {
        /// Node id of the peer.
        peer: NodeId,
        /// Reason that ends.
        reason: ProtectReason,
    },
    /// A dial has made a connection.
    Dialed {
        /// Id of the attempt.
        attempt: AttemptId,
        /// Connection id.
        conn: ConnId,
        /// Node id of the peer.
        peer: NodeId,
        /// Incarnation of the peer.
        incarnation: u64,
        /// True if the connection is relayed.
        relayed: bool,
        /// Address of the peer, if the connection goes over TCP.
        tunnel: Option<SocketAddr>,
    },
    /// A dial has made no connection.
    DialFailed {
        /// Id of the attempt.
        attempt: AttemptId,
        /// Reason of the failure.
        error: DialError,
    },
    /// A peer has dialled a connection.
    Accepted {
        /// Node id of the peer.
        peer: NodeId,
        /// Connection id.
        conn: ConnId,
        /// Incarnation of the peer.
        incarnation: u64,
        /// True if the connection is relayed.
        relayed: bool,
    },
    /// The address book has changed for a peer.
    Learned {
        /// Node id of the peer.
        peer: NodeId,
    },
    /// End of a connection.
    Closed {
        /// Connection id.
        conn: ConnId,
        /// True if the connection was closed in good order.
        clean: bool,
    },
    /// The connection has begun to drain: the response to [`Output::Retire`].
    Retired {
        /// Connection id.
        conn: ConnId,
    },
    /// The connection is in use: the other response to [`Output::Retire`].
    Busy {
        /// Connection id.
        conn: ConnId,
        /// Time of last use.
        last_used: Instant,
    },
    /// The peer drains a connection.
    Draining {
        /// Connection id.
        conn: ConnId,
    },
    /// The network of this node has changed, so earlier failures mean nothing.
    NetworkChanged,
    /// New configuration.
    Reconfigure(Config),
    /// The node stops.
    Stop,
}

/// Reason to close a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloseReason {
    /// The connection was not used.
    Idle,
    /// The capacity was needed for another connection.
    Evicted,
    /// The connection reached its maximum age.
    Lifetime,
    /// Another connection to the same peer exists.
    Duplicate,
    /// The pool is full.
    Overloaded,
    /// The peer has too many connections.
    Surplus,
    /// The connection belongs to an earlier incarnation of the peer.
    Stale,
    /// The drain timed out.
    Slow,
    /// The node stops.
    Stopping,
}

/// Output of the policy.
#[derive(Debug, Clone, PartialEq)]
pub enum Output {
    /// Dial an address.
    Dial {
        /// Id of the attempt.
        attempt: AttemptId,
        /// Expected node.
        target: DialTarget,
        /// Address to dial.
        address: SocketAddr,
    },
    /// Abort a dial.
    Abort {
        /// Id of the attempt.
        attempt: AttemptId,
    },
    /// Grant a connection to a caller.
    Grant {
        /// Id of the request.
        request: AcquireId,
        /// Connection id.
        conn: ConnId,
    },
    /// Refuse a caller's request.
    Deny {
        /// Id of the request.
        request: AcquireId,
        /// Reason of the refusal.
        reason: ConnectError,
    },
    /// Use a connection for new operations.
    Use {
        /// Node id of the peer.
        peer: NodeId,
        /// Connection id.
        conn: ConnId,
    },
    /// Do not use a connection for new operations.
    Unuse {
        /// Node id of the peer.
        peer: NodeId,
        /// Connection id.
        conn: ConnId,
    },
    /// Drain a connection, unless operations are in flight or it was used lately.
    Retire {
        /// Connection id.
        conn: ConnId,
        /// Latest allowed time of last use.
        unused_since: Instant,
    },
    /// Accept no new operations on a connection, and close it when none is in flight.
    Drain {
        /// Connection id.
        conn: ConnId,
        /// Reason to close.
        reason: CloseReason,
    },
    /// Close a connection at once.
    Close {
        /// Connection id.
        conn: ConnId,
        /// Reason to close.
        reason: CloseReason,
    },
}

/// Counters and current sizes of the pool.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    /// Addresses that were dialled.
    pub dials: u64,
    /// Dials that made no connection.
    pub dial_failures: u64,
    /// Connections that peers dialled.
    pub accepted: u64,
    /// Granted requests for a connection.
    pub granted: u64,
    /// Refused requests for a connection.
    pub denied: u64,
    /// Requests refused for lack of capacity.
    pub denied_full: u64,
    /// Connections that were evicted for others.
    pub evicted: u64,
    /// Connections that were closed as idle.
    pub idle: u64,
    /// Connections that reached their maximum age.
    pub aged: u64,
    /// Connections beside another to the same peer.
    pub duplicates: u64,
    /// Relayed connections that direct ones replaced.
    pub upgraded: u64,
    /// Connections of earlier incarnations of a peer.
    pub stale: u64,
    /// Incoming connections that were refused for lack of capacity.
    pub overloaded: u64,
    /// Oldest connections of peers that had too many.
    pub surplus: u64,
    /// Connections that were lost.
    pub lost: u64,
    /// Current number of connections, draining ones included.
    pub live: usize,
    /// Current number of dials.
    pub dialling: usize,
    /// Current number of dials and connections that wait for capacity.
    pub waiting: usize,
    /// Number of known peers that recently failed more often than not.
    pub unhealthy: usize,
}
