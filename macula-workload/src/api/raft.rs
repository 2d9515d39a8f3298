//! Settings of the Raft node below the key-value store.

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
    #[doc(hidden)]
    pub use macula_platform::raft::actor::{
        RaftMsg as Told, RaftNodeStatus as Standing, RaftRunner as Keeper, RaftRunnerState as Life,
        RaftSlot as Group, Rebuild as Anew,
    };
    pub use macula_platform::raft::actor::{
        RaftMsg, RaftNodeStatus, RaftRunner, RaftRunnerState, RaftSlot, Rebuild, worker,
    };
}

#[doc(hidden)]
pub mod media {
    pub use macula_platform::raft::media::{
        CopyDetector, FileStorage, Folder, Memory, SimulatedLatency, StoreError,
    };
    #[doc(hidden)]
    pub use macula_platform::raft::media::{FileStorage as Medium, SimulatedLatency as Lag};
}

#[doc(hidden)]
pub use macula_platform::raft::checksummed as sealed;

#[doc(hidden)]
pub mod elector {
    pub use macula_platform::raft::election_timer::{
        Config, ElectionTimer, Input, Output, RoleAndConfig,
    };
    #[doc(hidden)]
    pub use macula_platform::raft::election_timer::{
        ElectionTimer as Elector, RoleAndConfig as Standing,
    };
}

#[doc(hidden)]
pub mod snapshots {
    pub use macula_platform::raft::snapshots::{
        CHUNK_LEN_MAX, SnapshotReader, SnapshotWriter, Snapshots,
    };
    #[doc(hidden)]
    pub use macula_platform::raft::snapshots::{SnapshotReader as Image, SnapshotWriter as Draft};
}

#[doc(hidden)]
pub mod types {
    pub use macula_platform::raft::types::{
        Command, LogId, MemberId, RaftEntry, SnapshotMeta, StorageError, StoredMembership, Types,
        Vote,
    };
    #[doc(hidden)]
    pub use macula_platform::raft::types::{RaftEntry as Entry, StoredMembership as Membership};
}
