//! Replicated data types that converge without a leader.
//!
//! Every node can write at any time, also without a connection to others. [`guide`] compares the types. Each key is in a
//! bucket, which its nodes replicate in memory or on disk. [`Node::crdt`](crate::Node::crdt) is the client.
//!
//! ```
//! # use macula_workload::Node;
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> macula_workload::Result<()> {
//! let node = Node::start().await?;
//! let players = node.crdt().or_set::<String>("lobby/players");
//! players.insert(&"ada".to_owned()).await?;
//! assert!(players.contains(&"ada".to_owned()).await?);
//! # node.shutdown().await?;
//! # Ok(())
//! # }
//! ```

#[doc(inline)]
pub use macula_platform::crdt::guide;
#[doc(no_inline)]
pub use macula_platform::crdt::types;
#[doc(inline)]
pub use macula_platform::crdt::{
    ChangeEvent, ConsistencyLevel, Crdts, Error, KeySubscription, KeySubscriptionUpdate,
    ReplicatedKey, Session,
};
#[doc(no_inline)]
pub use macula_platform::crdt::{
    Crdt, DeltaBuilder, ReplicationConfig, UpdateFailure, proto::UpdateOutcome, traits::Delta,
    write::MutationContext,
};

// Internals, which programs could reach in release 546fc10.
#[doc(hidden)]
pub use macula_platform::crdt::{Replicator, dot, kind, replication, state, store, traits};

// Names of release 546fc10.
#[doc(hidden)]
pub use macula_platform::crdt::{
    ChangeEvent as Delivery, ConsistencyLevel as Level, DeltaBuilder as Changes,
    KeySubscription as Subscription, ReplicatedKey as Key, ReplicationConfig as Settings,
    UpdateFailure as Failed,
};

#[doc(hidden)]
pub mod codec {
    pub use macula_platform::crdt::codec::{
        ByteCursor, ByteCursor as Reader, Decoder, Encoder, InvalidEncoding,
        InvalidEncoding as DecodeError, RewindPoint, RewindPoint as Mark, StateDigest,
        StateDigest as Digest, VERSION, put_number, put_ordered,
    };
}

#[doc(hidden)]
pub mod config {
    pub use macula_platform::crdt::config::{
        BUCKET_LEN_MAX, BucketConfigError as Invalid, BucketConfigError, Config, CrdtConfigError,
        FRAME_LEN_MIN, ReplicationConfig,
    };
}

#[doc(hidden)]
pub mod context {
    pub use macula_platform::crdt::context::{DotSet as Context, DotSet};
}

#[doc(hidden)]
pub mod contract {
    pub use macula_platform::crdt::traits::{
        Crdt, Delta, StateChunk, StateChunk as Piece, StatePath, StatePath as Place, Tidy,
    };
}

/// Limits of replicated types.
pub mod limits {
    #[doc(no_inline)]
    pub use macula_platform::crdt::limits::{
        DEPTH_CAP, ELEMENT_LEN_CAP, InvalidLimit, KEY_LEN_CAP, UpdateRefused, VALUE_LEN_CAP,
    };

    #[doc(hidden)]
    pub use macula_platform::crdt::limits::{Limits, UpdateRefused as Refused};
}

#[doc(hidden)]
pub mod proto {
    pub use macula_platform::crdt::proto::{
        BucketWriteBatch, CausalToken, CausalToken as Token, Checkpoint, ConsistencyLevel, Event,
        Input, KeyMutation, MemberEviction, Output, Replica, ReplicaParts, ReplicaStartError,
        SavedBucket, Skew, Stats, UpdateFailure, UpdateOutcome, UpdateOutcome as Done,
    };
}

#[doc(hidden)]
pub mod settings {
    pub use macula_platform::crdt::settings::{
        BUCKET_LEN_MAX, BucketConfigError, Config, CrdtConfigError, CrdtConfigError as Invalid,
        FRAME_LEN_MIN, ReplicationConfig, ReplicationConfig as Settings,
    };
}

#[doc(hidden)]
pub mod stamps {
    pub use macula_platform::crdt::stamps::{WriteClock as Stamps, WriteClock};
}

#[doc(hidden)]
pub mod write {
    pub use macula_platform::crdt::write::{MutationContext as Write, MutationContext};
}

#[doc(hidden)]
pub mod bucket {
    pub use macula_platform::crdt::bucket::{
        Bucket, CrdtEntry as Entry, CrdtEntry, KeyDelta, put_state, take_state,
    };
}

#[doc(hidden)]
pub mod tree {
    pub use macula_platform::crdt::tree::{
        BuildError, ReplicaOrigin, ReplicaOrigin as Origin, ReplicationTransport,
        ReplicationTransport as Wiring, Replicator, ReplicatorParts, ReplicatorParts as Parts,
        number_of, worker,
    };
}
