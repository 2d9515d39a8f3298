//! Bugs that tests plant in pub/sub: a harness counts once it has found them.

/// Deliberate bug that the tests must find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PubSubDefect {
    /// Messages in flight to a node that has lost its state are sent again, whatever their QoS.
    ResendsWhatMayBeThere,
    /// Messages that were lost with a connection are not sent again.
    NeverSendsAgain,
    /// A message that a slow subscriber does not get is not counted as dropped.
    ForgetsTheSlow,
    /// A subscription is not notified of messages that were lost in a restart of its node's actor.
    ForgetsGaps,
    /// A message counts as handled if its subscription ends before the subscriber has read it.
    AcknowledgesUnread,
}
