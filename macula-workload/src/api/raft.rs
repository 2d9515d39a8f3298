//! Settings of the Raft node below the key-value store.
//!
//! Programs use the store through [`kv`](crate::kv), and never call Raft. Timeouts and snapshots are set in the section
//! `[consensus]` of the [configuration](crate::config).

#[doc(no_inline)]
pub use macula_platform::raft::{ClusterMembers, Config};

#[doc(hidden)]
pub use crate::compat::paths::raft::{
    ConsensusNode, ConsensusNodeParts, ConsensusStartError, DRIFT, Member, Members, Parts,
    ProposeError, Replicated, ReplicatedState, StartError, actor, bootstrap, checksummed,
    election_timer, elector, media, minus_drift, sealed, snapshots, timer, types,
};
