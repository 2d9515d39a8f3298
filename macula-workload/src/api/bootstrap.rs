//! Seeds: addresses at which a node finds its first peers.
//!
//! A seed is an address or a DNS name. A node dials its seeds until it has found the mesh, and again after a partition.
//!
//! ```
//! use macula_workload::Config;
//!
//! let mut config = Config::default();
//! config.mesh.bootstrap.seeds = vec!["192.0.2.7:7000".parse()?, "mesh.example.org:7000".parse()?];
//! # Ok::<(), macula_workload::bootstrap::InvalidSeed>(())
//! ```

#[doc(inline)]
pub use macula_infra::bootstrap::Seed;
#[doc(no_inline)]
pub use macula_infra::bootstrap::{Config, InvalidSeed};

#[doc(hidden)]
pub use crate::compat::paths::bootstrap::needs_zone;
