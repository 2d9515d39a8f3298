//! Configuration of a member, and of openraft below it.

use std::time::Duration;

use openraft::SnapshotPolicy;

use super::election::election_timer;
use super::runtime::APPEND_TIMEOUT;

macula_core::settings! {
    /// Configuration of a member.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Config {
        /// Timeouts of elections, and interval of a leader's heartbeats.
        pub elections: election_timer::Config = election_timer::Config::default();
        /// Number of log entries after which a snapshot is made. A large one is made
        /// once the log has grown by its size.
        pub snapshot_entries: u64 = 10_000;
        /// Size of log entries in bytes after which a snapshot is made, if that is sooner.
        pub snapshot_len: u64 = 64 << 20;
        /// Number of entries that remain in the log after a snapshot, for members that are slightly
        /// behind.
        pub kept_entries: u64 = 1_000;
    }
}

/// Maximum number of entries in one request of a leader. Long entries reduce it.
pub(super) const APPEND_ENTRIES: u64 = 4_096;

/// Time for which openraft votes for no candidate after contact with a leader. A transfer of leadership waits that long.
/// The service enforces the real lease.
pub(super) const OPENRAFT_LEASE: Duration = Duration::from_millis(10);

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX).max(1)
}

/// Returns how long a candidate waits for votes, for a lease of the election timer.
pub(super) fn vote_timeout(lease: Duration) -> Duration {
    lease / 2
}

/// Returns the configuration of openraft. openraft neither starts elections nor sends heartbeats on
/// its own. So the heartbeat interval is only its timeout of requests. `openraft::Config::validate`
/// would refuse one that is longer than the election timeout.
pub(super) fn openraft_config(config: &Config) -> openraft::Config {
    openraft::Config {
        cluster_name: "macula".to_owned(),
        heartbeat_interval: millis(APPEND_TIMEOUT),
        enable_heartbeat: false,
        election_timeout_min: millis(OPENRAFT_LEASE) - 1,
        election_timeout_max: millis(OPENRAFT_LEASE),
        enable_elect: false,
        // The module `compaction` requests the snapshots.
        snapshot_policy: SnapshotPolicy::Never,
        max_payload_entries: APPEND_ENTRIES,
        max_in_snapshot_log_to_keep: config.kept_entries,
        replication_lag_threshold: config.snapshot_entries.saturating_mul(2),
        ..openraft::Config::default()
    }
}
