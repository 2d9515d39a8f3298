//! Settings of the Raft node below the key-value store.
//!
//! Programs use the store through [`kv`](crate::kv), and never call Raft. Timeouts and snapshots are set in the section
//! `[consensus]` of the [configuration](crate::config).

#[doc(no_inline)]
pub use macula_platform::raft::{ClusterMembers, Config};

// Internals, which programs could reach in release 546fc10.
#[doc(hidden)]
pub use macula_platform::raft::{
    ConsensusNode, ConsensusNodeParts, ConsensusStartError, DRIFT, ProposeError, ReplicatedState,
    bootstrap, checksummed, election_timer, minus_drift, timer,
};

// Names of release 546fc10.
#[doc(hidden)]
pub use macula_platform::raft::{
    ClusterMembers as Members, ConsensusNode as Member, ConsensusNodeParts as Parts,
    ConsensusStartError as StartError, ReplicatedState as Replicated,
};

#[doc(hidden)]
pub mod actor {
    pub use macula_platform::raft::actor::{
        RaftMsg as Told, RaftMsg, RaftNodeStatus as Standing, RaftNodeStatus, RaftRunner as Keeper,
        RaftRunner, RaftRunnerState as Life, RaftRunnerState, RaftSlot as Group, RaftSlot,
        Rebuild as Anew, Rebuild, worker,
    };
}

#[doc(hidden)]
pub mod media {
    pub use macula_platform::raft::media::{
        CopyDetector, FileStorage, FileStorage as Medium, Folder, Memory, SimulatedLatency,
        SimulatedLatency as Lag, StoreError,
    };
}

#[doc(hidden)]
pub use macula_platform::raft::checksummed as sealed;

#[doc(hidden)]
pub mod elector {
    pub use macula_platform::raft::election_timer::{
        Config, ElectionTimer, ElectionTimer as Elector, Input, Output, RoleAndConfig,
        RoleAndConfig as Standing,
    };
}

#[doc(hidden)]
pub mod snapshots {
    pub use macula_platform::raft::snapshots::{
        CHUNK_LEN_MAX, SnapshotReader, SnapshotReader as Image, SnapshotWriter,
        SnapshotWriter as Draft, Snapshots,
    };
}

#[doc(hidden)]
pub mod types {
    pub use macula_platform::raft::types::{
        Command, LogId, MemberId, RaftEntry, RaftEntry as Entry, SnapshotMeta, StorageError,
        StoredMembership, StoredMembership as Membership, Types, Vote,
    };
}
