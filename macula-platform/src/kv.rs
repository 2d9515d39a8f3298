//! Key-value store that is replicated by Raft.
//!
//! The [`state`] is derived from the Raft log only: it has no clock and no randomness. A *revision*
//! is the index of the log entry that changed something. So revisions only grow, and two changes of
//! one entry have the same one. Previous values are not stored. Changes are stored as events, up to
//! a limit, so that a watch can resume at a revision that it knows.
//!
//! A client that does not know whether a command was applied sends it again with the same serial
//! number. The response is the same as the first time, because the client's
//! [session](command::KvSessionRequest) stores it (Ongaro, *Consensus: Bridging Theory and Practice*, 2014,
//! section 6.3).
//!
//! [`Kv`] is the interface for all other code: `get`, `get_at`, `range`, `prefix`, `put`, `put_with_lease`,
//! `put_with_ttl`, `delete`, `delete_prefix`, `compare_and_set`, `txn`, `grant`, `keep_alive`, `revoke`, `leases`,
//! `compact`, `watch`, `backup`, `restore`, `typed`, and `operator` for the cluster itself. [`Map`] has the keys with
//! a prefix as values of one type, and [`Presence`] the nodes that take part in something. Requests go to the leader's
//! [`StoreServer`], or to any voter's where that suffices. Guarantees:
//!
//! - An [`Error`] [reports](Error::may_be_done) whether the request may have been applied all the
//!   same.
//! - A [lease](Kv::grant) is held until [`LeaseGrant::until`], which counts from the time of the request.
//!   The [leader](lease_timers) waits longer before it deletes the lease's keys.
//! - A [`Watch`] returns each event once and in order, or reports a gap.
//!
//! ```text
//! Kv -> router -> Call, or this node's own -> StoreServer -> ConsensusNode (raft)
//!                                                |  \-> state, for reads
//!                                                v
//!                                             leases, at the leader
//! ```

pub mod actor;
pub(crate) mod audit;
mod availability;
mod backup;
mod client;
mod clusters;
pub mod command;
mod config;
mod deletion;
mod discovery;
mod error;
pub(crate) mod known_voters;
mod lease_list;
pub mod lease_timers;
mod leases;
pub mod limits;
mod log_entry;
mod map;
pub(crate) mod metrics;
mod operator;
pub(crate) mod permissions;
mod presence;
mod quorum;
mod rates;
mod raw_node_id;
mod reconfigure;
pub(crate) mod report;
mod router;
mod service;
mod session;
mod shares;
pub mod state;
mod ttl;
mod typed;
mod validate;
mod voters;
mod watch;
mod wire;

pub use backup::{Backup, InvalidBackup, Restore, RestoreReport};
pub use client::{Kv, LeaseGrant, Pages, TxnResponse};
pub use config::{Config, InvalidStoreConfig};
pub use discovery::StoreClientParts;
pub use error::{Error, WatchError};
pub use lease_list::{LeasePage, LeaseStatus};
pub use map::{Entries, Entry, ForEachLive, LiveMap, Map};
pub use operator::{ClusterAdmin, VoterHealth};
pub use presence::Presence;
pub use service::StoreServer;
pub use ttl::TtlPutResponse;
pub use typed::TypedStore;
pub use voters::NAME;
pub use watch::{Watch, WatchUpdate};
pub use wire::{ClusterMemberStatus, Consistency, ForeignVoter, LostVoter};

#[cfg(test)]
pub(crate) mod tests;
