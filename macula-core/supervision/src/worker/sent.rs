//! Count of the messages that wait in ractor's mailbox.
//!
//! ractor's mailbox has no length, and does not say who sent a message. Messages arrive in the order of their sends, and
//! those that bypass the handle arrive in between. So the next message is the oldest counted one if it has the same
//! variant. A message of that variant that has bypassed the handle is counted in its place.
//!
//! The actor takes the list of counted messages in batches, so it seldom shares a lock with senders.

use std::collections::VecDeque;
use std::mem::{Discriminant, discriminant};

use ractor::{ActorCell, MessagingErr};
use tokio::sync::oneshot;

/// Sender of a message.
pub(super) enum CountedSender {
    Handle,
    /// A sequence, which continues when the message was handled, and ends if the channel is dropped.
    Sequence(oneshot::Sender<()>),
}

/// Consecutive messages of one variant. Only those of handles share an entry.
struct SentRun<M> {
    variant: Discriminant<M>,
    sender: CountedSender,
    len: usize,
}

/// Messages of handles and sequences in ractor's mailbox, the oldest first.
pub(super) struct SentMessages<M>(VecDeque<SentRun<M>>);

impl<M> Default for SentMessages<M> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<M> SentMessages<M> {
    /// Returns the number of entries. Each message of a sequence has its own.
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Sends and lists a message. Returns the message if the actor is ending.
    pub(super) fn send(
        &mut self,
        actor: &ActorCell,
        message: M,
        sender: CountedSender,
    ) -> Result<(), M>
    where
        M: Send + 'static,
    {
        let variant = discriminant(&message);
        if let Err(MessagingErr::SendErr(message)) = actor.send_message(message) {
            return Err(message);
        }

        match (self.0.back_mut(), sender) {
            (Some(last @ SentRun { sender: CountedSender::Handle, .. }), CountedSender::Handle)
                if last.variant == variant =>
            {
                last.len += 1;
            }
            (_, sender) => self.0.push_back(SentRun { variant, sender, len: 1 }),
        }
        Ok(())
    }

    /// Removes a message that the actor has taken. Returns `None` if the message was not listed.
    pub(super) fn remove(&mut self, message: &M) -> Option<CountedSender> {
        let oldest = self.0.front_mut().filter(|run| run.variant == discriminant(message))?;
        oldest.len -= 1;
        match oldest.len {
            0 => self.0.pop_front().map(|run| run.sender),
            _ => Some(CountedSender::Handle),
        }
    }
}
