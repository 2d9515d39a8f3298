//! Bugs that tests plant in members, to show that the harness finds them.

/// Deliberate bug that tests must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaftDefect {
    /// A voter whose files are a copy votes and acknowledges entries at once.
    TrustsCopies,
}
