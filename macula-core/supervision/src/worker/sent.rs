//! Count of the messages of handles in ractor's mailbox, between two transfers.
//!
//! ractor's mailbox has no length, and does not say who sent a message. Messages arrive in the order of their sends. So a
//! message whose variant differs from that of the oldest listed one is from an `ActorRef`. A message of the same variant
//! may be either, and is counted in place of the listed one. The count is then too low, until a transfer reads the
//! mailbox. [`Recount`] decides how soon that is.
//!
//! The actor takes the list in batches, so it seldom shares a lock with senders.

use std::collections::VecDeque;
use std::mem::{Discriminant, discriminant};
use std::time::{Duration, Instant};

use crate::clock::{Clock as _, TokioClock};

/// Time for one message above which a transfer adds little to its cost.
const SLOW_MESSAGE: Duration = Duration::from_micros(20);

/// Maximum number of transfers in a row that are left out for speed.
const SKIPPED_MAX: u32 = 32;

/// Sender of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MailboxSender {
    Handle,
    /// A handle or an `ActorRef`: the message is not listed, but handles send its variant too.
    Ambiguous,
    ActorRef,
    /// A stable reference, for a message that does not pass through ractor's mailbox.
    Reference,
    /// A forwarded sequence, or a piped future during a stop.
    Sequence,
}

impl MailboxSender {
    pub(super) const fn uses_capacity(self) -> bool {
        matches!(self, Self::Handle | Self::Reference | Self::Ambiguous)
    }

    /// Returns true for a message that is meant for the worker, and not for one incarnation.
    pub(super) const fn is_handle(self) -> bool {
        matches!(self, Self::Handle | Self::Reference)
    }
}

/// Consecutive messages of one variant.
struct SentRun<M> {
    variant: Discriminant<M>,
    len: usize,
}

/// Messages of handles in ractor's mailbox, the oldest first.
pub(super) struct SentMessages<M>(VecDeque<SentRun<M>>);

impl<M> SentMessages<M> {
    pub(super) const fn new() -> Self {
        Self(VecDeque::new())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn push(&mut self, variant: Discriminant<M>) {
        match self.0.back_mut() {
            Some(last) if last.variant == variant => last.len += 1,
            _ => self.0.push_back(SentRun { variant, len: 1 }),
        }
    }
}

/// The actor's part of the list.
pub(super) struct ExpectedMessages<M> {
    pub(super) batch: SentMessages<M>,
    /// Variants that handles have sent to this incarnation.
    variants: Vec<Discriminant<M>>,
}

impl<M> ExpectedMessages<M> {
    pub(super) const fn new() -> Self {
        Self { batch: SentMessages::new(), variants: Vec::new() }
    }

    /// Removes a message that the actor has taken, if it is listed, and returns its sender.
    pub(super) fn remove(&mut self, message: &M) -> MailboxSender {
        let variant = discriminant(message);
        let Some(oldest) = self.batch.0.front_mut().filter(|run| run.variant == variant) else {
            let is_shared = self.variants.contains(&variant);
            return if is_shared { MailboxSender::Ambiguous } else { MailboxSender::ActorRef };
        };

        oldest.len -= 1;
        if oldest.len == 0 {
            self.batch.0.pop_front();
            if !self.variants.contains(&variant) {
                self.variants.push(variant);
            }
        }
        MailboxSender::Handle
    }
}

/// Schedule of the transfers that correct the count: one for each `capacity` messages of handles.
///
/// A transfer doubles the cost of a trivial message. So most are left out for a fast actor whose count was always right.
#[derive(Default)]
pub(super) struct Recount {
    sent: usize,
    skipped: u32,
    last: Option<Instant>,
    /// True once a transfer has found an ambiguous message.
    pub(super) was_needed: bool,
}

impl Recount {
    /// Notes a message of a handle. Returns true if a transfer is due.
    #[inline]
    pub(super) fn note_sent(&mut self, capacity: usize) -> bool {
        self.sent += 1;
        self.sent > capacity && self.end_period()
    }

    fn end_period(&mut self) -> bool {
        let now = TokioClock.now();
        let sent = u32::try_from(std::mem::take(&mut self.sent)).unwrap_or(u32::MAX);
        let is_slow = self.last.is_none_or(|last| now - last >= SLOW_MESSAGE * sent);
        self.last = Some(now);

        let is_due = self.was_needed || is_slow || self.skipped >= SKIPPED_MAX;
        self.skipped = if is_due { 0 } else { self.skipped + 1 };
        is_due
    }
}
