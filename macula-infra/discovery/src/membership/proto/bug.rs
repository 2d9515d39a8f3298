//! Bugs that tests plant in the state machine, to show that they detect them.

/// Deliberate bug that tests must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipDefect {
    /// A refutation is signed with the version that was suspected.
    RefutesWithTheSameVersion,
    /// A node does not change its incarnation although others know a later one.
    KeepsIncarnation,
    /// All reported nodes count as members, as in releases before certificates.
    CountsUnverifiedNodes,
}
