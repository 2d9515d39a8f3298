//! Wake-ups of the tasks of another runtime, in batches.
//!
//! A woken thread often takes the core of the thread that has woken it. With one wake-up for each item, the two threads
//! then take turns item by item. So a task collects its wake-ups until the end of its poll. The first thing that it wakes
//! is a task that completes the batch, in case the system runs that task first.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::runtime::{self, Handle};

/// Maximum number of wake-ups in a batch.
const WAKES_MAX: usize = 128;

thread_local! {
    static BATCH: RefCell<Option<CollectedWakes>> = const { RefCell::new(None) };
}

/// Runs a future, and collects the wake-ups that it [defers](defer) in each poll.
pub async fn collecting<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    let own = Handle::current().id();
    poll_fn(|context| {
        let _poll = CollectingPoll(BATCH.replace(Some(CollectedWakes::new(own))));
        future.as_mut().poll(context)
    })
    .await
}

/// Runs a short function that wakes or starts a task of `runtime`: at once, unless another runtime is [collecting].
pub fn defer(runtime: &Handle, wake: impl FnOnce() + Send + 'static) {
    // The function stays here unless a batch takes it. Both the function and `flush` run after the
    // batch's borrow has ended.
    let mut wake = Some(wake);
    let len = BATCH.try_with(|batch| {
        let mut batch = batch.borrow_mut();
        let batch = batch.as_mut().filter(|batch| batch.own != runtime.id())?;
        batch.other.get_or_insert_with(|| runtime.clone());
        batch.wakes.push(Box::new(wake.take()?));
        Some(batch.wakes.len())
    });

    match wake {
        Some(wake) => wake(),
        None if len == Ok(Some(WAKES_MAX)) => flush(),
        None => {}
    }
}

/// Runs the wake-ups that this thread has collected, in their order.
pub fn flush() {
    let Some(CollectedWakes { own, other, wakes }) = BATCH.take() else { return };
    if wakes.len() > 1
        && let Some(other) = other
    {
        let wakes = Arc::new(Mutex::new(wakes));
        let shared = Arc::clone(&wakes);
        other.spawn(async move {
            if let Some(mut wakes) = shared.try_lock() {
                wakes.drain(..).for_each(|wake| wake());
            }
        });
        // The other runtime may be blocked.
        wakes.lock().drain(..).for_each(|wake| wake());
    } else {
        wakes.into_iter().for_each(|wake| wake());
    }

    BATCH.set(Some(CollectedWakes::new(own)));
}

/// Waits until the tasks that are ready now have run, and have added to a batch. Tokio runs a new or woken task before them.
///
/// `yield_now` defers the task on this thread, where a task that blocks would delay it.
pub async fn after_ready_tasks() {
    let mut has_waited = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Starts the task of a batch, which another thread runs if the caller blocks its own.
pub fn spawn_stealable(task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(task);
    // No other thread can take the task that was spawned last.
    tokio::spawn(async {});
}

struct CollectedWakes {
    own: runtime::Id,
    /// Runtime of the first wake-up.
    other: Option<Handle>,
    /// Without load, a poll has one wake-up at most.
    wakes: SmallVec<Box<dyn FnOnce() + Send>, 1>,
}

impl CollectedWakes {
    fn new(own: runtime::Id) -> Self {
        Self { own, other: None, wakes: SmallVec::new() }
    }
}

/// Poll that collects, with the batch of the poll within which it runs.
struct CollectingPoll(Option<CollectedWakes>);

impl Drop for CollectingPoll {
    fn drop(&mut self) {
        flush();
        BATCH.set(self.0.take());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;
    use std::time::Duration;

    use tokio::runtime::{Builder, Runtime};

    use super::{WAKES_MAX, collecting, defer, spawn_stealable};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn stealable_task_runs_while_its_caller_blocks() {
        let caller = tokio::spawn(async {
            let (sender, ran) = sync_channel(1);
            spawn_stealable(async move { sender.send(()).unwrap() });
            ran.recv_timeout(Duration::from_secs(60))
        });
        caller.await.unwrap().unwrap();
    }

    #[test]
    fn wakes_of_a_blocked_runtime_run_in_order_at_the_limit_and_after_the_poll() {
        let [own, blocked] = [(); 2].map(|()| Builder::new_current_thread().build().unwrap());
        let (sender, woken) = sync_channel(2 * WAKES_MAX);
        let wake = |runtime: &Runtime, number| {
            let sender = sender.clone();
            defer(runtime.handle(), move || sender.send(number).unwrap());
        };
        own.block_on(collecting(async {
            wake(&own, 0);
            (1..=WAKES_MAX + 2).for_each(|number| wake(&blocked, number));
            assert!(woken.try_iter().eq(0..=WAKES_MAX));
        }));
        wake(&blocked, 0);
        assert!(woken.try_iter().eq([WAKES_MAX + 1, WAKES_MAX + 2, 0]));
    }
}
