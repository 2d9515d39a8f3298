//! Last-writer-wins registers that every node replicates.
//!
//! [`Crdts::register`](crate::crdt::Crdts::register) has the same type, with a consistency level for each operation.

#[doc(inline)]
pub use macula_platform::registers::{
    ChangeOrigin, Error, Message, Register, RegisterChange, RegisterChangeEvent,
    RegisterSubscription, Registers,
};

#[doc(hidden)]
pub use crate::compat::paths::registers::{BUCKET, Change, Changes, Delivery, Origin, worker};
