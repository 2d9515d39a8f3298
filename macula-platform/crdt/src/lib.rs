//! Conflict-free replicated data types (CRDTs): state that every node can write at any time, and
//! that converges.
//!
//! A replica applies an update at once, without coordination. The update is sent to other replicas
//! as a *delta*, which may be lost, duplicated and reordered. Replicas that have seen the same
//! updates have the same state, in whatever order these arrived. The price: no update can be
//! refused because of a concurrent one. A sum can drop below zero, and two nodes can take the same
//! item. State that needs such a rule belongs in the key-value store.
//!
//! # How it works
//!
//! Each update has a [`Dot`](dot::Dot): the replica that made it, and its sequence number there. A
//! state consists of the payloads of updates, each under its dot. A [`DotSet`](context::DotSet)
//! is the set of dots that a replica has seen. A dot that is in the context but not in the state
//! was replaced or removed. Removals leave no other trace: there are no tombstones, and a removed
//! element can be added again under new dots.
//!
//! A [`bucket`] is a group of keys with one context for all. A [`Delta`](traits::Delta) has its
//! own context, with the new dots and those that they replace. Applying a delta and merging two
//! replicas are the same operation, [`Crdt::join`].
//!
//! All types are composed of two parts: dots with payloads ([`store`]), and maps. So every type can
//! be the value of a map, and is removed in the same way. Every type has an encoding ([`codec`])
//! that nodes can join without knowing the type. A type never drops live data: the reader decides
//! which of several values counts.
//!
//! The [`guide`] describes when to use a CRDT, and when not.
//!
//! # Modules
//!
//! [`types`] has the built-in types. User-defined types implement [`Crdt`], with [`traits`],
//! [`dot`], [`context`] and [`kind`]. [`write`](mod@write) gives mutators dots and timestamps.
//! [`state`] is a state of any type, [`bucket`] the data of a replica, and [`limits`] the accepted
//! sizes. [`replication`] is the replication protocol. None of these modules does I/O.
//!
//! [`Crdts`] is the client of a node, and a [`ReplicatedKey`] reads and changes one value. The shared state
//! is outside the actor that sends frames. [`tree`] adds that actor to the node's supervision tree,
//! and [`config`] has the settings.
//!
//! # Trust
//!
//! Members are nodes of one realm that the access rules admit to a bucket, and they trust each
//! other. Malformed bytes and impossible numbers crash no node, and are counted. But a node that
//! may write may also remove everything. A member that lies about what it has seen can delay other
//! members, or make them forget data or resynchronize.
//!
//! So use access rules for buckets that only some nodes may use: a rule for calls of
//! `macula.crdt.carts` applies to the bucket `carts`. Each node applies its rules to its own use of
//! a bucket, and to the frames of other nodes. Members limit their trust in reports about others:
//! no member can invent members, or evict one that is connected, without the role `operator`.
//!
//! # Sources
//!
//! Almeida, Shoker and Baquero, *Delta state replicated data types* (JPDC 2018), for the overall
//! design; Bieniusa et al., *An optimized conflict-free replicated set* (INRIA RR-8083, 2012), for
//! removal without tombstones; Gonçalves, Almeida, Baquero and Fonte, *Anti-entropy without Merkle
//! trees, deletes without tombstones* (SRDS 2017), for one context for many keys.

// Design decisions: `macula-platform/crdt/DESIGN.md`.

#[macro_use(planted)]
extern crate macula_platform_storage;

mod actor;
mod bucket_store;
mod client;
pub mod codec;
mod compat;
pub mod config;
mod elements;
mod error;
mod error_codes;
pub mod guide;
#[cfg(test)]
mod laws;
pub mod limits;
#[doc(hidden)]
pub mod metrics;
mod model;
mod permissions;
pub mod registers;
pub mod replication;
mod service;
mod session;
pub mod tree;
mod typed;
pub mod types;

pub use client::{
    ChangeEvent, Crdts, CrdtsInternals, KeySubscription, KeySubscriptionUpdate, ReplicatedKey,
};
pub use config::ReplicationConfig;
pub use error::Error;
pub use model::traits::Crdt;
pub use model::{DeltaBuilder, bucket, context, dot, kind, stamps, state, store, traits, write};
pub use replication::{ConsistencyLevel, UpdateFailure};
pub use session::Session;
pub use tree::Replicator;

// Other names of these modules, which programs may use.
#[doc(hidden)]
pub use {config as settings, replication as proto};

#[cfg(test)]
pub(crate) mod tests;
