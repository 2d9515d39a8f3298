//! Event loop that a sender can run on its own thread.
//!
//! A write to a stream only wakes the loop, which then sends the packet. For a sender on another runtime, that wake-up
//! costs more than the packet. So the sender polls the loop itself, unless the loop is running. It receives nothing there.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

thread_local! {
    static ROLE: Cell<SenderRole> = const { Cell::new(SenderRole::None) };
    /// Loop that the write on this thread has woken.
    static WOKEN: RefCell<Option<Arc<SharedLoop>>> = const { RefCell::new(None) };
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SenderRole {
    None,
    Writing,
    Polling,
}

struct SharedLoop {
    /// `None` after the end of the loop or of its task.
    future: Mutex<Option<BoxFuture<'static, ()>>>,
    task: AtomicWaker,
    runtime: Handle,
}

/// Runs an event loop in a task, whose end drops the loop.
pub(crate) fn spawn(future: BoxFuture<'static, ()>) -> JoinHandle<()> {
    let (future, task) = (Mutex::new(Some(future)), AtomicWaker::new());
    let owner = LoopOwner(Arc::new(SharedLoop { future, task, runtime: Handle::current() }));
    tokio::spawn(poll_fn(move |context| {
        let LoopOwner(shared) = &owner;
        shared.task.register(context.waker());
        shared.poll(&mut shared.future.lock())
    }))
}

/// Runs a write to a stream, and sends its packets from this thread.
pub(crate) fn send_here<T>(write: impl FnOnce() -> T) -> T {
    // A thread that ends may still drop a call.
    if WOKEN.try_with(|_| ()).is_err() {
        return write();
    }
    let _turn = SenderTurn;
    ROLE.set(SenderRole::Writing);
    let written = write();
    ROLE.set(SenderRole::Polling);
    if let Some(shared) = WOKEN.with_borrow(Clone::clone)
        && let Some(mut future) = shared.future.try_lock()
    {
        let _runtime = shared.runtime.enter();
        // Beyond the budget of the sender's task, a wake-up would wait for this thread, which may block next.
        let polled = tokio::task::unconstrained(async { shared.poll(&mut future) });
        if polled.now_or_never() == Some(Poll::Pending) {
            WOKEN.set(None);
        }
    }
    written
}

/// Returns true while a sender polls a loop on this thread.
pub(crate) fn is_polled_by_sender() -> bool {
    ROLE.get() == SenderRole::Polling
}

impl SharedLoop {
    fn poll(self: &Arc<Self>, slot: &mut Option<BoxFuture<'static, ()>>) -> Poll<()> {
        // After a panic, the slot stays empty.
        let Some(mut future) = slot.take() else { return Poll::Ready(()) };
        let polled = future.poll_unpin(&mut Context::from_waker(&Waker::from(Arc::clone(self))));
        *slot = polled.is_pending().then_some(future);
        polled
    }
}

impl Wake for SharedLoop {
    fn wake(self: Arc<Self>) {
        let woken = match ROLE.get() {
            SenderRole::Writing => WOKEN.replace(Some(self)),
            SenderRole::None | SenderRole::Polling => Some(self),
        };
        woken.inspect(|shared| shared.task.wake());
    }
}

/// The task's reference to its loop. Wakers have the others, and may outlive the task.
struct LoopOwner(Arc<SharedLoop>);

impl Drop for LoopOwner {
    fn drop(&mut self) {
        *self.0.future.lock() = None;
    }
}

/// Turn of a sender. Its drop passes a wake-up that the sender has not served on to the task.
struct SenderTurn;

impl Drop for SenderTurn {
    fn drop(&mut self) {
        ROLE.set(SenderRole::None);
        WOKEN.take().inspect(|shared| shared.task.wake());
    }
}
