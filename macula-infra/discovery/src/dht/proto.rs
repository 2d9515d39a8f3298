//! State machines of the DHT, without IO, clock or randomness of their own.

mod bucket;
#[cfg(any(test, feature = "turmoil"))]
pub mod bug;
pub mod cache;
pub mod density;
pub mod diversity;
pub mod limits;
pub mod lookup;
pub(super) mod mesh_clock;
pub mod node;
pub mod peer;
pub mod providers;
pub mod published;
pub mod records;
pub mod requests;
pub mod table;
pub mod time;
mod usage;

#[cfg(test)]
pub(crate) mod tests;
