//! The input queue of a state machine, with one wake-up for any number of inputs.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use ractor::ActorRef;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Notify;

use super::Wake;

/// Interval at which the actor takes the inputs of a task that is busy or blocked.
const DELAY_MAX: Duration = Duration::from_millis(1);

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
    waker: Arc<InboxWaker>,
}

struct InboxWaker {
    /// True from a wake-up until the actor has handled all inputs.
    wake_pending: AtomicBool,
    actor: OnceLock<ActorRef<Wake>>,
    /// Wakes an actor that drives its machine from `post_stop`, where ractor delivers no messages.
    stop_wake: Notify,
    /// Runtime of the actor, if the tasks of other runtimes wake it [late](InputQueue::batching).
    runtime: Option<Handle>,
    late: Mutex<LateWake>,
}

/// Wake-up that waits until the task of a sender yields.
#[derive(Default)]
struct LateWake {
    is_due: bool,
    has_timer: bool,
    /// True if a sender has come since the last interval of the timer.
    is_used: bool,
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
        Self::with_runtime(len_max, None)
    }

    /// Creates a queue for an actor of the current runtime. Under load, a task of another runtime wakes the actor only when
    /// the task yields, or after about a millisecond. The actor then gets all inputs of the task in one turn.
    #[doc(hidden)]
    #[must_use]
    pub fn batching(len_max: usize) -> Self {
        let has_threads = |own: &Handle| own.runtime_flavor() == RuntimeFlavor::MultiThread;
        Self::with_runtime(len_max, Handle::try_current().ok().filter(has_threads))
    }

    fn with_runtime(len_max: usize, runtime: Option<Handle>) -> Self {
        Self(Arc::new(Shared {
            queue: Mutex::new(VecDeque::new()),
            len_max,
            waker: Arc::new(InboxWaker {
                wake_pending: AtomicBool::new(false),
                actor: OnceLock::new(),
                stop_wake: Notify::new(),
                runtime,
                late: Mutex::default(),
            }),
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
        self.0.waker.wake_for_input();
        Ok(())
    }

    /// Queues an input whose number is limited elsewhere, such as the result of an output or the
    /// exit of a child.
    pub fn push_unbounded(&self, input: I) {
        self.0.queue.lock().push_back(input);
        self.0.waker.wake_for_input();
    }

    /// Wakes the actor, unless a wake-up is pending.
    pub fn wake(&self) {
        self.0.waker.wake();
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
        let is_first = self.0.waker.actor.set(actor.clone()).is_ok();
        fence(Ordering::SeqCst);
        if is_first && self.0.waker.wake_pending.load(Ordering::Acquire) {
            drop(actor.send_message(Wake));
        }
    }

    pub(super) fn pop(&self) -> Option<I> {
        self.0.queue.lock().pop_front()
    }

    /// Makes the next input send a wake-up again. Returns `true` if inputs may have come since the
    /// last wake-up.
    pub(super) fn take_wake_pending(&self) -> bool {
        self.0.waker.wake_pending.swap(false, Ordering::AcqRel)
    }

    pub(super) async fn woken(&self) {
        self.0.waker.stop_wake.notified().await;
    }
}

impl InboxWaker {
    fn wake(&self) {
        if !self.wake_pending.swap(true, Ordering::AcqRel) {
            fence(Ordering::SeqCst);
            if let Some(actor) = self.actor.get() {
                // A stopped actor needs no wake-up. In `post_stop`, it waits for `stop_wake`
                // instead.
                drop(actor.send_message(Wake));
            }
            self.stop_wake.notify_one();
        }
    }

    fn wake_for_input(self: &Arc<Self>) {
        // Code outside of a task does not yield to other tasks.
        let own = self.runtime.as_ref().filter(|_| tokio::task::try_id().is_some());
        let Some(own) = own else { return self.wake() };
        let other = Handle::try_current().ok().filter(|other| other.id() != own.id());
        let Some(other) = other else { return self.wake() };
        let mut late = self.late.lock();
        if !std::mem::replace(&mut late.has_timer, true) {
            drop(late);
            self.wake();
            own.spawn(Arc::clone(self).wake_at_intervals());
        } else if !std::mem::replace(&mut late.is_due, true) {
            late.is_used = true;
            drop(late);
            let waker = Arc::clone(self);
            other.spawn(async move { waker.wake_if_due() });
        }
    }

    fn wake_if_due(&self) {
        if std::mem::take(&mut self.late.lock().is_due) {
            self.wake();
        }
    }

    /// Sends the wake-up that is due at each interval, until no sender has come for one.
    async fn wake_at_intervals(self: Arc<Self>) {
        let mut goes_on = true;
        while goes_on {
            tokio::time::sleep(DELAY_MAX).await;
            let mut late = self.late.lock();
            goes_on = std::mem::take(&mut late.is_used);
            late.has_timer = goes_on;
            drop(late);
            self.wake_if_due();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::runtime::Builder;

    use super::InputQueue;

    #[test]
    fn batching_queue_wakes_after_the_task_of_the_sender_or_by_its_timer() {
        let [own, other] =
            [(); 2].map(|()| Builder::new_current_thread().enable_time().build().unwrap());
        let inbox = InputQueue::with_runtime(8, Some(own.handle().clone()));
        let sender = async move {
            for is_woken in [true, false, false] {
                inbox.push_unbounded(());
                assert_eq!(inbox.take_wake_pending(), is_woken);
            }
            tokio::task::yield_now().await;
            assert!(inbox.take_wake_pending(), "the sender has yielded");
            inbox.woken().await;

            inbox.push_unbounded(());
            let woken =
                async move { tokio::time::timeout(Duration::from_secs(60), inbox.woken()).await };
            // The sender blocks its only thread.
            std::thread::spawn(move || own.block_on(woken)).join().unwrap().unwrap();
        };
        other.block_on(other.spawn(sender)).unwrap();
    }
}
