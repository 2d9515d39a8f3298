//! The input queue of a state machine, with one wake-up for any number of inputs.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::fmt::Debug;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering, fence};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Waker};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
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
    /// Runtime of the actor, if the tasks of other runtimes wake it [late](InputQueueInternals::batching).
    runtime: Option<Handle>,
    /// Number of inputs at the end of the queue that wait for a late wake-up. A running actor would take them one by one.
    held: AtomicUsize,
    late: Mutex<LateWake>,
    yielded: Arc<YieldSignal>,
}

/// Signal that the task of a sender has yielded.
#[derive(Default)]
struct YieldSignal(Notify);

impl std::task::Wake for YieldSignal {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// Timer of the wake-ups that wait until the task of a sender yields.
#[derive(Default)]
struct LateWake {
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

    fn with_runtime(len_max: usize, runtime: Option<Handle>) -> Self {
        Self(Arc::new(Shared {
            queue: Mutex::new(VecDeque::new()),
            len_max,
            waker: Arc::new(InboxWaker {
                wake_pending: AtomicBool::new(false),
                actor: OnceLock::new(),
                stop_wake: Notify::new(),
                runtime,
                held: AtomicUsize::new(0),
                late: Mutex::default(),
                yielded: Arc::default(),
            }),
        }))
    }

    /// Queues an external input.
    ///
    /// # Errors
    ///
    /// [`InputQueueFull`], with the input, if the queue is full.
    pub fn try_push(&self, input: I) -> Result<(), InputQueueFull<I>> {
        let queue = self.0.queue.lock();
        if queue.len() >= self.0.len_max {
            return Err(InputQueueFull { input, len_max: self.0.len_max });
        }
        self.push(queue, input);
        Ok(())
    }

    /// Queues an input whose number is limited elsewhere, such as the result of an output or the
    /// exit of a child.
    pub fn push_unbounded(&self, input: I) {
        self.push(self.0.queue.lock(), input);
    }

    fn push(&self, mut queue: MutexGuard<'_, VecDeque<I>>, input: I) {
        queue.push_back(input);
        self.0.waker.wake_for_input(queue);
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
        let mut queue = self.0.queue.lock();
        let held = self.0.waker.held.load(Ordering::Relaxed);
        if queue.len() > held { queue.pop_front() } else { None }
    }

    /// Makes the next input send a wake-up again. Returns `true` if inputs may have come since the
    /// last wake-up.
    pub(super) fn take_wake_pending(&self) -> bool {
        self.0.waker.wake_pending.swap(false, Ordering::AcqRel)
    }

    /// Returns a waker that [wakes](Self::wake) the actor.
    pub(super) fn waker(&self) -> Waker {
        Waker::from(Arc::clone(&self.0.waker))
    }

    pub(super) async fn woken(&self) {
        self.0.waker.stop_wake.notified().await;
    }
}

/// Methods of [`InputQueue`] for the other crates of Macula.
#[doc(hidden)]
pub trait InputQueueInternals {
    /// Creates a queue for an actor of the current runtime. Under load, a task of another runtime wakes the actor only when
    /// the task yields, or after about a millisecond. The actor then gets all inputs of the task in one turn.
    #[must_use]
    fn batching(len_max: usize) -> Self;
}

impl<I> InputQueueInternals for InputQueue<I> {
    fn batching(len_max: usize) -> Self {
        let has_threads = |own: &Handle| own.runtime_flavor() == RuntimeFlavor::MultiThread;
        Self::with_runtime(len_max, Handle::try_current().ok().filter(has_threads))
    }
}

impl std::task::Wake for InboxWaker {
    fn wake(self: Arc<Self>) {
        Self::wake(&self);
    }
}

impl InboxWaker {
    fn wake(&self) {
        self.held.store(0, Ordering::Relaxed);
        if !self.wake_pending.swap(true, Ordering::AcqRel) {
            // Pairs with the fence in `connect`: either this thread sees the actor, or `connect`
            // sees the flag.
            fence(Ordering::SeqCst);
            if let Some(actor) = self.actor.get() {
                // A stopped actor needs no wake-up. In `post_stop`, it waits for `stop_wake`
                // instead.
                drop(actor.send_message(Wake));
            }
            self.stop_wake.notify_one();
        }
    }

    /// Returns the runtime of the actor, if the current task wakes the actor late.
    fn late_runtime(&self) -> Option<&Handle> {
        let own = self.runtime.as_ref()?;
        // Code outside of a task does not yield to other tasks.
        let is_in_task = tokio::task::try_id().is_some();
        let is_foreign_task =
            is_in_task && Handle::try_current().is_ok_and(|current| current.id() != own.id());
        is_foreign_task.then_some(own)
    }

    fn wake_for_input<I>(self: &Arc<Self>, queue: MutexGuard<'_, VecDeque<I>>) {
        let Some(own) = self.late_runtime() else {
            drop(queue);
            return self.wake();
        };

        // The timer runs as long as each of its intervals has a sender, so it indicates load. The
        // input is counted as held while the queue is still locked, so `pop` cannot take it first.
        let mut late = self.late.lock();
        let is_loaded = std::mem::replace(&mut late.has_timer, true);
        let is_first = self.held.fetch_add(1, Ordering::Relaxed) == 0;
        late.is_used = is_loaded;
        drop(late);
        drop(queue);

        if !is_loaded {
            self.begin_late_wakes(own);
        } else if is_first {
            // Tokio calls the waker once this thread has run its ready tasks. A new task could wake another thread.
            let waker = Waker::from(Arc::clone(&self.yielded));
            let _pending = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&waker));
        }
    }

    /// Wakes the actor, and starts a task for the next wake-ups. The task ends after an interval without a sender.
    ///
    /// The task queues behind the work that the last turn has caused, so that the next turn gets more inputs.
    fn begin_late_wakes(self: &Arc<Self>, own: &Handle) {
        self.wake();
        let waker = Arc::clone(self);
        own.spawn(async move {
            let mut goes_on = true;
            while goes_on {
                let Err(_elapsed) =
                    tokio::time::timeout(DELAY_MAX, waker.wake_after_yields()).await;

                let mut late = waker.late.lock();
                goes_on = std::mem::take(&mut late.is_used);
                late.has_timer = goes_on;
                drop(late);
                waker.wake_if_held();
            }
        });
    }

    async fn wake_after_yields(&self) -> Infallible {
        loop {
            self.yielded.0.notified().await;
            self.wake_if_held();
        }
    }

    fn wake_if_held(&self) {
        if self.held.load(Ordering::Relaxed) > 0 {
            self.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::runtime::Builder;

    use super::{DELAY_MAX, InputQueue};

    #[test]
    fn batching_queue_holds_inputs_until_their_sender_yields_or_its_timer_fires() {
        let [own, other] = [(); 2].map(|()| {
            Builder::new_current_thread().enable_time().start_paused(true).build().unwrap()
        });
        let inbox = InputQueue::with_runtime(8, Some(own.handle().clone()));
        let actor = inbox.clone();
        // The sender blocks its only thread, while the runtime of the actor runs for a time.
        let taken_after = move |time| {
            let run = async {
                for _ in 0..2 {
                    tokio::time::advance(time).await;
                    tokio::task::yield_now().await;
                }
            };
            std::thread::scope(|scope| drop(scope.spawn(|| own.block_on(run))));
            let taken: Vec<u8> = std::iter::from_fn(|| actor.pop()).collect();
            assert_eq!(actor.take_wake_pending(), !taken.is_empty());
            taken
        };
        let sender = async move {
            (1..=3).for_each(|input| inbox.push_unbounded(input));
            assert_eq!(taken_after(Duration::ZERO), [1]);
            tokio::task::yield_now().await;
            assert_eq!(taken_after(Duration::ZERO), [2, 3]);

            inbox.push_unbounded(4);
            std::thread::scope(|scope| drop(scope.spawn(|| inbox.push_unbounded(5))));
            inbox.push_unbounded(6);
            assert_eq!(taken_after(Duration::ZERO), [4, 5]);
            assert_eq!(taken_after(DELAY_MAX), [6]);

            (0..2).for_each(|_| assert!(taken_after(DELAY_MAX).is_empty()));
            inbox.push_unbounded(7);
            assert_eq!(taken_after(Duration::ZERO), [7], "the timer has ended");
            // A runtime cannot be dropped in a task.
            taken_after
        };
        drop(other.block_on(other.spawn(sender)).unwrap());
    }
}
