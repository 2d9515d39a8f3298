//! Configuration of the DHT and all its parts.

use std::time::Duration;

use macula_core::settings::{InvalidValue, Settings as _, check_range, ms, secs};

use super::super::{cache, limits, lookup, providers, published, records, requests, table};

macula_core::settings! {
    /// Configuration of the DHT.
    #[derive(Debug, Clone, PartialEq)]
    pub struct Config {
        /// Routing table.
        pub table: table::Config = table::Config::default();
        /// Lookups.
        pub lookup: lookup::Config = lookup::Config::guarded();
        /// Requests to other nodes.
        pub requests: requests::Config = requests::Config::default();
        /// Records that this node stores for others. When the store is full, the records farthest
        /// from this node's key are evicted first. A record that is farther than all others is
        /// refused.
        pub records: records::Config = records::Config::default();
        /// Providers that this node stores for others. When a key has its maximum number of
        /// providers, new ones are refused. When the store is full, the providers of the keys
        /// farthest from this node's key are evicted first.
        pub providers: providers::Config = providers::Config::default();
        /// Records and providers that this node publishes.
        pub published: published::Config = published::Config::default();
        /// Limits for requests of other nodes.
        pub limits: limits::Config = limits::Config::default();
        /// Cache of search results.
        pub cache: cache::Config = cache::Config::default();
        /// Number of nodes that must return the same value before a search ends early: at most `k`.
        /// With 1 the first response decides.
        pub agree: usize = 3, 1..=20;
        /// Default time limit of a query.
        pub query_timeout: Duration = secs(10), ms(100)..=secs(25);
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
        self.table.check()?;
        self.lookup.check()?;
        self.requests.check()?;
        self.records.check()?;
        self.providers.check()?;
        self.published.check()?;
        self.limits.check()?;
        self.cache.check()?;
        self.check_ranges()?;
        check_range("agree", self.agree, 1, self.lookup.k)
    }
}

#[cfg(test)]
mod tests {
    use super::Config;
    use crate::dht::validation::Limits;
    use std::time::Duration;

    fn error_text(change: impl FnOnce(&mut Config)) -> String {
        let mut config = Config::default();
        change(&mut config);
        config.check().unwrap_err().to_string()
    }

    #[test]
    fn default_config_is_valid() {
        Config::default().check().unwrap();
        Limits::default().check().unwrap();
    }

    #[test]
    fn config_check_reports_invalid_value_with_valid_range() {
        let all = [
            error_text(|config| config.table.k = 0),
            error_text(|config| config.table.limits.table_max = 0),
            error_text(|config| config.lookup.alpha = 17),
            error_text(|config| config.requests.timeout_initial = Duration::from_secs(9)),
            error_text(|config| config.requests.timeout_min = Duration::from_secs(6)),
            error_text(|config| config.records.author_count_max = 20_000),
            error_text(|config| config.providers.bytes_max = 0),
            error_text(|config| config.published.provider_part = f64::NAN),
            error_text(|config| config.limits.ignored_for = Duration::from_secs(86_401)),
            error_text(|config| config.cache.ttl = Duration::from_secs(3_601)),
            error_text(|config| config.lookup.k = 2),
            error_text(|config| config.query_timeout = Duration::ZERO),
        ];
        insta::assert_snapshot!(all.join("\n"));
        let limits = Limits { record_ttl_max: Duration::from_secs(1), ..Limits::default() };
        let error_text = limits.check().unwrap_err().to_string();
        assert_eq!(error_text, "record_ttl_max is 1s, and has to be 1m to 30days");
    }
}
