//! Files of the platform tier, whose damage is detected.
//!
//! [`media`] has the folder of a node and the databases in it. Each row is [`checksummed`].

pub mod checksummed;
#[cfg(any(test, feature = "harness"))]
#[doc(hidden)]
pub mod harness;
pub mod media;
