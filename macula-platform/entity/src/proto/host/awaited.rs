//! Result of a step of an entity. `liveness` checks that each event for which an entity waits is going to come.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub(super) enum Step {
    /// The entity can take its next step at once.
    Done,
    Wait(Awaited),
}

/// Event at which the host runs the steps of an entity again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Awaited {
    /// New work: a call, a message, or the time of a reminder.
    Work,
    /// The epoch of the entity's shard, without which nothing is read.
    Epoch,
    /// The return of the server that has the entity's rows.
    Server,
    /// The read of the record.
    Record,
    /// A read of the inbox.
    Inbox,
    /// The read of a row that may have the outcome of the next call.
    ReplyRow,
    /// The upkeep, until the rows match the record.
    Upkeep,
    /// The start of the actor.
    Actor,
    /// The result of the running handler.
    Handler,
    /// A measurement of the tenant.
    Measurement,
    /// The end of a commit of the entity.
    Commit,
    /// The end of another turn that may have ended an earlier host.
    Suspects,
    /// The end of a back-off or a pause.
    Retry,
}
