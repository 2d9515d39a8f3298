//! Bugs that tests plant in members, to show that the harness finds them.

/// Deliberate bug that tests must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaftDefect {
    /// Entries are acknowledged before they are on disk.
    AcknowledgesEarly,
    /// Entries are applied before they are on disk.
    AppliesEarly,
    /// A leader that was deposed sends entries of the next one under its own vote, and followers take them.
    SendsUnderOldVote,
    /// A voter whose files are a copy votes and acknowledges entries at once.
    TrustsCopies,
}
