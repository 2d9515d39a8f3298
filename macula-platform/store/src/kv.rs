//! Key-value store that is replicated by Raft.
//!
//! The [`state`] is derived from the Raft log only: it has no clock and no randomness. A *revision*
//! is the position in the log of the command that changed something. So revisions only grow, and two changes of
//! one command have the same one. Previous values are not stored. Changes are stored as events, up to
//! a limit, so that a watch can resume at a revision that it knows.
//!
//! A client that does not know whether a command was applied sends it again with the same serial
//! number. The response is the same as the first time, because the client's
//! [session](command::KvSessionRequest) stores it (Ongaro, *Consensus: Bridging Theory and Practice*, 2014,
//! section 6.3).
//!
//! [`Kv`] is the interface for all other code: `get`, `range`, `prefix`, `put`,
//! `delete`, `delete_prefix`, `compare_and_set`, `txn`, `grant`, `keep_alive`, `revoke`, `leases`,
//! `compact`, `watch`, `backup`, `restore`, and `operator` for the cluster itself. [`Map`] has the keys with
//! a prefix as values of one type, and [`Presence`] the nodes that take part in something. Requests go to the leader's
//! [`StoreServer`], or to any voter's where that suffices. Guarantees:
//!
//! - An [`Error`] [reports](Error::may_have_run) whether the request may have been applied all the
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

pub(crate) mod claims;
pub(crate) mod client;
pub mod command;
mod compact_put;
mod config;
mod division;
#[cfg(any(test, feature = "harness"))]
#[doc(hidden)]
pub mod harness;
mod hosted_rows;
pub mod limits;
#[doc(hidden)]
pub mod metrics;
mod reserved_keys;
pub(crate) mod server;
mod sliced;
pub mod state;
mod validate;
pub(crate) mod voters;
mod waiters;
pub(crate) mod wire;

pub use client::backup::{Backup, InvalidBackup, Restore, RestoreReport};
pub use client::discovery::StoreClientParts;
pub use client::error::{Error, WatchError};
pub use client::key::{GetBuilder, PutBuilder};
pub use client::lease_list::{LeasePage, LeaseStatus};
pub use client::map::{Entries, Entry, ForEachLive, LiveMap, Map};
pub use client::operations::StoreClientInternals;
pub use client::operator::{ClusterAdmin, VoterHealth};
pub use client::presence::Presence;
pub use client::purge::{PurgeOutcome, PurgeReport};
pub use client::ttl::{TtlPutResponse, put_with_ttl_if};
pub use client::value::encode_value;
pub use client::watch::{Watch, WatchInternals, WatchUpdate};
pub use client::{Kv, LeaseGrant, Pages, TxnResponse};
pub use config::{Config, InvalidStoreConfig, StoreSize};
pub use hosted_rows::{row_access_name, row_access_pattern};
pub use reserved_keys::{access_name, access_pattern};
pub use server::permissions::check_read;
pub use server::{StoreServer, actor, lease_timers};
pub use voters::NAME;
pub use wire::{ClusterMemberStatus, Consistency, ForeignVoter, LostVoter};

#[cfg(test)]
pub(crate) mod tests;
