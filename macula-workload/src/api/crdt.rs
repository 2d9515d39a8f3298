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

#[doc(hidden)]
pub use crate::compat::paths::crdt::{
    Changes, Delivery, Failed, Key, Level, Replicator, Settings, Subscription, bucket, codec,
    config, context, contract, dot, kind, proto, replication, settings, stamps, state, store,
    traits, tree, write,
};

/// Limits of replicated types.
pub mod limits {
    #[doc(no_inline)]
    pub use macula_platform::crdt::limits::{
        DEPTH_CAP, ELEMENT_LEN_CAP, InvalidLimit, KEY_LEN_CAP, UpdateRefused, VALUE_LEN_CAP,
    };

    #[doc(hidden)]
    pub use crate::compat::paths::crdt::limits::{Limits, Refused};
}
