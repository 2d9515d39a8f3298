//! Broadcasts to large audiences.
//!
//! Up to [`direct_max`](super::Config::direct_max) nodes get a topic's messages directly from the
//! publisher. If there are more, they become members of a tree, and the publisher sends to a few of
//! them only. There is a tree for each topic, priority and QoS, until the topic is closed. A node
//! that has reached its maximum number of trees gets the messages directly.
//!
//! The length of messages is limited separately for those that a member stores for others, those
//! that wait for its subscribers, and those in flight to it. All trees of a node share another
//! limit. A node without capacity discards further messages, and requests them later.
//!
//! [`Broadcasts`] is the interface. `sender` is a broadcast at its publisher, and `receiver` at a
//! member. `plumtree` forwards the messages between the members, over the neighbours that
//! `hyparview` chooses. `signature` proves that messages come from the publisher.

mod hyparview;
mod message;
mod plumtree;
mod receiver;
mod sender;
mod signature;
mod state;

pub(crate) use message::TreeInvite;
pub(crate) use message::{CONTACTS_MAX, LIST_LEN_MAX, PlumtreeMessage, TreeDecline, TreeId};
#[cfg(feature = "test-util")]
pub(crate) use signature::SignatureVerifier;
pub(crate) use state::{
    BroadcastKey, BroadcastOutput, Broadcasts, ReceivedTreeMessage, TopicDeliveryMode,
};

#[cfg(test)]
pub(crate) use {
    message::{GossipDigest, HyParViewMessage, UndeliveredCounts},
    plumtree::STORED_LEN_MAX,
    sender::WINDOW_LEN,
    signature::{Leaf, sign},
    state::TREES_MAX,
};

#[cfg(test)]
mod tests;
