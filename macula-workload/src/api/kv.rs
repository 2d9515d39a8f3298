//! Linearizable key-value store: typed maps, presence, transactions, leases and watches.
//!
//! The voters of the realm replicate the store with Raft. [`Node::kv`](crate::Node::kv) is the client on every node.
//!
//! ```
//! # use macula_workload::Node;
//! use macula_workload::kv::Entry;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> macula_workload::Result<()> {
//! let node = Node::start().await?;
//! let seats = node.kv().map::<u32>("rooms/seats/");
//! seats.insert("blue", &4).await?;
//! seats.update("blue", |seats| *seats += 1).await?;
//! assert_eq!(seats.get("blue").await?.map(Entry::into_value), Some(5));
//! # node.shutdown().await?;
//! # Ok(())
//! # }
//! ```
//!
//! | type | use |
//! |---|---|
//! | [`Map`], [`Entry`] | values of one type under a prefix, with compare and set |
//! | [`LiveMap`] | the same, kept up to date |
//! | [`Presence`] | nodes that are there now |
//! | [`Kv`] | keys and values as bytes, transactions and leases |
//! | [`Watch`] | all changes since a revision |
//! | [`Backup`] | all keys of one revision, for a restore |
//! | [`ClusterAdmin`] | voters and leader |

#[doc(no_inline)]
pub use macula_platform::kv::state::KeyPage;
#[doc(inline)]
pub use macula_platform::kv::{
    Backup, ClusterAdmin, Consistency, Entries, Entry, Error, ForEachLive, GetBuilder,
    InvalidBackup, Kv, LeaseGrant, LeasePage, LeaseStatus, LiveMap, Map, Pages, Presence,
    PurgeOutcome, PurgeReport, PutBuilder, Restore, RestoreReport, TxnResponse, Watch, WatchError,
    WatchUpdate, encode_value,
};
#[doc(no_inline)]
pub use macula_platform::kv::{
    ClusterMemberStatus, Config, ForeignVoter, InvalidStoreConfig, LostVoter, VoterHealth,
};

#[doc(hidden)]
pub use crate::compat::paths::kv::{
    Done, Held, InvalidConfig, Level, NAME, Operator, Parts, Service, Status, StoreClientParts,
    StoreServer, Stranger, TtlPutResponse, Typed, TypedStore, access_name, access_pattern, actor,
    expiry, lease_timers, state,
};

/// Limits of keys, values, transactions and leases.
pub mod limits {
    #[doc(no_inline)]
    pub use macula_platform::kv::limits::{
        ALL_LEN_MAX, FOUND_LEN_MAX, KEY_LEN_MAX, LEASE_KEYS_MAX, LEASE_TTL_MS, LEASES_MAX, OPS_MAX,
        PAGE_MAX, TXN_LEN_MAX, VALUE_LEN_MAX,
    };

    #[doc(hidden)]
    pub use crate::compat::paths::kv::limits::{
        ANSWERS_LEN_MAX, ANSWERS_MAX, CLAIMS, DEPARTED, DEPARTED_MAX, EVENTS_LEN_MAX, EVENTS_MAX,
        EVENTS_SCAN_MAX, PAGE_LEN_MAX, PRESENCE, PRESENCE_TTL_MS, RESTORING, SESSIONS_MAX,
    };
}

/// Values, transactions and events.
pub mod command {
    #[doc(inline)]
    pub use macula_platform::kv::command::{
        Compare, Event, KeyValue, KvRejection, LeaseId, Revision, Txn, TxnCondition, TxnOp,
    };

    #[doc(hidden)]
    pub use crate::compat::paths::kv::command::{
        Answer, Command, Condition, Holds, Item, KvCommandResult, KvSessionRequest,
        LeaseCheckpoint, NOBODY, Once, Op, Refusal,
    };
}
