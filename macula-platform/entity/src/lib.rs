//! Entities: supervised actors that are addressed by kind and id, run on at most one node, and lose nothing that they
//! have acknowledged.
//!
//! States, requests and replies are bytes here. The typed API is `macula_workload::entity`.
//!
//! | part | files |
//! |---|---|
//! | who owns a shard | `table`, `directory`, `proto::placement` |
//! | what an owner does | `proto::host`; its IO is `actor` and `worker` |
//! | whether a host can work | `condition`, `sample`, `trials` |
//! | calls | `client`, `session`, `batch`, `cycles`, `service` |
//! | storage | `record`, `own_rows`, `store` |
//! | following and finding | `follow`, `labels` |
//! | operators | `inspect`, `stored`, `repair` |

#[macro_use(planted)]
extern crate macula_platform_storage;

mod actor;
mod address;
mod batch;
#[cfg(test)]
mod bug;
mod client;
mod condition;
mod config;
mod cycles;
mod directory;
mod error;
mod error_codes;
mod follow;
#[cfg(feature = "test-util")]
#[doc(hidden)]
pub mod fuzz;
#[cfg(any(test, feature = "harness"))]
#[doc(hidden)]
pub mod harness;
mod inspect;
mod job;
mod labels;
pub mod limits;
#[doc(hidden)]
pub mod metrics;
mod own_rows;
mod owner_features;
mod proto;
mod record;
mod repair;
mod runtime;
mod sample;
mod service;
mod session;
mod store;
mod stored;
mod table;
#[cfg(test)]
mod tests;
mod trials;
mod unknown_kinds;
mod wire;
mod worker;

pub use actor::HOST_ID;
pub use address::EntityAddress;
pub use client::{CallOrigin, EntityRequest, STATE_REQUEST, SessionCall};
#[doc(hidden)]
pub use condition::HostObstacle;
pub use config::{Config, KindOptions};
pub use error::{EntityStoreError, Error};
pub use inspect::{EntityPage, EntityPlacement, HostShards, KindShards, KindStatus};
pub use job::{CommitBarrier, EntityBehavior, EntityInstance, EntityTurn, JobActions, TurnOutcome};
pub use labels::query::LabelQuery;
pub use labels::value::LabelValue;
pub use repair::EntityRepair;
pub use runtime::{EntityPublisher, EntityRuntime, EntityRuntimeParts};
pub use store::copy::CopyReport;
pub use store::embedded::EmbeddedStore;
pub use store::ownership::OWNER_KEY;
pub use store::selection::EntityStores;
pub use store::{EntityStore, RowPage, SharedEntityStore, StoreCommit, StoreFinding, StoreFuture};
pub use stored::{InboxMessage, StoredEntity, StoredFailure, StoredReminder, UnhostedKind};
pub use table::ShardMove;
pub use wire::EntityMessage;
#[doc(hidden)]
pub use wire::REPLY_LIMITS;
#[doc(hidden)]
pub use {
    address::{QUEUE_KIND, check_identifier, check_name},
    follow::EncodedFollower,
    own_rows::{OwnRows, RowActions},
    wire::{FOLLOW_REQUEST, RELABEL_REQUEST},
};
