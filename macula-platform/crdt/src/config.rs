//! Settings of a node and of its buckets for replicated types.

use std::path::PathBuf;

use macula_core::settings::{GIB, InvalidValue, KIB, MIB, Settings as _};
use serde::{Deserialize, Serialize};

use super::limits::{InvalidLimit, Limits};

/// Smallest allowed maximum length of a frame, in bytes.
pub const FRAME_LEN_MIN: usize = 512;

/// The longest name of a bucket, in bytes.
pub const BUCKET_LEN_MAX: usize = 256;

macula_core::settings! {
    /// Settings of a node for replicated types: the section `[crdt]` of its configuration.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct ReplicationConfig {
        /// Folder of the buckets on disk. Without one, nothing is stored there.
        pub folder: Option<PathBuf> = None;
        /// Buckets that are stored on disk; `*` stands for all. After a restart the node holds the
        /// buckets that it has on disk. All other buckets are in memory: a node that stops gracefully
        /// hands them over, and a restarted node gets them from other nodes. Data that no running node
        /// holds is lost.
        pub durable: Vec<String> = Vec::new();
        /// Buckets that the node holds from its start, before their first use.
        pub hold: Vec<String> = Vec::new();
        /// Maximum number of buckets that the node may hold.
        pub buckets_max: usize = 256, 1..=u32::MAX as usize;
        /// Maximum number of changes that wait for a slow subscriber. Beyond it, the oldest are lost.
        pub changes_len_max: usize = 1_024, 1..=u32::MAX as usize;
        /// Default time limit of a write or read that waits for other members.
        pub within_ms: u64 = 5_000, 1..=3_600_000, millis "within";
        /// Replication of each bucket. All replicas of a bucket should have the same settings.
        pub bucket: Config = Config::default();
    }
}

macula_core::settings! {
    /// Replication settings of a bucket, which should be the same on all of its members.
    ///
    /// Times are in milliseconds.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct Config {
        /// Limits for local writes. Updates from other nodes may exceed them, but a bucket accepts such
        /// updates only up to twice `weight_max`.
        pub limits: Limits = Limits::default();
        /// Maximum length of a frame in bytes. Longer messages are fragmented.
        pub frame_len_max: usize = 64 * KIB, FRAME_LEN_MIN..=512 * KIB;
        /// Maximum length of a message in bytes, which may consist of many frames. At least
        /// `frame_len_max`. The largest state of a key and the context of a bucket have to fit.
        pub message_len_max: usize = 64 * MIB, FRAME_LEN_MIN..=1_024 * GIB;
        /// Maximum size of buffered local changes that members have not acknowledged, in bytes. With
        /// a member that falls further behind, the node compares states instead.
        pub buffer_len_max: usize = 4 * MIB, 1..=1_024 * GIB;
        /// Maximum number of replicas of a bucket.
        pub members_max: usize = 1_024, 1..=u32::MAX as usize;
        /// Maximum number of evicted members whose known updates are remembered.
        pub retired_max: usize = 1_024, 1..=u32::MAX as usize;
        /// Maximum number of writes and reads that wait for other members.
        pub waits_max: usize = 10_000, 1..=u32::MAX as usize;
        /// Delay before an unacknowledged change is sent again. It doubles with each retry.
        pub push_retry_ms: u64 = 200, 1..=60_000, millis "push_retry";
        /// Number of retries of a change before its receiver counts as unresponsive.
        pub push_tries_max: u32 = 5, 1..=u32::MAX;
        /// Delay between the first two hello messages to an unresponsive member. It doubles with each
        /// message.
        pub greet_ms: u64 = 1_000, 1..=60_000, millis "greet";
        /// Maximum interval of hello messages to an unresponsive member.
        pub greet_ms_max: u64 = 30_000, 1..=86_400_000, millis "greet_max";
        /// Interval of anti-entropy: the node compares its state with that of a random member.
        pub sync_ms: u64 = 10_000, 1..=86_400_000, millis "sync";
        /// Time limit of a step of an anti-entropy session, before its request is repeated.
        pub step_ms: u64 = 500, 1..=60_000, millis "step";
        /// Maximum number of repetitions of a request, before the anti-entropy session is aborted.
        pub step_tries_max: u32 = 6, 1..=u32::MAX;
        /// Maximum number of concurrent anti-entropy sessions that other members have started.
        pub sessions_max: usize = 4, 1..=u32::MAX as usize;
        /// Interval of garbage collection.
        pub collect_ms: u64 = 30_000, 1..=86_400_000, millis "collect";
        /// Time after which an unreachable member is evicted, as long as most members are reachable. "0s"
        /// disables eviction. A member that returns later joins again, and keeps the updates that
        /// only it had.
        pub retire_ms: u64 = 604_800_000, 0..=315_360_000_000, millis "retire";
        /// Maximum clock skew. The logical clock ignores timestamps of other nodes that are further
        /// ahead of the wall clock.
        pub skew_ms_max: u64 = 60_000, 1_000..=86_400_000, millis "skew_max";
    }
}

impl Config {
    /// Checks the settings.
    ///
    /// # Errors
    ///
    /// The first [`BucketConfigError`] found.
    pub fn check(&self) -> Result<(), BucketConfigError> {
        self.limits.check()?;
        self.check_ranges()?;
        if self.message_len_max < self.frame_len_max {
            return Err(BucketConfigError::TooSmall {
                key: "message_len_max",
                value: self.message_len_max,
                min: self.frame_len_max,
            });
        }
        Ok(())
    }
}

/// Invalid replication settings of a bucket. Nothing was built.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BucketConfigError {
    /// Limit for local writes that is out of its range.
    #[error(transparent)]
    Limit(#[from] InvalidLimit),
    /// Setting that is out of its range.
    #[error(transparent)]
    Range(#[from] InvalidValue),
    /// Number that is too small for another setting.
    #[error("`{key}` must be at least {min}, and is {value}")]
    TooSmall {
        /// Name of the setting.
        key: &'static str,
        /// Configured value.
        value: usize,
        /// Minimum value.
        min: usize,
    },
}

impl ReplicationConfig {
    /// Checks the settings.
    ///
    /// # Errors
    ///
    /// The first [`CrdtConfigError`] found.
    pub fn check(&self) -> Result<(), CrdtConfigError> {
        self.bucket.check()?;
        self.check_ranges()?;
        if let Some(bucket) =
            self.hold.iter().find(|name| !(1..=BUCKET_LEN_MAX).contains(&name.len()))
        {
            return Err(CrdtConfigError::Bucket { bucket: bucket.clone() });
        }
        if self.folder.is_none() && !self.durable.is_empty() {
            return Err(CrdtConfigError::NoFolder);
        }
        Ok(())
    }

    /// Returns `true` if a bucket is stored on disk.
    #[must_use]
    pub fn is_durable(&self, bucket: &str) -> bool {
        self.durable.iter().any(|name| name == "*" || name == bucket)
    }
}

/// Invalid settings of a node for replicated types. Nothing was built.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CrdtConfigError {
    /// Invalid replication settings of buckets.
    #[error("bucket: {0}")]
    Bucketwise(#[from] BucketConfigError),
    /// Setting that is out of its range.
    #[error(transparent)]
    Range(#[from] InvalidValue),
    /// Unused: a setting that must not be zero is reported as [`Range`](Self::Range).
    #[doc(hidden)]
    #[error("`{key}` must be at least 1, and is 0")]
    Zero { key: &'static str },
    /// A bucket has no name, or one that is too long.
    #[error("{bucket:?} is not a valid bucket name: 1 to {BUCKET_LEN_MAX} bytes are allowed")]
    Bucket {
        /// The name.
        bucket: String,
    },
    /// Missing folder: data is to be stored on disk, but no folder is set.
    #[error("`durable` names buckets, but `folder` is not set")]
    NoFolder,
}

impl CrdtConfigError {
    /// Returns the configuration key that the error refers to.
    #[must_use]
    pub const fn key(&self) -> &'static str {
        match self {
            Self::Bucketwise(BucketConfigError::Limit(_)) => "limits",
            Self::Bucketwise(_) => "bucket",
            Self::Range(InvalidValue { key, .. }) | Self::Zero { key } => key,
            Self::Bucket { .. } => "hold",
            Self::NoFolder => "durable",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Config, CrdtConfigError, ReplicationConfig};
    use crate::limits::Limits;

    #[test]
    fn bucket_config_accepts_defaults_and_names_invalid_settings() {
        assert_eq!(Config::default().check(), Ok(()));
        let error = Config { frame_len_max: 1, ..Config::default() }.check().unwrap_err();
        assert_eq!(error.to_string(), "frame_len_max is 1, and has to be 512 to 524288");
        let error = Config { message_len_max: 600, ..Config::default() }.check().unwrap_err();
        assert_eq!(error.to_string(), "`message_len_max` must be at least 65536, and is 600");
        let limits = Limits { keys_max: 0, ..Limits::default() };
        assert!(Config { limits, ..Config::default() }.check().is_err());
    }

    #[test]
    fn crdt_config_accepts_defaults_and_names_invalid_settings() {
        assert_eq!(ReplicationConfig::default().check(), Ok(()));
        let wrong =
            ReplicationConfig { durable: vec!["carts".to_owned()], ..ReplicationConfig::default() };
        assert_eq!(wrong.check(), Err(CrdtConfigError::NoFolder));
        let wrong = ReplicationConfig { hold: vec![String::new()], ..ReplicationConfig::default() };
        assert!(matches!(wrong.check(), Err(CrdtConfigError::Bucket { .. })));
        let wrong = ReplicationConfig { buckets_max: 0, ..ReplicationConfig::default() };
        assert_eq!(wrong.check().unwrap_err().key(), "buckets_max");
        let durable =
            ReplicationConfig { durable: vec!["*".to_owned()], ..ReplicationConfig::default() };
        assert!(durable.is_durable("any") && !ReplicationConfig::default().is_durable("any"));
    }

    #[test]
    fn crdt_config_error_names_its_key() {
        let key = |change: fn(&mut ReplicationConfig)| {
            let mut config = ReplicationConfig::default();
            change(&mut config);
            config.check().unwrap_err().key()
        };
        assert_eq!(key(|config| config.bucket.limits.keys_max = 0), "limits");
        assert_eq!(key(|config| config.bucket.step_ms = 0), "bucket");
        assert_eq!(key(|config| config.hold.push(String::new())), "hold");
        assert_eq!(key(|config| config.durable.push("a".to_owned())), "durable");
    }
}
