//! Seeds, and the delays between attempts to reach them.

use std::net::SocketAddr;
use std::time::Duration;

use macula_core::settings::{HOUR, InvalidValue, Settings as _, check_range, ms, secs};

use super::seed::Seed;

macula_core::settings! {
    /// Configuration of the bootstrap.
    #[derive(Debug, Clone, PartialEq)]
    pub struct Config {
        /// Seeds: nodes of the mesh, which this node dials until it has joined, and from time to time
        /// afterwards. Each is an address or a host name with a port, or a DNS service (SRV), such as
        /// `["192.0.2.7:7000", "seed.example.org:7000", "_macula._udp.example.org"]`. With
        /// `trust = "node-id"` a seed starts with the id of its node: `"<node id>@192.0.2.7:7000"`.
        pub seeds: Vec<Seed> = Vec::new();
        /// DNS server for the names of seeds, such as "192.0.2.53:53". "none": the system's resolver.
        pub nameserver: Option<SocketAddr> = None;
        /// Delay after the first attempt to join. Each further delay is twice as long.
        pub retry_initial: Duration = ms(500), ms(10)..=HOUR;
        /// Maximum delay between attempts to join. At least `retry_initial`.
        pub retry_max: Duration = secs(30), ms(10)..=HOUR;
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
        check_range("retry_initial", self.retry_initial, ms(10), self.retry_max)
    }
}
