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

// Internals, which programs could reach in release 546fc10.
#[doc(hidden)]
pub use macula_platform::consensus::{
    Consensus, MeshView, RaftKvParts, VoterHandles, VoterProblem, VoterServices, has_voter_files,
    supervisor,
};

// Names of release 546fc10.
#[doc(hidden)]
pub use macula_platform::consensus::{
    ClusterRole as Role, InvalidClusterConfig as InvalidConfig, RaftKvParts as Parts,
    VoterHandles as Voter, VoterServices as Services,
};
