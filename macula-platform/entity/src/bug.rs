//! Bugs that tests plant, to see that the simulated worlds find them.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EntityDefect {
    /// A reply leaves before its commit.
    RepliesBeforeCommit,
    /// A read is answered from changes that are not committed.
    ReadsUncommitted,
    /// An owner continues after the end of its lease.
    IgnoresLease,
    /// Commits have no fence.
    SkipsFence,
    /// A repeated request is handled again.
    ForgetsReplies,
    /// A message that was handled stays in the inbox.
    KeepsMessage,
    /// A commit that has failed counts as done.
    KeepsMemoryAfterFailedCommit,
    /// An entity that leaves memory is not woken for its reminders.
    ForgetsReminderAtEviction,
    /// A message whose notification was lost is never found.
    NoSweep,
}
