//! Capacity and timeouts of the connection pool.

use std::time::Duration;

use macula_core::settings::{
    DAY, HOUR, InvalidValue, MINUTE, Settings as _, check_range, ms, secs,
};

macula_core::settings! {
    /// Configuration of the connection pool.
    #[derive(Debug, Clone, PartialEq)]
    pub struct Config {
        /// Maximum number of live connections, without those to protected peers.
        pub live_high: usize = 1_024, 1..=100_000;
        /// Number of connections at which eviction stops, once `live_high` is reached. At most
        /// `live_high`.
        pub live_low: usize = 896, 0..=100_000;
        /// Maximum time that a caller waits for capacity.
        pub room_wait: Duration = secs(1), Duration::ZERO..=MINUTE;
        /// Maximum number of concurrent dials.
        pub dials_max: usize = 128, 1..=10_000;
        /// Delay before the next address of a peer is dialled in parallel (Happy Eyeballs).
        pub race_delay: Duration = ms(250), ms(10)..=secs(10);
        /// Time without use after which a connection is closed.
        pub idle_ttl: Duration = secs(90), secs(1)..=DAY;
        /// Age at which a connection is replaced, varied by up to a tenth.
        pub lifetime: Duration = HOUR, secs(10)..=DAY * 30;
        /// Time limit for draining a connection if its capacity is needed or the node stops. A
        /// connection that is replaced has up to another `lifetime`.
        pub drain_timeout: Duration = secs(10), ms(100)..=MINUTE * 10;
        /// Backoff after a failed connection to a peer. The delay doubles with each further failure.
        pub backoff_initial: Duration = ms(50), ms(1)..=MINUTE;
        /// Maximum backoff. At least `backoff_initial`.
        pub backoff_max: Duration = secs(30), ms(1)..=HOUR;
        /// Random variation of the backoff in both directions, as a fraction.
        pub jitter: f64 = 0.2, 0.0..=1.0;
        /// Lifetime of a connection after which the earlier failures of its peer are forgotten.
        pub backoff_reset: Duration = secs(10), Duration::ZERO..=HOUR;
        /// Maximum number of remembered peers without a connection.
        pub peers_max: usize = 16_384, 16..=1_000_000;
        /// Bug to plant in the policy.
        #[cfg(any(test, feature = "turmoil"))]
        pub bug: Option<super::proto::PoolDefect> = None;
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
        check_range("live_low", self.live_low, 0, self.live_high)?;
        check_range("backoff_max", self.backoff_max, self.backoff_initial, HOUR)
    }
}

#[cfg(test)]
mod tests {
    use super::Config;

    #[test]
    fn default_config_is_valid() {
        Config::default().check().unwrap();
    }

    #[test]
    fn config_rejects_low_mark_above_high_mark() {
        let config = Config { live_high: 10, live_low: 11, ..Config::default() };
        let told = config.check().unwrap_err().to_string();
        assert_eq!(told, "live_low is 11, and has to be 0 to 10");
    }
}
