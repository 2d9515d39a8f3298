//! Mesh membership: detects which nodes join, leave and fail.
//!
//! SWIM (Das, Gupta and Motivala, DSN 2002) with Lifeguard's local health awareness (Dadgar,
//! Phillips and Currey, DSN-W 2018), as a state machine without I/O ([`proto`]).
//!
//! Every half second a node pings one member, in an order that is shuffled for each round. If the
//! member does not respond, three others ping it on the node's behalf. If these pings fail too, the
//! member is *suspected*, and all nodes are notified, the suspect first. The suspect has a second
//! or more to *refute*: it signs its record again with a higher version. Otherwise it is *down*.
//! The more members suspect it independently, the shorter the timeout. A node that misses responses
//! which others receive considers itself unhealthy, and waits longer.
//!
//! While a member does not respond, a node checks its connections to it ten times a second. A new
//! packet counts as a response, and begins the timeout of a suspect again. Timeouts follow the round
//! trip of the member's connection. A node that was itself stalled accuses no member until it has
//! had time to read what has arrived.
//!
//! A node pushes updates to a few members at once. It also piggybacks them on all other messages,
//! until it has sent each a logarithmic number of times. Anti-entropy repairs what gossip misses:
//! two nodes compare checksums of their whole views, and exchange the differences.
//!
//! # State of a node
//!
//! A node signs its own [`NodeRecord`](update::NodeRecord): its node id, *incarnation*, *version*,
//! addresses, role and release of Macula. A restart begins a new incarnation, and each change within it has a
//! higher version. Other nodes can only claim that one such record is suspect or down. Only the node
//! itself can announce that it has left. States of a node have a total order (incarnation, version,
//! alive < suspect < down < left), and the greatest wins. So all nodes converge, in whatever order
//! updates arrive.
//!
//! # Partitions
//!
//! Down members are remembered, up to a bound. Every ten seconds a node pings one of them or of the
//! seeds, without end. So two halves find each other again after any time, even if the
//! configuration names no node of the other half. Each side then considers the other down. A node
//! that learns this about itself refutes it. A node that learns it about a member which it
//! considers alive suspects and pings the member, but does not accept the claim.
//!
//! # Malicious nodes
//!
//! A malicious node can suspect any node, and cause a refutation for each lie, at most ten a
//! second. It cannot make a node appear down that still reaches any honest member. It cannot claim
//! anything about a version that the node has not signed, so it cannot exhaust versions or
//! incarnations. A node that signs an incarnation in the far future harms no other node: its own
//! next process learns of it, and exceeds it ([`Output::Exceeded`](proto::Output::Exceeded)). All
//! tables, lists and rates have bounds.
//!
//! A malicious node can invent nodes, whose keys it has. They are no members and are not gossiped:
//! a reported node counts only with a certificate of the realm, which its record carries, or if a
//! configured list has it. Nodes of earlier releases send no certificates. They count once they have
//! sent their records themselves. Until then a bounded list has their addresses, of which one member
//! can report an eighth, and this node contacts a few at a time: fewer after each failure.
//!
//! # Why not the crate foca
//!
//! The crate has no local health awareness, so a slow node makes others look dead. It leaves the
//! exchange of whole views to its user; without one, updates that gossip misses stay missing. By
//! default it forgets departed members after a day, and never pings them to detect their return.
//!
//! # Modules
//!
//! [`config`] has the limits, [`update`] the state of a node and its merge, and [`wire`] the
//! encoding and the signatures. `proof` checks which nodes belong to the mesh. [`proto`] has the
//! state machine, and [`event`] its events. `client` has the handle for other code, `actor` the
//! supervised actor, `session` the frames of one connection, and `limits` the rate limits of peers.

mod actor;
mod client;
pub mod config;
mod departures;
pub mod event;
mod legacy;
mod limits;
#[doc(hidden)]
pub mod metrics;
mod proof;
pub mod proto;
mod session;
pub mod update;
pub mod wire;

pub use actor::{Listener, MembershipParts, worker};
#[doc(hidden)]
pub use client::MembershipInternals;
pub use client::{Member, Membership};
pub use config::Config;
pub use event::{DepartureKind, Event};
pub use limits::RejectedMessages;
pub use session::MembershipService;
