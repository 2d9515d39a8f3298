//! Bugs that tests plant, to see that the simulated worlds find them.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EntityDefect {
    /// A reply leaves before its commit.
    RepliesBeforeCommit,
    /// A handler does not see the rows that wait for their commit.
    OverlooksUncommittedRows,
    /// An entity that is read again does not continue the work on its rows.
    ForgetsUpkeep,
    /// A message or a reminder runs on changes that are not committed.
    RunsBeforeCommit,
    /// An owner continues after the end of its lease.
    IgnoresLease,
    /// A repeated request is handled again.
    ForgetsReplies,
    /// A message that was handled stays in the inbox.
    KeepsMessage,
    /// An entity that leaves memory is not woken for its reminders.
    ForgetsReminderAtEviction,
    /// An entity that waits for the epoch of its shard is not woken by it.
    SleepsAfterEpoch,
    /// The timer of an entity is not set.
    ForgetsTimer,
    /// A message whose notification was lost is never found.
    NoSweep,
    /// The followers of an entity get no notice of its change.
    ForgetsFollowers,
    /// A check of labels corrects only the entities whose records differ.
    TrustsLabelRows,
    /// Each attempt that another process has left unfinished counts as a crash.
    CountsInterruptions,
    /// A scan for a projection marks nothing.
    SkipsProjectionScan,
    /// The position of a projection in a log is one entry too far.
    SkipsLogEntry,
    /// A node that begins to forward the messages of a link does not look at those that were last delivered.
    ForgetsReceipts,
    /// A message leaves the outbox before it is in its inbox.
    DeletesBeforeDelivery,
}
