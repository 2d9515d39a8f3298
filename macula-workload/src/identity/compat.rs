//! Names of release 546fc10.

#[doc(hidden)]
pub use super::TrustMode as Mode;
