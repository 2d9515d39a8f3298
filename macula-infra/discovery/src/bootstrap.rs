//! Discovery of the mesh from known addresses.
//!
//! While the node is alone, its seeds (addresses, host names and DNS services) are resolved and
//! dialled, with back-off and without end. A node that responds is authenticated like any peer, and
//! the membership takes over from there. A node with members continues to dial seeds at which no
//! member is known, slowly and without end. Two separate meshes therefore merge as soon as a seed
//! of one is reachable from the other. Former members are contacted by the membership itself.

mod actor;
mod config;
mod dns;
mod round;
mod seed;
mod service;

pub use actor::worker;
pub use config::Config;
#[doc(hidden)]
pub use dns::resolve_seeds;
pub use round::BootstrapParts;
pub use seed::{InvalidSeed, Seed, needs_zone};
