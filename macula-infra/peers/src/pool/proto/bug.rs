//! Bugs that tests plant in the policy, to show that they detect them.

/// Deliberate bug that tests must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PoolDefect {
    /// Every request begins a dial of its own.
    NoSingleFlight,
    /// Eviction interrupts operations in flight.
    EvictsTheBusy,
    /// Neither side closes the connection that it dialled.
    KeepsBothConnections,
}
