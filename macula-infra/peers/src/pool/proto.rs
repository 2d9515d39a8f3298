//! The pool's policy as a pure state machine: when to dial, and which connections to retain or
//! close.
//!
//! # Invariants
//!
//! - Each connection is in the list of its peer. A peer with a connection, a dial, a request or a protection is never
//!   forgotten.
//! - The connection in use to a peer accepts new operations. A step that ends this state selects the connection again.
//! - An attempt is either queued or running. Each input and each timeout ends by starting the queued ones that fit.
//! - A connection that the policy closes stays in its table until [`Input::Closed`], and takes no capacity meanwhile.
//!
//! # Dialling
//!
//! There is at most one dial for each peer, however many callers wait. A dial races the peer's
//! addresses: the next one starts after [`race_delay`](super::Config::race_delay), or as soon as those
//! before have failed (RFC 8305). A running dial takes the addresses that the address book
//! gets meanwhile. The first connection wins. A failed dial starts a backoff,
//! which grows with each failure. An incoming connection from the peer ends the backoff.
//!
//! Seeds, punched paths and replacements of connections are single attempts ([`Input::Dial`]). All attempts wait in
//! one queue, and at most [`dials_max`](super::Config::dials_max) run. The connection of a single attempt needs
//! capacity, as an incoming one does.
//!
//! If another known node responds at the address of a peer, that node is dialled there. An unknown one is dialled only
//! at a configured address: another mesh with the same authority may have got the others.
//!
//! # Upkeep
//!
//! A peer is needed while it is protected, and for [`NEED_TTL`](crate::link::NEED_TTL) after a program has requested
//! or used its connection. Any other dial is upkeep. If the peer uses a relay, such a dial leaves out the addresses that
//! probably lead to the router or into the private network of another site.
//!
//! # Capacity
//!
//! At [`live_high`](super::Config::live_high) connections and dials, the least recently used ones are
//! evicted, down to [`live_low`](super::Config::live_low). The policy is not on the data path, so it only
//! estimates when a connection was last used. It sends [`Output::Retire`], and the connection
//! responds: retired, or busy with the time of last use. So the order is exact, and no operation in
//! flight is interrupted. Connections to peers that recently failed more often than not are tried
//! first. New dials and connections wait for capacity, and are refused after a timeout. Connections
//! that were protected when they were made need no capacity.
//!
//! A peer counts once, with all its connections and its dial, so replaced connections take no
//! capacity from other peers. A peer has at most eight connections: for a further one, the oldest is
//! closed at once.
//!
//! Third nodes can report peers that do not exist. Dials of peers that are known only from reports
//! take at most half of the concurrent attempts, and evict no connection.
//!
//! # Duplicates
//!
//! Both sides may dial at once. Each side closes only connections that it dialled itself: with one
//! of each kind, the node with the greater id drains its own. So both sides never close the
//! connection that the other retains. A second connection dialled by the peer means that the peer
//! has lost the first, or is closing it; so the first is drained. A higher incarnation means that
//! the peer was restarted. Connections of earlier incarnations are dead and closed at once.
//!
//! A replaced connection is closed once nothing is in flight on it, even if that takes an hour: the
//! bound is another lifetime. The bound is [`drain_timeout`](super::Config::drain_timeout) only if its
//! capacity is needed or the node stops.
//!
//! # Relayed connections
//!
//! A relayed connection is used as long as there is no direct one. Meanwhile the peer's direct
//! addresses are dialled periodically, less often with each failure. These failures do not affect
//! the peer's health. A direct connection is used at once, whichever side dialled it. The dialler
//! of the relayed one drains it, and its operations in flight complete there. A relayed connection
//! never replaces a direct one, unless the peer dials it because it has lost the direct one.
//! In the same way, the dialler of a connection over TCP tries its address over UDP.
//!
//! An aborted dial may still make a connection, which its acceptor may have begun to use. So a
//! connection is never simply dropped: it is drained too.

mod api;
#[cfg(any(test, feature = "turmoil"))]
mod bug;
mod connections;
mod dialling;
mod peer;
mod policy;

pub use api::{
    ADOPTED, AcquireId, AttemptId, CloseReason, DialAttempt, DialTarget, Input, Output,
    ProtectReason, Stats,
};
#[cfg(any(test, feature = "turmoil"))]
pub use bug::PoolDefect;
pub use policy::Policy;

pub use crate::link::ConnId;

#[cfg(test)]
mod tests;
