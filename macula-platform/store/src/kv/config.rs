//! Settings of the key-value service and of its clients.

use macula_core::settings::{InvalidValue, Settings as _, check_range, ms};
use serde::{Deserialize, Serialize};

macula_core::settings! {
    /// Key-value service of a voter, and its clients.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct Config {
        /// Maximum number of concurrent requests at a voter.
        pub requests_max: usize = 4_096, 1..=100_000_000;
        /// Maximum number of concurrent watches at a voter.
        pub watches_max: usize = 4_096, 1..=100_000_000;
        /// Maximum total size of the commands and responses that a voter processes concurrently, in KiB.
        pub in_flight_kib_max: usize = 65_536, 8_192..=100_000_000;
        /// Maximum number of requests per second from one node to a voter. Each read and write of a batch counts.
        pub asks_per_s_max: u32 = 200_000, 1..=4_294_967_295;
        /// Time limit of a client's request.
        pub within_ms: u64 = 10_000, 100..=600_000, millis "within";
        /// Time limit of a client's request to one voter: at most `within`.
        pub attempt_ms: u64 = 2_000, 50..=600_000, millis "attempt";
        /// Time for which a voter holds the request of a watch until there is an event.
        pub watch_wait_ms: u64 = 10_000, 100..=60_000, millis "watch_wait";
        /// Maximum number of events that a watch buffers.
        pub watch_events_max: usize = 256, 1..=1_000;
        /// Maximum number of sessions of a client. Each has up to 64 commands in flight. Commands with a time limit above
        /// 10 s have as many again.
        pub sessions_max: usize = 16, 1..=64;
    }
}

/// Error of an invalid configuration. Nothing was built.
pub type InvalidStoreConfig = InvalidValue;

impl Config {
    /// Checks the configuration.
    ///
    /// # Errors
    ///
    /// The first [`InvalidStoreConfig`] found.
    pub fn check(&self) -> Result<(), InvalidStoreConfig> {
        self.check_ranges()?;
        check_range("attempt_ms", ms(self.attempt_ms), ms(50), ms(self.within_ms))
    }
}

macula_core::settings! {
    /// Size of the key-value store. All voters need the same values, because the leader applies them.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct StoreSize {
        /// Size of all keys and values in KiB, above which the leader refuses writes that add to it. Deletions
        /// continue, and elections and presence have 4 MiB more, within 1 GiB in total. The folder of a voter needs three times this size, 128 MB, and its ballast.
        pub quota_kib: u64 = 1_048_576, 64..=1_048_576;
        /// Size of the latest changes in KiB that the store keeps for watches, if these are at most 100,000. A watch
        /// that is further behind reports a gap. Each KiB takes up to three in the folder of a voter.
        pub history_kib: u64 = 16_384, 64..=65_536;
        /// Disk space in KiB that a voter reserves for deletions, in the file `ballast`: at most an eighth of its volume. With 0,
        /// the voter neither reserves space nor limits the store to its volume. This size may differ between voters.
        pub ballast_kib: u64 = 32_768, 0..=16_777_216;
        /// Time within which deleted and overwritten data leaves the files of all voters: at least a minute, or 0 for no
        /// periodic purge. A watch that is behind by a third of this time may report a gap.
        pub purge_after_ms: u64 = 86_400_000, 0..=315_360_000_000, millis "purge_after";
    }
}

#[cfg(test)]
mod tests {
    use super::Config;

    #[test]
    fn store_config_accepts_defaults_and_names_invalid_limits() {
        assert_eq!(Config::default().check(), Ok(()));
        let error = Config { attempt_ms: 20_000, ..Config::default() }.check().unwrap_err();
        assert_eq!(error.to_string(), "attempt_ms is 20s, and has to be 50ms to 10s");
    }
}
