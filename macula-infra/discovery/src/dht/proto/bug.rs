//! Bugs that tests plant in the DHT, to show that they detect them.

/// Planted bug that tests must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DhtDefect {
    /// Callers are not notified when an incarnation of the actor ends.
    ForgetsItsCallers,
    /// Each incarnation of the actor reuses the request ids of the last one.
    NumbersAnew,
    /// Records put by one incarnation of the actor are not republished by the next.
    ForgetsWhatItHasPut,
    /// A lookup does not query the remaining nodes of the k closest when responses contain no
    /// closer one.
    EndsOneRoundEarly,
    /// No bucket is ever refreshed.
    NeverRefreshes,
    /// The results of a response go to the operations in the wrong order.
    MixesUpResults,
    /// An operation that has ended remains pending.
    EndsTwice,
    /// Unsent operations have no deadline.
    ForgetsQueued,
    /// A record replaces a newer one.
    TakesOlder,
    /// Removed records still count against the limits.
    LeaksCapacity,
}
