//! Consensus configuration of a node.

use std::path::PathBuf;

use macula_core::identity::NodeId;
use macula_core::settings::{InvalidValue, Settings as _, ms};
use macula_platform_raft::{self as raft, election_timer};
use serde::{Deserialize, Serialize};

use crate::kv;

/// Role of a node in the cluster of its realm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ClusterRole {
    /// A node without seeds founds a cluster, with itself as the only voter. A node with seeds is a client.
    #[default]
    Auto,
    /// A voter that founds a cluster although it has seeds, unless its files or a node of its mesh know of one.
    Founder,
    /// A node that can vote. Without seeds it founds a cluster, unless its files name one. With
    /// seeds it waits until it is added: by command, or by itself with [`Config::join`].
    Voter,
    /// A node that stores nothing and sends its requests to the voters.
    Client,
}

macula_core::settings! {
    /// Consensus configuration of a node. All members of a cluster use the same durations.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct Config {
        /// Role of the node in the cluster. "auto": a voter if the node has no seeds and no peers, otherwise a
        /// client. "voter": stores the data and votes. Without seeds and peers it founds a cluster with itself as
        /// the only voter. With them it waits until `macula raft add-voter` adds it. "founder": a voter that founds
        /// a cluster although it has seeds, once a seed has responded and no node knows of one. "client": stores
        /// nothing, and sends its requests to the voters. A node with the files of a voter stays a voter with any
        /// role, until its cluster has removed it.
        pub role: ClusterRole = ClusterRole::Auto;
        /// If true, a "voter" with seeds joins the voters at its first start, without `macula raft add-voter`. A voter
        /// that was removed later stays out.
        pub join: bool = false, false..=true;
        /// Node that founded the cluster to use, by id, or "none". A client uses no other cluster then, whatever
        /// other nodes announce. With "none", a client that finds several clusters uses the one with most voters.
        /// After `macula raft recover`, the node with the recovered data is the founder.
        pub group: Option<NodeId> = None;
        /// Folder of a voter's files. Without one, all data is in memory, and the node is a new member after each start
        /// of its process.
        pub folder: Option<PathBuf> = None;
        /// Interval of the leader's heartbeats.
        pub heartbeat_ms: u64 = 100, 10..=5_000, millis "heartbeat";
        /// Leader lease, and minimum election timeout: at least three heartbeats.
        pub lease_ms: u64 = 500, 50..=60_000, millis "lease";
        /// Width of the random part of the election timeout. Each voter has a range of its own.
        pub election_band_ms: u64 = 100, 10..=10_000, millis "election_band";
        /// Time limit of a pre-vote, in addition to two round trips.
        pub ask_within_ms: u64 = 200, 10..=10_000, millis "ask_within";
        /// Number of log entries after which a voter takes a snapshot. After a snapshot of more than 1 MiB, the log
        /// also has to grow by that size first. 16 MiB of entries count as this number.
        pub snapshot_entries: u64 = 10_000, 10..=4_294_967_295;
        /// Size of log entries in KiB after which a voter takes a snapshot in any case.
        pub snapshot_kib: u64 = 65_536, 64..=4_294_967_295;
        /// Number of log entries that are retained after a snapshot, for voters that are slightly behind. They have at
        /// most 8 MiB.
        pub kept_entries: u64 = 1_000, 0..=4_294_967_295;
        /// Key-value service of a voter, and its clients.
        pub kv: kv::Config = kv::Config::default();
    }
}

/// Error of an invalid configuration. Nothing was built.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidClusterConfig {
    /// A value is out of its range.
    #[error(transparent)]
    Range(#[from] InvalidValue),
    /// A lease would end between two heartbeats.
    #[error("the lease ({lease_ms} ms) must be at least 3 times the heartbeat ({heartbeat_ms} ms)")]
    Lease {
        /// The lease.
        lease_ms: u64,
        /// The heartbeat.
        heartbeat_ms: u64,
    },
    /// A client has no files.
    #[error("`folder` is set, but a client stores no data")]
    Folder,
    /// A value of the key-value service is out of its range.
    #[error("kv: {0}")]
    Kv(#[source] kv::InvalidStoreConfig),
}

impl InvalidClusterConfig {
    /// Returns the invalid key, or one of those that conflict.
    #[must_use]
    pub const fn key(&self) -> &'static str {
        match self {
            Self::Range(invalid) => invalid.key,
            Self::Lease { .. } => "lease",
            Self::Folder => "folder",
            Self::Kv(_) => "kv",
        }
    }
}

impl Config {
    /// Checks the configuration.
    ///
    /// # Errors
    ///
    /// The first [`InvalidClusterConfig`] found.
    pub fn check(&self) -> Result<(), InvalidClusterConfig> {
        self.check_ranges()?;
        let Self { lease_ms, heartbeat_ms, .. } = *self;
        if lease_ms < 3 * heartbeat_ms {
            return Err(InvalidClusterConfig::Lease { lease_ms, heartbeat_ms });
        }
        if self.role == ClusterRole::Client && self.folder.is_some() {
            return Err(InvalidClusterConfig::Folder);
        }
        self.kv.check().map_err(InvalidClusterConfig::Kv)
    }

    /// Returns whether the node can vote.
    #[must_use]
    pub const fn is_voter(&self, has_seeds: bool) -> bool {
        match self.role {
            ClusterRole::Auto => !has_seeds,
            ClusterRole::Founder | ClusterRole::Voter => true,
            ClusterRole::Client => false,
        }
    }

    /// Returns whether a voter founds a cluster.
    #[must_use]
    pub const fn founds(&self, has_seeds: bool) -> bool {
        match self.role {
            ClusterRole::Founder => true,
            ClusterRole::Auto => !has_seeds,
            ClusterRole::Voter => !has_seeds && !self.join,
            ClusterRole::Client => false,
        }
    }

    /// Returns whether the node joins the voters by itself. Such a node never founds a cluster.
    #[must_use]
    pub const fn joins(&self) -> bool {
        self.join && matches!(self.role, ClusterRole::Voter)
    }

    pub(super) fn member(&self) -> raft::Config {
        raft::Config {
            elections: election_timer::Config {
                lease: ms(self.lease_ms),
                band: ms(self.election_band_ms),
                ask_within: ms(self.ask_within_ms),
                heartbeat: ms(self.heartbeat_ms),
            },
            snapshot_entries: self.snapshot_entries,
            snapshot_len: self.snapshot_kib.saturating_mul(1024),
            kept_entries: self.kept_entries,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{ClusterRole, Config};

    #[test]
    fn config_accepts_defaults_and_explains_invalid_settings() {
        assert_eq!(Config::default().check(), Ok(()));
        let told = |config: Config| config.check().unwrap_err().to_string();
        let base = Config::default;
        let folder = Some("x".into());
        let wrong = [
            Config { heartbeat_ms: 0, ..base() },
            Config { lease_ms: 200, ..base() },
            Config { role: ClusterRole::Client, folder, ..base() },
            Config { kv: crate::kv::Config { watches_max: 0, ..Default::default() }, ..base() },
        ];
        insta::assert_snapshot!(wrong.map(told).join("\n"));
    }

    #[test]
    fn config_rejects_unknown_keys_and_roles() {
        let read = |text: &str| serde_json::from_str::<Config>(text);
        assert_eq!(read(r#"{"role": "voter"}"#).unwrap().role, ClusterRole::Voter);
        assert!(read(r#"{"roll": "voter"}"#).is_err());
        assert!(read(r#"{"role": "leader"}"#).is_err());
        assert!(read(r#"{"kv": {"watches": 1}}"#).is_err());
    }

    #[test]
    fn node_without_seeds_is_voter_unless_role_is_client() {
        let votes = |role, has_seeds| Config { role, ..Config::default() }.is_voter(has_seeds);
        assert!(votes(ClusterRole::Auto, false) && !votes(ClusterRole::Auto, true));
        assert!(votes(ClusterRole::Voter, false) && votes(ClusterRole::Voter, true));
        assert!(votes(ClusterRole::Founder, false) && votes(ClusterRole::Founder, true));
        let founds = |role, has_seeds| Config { role, ..Config::default() }.founds(has_seeds);
        for role in [ClusterRole::Auto, ClusterRole::Voter] {
            assert!(founds(role, false) && !founds(role, true));
        }
        assert!(founds(ClusterRole::Founder, true) && !founds(ClusterRole::Client, false));
        let joins = Config { role: ClusterRole::Voter, join: true, ..Config::default() };
        assert!(joins.joins() && !joins.founds(false) && !joins.founds(true));
        assert!(!votes(ClusterRole::Client, false) && !votes(ClusterRole::Client, true));
    }

    #[test]
    fn config_error_names_key_that_is_out_of_range() {
        let config = Config { snapshot_entries: 0, ..Config::default() };
        assert_eq!(config.check().unwrap_err().key(), "snapshot_entries");
    }
}
