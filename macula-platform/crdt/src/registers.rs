//! Registers of a node: last-writer-wins values, behind an actor that accepts typed messages.
//!
//! Registers are [`LwwRegister`]s in the bucket [`BUCKET`]. The register `rooms/7` is the key
//! `registers/rooms/7` there. So `node.crdt().register::<T>("registers/rooms/7")` and `macula crdt
//! get registers/rooms/7` access the same value. All nodes that use their registers share them.
//! They are stored on disk if `[crdt] durable` names the bucket. A write is applied at once, at
//! [`Level::Local`]. Of two concurrent writes, all nodes read the later one.
//!
//! The module only provides access: [`Registers`] sends a [`Message`] to the actor, which handles
//! one at a time. For other types, levels or sessions use [`Crdts`](crate::Crdts).
//!
//! [`LwwRegister`]: crate::types::LwwRegister
//! [`Level::Local`]: crate::ConsistencyLevel::Local

mod actor;
mod client;
mod error;
mod register;

pub use actor::Message;
pub use client::{Registers, worker};
pub use error::Error;
pub use register::{
    BUCKET, ChangeOrigin, Register, RegisterChange, RegisterChangeEvent, RegisterSubscription,
};

#[cfg(test)]
mod tests;
