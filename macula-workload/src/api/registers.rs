//! Last-writer-wins registers that every node replicates.
//!
//! [`Crdts::register`](crate::crdt::Crdts::register) has the same type, with a consistency level for each operation.

#[doc(inline)]
pub use macula_platform::registers::{
    ChangeOrigin, Error, Message, Register, RegisterChange, RegisterChangeEvent,
    RegisterSubscription, Registers,
};

// Internals, which programs could reach in release 546fc10.
#[doc(hidden)]
pub use macula_platform::registers::{BUCKET, worker};

// Names of release 546fc10.
#[doc(hidden)]
pub use macula_platform::registers::{
    ChangeOrigin as Origin, RegisterChange as Change, RegisterChangeEvent as Delivery,
    RegisterSubscription as Changes,
};
