//! The input queue of a state machine, with one wake-up for any number of inputs.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use ractor::ActorRef;
use tokio::sync::Notify;

use super::Wake;

/// Error of a full queue, with the refused input.
#[derive(thiserror::Error)]
#[error("the input queue is full ({len_max} inputs); the input was refused")]
pub struct InputQueueFull<I> {
    /// Refused input.
    pub input: I,
    /// Capacity of the queue.
    pub len_max: usize,
}

impl<I> Debug for InputQueueFull<I> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InputQueueFull").field("len_max", &self.len_max).finish_non_exhaustive()
    }
}

/// A shared queue of inputs for one actor. Clones are the same queue.
pub struct InputQueue<I>(Arc<Shared<I>>);

struct Shared<I> {
    queue: Mutex<VecDeque<I>>,
    len_max: usize,
    /// True from a wake-up until the actor has handled all inputs.
    wake_pending: AtomicBool,
    actor: OnceLock<ActorRef<Wake>>,
    /// Wakes an actor that drives its machine from `post_stop`, where ractor delivers no messages.
    stop_wake: Notify,
}

impl<I> Clone for InputQueue<I> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<I> Debug for InputQueue<I> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InputQueue").field("len", &self.len()).finish_non_exhaustive()
    }
}

impl<I> InputQueue<I> {
    /// Creates a queue that refuses external inputs once `len_max` inputs wait.
    #[must_use]
    pub fn new(len_max: usize) -> Self {
        Self(Arc::new(Shared {
            queue: Mutex::new(VecDeque::new()),
            len_max,
            wake_pending: AtomicBool::new(false),
            actor: OnceLock::new(),
            stop_wake: Notify::new(),
        }))
    }

    /// Queues an external input.
    ///
    /// # Errors
    ///
    /// [`InputQueueFull`], with the input, if the queue is full.
    pub fn try_push(&self, input: I) -> Result<(), InputQueueFull<I>> {
        let mut queue = self.0.queue.lock();
        if queue.len() >= self.0.len_max {
            return Err(InputQueueFull { input, len_max: self.0.len_max });
        }
        queue.push_back(input);
        drop(queue);
        self.wake();
        Ok(())
    }

    /// Queues an input whose number is limited elsewhere, such as the result of an output or the
    /// exit of a child.
    pub fn push_unbounded(&self, input: I) {
        self.0.queue.lock().push_back(input);
        self.wake();
    }

    /// Wakes the actor, unless a wake-up is pending.
    pub fn wake(&self) {
        if !self.0.wake_pending.swap(true, Ordering::AcqRel) {
            fence(Ordering::SeqCst);
            if let Some(actor) = self.0.actor.get() {
                // A stopped actor needs no wake-up. In `post_stop`, it waits for `stop_wake`
                // instead.
                drop(actor.send_message(Wake));
            }
            self.0.stop_wake.notify_one();
        }
    }

    /// Returns the number of queued inputs.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.queue.lock().len()
    }

    /// Returns `true` if no input is queued.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(super) fn connect(&self, actor: ActorRef<Wake>) {
        // The actor is set before the flag is read, so a concurrent wake-up is sent twice rather
        // than never.
        let is_first = self.0.actor.set(actor.clone()).is_ok();
        fence(Ordering::SeqCst);
        if is_first && self.0.wake_pending.load(Ordering::Acquire) {
            drop(actor.send_message(Wake));
        }
    }

    pub(super) fn pop(&self) -> Option<I> {
        self.0.queue.lock().pop_front()
    }

    /// Makes the next input send a wake-up again. Returns `true` if inputs may have come since the
    /// last wake-up.
    pub(super) fn take_wake_pending(&self) -> bool {
        self.0.wake_pending.swap(false, Ordering::AcqRel)
    }

    pub(super) async fn woken(&self) {
        self.0.stop_wake.notified().await;
    }
}
