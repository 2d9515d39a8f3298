//! Options of a candidacy.

use std::time::Duration;

use macula_core::settings::Settings as _;
use serde::{Deserialize, Serialize};

use super::error::Error;

macula_core::settings! {
    /// Options of a candidacy.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct Options {
        /// TTL of the leader's lease, in milliseconds. A leader without contact to the cluster is deposed within this
        /// time. If its node is lost, another node leads about a tenth later than this.
        pub ttl_ms: u64 = 5_000, 1_000..=3_600_000, internal;
    }
}

impl Options {
    /// Returns the TTL of the leader's lease.
    #[must_use]
    pub const fn ttl(&self) -> Duration {
        Duration::from_millis(self.ttl_ms)
    }

    pub(super) fn check(&self) -> Result<(), Error> {
        self.check_ranges().map_err(|_invalid| Error::Ttl(self.ttl_ms))
    }
}
