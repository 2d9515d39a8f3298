//! Configuration of the requests to other nodes.

use std::time::Duration;

use macula_core::settings::{
    GIB, InvalidValue, KIB, MIB, MINUTE, Settings as _, check_range, ms, secs,
};

use crate::dht::wire::{BODY_LEN_MAX, OPS_MAX};

/// Maximum total size of the operations in one request, in bytes: a body without its envelope.
const REQUEST_LEN_MAX: usize = BODY_LEN_MAX - 32;

macula_core::settings! {
    /// Configuration of the requests to other nodes.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct Config in "requests." {
        /// Maximum number of concurrent requests to one peer. Further operations wait, and share
        /// the next request.
        pub window: usize = 2, 1..=64;
        /// Maximum number of operations in one request.
        pub batch_max: usize = OPS_MAX, 1..=OPS_MAX;
        /// Maximum total size of the operations in one request, in bytes.
        pub request_len_max: usize = BODY_LEN_MAX / 2, KIB..=REQUEST_LEN_MAX, internal;
        /// Maximum number of operations queued for one peer.
        pub queue_len_max: usize = 256, 1..=65_536, internal;
        /// Maximum number of pending operations to all peers.
        pub ops_max: usize = 16_384, 1..=1_000_000, internal;
        /// Maximum total size of pending operations, in bytes.
        pub bytes_max: usize = 32 * MIB, MIB..=GIB, internal;
        /// Maximum number of peers whose round-trip time is remembered.
        pub peers_max: usize = 4_096, 1..=1_000_000, internal;
        /// Time limit of the first request to a peer. Later limits follow the measured round trips,
        /// from `timeout_min` to `timeout_max`.
        pub timeout_initial: Duration = secs(1), ms(1)..=MINUTE;
        /// Minimum time limit of a request.
        pub timeout_min: Duration = ms(200), ms(1)..=MINUTE;
        /// Maximum time limit of a request.
        pub timeout_max: Duration = secs(5), ms(1)..=MINUTE;
        /// Time after which an operation is slow as long as no peer has responded.
        pub slow_initial: Duration = ms(500), Duration::ZERO..=MINUTE, internal;
        /// Minimum time after which an operation is slow.
        pub slow_min: Duration = ms(10), Duration::ZERO..=MINUTE, internal;
        /// Maximum number of attempts for an operation.
        pub attempts_max: u32 = 3, 1..=16;
        /// Retry budget: number of retries for each thousand operations.
        pub retry_per_mille: u32 = 100, 0..=1_000;
        /// Maximum burst of retries after a quiet time.
        pub retry_burst: u32 = 10, 0..=10_000;
        /// Time after the last deadline of a request in which a late response is not penalized.
        pub late_for: Duration = secs(30), Duration::ZERO..=secs(600), internal;
        /// Maximum number of requests remembered for late responses.
        pub late_max: usize = 16_384, 0..=1_000_000, internal;
        /// Fixed delay of all operations, as in older systems: for comparisons only.
        pub fixed_delay: Option<Duration> = None;
        /// Planted bug.
        #[cfg(any(test, feature = "turmoil"))]
        pub bug: Option<crate::dht::proto::bug::DhtDefect> = None;
    }
}

impl Config {
    /// Checks that the values are in range and consistent.
    ///
    /// # Errors
    ///
    /// [`InvalidValue`] for the first invalid value.
    pub fn check(&self) -> Result<(), InvalidValue> {
        self.check_ranges()?;
        check_range("requests.timeout_min", self.timeout_min, ms(1), self.timeout_max)?;
        check_range(
            "requests.timeout_initial",
            self.timeout_initial,
            self.timeout_min,
            self.timeout_max,
        )
    }

    /// Returns the configuration with unusable values clamped to their limits.
    pub(super) fn bounded(self) -> Self {
        Self {
            window: self.window.max(1),
            batch_max: self.batch_max.clamp(1, OPS_MAX),
            request_len_max: self.request_len_max.min(REQUEST_LEN_MAX),
            attempts_max: self.attempts_max.max(1),
            timeout_max: self.timeout_max.max(self.timeout_min),
            ..self
        }
    }
}
