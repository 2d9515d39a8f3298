//! State machine of pub/sub, without IO, and its components.
//!
//! `state` is the machine of a node, and `api` has its inputs and outputs. `flow` is the sending
//! end of one flow of a session, and `receive_flow` the receiving end. `sender` is the publisher's
//! end of a session, with the interests of the other node. `receiver` is the subscriber's end.
//! `stored` has the messages at their publisher's node, and `event_run` those on their way to a
//! subscription.
//! `topics` are the topics that this node publishes to. `progress` counts their messages, for gap
//! notices. `jobs` holds messages that wait for a member of their queue group. `receipt` has the
//! reports of subscribers that are done with messages. `subscribers` are the local subscriptions, `trie` finds them,
//! `dedup` filters their duplicates, and `archive` stores messages for replay. `retained` orders
//! the values of topics. `broadcast` sends to large audiences, and `sharding` distributes the
//! subscribers of a popular prefix over more keys.

pub(crate) mod api;
#[doc(hidden)]
pub mod archive;
pub(crate) mod broadcast;
#[cfg(any(test, feature = "turmoil"))]
pub(crate) mod bug;
pub mod config;
pub(crate) mod dedup;
pub(crate) mod event_run;
mod flow;
pub(crate) mod ids;
mod jobs;
mod legacy;
pub(crate) mod message;
pub(crate) mod progress;
pub(crate) mod receipt;
mod receive_flow;
mod receiver;
pub(crate) mod retained;
pub(crate) mod rights;
mod sender;
pub(crate) mod sharding;
pub(crate) mod state;
pub(crate) mod stored;
pub(crate) mod subscribers;
mod topics;
mod trie;

#[cfg(any(test, feature = "turmoil"))]
pub use bug::PubSubDefect;
pub use config::Config;

#[cfg(test)]
mod tests;
