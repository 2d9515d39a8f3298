//! Intervals, timeouts and limits of the membership.

use std::time::Duration;

use macula_core::settings::{HOUR, InvalidValue, MINUTE, Settings as _, check_range, ms, secs};

macula_core::settings! {
    /// Configuration of the membership.
    #[derive(Debug, Clone, PartialEq)]
    pub struct Config {
        /// Interval at which the node probes a member, unless its packets show that it is alive.
        pub probe_interval: Duration = ms(500), ms(50)..=MINUTE * 10;
        /// Minimum time limit for the response to a probe. The limit follows the measured round trips.
        pub timeout_min: Duration = ms(100), ms(10)..=secs(10);
        /// Maximum time limit for the response to a probe. At least `timeout_min`.
        pub timeout_max: Duration = secs(1), ms(10)..=secs(10);
        /// Number of other members that probe an unresponsive member indirectly.
        pub relays: usize = 3, 1..=16;
        /// Minimum time in which a suspected member can refute the suspicion. This limit applies after
        /// `confirmations` further members suspect it.
        pub suspicion_min: Duration = secs(1), ms(100)..=MINUTE * 10;
        /// Time in which a member that only one other suspects can refute the suspicion. At least
        /// `suspicion_min`.
        pub suspicion_max: Duration = secs(4), ms(100)..=MINUTE * 10;
        /// Number of further members that have to share a suspicion until `suspicion_min` applies.
        pub confirmations: usize = 3, 0..=16;
        /// Number of members to which an update is pushed at once.
        pub push_fanout: usize = 3, 1..=16;
        /// Retransmissions of an update by each node, as a multiple of the binary logarithm of the
        /// number of members.
        pub transmit_factor: u32 = 3, 1..=16;
        /// Interval at which the node compares its whole view with that of another member.
        pub sync_interval: Duration = secs(30), secs(1)..=HOUR;
        /// Interval at which the node contacts one of the departed members or seeds, to detect its
        /// return.
        pub reconnect_interval: Duration = secs(10), ms(100)..=HOUR;
        /// Delay after the first attempt to join. Each further delay is twice as long.
        pub join_backoff_initial: Duration = ms(500), ms(10)..=HOUR;
        /// Maximum delay between attempts to join. At least `join_backoff_initial`.
        pub join_backoff_max: Duration = secs(30), ms(10)..=HOUR;
        /// Maximum number of members.
        pub members_max: usize = 100_000, 1..=1_000_000;
        /// Maximum number of nodes that members have reported without a certificate, as releases before
        /// certificates do. They count as members after a connection. One member can report an eighth
        /// of them.
        pub unverified_max: usize = 8_192, 8..=1_000_000;
        /// Maximum number of remembered departed members.
        pub departed_max: usize = 4_096, 1..=1_000_000;
        /// Rate limit of one peer, in units a second. A message costs one unit, and one more for each
        /// further 256 bytes. Messages beyond the limit are dropped.
        pub peer_rate_per_s: u32 = 2_000, 10..=1_000_000;
        /// Burst limit of one peer, in the same units. A new node receives all members at once.
        pub peer_burst: u32 = 40_000, 100..=10_000_000;
        /// Bug to plant in the state machine.
        #[cfg(any(test, feature = "turmoil"))]
        pub bug: Option<super::proto::MembershipDefect> = None;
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
        check_range("timeout_min", self.timeout_min, ms(10), self.timeout_max)?;
        check_range("suspicion_min", self.suspicion_min, ms(100), self.suspicion_max)?;
        check_range(
            "join_backoff_initial",
            self.join_backoff_initial,
            ms(10),
            self.join_backoff_max,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::Config;
    use std::time::Duration;

    #[test]
    fn default_config_is_valid() {
        Config::default().check().unwrap();
    }

    #[test]
    fn config_rejects_suspicion_minimum_above_maximum() {
        let config = Config { suspicion_min: Duration::from_secs(9), ..Config::default() };
        let told = config.check().unwrap_err().to_string();
        assert_eq!(told, "suspicion_min is 9s, and has to be 100ms to 4s");
    }
}
