//! Overrides for the mailbox of an actor.

use std::time::Duration;

use crate::mailbox::{Mailbox, Overflow, WhileRestarting};

/// Overrides for single values of a [`Mailbox`]. Unset ones keep their values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct MailboxOverride {
    /// Maximum number of queued messages.
    pub capacity: Option<usize>,
    /// Policy for further messages.
    pub overflow: Option<Overflow>,
    /// Policy while the actor is being restarted.
    pub while_restarting: Option<WhileRestarting>,
    /// Default time limit of calls.
    pub timeout: Option<Duration>,
}

impl MailboxOverride {
    /// Largest capacity or stash that a configuration can set, in messages.
    pub const CAPACITY_MAX: usize = 1_000_000_000;

    /// Shortest time limit of calls that a configuration can set.
    pub const TIMEOUT_MIN: Duration = Duration::from_millis(1);

    pub(super) fn apply(&self, mailbox: Mailbox) -> Mailbox {
        Mailbox {
            capacity: self.capacity.unwrap_or(mailbox.capacity).max(1),
            overflow: self.overflow.unwrap_or(mailbox.overflow),
            absence: self.while_restarting.unwrap_or(mailbox.absence),
            call_timeout: self.timeout.unwrap_or(mailbox.call_timeout),
        }
    }
}
