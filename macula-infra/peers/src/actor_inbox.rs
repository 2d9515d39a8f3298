//! Sender of inputs to an actor that survives the actor's restarts.
//!
//! Connections and clients outlive the actors that serve them. They hold an `ActorSender`. Each
//! incarnation of the actor attaches its inbox when it starts, and detaches it when it ends.

use std::fmt::Debug;
use std::sync::Arc;

use macula_core::driver::InputQueue;
use parking_lot::RwLock;

/// Sender of inputs to the current incarnation of an actor. Clones share the inbox.
#[derive(derive_more::Debug)]
#[debug("ActorSender({:?})", self.0.read().is_some())]
pub struct ActorSender<I>(Arc<RwLock<Option<InputQueue<I>>>>);

impl<I> Clone for ActorSender<I> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<I> Default for ActorSender<I> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<I> ActorSender<I> {
    /// Attaches the inbox of a new incarnation, until the returned guard is dropped.
    pub fn attach(&self, inbox: &InputQueue<I>) -> AttachGuard<I> {
        *self.0.write() = Some(inbox.clone());
        AttachGuard(self.clone())
    }

    /// Tries to send an input. Returns false during a restart, or while the inbox is full.
    pub fn send(&self, input: I) -> bool {
        self.try_send(input).is_ok()
    }

    /// Tries to send an input, or returns the reason of the failure.
    pub fn try_send(&self, input: I) -> Result<(), TrySendError> {
        let inbox = self.0.read();
        let inbox = inbox.as_ref().ok_or(TrySendError::NoActor)?;
        inbox.try_push(input).map_err(|_full| TrySendError::Full)
    }

    /// Sends an input even if the inbox is full: one that must not be lost, and is rare.
    pub fn send_unbounded(&self, input: I) {
        let inbox = self.0.read().clone();
        if let Some(inbox) = inbox {
            inbox.push_unbounded(input);
        }
    }

    /// Wakes the actor at once, for the inputs that wait.
    pub fn wake(&self) {
        self.0.read().iter().for_each(InputQueue::wake);
    }
}

/// Reason why an input was not accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrySendError {
    /// The actor is restarting.
    NoActor,
    /// The inbox is full.
    Full,
}

/// Guard that detaches the inbox of one incarnation when dropped.
#[derive(Debug)]
pub struct AttachGuard<I>(ActorSender<I>);

impl<I> Drop for AttachGuard<I> {
    fn drop(&mut self) {
        // A supervisor ends one incarnation before it starts the next.
        *self.0.0.write() = None;
    }
}

#[cfg(any(test, feature = "harness"))]
#[expect(clippy::unwrap_used, reason = "only tests use it")]
impl<I: Send + 'static> ActorSender<I> {
    /// Blocks each thread that sends an input or attaches an inbox, until a state lasts. The result is false if
    /// the state is not reached.
    pub fn block_until(
        &self,
        holds: impl Fn() -> bool + Send + 'static,
    ) -> std::thread::JoinHandle<bool> {
        let sender = self.clone();
        let (locked, is_locked) = std::sync::mpsc::sync_channel(1);
        let thread = std::thread::spawn(move || {
            let _inbox = sender.0.write();
            locked.send(()).unwrap();
            let sample = |_| {
                std::thread::sleep(std::time::Duration::from_millis(1));
                holds()
            };
            (0..30_000).any(|_| (0..3).all(sample))
        });
        is_locked.recv().unwrap();
        thread
    }
}

#[cfg(test)]
mod tests {
    use super::{ActorSender, TrySendError};
    use macula_core::driver::InputQueue;

    #[test]
    fn actor_sender_delivers_to_current_incarnation() {
        let sender = ActorSender::default();
        let (first, second) = (InputQueue::new(2), InputQueue::new(2));
        assert_eq!(sender.try_send(1), Err(TrySendError::NoActor));
        sender.send_unbounded(2);
        let attached = sender.attach(&first);
        assert!(sender.send(3) && sender.clone().send(4));
        assert_eq!((first.len(), second.len()), (2, 0));
        drop(attached);
        assert!(!sender.send(5), "no inbox is attached");
        let _attached = sender.attach(&second);
        assert!(sender.send(6));
        assert_eq!((first.len(), second.len()), (2, 1));
    }

    #[test]
    fn actor_sender_exceeds_full_queue_only_with_send_unbounded() {
        let (sender, inbox) = (ActorSender::default(), InputQueue::new(1));
        let _attached = sender.attach(&inbox);
        assert!(sender.send(1) && !sender.send(2));
        assert_eq!(sender.try_send(2), Err(TrySendError::Full));
        sender.send_unbounded(3);
        assert_eq!(inbox.len(), 2);
    }
}
