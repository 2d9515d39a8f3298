//! Raft cluster of a realm: roles, settings and recovery.
//!
//! The voters of the cluster store the data of the [key-value store](crate::kv). All other nodes are clients.
//!
//! ```
//! use macula_workload::Config;
//! use macula_workload::consensus::ClusterRole;
//!
//! // A node that joins the voters at its first start.
//! let mut config = Config::default();
//! config.consensus.group.role = ClusterRole::Voter;
//! config.consensus.group.join = true;
//! ```

#[doc(inline)]
pub use macula_platform::consensus::ClusterRole;
#[doc(no_inline)]
pub use macula_platform::consensus::{
    ClusterFormation, Config, Error, InvalidClusterConfig, StoreSize,
};
#[doc(hidden)]
pub use macula_platform::consensus::{RebuildError, RecoverError, Recovery};

#[doc(hidden)]
pub use crate::compat::paths::consensus::{
    Consensus, InvalidConfig, MeshView, Parts, RaftKvParts, Role, Services, Voter, VoterHandles,
    VoterProblem, VoterServices, has_voter_files, supervisor,
};
