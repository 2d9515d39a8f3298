//! Order to a child to stop, as its record gets it.

use std::time::Duration;

/// Kind of a requested stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopKind {
    /// The child begins no further handler: a sibling has failed, so the work may need actors that are down.
    Abrupt,
    /// The child finishes its accepted work, and a restart may follow.
    Graceful,
    /// The child finishes its accepted work, and no restart follows.
    Final,
}

/// Order to a child to stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StopPlan {
    pub(crate) kind: StopKind,
    /// Time in which a worker may finish its accepted work.
    pub(crate) finish_within: Duration,
}
