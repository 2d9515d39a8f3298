//! The membership as a state machine without I/O: [`Swim`].
//!
//! | module | content |
//! |---|---|
//! | `api` | messages, inputs and outputs |
//! | `swim` | the state, its invariants, the dispatch of inputs, and the composition of messages |
//! | `merge` | merge of received updates, and verification of reported nodes |
//! | `table` | members, departed members, and checksums of the view |
//! | `unverified` | reported nodes that do not count as members yet |
//! | `neighbours` | the few members that this node probes and gossips with |
//! | `probe_list` | order of probes, and random choices of members |
//! | `probing` | direct and indirect pings, liveness by the packets of the transport, suspicion and removal |
//! | `suspicion_timeout` | time in which a suspect can refute |
//! | `health` | local health of this node (Lifeguard), and its stalls |
//! | `broadcasts` | updates to piggyback, and how often each was sent |
//! | `anti_entropy` | exchange of whole views |
//! | `first_view` | whether this node knows the members |
//! | `lifecycle` | joining, refuting, reconnecting and leaving |
//!
//! The number of outputs for one input is bounded. A [`GossipBody::Digest`] causes at most 64 pages, a
//! page or a [`GossipBody::Ask`] nine [`GossipBody::Tell`]s, and any other message fewer than ten messages. In
//! addition, each member that a message newly reports as suspect or down is contacted, and at most 16
//! nodes that it reports without proof. A message can report 32 such members, and a page 256.

mod anti_entropy;
mod api;
mod broadcasts;
#[cfg(any(test, feature = "turmoil"))]
mod bug;
mod first_view;
mod health;
mod lifecycle;
mod merge;
mod neighbours;
mod probe_list;
mod probing;
mod suspicion_timeout;
mod swim;
mod table;
mod unverified;

pub use api::{
    ASK_NODES_MAX, BUCKETS, DigestEntry, GossipBody, Input, MembershipViolation, Message, Output,
    PAGE_ENTRIES_MAX, SEEDS_MAX, TELL_UPDATES_MAX, UPDATES_MAX, ViewPage,
};
#[cfg(any(test, feature = "turmoil"))]
pub use bug::MembershipDefect;
pub use swim::{LocalNodeInfo, Stats, Swim};

#[cfg(test)]
mod tests;
