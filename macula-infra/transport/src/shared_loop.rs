//! Event loop that a sender can run on its own thread.
//!
//! A write to a stream only wakes the loop, which then sends the packet. For a sender on another runtime, that wake-up
//! costs more than the packet. So the sender polls the loop itself, unless the loop is running. It receives nothing there.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker, ready};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use s2n_quic_core::endpoint::{self, CloseError, Endpoint};
use s2n_quic_core::io::{rx, tx};
use s2n_quic_core::path::Config as MtuConfig;
use s2n_quic_core::time::{Clock, Timestamp};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// Maximum number of times that a loop looks for writes on a sender's thread. Other senders could keep it there.
const TURNS_MAX: u8 = 3;

thread_local! {
    static ROLE: Cell<SenderRole> = const { Cell::new(SenderRole::None) };
    /// Loop that the write on this thread has woken.
    static WOKEN: RefCell<Option<Arc<SharedLoop>>> = const { RefCell::new(None) };
}

#[derive(Clone, Copy)]
enum SenderRole {
    None,
    Writing,
    /// The sender polls a loop, which may look for writes so many more times.
    Polling(u8),
}

struct SharedLoop {
    /// `None` after the end of the loop or of its task.
    future: Mutex<Option<BoxFuture<'static, ()>>>,
    task: AtomicWaker,
    runtime: Handle,
}

/// Runs an event loop in a task, whose end drops the loop.
pub(crate) fn spawn(future: BoxFuture<'static, ()>) -> JoinHandle<()> {
    let owner = LoopOwner(Arc::new(SharedLoop {
        future: Mutex::new(Some(future)),
        task: AtomicWaker::new(),
        runtime: Handle::current(),
    }));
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

    // During the write, a wake-up of a loop is kept in `WOKEN`, and does not reach the task.
    let _turn = SenderTurn;
    ROLE.set(SenderRole::Writing);
    let written = write();

    ROLE.set(SenderRole::Polling(TURNS_MAX));
    if let Some(shared) = WOKEN.with_borrow(Clone::clone)
        && let Some(mut future) = shared.future.try_lock()
    {
        let _runtime = shared.runtime.enter();
        // Beyond the budget of the sender's task, a wake-up would wait for this thread, which may block next.
        let polled = tokio::task::unconstrained(async { shared.poll(&mut future) });
        if polled.now_or_never() == Some(Poll::Pending) {
            // The wake-up is served. After `Ready` it stays, because the task has to learn that the loop has ended.
            WOKEN.set(None);
        }
    }
    written
}

/// Returns true while a sender polls a loop on this thread.
pub(crate) fn is_polled_by_sender() -> bool {
    matches!(ROLE.get(), SenderRole::Polling(_))
}

impl SharedLoop {
    fn poll(self: &Arc<Self>, slot: &mut Option<BoxFuture<'static, ()>>) -> Poll<()> {
        // After a panic, the slot stays empty.
        let Some(mut future) = slot.take() else { return Poll::Ready(()) };
        let polled = future.poll_unpin(&mut Context::from_waker(&Waker::from(Arc::clone(self))));
        if polled.is_pending() {
            *slot = Some(future);
        }
        polled
    }
}

impl Wake for SharedLoop {
    fn wake(self: Arc<Self>) {
        let woken = match ROLE.get() {
            // The sender polls only one loop, so one that was woken before goes to its task.
            SenderRole::Writing => WOKEN.replace(Some(self)),
            SenderRole::None | SenderRole::Polling(_) => Some(self),
        };
        if let Some(shared) = woken {
            shared.task.wake();
        }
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
        if let Some(shared) = WOKEN.take() {
            shared.task.wake();
        }
    }
}

/// Endpoint whose loop returns to its task after [`TURNS_MAX`] turns on a sender's thread.
pub(crate) struct YieldingEndpoint<E>(pub(crate) E);

impl<E: Endpoint> Endpoint for YieldingEndpoint<E> {
    type PathHandle = E::PathHandle;
    type Subscriber = E::Subscriber;

    const ENDPOINT_TYPE: endpoint::Type = E::ENDPOINT_TYPE;

    fn poll_wakeups<C: Clock>(
        &mut self,
        cx: &mut Context<'_>,
        clock: &C,
    ) -> Poll<Result<usize, CloseError>> {
        ready!(poll_turn(cx));
        self.0.poll_wakeups(cx, clock)
    }

    fn receive<Q: rx::Queue<Handle = E::PathHandle>, C: Clock>(&mut self, rx: &mut Q, clock: &C) {
        self.0.receive(rx, clock);
    }

    fn transmit<Q: tx::Queue<Handle = E::PathHandle>, C: Clock>(&mut self, tx: &mut Q, clock: &C) {
        self.0.transmit(tx, clock);
    }

    fn timeout(&self) -> Option<Timestamp> {
        self.0.timeout()
    }

    fn set_mtu_config(&mut self, config: MtuConfig) {
        self.0.set_mtu_config(config);
    }

    fn subscriber(&mut self) -> &mut E::Subscriber {
        self.0.subscriber()
    }
}

/// Counts a turn of a loop. After the last turn of a sender, wakes the task of the loop.
fn poll_turn(cx: &Context<'_>) -> Poll<()> {
    match ROLE.get() {
        SenderRole::Polling(0) => {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        SenderRole::Polling(left) => ROLE.set(SenderRole::Polling(left - 1)),
        SenderRole::None | SenderRole::Writing => {}
    }
    Poll::Ready(())
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::future::poll_fn;
    use std::sync::mpsc::{SyncSender, sync_channel};

    use tokio::sync::oneshot;

    use super::{TURNS_MAX, poll_turn, send_here, spawn};
    use crate::harness::completes;

    #[tokio::test]
    async fn busy_loop_returns_to_its_task_after_the_turns_of_a_sender() {
        let ((write, written), (turn, turns)) = (oneshot::channel(), sync_channel(100));
        let task = spawn(Box::pin(async move {
            written.await.unwrap();
            for number in 0..100 {
                poll_fn(|cx| poll_turn(cx)).await;
                turn.send(number).unwrap();
            }
        }));
        tokio::task::yield_now().await;
        send_here(|| write.send(())).unwrap();
        assert!(turns.try_iter().eq(0..TURNS_MAX));
        completes(task).await.unwrap();
        assert!(turns.try_iter().eq(TURNS_MAX..100));
    }

    #[tokio::test]
    async fn task_ends_after_its_loop_has_ended_in_the_turn_of_a_sender() {
        let (write, written) = oneshot::channel();
        let (end, mut ended) = oneshot::channel();
        let task = spawn(Box::pin(async move {
            written.await.unwrap();
            end.send(()).unwrap();
        }));
        tokio::task::yield_now().await;

        send_here(|| write.send(())).unwrap();

        assert_eq!(ended.try_recv(), Ok(()), "the sender has not run the loop");
        completes(task).await.unwrap();
    }

    /// Call that writes when it is dropped.
    struct OpenCall(SyncSender<()>);

    impl Drop for OpenCall {
        fn drop(&mut self) {
            send_here(|| self.0.try_send(())).unwrap();
        }
    }

    #[test]
    fn write_runs_while_its_thread_ends() {
        thread_local! {
            static CALL: RefCell<Option<OpenCall>> = const { RefCell::new(None) };
        }
        let (write, written) = sync_channel(1);

        // On Linux, a thread drops its values in the reverse order of their first use. So the call outlives `WOKEN`.
        let thread = std::thread::spawn(move || {
            CALL.set(Some(OpenCall(write)));
            send_here(|| ());
        });
        thread.join().unwrap();

        assert_eq!(written.recv(), Ok(()));
    }
}
