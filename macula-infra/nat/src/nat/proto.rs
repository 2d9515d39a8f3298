//! NAT traversal as a state machine without I/O: [`Traversal`].
//!
//! # Invariants
//!
//! - A peer has a pair as long as it has a relayed connection, and a pair has at most one attempt.
//! - The token of each running attempt is in the index of attempts. The end of an attempt removes it there, with the timers
//!   of its rounds and its deadline.
//! - At most one attempt probes ports, and at most one check of an address runs.
//! - The reachability is derived again after each timeout, and after each input except a probe.
//!
//! # Reachability
//!
//! Each side of a direct connection reports the address at which it sees the other. The dialler then asks for a check.
//! The peer dials back from a second port, and reports the address that it sees on that port. So one peer shows whether
//! the node can be dialled, and whether its NAT is symmetric (RFC 5780, section 4.3).
//!
//! # Hole punching
//!
//! Two nodes with a relayed connection punch only while a program [needs](Input::Needed) it, on either side. An offer,
//! or a request for one, shows the need of the peer. An attempt that is due without a need waits for the next one, so
//! a pause of the program does not end a backoff. In an [unrestricted](Input::Unrestricted) mesh, a new connection counts
//! as a need too, but not for port probing.
//!
//! The node with the smaller id sends an offer. Both then ping the addresses of the other, in rounds.
//! The first pings have a low hop limit: they open the sender's NAT, and do not reach the other.
//! A Linux router that receives an early ping would give the outgoing flow another port. So each side raises the limit
//! only once it knows that the other has sent its first pings.
//!
//! One side dials the first address from which a pong returns. Only the handshake counts as success. A failed attempt
//! is repeated with a backoff, and at once if the addresses of a side change.
//!
//! A peer over TCP sees the IP address of a NAT, but no UDP port. Without a better report, the node offers that IP address
//! with the port of its own socket, which most NATs keep.
//!
//! # Symmetric NATs
//!
//! The side behind a symmetric NAT pings from 256 sockets, and the other pings random ports of its address. 2,000 pings
//! miss all of them once in 2,800 attempts (the birthday paradox). Both sides have to agree, and each first lets the
//! relay confirm the address of the other.
//!
//! # Changes of the network
//!
//! A path that carries no data is left, and new operations use a relay. A path whose MTU has fallen below the
//! minimum of QUIC is closed. A QUIC connection follows at most four changes
//! of an address, so it is replaced after the second.

mod api;
mod attempt;
#[cfg(any(test, feature = "turmoil"))]
mod bug;
mod link_table;
mod links;
mod own_addresses;
mod pair_state;
mod port_state;
mod punching;
mod reachability;
mod traversal;

pub use api::{Input, Link, Output, Route, UdpPath};
#[cfg(any(test, feature = "turmoil"))]
pub use bug::TraversalDefect;
pub use traversal::{LocalIdentity, Traversal};

#[cfg(test)]
mod tests;
