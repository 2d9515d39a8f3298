//! The bounded mailbox of a supervised actor: which messages it accepts, and what happens to them
//! while the child is not running.
//!
//! ractor's own mailboxes have no bound, and end with the actor. The child's record in the tree adds
//! a capacity, can keep messages over a crash, and accounts for every message that was accepted and
//! never handled.

use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use super::availability::Availability;

/// Policy for further messages to a full mailbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Overflow {
    /// Refuses the message.
    #[default]
    Refuse,
    /// Lets a sender that can wait do so, and refuses the message of one that cannot.
    Wait,
    /// Drops the oldest message, counts it as a dead letter, and takes the new one.
    DropOldest,
}

/// Policy for messages to a child that is being restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum WhileRestarting {
    /// Refuse messages at once. Those that were queued when the child ended become dead letters.
    #[default]
    FailFast,
    /// A sender that can wait does so, up to this bound.
    Wait(Duration),
    /// Keep up to this many messages for the next incarnation, including those that were queued
    /// when the child ended.
    Stash(usize),
}

/// Configuration of a mailbox.
///
/// By default a crash drops the queued messages, and calls fail until the actor runs again. Here calls wait for the
/// restart, and senders for a free place:
///
#[cfg_attr(not(doctest), doc = include_str!("../doc/mailbox.md"))]
///
/// Without a node, import the same names from `macula_supervision`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[doc(alias = "backpressure")]
pub struct Mailbox {
    /// Maximum number of queued messages. At least 1; 0 counts as 1.
    pub capacity: usize,
    /// Policy for further messages.
    pub overflow: Overflow,
    /// Policy while the child is being restarted.
    #[doc(alias = "while_restarting")]
    pub absence: WhileRestarting,
    /// Default timeout of a call.
    pub call_timeout: Duration,
}

impl Mailbox {
    /// Default capacity of a mailbox.
    pub const CAPACITY_DEFAULT: usize = 4096;

    /// Sets the maximum number of queued messages. Default: 4,096.
    #[must_use]
    pub const fn capacity(self, capacity: usize) -> Self {
        Self { capacity, ..self }
    }

    /// Sets the policy for further messages. Default: refuse them.
    #[must_use]
    pub const fn overflow(self, overflow: Overflow) -> Self {
        Self { overflow, ..self }
    }

    /// Sets the policy while the child is being restarted. Default: refuse messages.
    #[must_use]
    pub const fn while_restarting(self, absence: WhileRestarting) -> Self {
        Self { absence, ..self }
    }

    /// Sets the time limit of calls. Default: 5 seconds.
    #[must_use]
    pub const fn timeout(self, call_timeout: Duration) -> Self {
        Self { call_timeout, ..self }
    }

    /// Returns true if queued messages are taken back: to drop them, or for the next incarnation.
    pub(super) const fn takes_back(&self) -> bool {
        matches!(self.overflow, Overflow::DropOldest)
            || matches!(self.absence, WhileRestarting::Stash(_))
    }
}

impl Default for Mailbox {
    /// 4,096 messages, refusing more; failing fast; five seconds for a call, as in OTP.
    fn default() -> Self {
        Self {
            capacity: Self::CAPACITY_DEFAULT,
            overflow: Overflow::Refuse,
            absence: WhileRestarting::FailFast,
            call_timeout: Duration::from_secs(5),
        }
    }
}

/// Mailbox of a worker, as a sender that can wait sees it.
pub(super) trait SendTarget<M> {
    /// Sends a message, and waits for nothing.
    fn try_send(&mut self, message: M) -> Result<(), SendError<M>>;

    /// Returns the configuration in effect.
    fn mailbox(&self) -> Mailbox;

    /// Waits until a message is taken out, or the actor starts or stops.
    fn wait_capacity(&self) -> impl Future<Output = ()> + Send;

    /// Waits until the actor runs, or will not run.
    fn wait_started(&self) -> impl Future<Output = ()> + Send;
}

/// Sends a message, and waits as the mailbox is configured. One time limit covers all restarts meanwhile.
pub(super) async fn send_waiting<M>(
    mut target: impl SendTarget<M>,
    message: M,
) -> Result<(), SendError<M>> {
    let Err(mut error) = target.try_send(message) else { return Ok(()) };
    let Mailbox { absence, overflow, .. } = target.mailbox();
    let bound = match absence {
        WhileRestarting::Wait(bound) => bound,
        WhileRestarting::FailFast | WhileRestarting::Stash(_) => Duration::ZERO,
    };
    let timeout = tokio::time::sleep(bound);
    tokio::pin!(timeout);

    loop {
        match &error {
            SendError::Full { .. } if overflow == Overflow::Wait => target.wait_capacity().await,
            SendError::Unavailable {
                presence: Availability::Restarting | Availability::Unborn,
                ..
            } if !bound.is_zero() => {
                tokio::select! {
                    biased;
                    () = target.wait_started() => {}
                    () = &mut timeout => return Err(error),
                }
            }
            SendError::Full { .. } | SendError::Unavailable { .. } => return Err(error),
        }

        error = match target.try_send(error.into_message()) {
            Ok(()) => return Ok(()),
            Err(error) => error,
        };
    }
}

/// Drops a message. A panic in its drop must not prevent the notification of the actor's end.
pub(super) fn drop_message<T>(message: T) {
    if catch_unwind(AssertUnwindSafe(|| drop(message))).is_err() {
        tracing::error!("a message panicked while it was dropped");
    }
}

/// Statistics of the messages that were sent through handles.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MailboxStats {
    /// Number of queued messages.
    pub waiting: usize,
    /// Number of accepted messages.
    pub accepted: u64,
    /// Number of messages refused because the mailbox was full.
    pub refused: u64,
    /// Number of messages refused because the child was not running.
    pub unavailable: u64,
    /// Number of messages that were accepted and never handled, also those to an `ActorRef`.
    pub dead_letters: u64,
}

/// Error of a message that was not accepted. The message is returned.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum SendError<M> {
    /// The mailbox is full.
    #[error("the message was refused: the mailbox is full ({capacity} messages)")]
    Full {
        /// The message.
        message: M,
        /// Capacity of the mailbox.
        capacity: usize,
    },
    /// The actor is not running. `presence` shows whether it will run again.
    #[error("the message was refused: the actor {}", .presence.state())]
    Unavailable {
        /// The message.
        message: M,
        /// Availability of the actor.
        presence: Availability,
    },
}

impl<M> SendError<M> {
    /// Returns the message.
    pub fn into_message(self) -> M {
        match self {
            Self::Full { message, .. } | Self::Unavailable { message, .. } => message,
        }
    }
}

impl<M> Debug for SendError<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Full { capacity, .. } => {
                f.debug_struct("Full").field("capacity", capacity).finish_non_exhaustive()
            }
            Self::Unavailable { presence, .. } => {
                f.debug_struct("Unavailable").field("presence", presence).finish_non_exhaustive()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Availability, SendError};

    #[test]
    fn send_error_says_whether_actor_runs_again() {
        let told = |presence| SendError::Unavailable { message: (), presence }.to_string();
        assert_eq!(
            told(Availability::Restarting),
            "the message was refused: the actor is restarting"
        );
        assert!(told(Availability::Unborn).ends_with("the actor has not started yet"));
        assert!(told(Availability::Up).ends_with("the actor is running"));
        assert!(told(Availability::Down).ends_with("a request to its supervisor starts it again"));
        assert!(told(Availability::Gone).ends_with("is not started again"));
    }
}
