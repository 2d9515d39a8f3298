//! Limits of storage and of requests.

use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::NodeId;

pub use super::hosted_rows::{HOSTED_ROWS, PLACEMENT, ROW_DELETION, ROW_FENCES, ROW_STORE};

/// Maximum size of a key, in bytes.
pub const KEY_LEN_MAX: usize = 4 << 10;

/// Maximum size of a value, in bytes.
pub const VALUE_LEN_MAX: usize = 1 << 20;

/// Maximum number of operations, and of conditions, in a transaction.
pub const OPS_MAX: usize = 128;

/// Maximum number of operations in a *wide* transaction: a blind one that only writes hosted rows.
#[doc(hidden)]
pub const WIDE_OPS_MAX: usize = 4_096;

/// Key that exists only while a voter applies the parts of a wide transaction. No node may put it.
pub(super) const DIVIDED: &str = "macula/divided";

/// Maximum size of a transaction, in bytes.
pub const TXN_LEN_MAX: usize = 2 << 20;

/// Maximum size of an encoded command in a batch, in bytes.
pub(super) const BATCH_COMMAND_LEN_MAX: usize = 16 << 10;
/// Prefix of lease-bound keys. Each is put with a lease, stays on it, and is deleted only with it.
/// Holders depend on that, for instance the leader of an election.
pub const CLAIMS: &str = "macula/election/";

/// Prefix of the keys of nodes that are [present](super::Presence).
pub const PRESENCE: &str = "macula/presence/";

/// Prefix of the keys of voters that have stopped gracefully. The cluster may remove these, and they may join again.
pub const DEPARTED: &str = "macula/departed/";

/// Number of keys of [departed](DEPARTED) voters above which the oldest is deleted.
pub const DEPARTED_MAX: usize = 16;

/// Key that exists from the beginning of a [restore](super::Kv::restore) until its end.
pub const RESTORING: &str = "macula/restoring";

/// TTL of the lease of a node that is present, in milliseconds, unless its worker has another one.
pub const PRESENCE_TTL_MS: u64 = 5_000;

/// Maximum size of all keys and values, in bytes.
pub const ALL_LEN_MAX: u64 = 1 << 30;

/// Maximum number of events that are stored for watches.
pub const EVENTS_MAX: usize = 100_000;

/// Maximum size of these events, in bytes.
pub const EVENTS_LEN_MAX: u64 = 64 << 20;

/// Maximum number of leases.
pub const LEASES_MAX: usize = 100_000;

/// Maximum number of keys with the same lease, other than the lease of a host of entities.
pub const LEASE_KEYS_MAX: usize = 1_000;

/// As [`LEASE_KEYS_MAX`], for keys of the [`PLACEMENT`] once `kv-large-commits` is active. A lone host has 129 for each kind.
pub(super) const HOST_LEASE_KEYS_MAX: usize = 10_000;

/// Maximum size of a transaction's result, in bytes: the keys and values of its operations, as they
/// were before it.
pub const FOUND_LEN_MAX: usize = 4 << 20;

/// Range of a lease's TTL, in milliseconds.
pub const LEASE_TTL_MS: std::ops::RangeInclusive<u64> = 500..=86_400_000;

/// Maximum number of events that are scanned for a page of events.
pub const EVENTS_SCAN_MAX: usize = 10_000;

/// Maximum number of stored sessions. The one with the oldest last command is evicted.
pub const SESSIONS_MAX: usize = 10_000;

/// Maximum size of the stored results of all sessions, in bytes.
pub const ANSWERS_LEN_MAX: u64 = 64 << 20;

/// Maximum number of stored results of a session that the client has not acknowledged.
pub const ANSWERS_MAX: usize = 128;

/// Maximum time limit of a command in a [brief](super::command::BRIEF_SESSION_MARK) session. Clients and voters of all
/// releases must agree on this time.
pub(super) const BRIEF_TIMEOUT_MAX: Duration = Duration::from_secs(10);

/// Maximum number of keys on a page of a range.
pub const PAGE_MAX: usize = 1_000;

/// Maximum size of a page, in bytes, unless its first entry alone is larger.
pub const PAGE_LEN_MAX: usize = 1 << 20;

/// Returns the key that a voter writes when it stops gracefully.
pub(crate) fn departed_key(node: NodeId) -> Bytes {
    format!("{DEPARTED}{node}").into()
}
