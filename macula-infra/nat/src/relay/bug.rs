//! Bugs that tests plant in relaying, to show that they detect them.

/// Deliberate bug that tests must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForwardingDefect {
    /// A node continues to send through a lost relay.
    StaysWithTheDead,
}
