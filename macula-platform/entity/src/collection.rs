//! Collections: parts of a state whose entries are rows of their own, so that a request costs only what it touches.
//!
//! A collection begins as an ordinary value, with all entries in memory. When the state is [stored](store_collections) after a
//! handler, the entries become rows, and the collection is encoded as a [reference](crate::rows::reference). From then on it holds
//! only the changes of the running handler. A rollback needs no code: the next turn decodes the earlier reference.

mod link;
mod log;
mod map;
mod scope;
mod stored_entries;

pub(crate) use link::WatchedLinks;
pub use link::{decode_for_projection, with_references};
pub use log::{EntityLog, EntityLogRange, locate_log};
pub use map::{EntityMap, EntityMapRange};
pub(crate) use scope::TurnCollections;
pub use scope::store_collections;
pub use stored_entries::{forget_stored_entries, keep_stored_entries, noticing_entries};
