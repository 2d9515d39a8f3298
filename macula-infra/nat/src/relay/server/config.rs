//! Limits of a relay.

use std::time::{Duration, Instant};

use macula_core::rate_limit::TokenRate;
use macula_core::settings::{DAY, HOUR, InvalidValue, Settings as _, check_range, secs};

/// Maximum rate in KiB a second: the rate in bytes is a 32-bit number.
pub const KIB_PER_S_MAX: u32 = 4_194_303;

macula_core::settings! {
    /// Limits of a relay.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct Config {
        /// If true, the node is a relay for others. All of them must be able to dial it.
        pub serve: bool = false, false..=true;
        /// Maximum number of nodes with a reservation.
        pub reservations_max: usize = 1_024, 1..=100_000;
        /// Maximum number of nodes of one realm with a reservation. At most `reservations_max`.
        pub reservations_per_realm_max: usize = 1_024, 1..=100_000;
        /// Lifetime of a reservation that is not renewed.
        pub lifetime: Duration = secs(600), secs(20)..=DAY;
        /// Maximum number of circuits: pairs of nodes that communicate.
        pub circuits_max: usize = 4_096, 1..=1_000_000;
        /// Maximum number of circuits of one node. At most `circuits_max`.
        pub circuits_per_node_max: usize = 256, 1..=1_000_000;
        /// Maximum number of circuits of one realm. At most `circuits_max`.
        pub circuits_per_realm_max: usize = 4_096, 1..=1_000_000;
        /// Time without traffic after which a circuit is closed.
        pub circuit_idle: Duration = secs(60), secs(5)..=HOUR;
        /// Maximum lifetime of a circuit: "10s" to "30days", or "none". Afterwards the two nodes have to
        /// pause for `circuit_idle`, or use another relay.
        pub circuit_lifetime: Option<Duration> = None;
        /// Rate limit of one node in KiB a second. The burst limit is twice as much.
        pub kib_per_s: u32 = 4_096, 1..=KIB_PER_S_MAX;
        /// Rate limit of all nodes of one realm in KiB a second. At least `kib_per_s`. The burst limit
        /// is twice as much.
        pub realm_kib_per_s: u32 = 65_536, 1..=KIB_PER_S_MAX;
    }
}

impl Config {
    /// Checks the values, alone and together.
    ///
    /// # Errors
    ///
    /// [`InvalidValue`] for the first invalid value.
    pub fn check(&self) -> Result<(), InvalidValue> {
        self.check_ranges()?;

        let per_realm = self.reservations_per_realm_max;
        check_range("reservations_per_realm_max", per_realm, 1, self.reservations_max)?;
        check_range("circuits_per_node_max", self.circuits_per_node_max, 1, self.circuits_max)?;
        check_range("circuits_per_realm_max", self.circuits_per_realm_max, 1, self.circuits_max)?;
        if let Some(lifetime) = self.circuit_lifetime {
            check_range("circuit_lifetime", lifetime, secs(10), DAY * 30)?;
        }
        check_range("realm_kib_per_s", self.realm_kib_per_s, self.kib_per_s, KIB_PER_S_MAX)
    }

    /// Returns true if the lifetime of a circuit that was opened at `since` has ended.
    pub(super) fn has_expired(&self, now: Instant, since: Instant) -> bool {
        let age = now.saturating_duration_since(since);
        self.circuit_lifetime.is_some_and(|lifetime| age >= lifetime)
    }

    /// Returns the rate limit of one node, in bytes.
    pub(super) const fn rate(&self) -> TokenRate {
        rate(self.kib_per_s)
    }

    /// Returns the rate limit of a realm, in bytes.
    pub(super) const fn rate_of_realm(&self) -> TokenRate {
        rate(self.realm_kib_per_s)
    }
}

const fn rate(kib_per_s: u32) -> TokenRate {
    let per_s = kib_per_s.saturating_mul(1_024);
    TokenRate { per_s, burst: per_s.saturating_mul(2) }
}
