//! Requests to other nodes, and their responses.
//!
//! Each [submitted](RequestTracker::submit) operation ends exactly once, with [`Output::Done`], and
//! not after its deadline. Only a [cancelled](RequestTracker::cancel) one ends without an output.
//!
//! # Batching
//!
//! Operations to one peer share requests. To an idle peer the first one goes at once. While
//! [`window`](Config::window) requests are in flight, further operations are queued, and go
//! together as soon as one of those requests ends. So no operation waits for a timer, and the
//! busier a peer, the larger the requests.
//!
//! # Timeouts
//!
//! The round-trip time to each peer is measured (RFC 6298). A request that exceeds the peer's
//! timeout leaves the window, and its operations are sent again within a budget: one retry for
//! every ten operations. An overloaded mesh therefore does not get twice the requests. All
//! operations are idempotent, and a response to the first request still counts. An operation slower
//! than about 95 % of those to its peer is reported as [slow](Output::Slow). The caller can then
//! query another node meanwhile.
//!
//! # Misbehaviour
//!
//! A response must come from the node that got the request, once, with one result of the right kind
//! for each operation. Anything else is an [`Output::Misbehaved`].

mod config;
mod machine;
mod peer;

use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_infra_transport::contact::Contact;

use crate::dht::wire::{KademliaRpc, OpResult};

pub use config::Config;
pub use machine::RequestTracker;

/// Identifier of an operation, which is never used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DhtOperationId(pub u64);

/// Identifier of a request and of its response, which is never used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// Reason why a request has not reached its peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DhtOutboundFailure {
    /// No connection exists, and none could be made.
    Unreachable,
    /// The send queue to the peer is full.
    Congested,
    /// The connection was lost before the response.
    Lost,
}

/// Protocol violation by a peer that does not happen by mistake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Misbehaviour {
    /// Response to an unknown request, or a second response.
    UnknownRequest,
    /// Response to a request that went to another peer.
    WrongPeer,
    /// More or fewer results than operations.
    WrongCount {
        /// Number of operations.
        expected: usize,
        /// Number of results.
        got: usize,
    },
    /// Result of another kind.
    WrongKind,
    /// Response that cannot be decoded.
    Malformed,
}

/// Limit that was reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DhtRequestLimit {
    /// Queue of one peer.
    Peer,
    /// Operations to all peers.
    All,
}

/// Outcome of an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DhtOperationOutcome {
    /// The peer has responded, perhaps with a refusal.
    Answered(OpResult),
    /// No response arrived by the deadline.
    TimedOut,
    /// The request or its response was lost.
    Undelivered(DhtOutboundFailure),
    /// The response was invalid.
    Misbehaved(Misbehaviour),
    /// The operation was not sent, because too many are pending.
    Busy(DhtRequestLimit),
    /// The operation was not sent, because it is longer than a request may be.
    TooLong {
        /// Length in bytes.
        len: usize,
    },
}

/// Output of the state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send a request.
    Send {
        /// Correlation id.
        id: RequestId,
        /// Recipient.
        to: Contact,
        /// Operations, at most [`OPS_MAX`](crate::dht::wire::OPS_MAX).
        ops: Vec<KademliaRpc>,
        /// Latest deadline of the operations.
        deadline: Instant,
    },
    /// An operation has ended.
    Done {
        /// Operation.
        op_id: DhtOperationId,
        /// Recipient of the operation.
        peer: NodeId,
        /// Outcome.
        outcome: DhtOperationOutcome,
        /// Time since the operation was submitted.
        took: Duration,
    },
    /// An operation takes longer than most. It is not over.
    Slow {
        /// Operation.
        op_id: DhtOperationId,
    },
    /// A peer has violated the protocol.
    Misbehaved {
        /// Peer.
        peer: NodeId,
        /// Violation.
        misbehaviour: Misbehaviour,
    },
}

/// Counters and current state of the requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    /// Operations that were submitted.
    pub submitted: u64,
    /// Requests that were sent.
    pub requests: u64,
    /// Operations in them, including retries.
    pub sent: u64,
    /// Operations that were sent again.
    pub retries: u64,
    /// Operations for whose retry there was no budget.
    pub retries_denied: u64,
    /// Operations that have ended without an answer by their deadline.
    pub timed_out: u64,
    /// Operations that were not sent because there were too many.
    pub busy: u64,
    /// Invalid responses.
    pub misbehaved: u64,
    /// Number of pending operations.
    pub pending: usize,
    /// Total size of pending operations, in bytes.
    pub pending_bytes: usize,
    /// Number of peers with a known round-trip time.
    pub peers: usize,
}

#[cfg(test)]
mod tests;
