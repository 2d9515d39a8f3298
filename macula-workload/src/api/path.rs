//! Paths of actors in the supervision tree, such as `workload/rooms/blue`.

#[doc(no_inline)]
pub use macula_core::path::ID_LEN_MAX;
#[doc(inline)]
pub use macula_core::path::{ChildId, InvalidId, Path};
