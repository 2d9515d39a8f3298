//! Settings of entities: those of a node, and those of a kind.

use std::time::Duration;

use macula_core::settings::{MINUTE, ms, secs};

macula_core::settings! {
    /// Entities that this node hosts.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct Config {
        /// Time to live of the lease on which this node owns shards. After a crash, its entities continue on other nodes
        /// this much later. A node that cannot renew its lease for this long stops its entities.
        pub lease_ttl: Duration = ms(2_500), secs(1)..=MINUTE;
        /// Maximum number of entities in memory. At the limit, the one that was idle for the longest time leaves.
        pub entities_max: usize = 100_000, 1..=1_000_000;
        /// Maximum number of calls that wait at this node. One tenant may have seven eighths of them, and one entity seven
        /// eighths of what its tenant has left.
        pub calls_max: usize = 16_384, 8..=10_000_000;
        /// Maximum number of shards of a kind that move at the same time, when a node joins or drains.
        pub moves_max: usize = 8, 1..=128;
        /// Maximum size of the entities, waiting messages, stored replies and queues of each tenant, in KiB. 0 means no
        /// quota. Give all hosts the same value.
        pub tenant_quota_kib: u64 = 0, 0..=1_073_741_824;
        /// Percentage of the sampled states of a kind that a starting host may fail to decode. Beyond it, the host is not
        /// ready. With 100, the host only warns.
        pub undecodable_percent_max: usize = 25, 0..=100;
    }
}

/// Options of a kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KindOptions {
    /// Time without a request after which an entity leaves memory.
    pub idle: Duration,
    /// Time for which the reply to a request with a key is stored.
    pub once_ttl: Duration,
    /// Time after which a handler counts as hung.
    pub handler_timeout: Duration,
    /// True if the state is only in memory.
    pub is_volatile: bool,
}

impl Default for KindOptions {
    fn default() -> Self {
        Self { idle: secs(120), once_ttl: secs(600), handler_timeout: secs(30), is_volatile: false }
    }
}

/// Class of a kind, from which follows how a host treats its turns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KindClass {
    /// The handlers are code of the program.
    Program,
    /// The handlers are part of Macula. Only the system kind has this class.
    System,
}

impl KindClass {
    /// Returns true if a handler may act outside of its commit, or end the process. A message or a reminder then starts only on a
    /// committed record, and crashes are counted.
    pub(crate) const fn has_side_effects(self) -> bool {
        matches!(self, Self::Program)
    }

    /// Returns true if the handlers use rows beside the record directly, and not through collections. They then keep each turn
    /// within one commit, and compute its growth.
    pub(crate) const fn has_own_rows(self) -> bool {
        matches!(self, Self::System)
    }

    /// Returns true if a full store takes each commit that does not make those rows grow, so that they can be worked off.
    pub(crate) const fn works_in_full_store(self) -> bool {
        matches!(self, Self::System)
    }

    /// Returns true if a turn sees the sender of its message, and may handle the messages behind it too. The host then reads
    /// larger pages of the inbox.
    pub(crate) const fn batches_messages(self) -> bool {
        matches!(self, Self::System)
    }
}
