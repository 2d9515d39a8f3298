//! Bugs that tests plant in the load balancer. A test harness counts once it has found them.

/// Bug that is planted on purpose, for the tests to find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BalancerDefect {
    /// Repeats a request that may have been handled, idempotent or not.
    RepeatsAll,
    /// Calls beyond the first ones cost nothing.
    SpendsNothing,
    /// Counts abandoned calls as still under way.
    ForgetsTheEnd,
    /// Sends requests to a provider with an open circuit.
    AsksTheOpen,
}
