//! Replicated data types. The [`guide`] describes when to use one, and when not.

pub mod guide;

pub use macula_platform_crdt::*;
