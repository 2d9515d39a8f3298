//! Servers of a store that spreads its partitions over several.

/// Set of the numbers of partitions, which are less than 128.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PartitionSet(u128);

/// Number of a server, which stays when the server gets other partitions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoreServerId(pub u32);

/// Server that has the rows and fences of some partitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartitionServer {
    /// Number of the server.
    pub id: StoreServerId,
    /// Partitions that no other server has.
    pub partitions: PartitionSet,
    /// Text that names the server and says why it is down. Its operations fail at once meanwhile.
    pub failure: Option<String>,
}

/// Servers of a store, as this node knows them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoreServers {
    /// Servers that together have all partitions.
    pub workers: Vec<PartitionServer>,
    /// Reason why the coordinator is down. That server has the id of the store, and the rows and fences of no partition.
    pub coordinator_failure: Option<String>,
}

impl PartitionSet {
    /// All partitions.
    pub const ALL: Self = Self(u128::MAX);

    /// No partition.
    pub const EMPTY: Self = Self(0);

    /// Returns true if the set has a partition.
    #[must_use]
    pub const fn contains(self, number: u8) -> bool {
        self.0 & Self::bit(number) != 0
    }

    /// Returns the partitions that are in both sets.
    #[must_use]
    pub const fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// Returns the numbers in ascending order.
    pub fn numbers(self) -> impl Iterator<Item = u8> {
        (0..crate::limits::SHARDS).filter(move |number| self.contains(*number))
    }

    const fn bit(number: u8) -> u128 {
        1_u128.unbounded_shl(number as u32)
    }
}

impl FromIterator<u8> for PartitionSet {
    fn from_iter<I: IntoIterator<Item = u8>>(numbers: I) -> Self {
        Self(numbers.into_iter().fold(0, |bits, number| bits | Self::bit(number)))
    }
}

impl StoreServers {
    /// Returns the server of a partition.
    pub(crate) fn of(&self, partition: u8) -> Option<&PartitionServer> {
        self.workers.iter().find(|server| server.partitions.contains(partition))
    }

    /// Returns the partitions whose servers are not known to be down.
    pub(crate) fn working(&self) -> PartitionSet {
        let working = self.workers.iter().filter(|server| server.failure.is_none());
        PartitionSet(working.fold(0, |bits, server| bits | server.partitions.0))
    }

    /// Returns a text that names the servers which are down.
    pub(crate) fn problem(&self) -> Option<String> {
        let workers = self.workers.iter().filter_map(|server| server.failure.as_deref());
        let failures: Vec<_> =
            self.coordinator_failure.as_deref().into_iter().chain(workers).collect();
        (!failures.is_empty()).then(|| failures.join("; "))
    }
}
