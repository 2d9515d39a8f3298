//! Results of futures and items of sequences, as messages of an actor.

pub(crate) mod plain;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use ractor::{ActorCell, ActorRef};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, watch};
use tokio::task::AbortHandle;
use tokio::time::sleep;

use crate::blocking::as_actor;
use crate::guard::{ExitGuard, LinkedTaskGuard};
use crate::source::{ItemsAtStop, forward_items};
use crate::worker::{OwnedWork, watched};

/// Methods that turn the results of calls and the items of sequences into messages of an actor.
///
/// The actor handles other messages while it waits. The work runs in a task that belongs to the current incarnation:
/// the task is dropped before the next incarnation starts, and a panic in it is a failure of the actor.
///
/// ```
/// use macula_supervision::ractor::{Actor, ActorProcessingErr, ActorRef};
/// use macula_supervision::{ActorRefExt, IntoStream};
/// use tokio::sync::watch;
///
/// struct Thermostat(watch::Receiver<f64>);
///
/// enum Msg {
///     Loaded(f64),
///     Measured(f64),
/// }
///
/// # async fn load_target() -> f64 { 21.0 }
/// impl Actor for Thermostat {
///     type Msg = Msg;
///     type State = ();
///     type Arguments = ();
///
///     async fn pre_start(&self, myself: ActorRef<Msg>, (): ()) -> Result<(), ActorProcessingErr> {
///         myself.pipe(load_target(), Msg::Loaded);
///         myself.forward(self.0.clone().into_stream(), Msg::Measured);
///         Ok(())
///     }
/// }
/// ```
///
/// On a node, the two traits and `ractor` are in `macula_workload::prelude`.
pub trait ActorRefExt<M>: sealed::Sealed {
    /// Runs a future, and sends its output to the actor. `message` converts the output.
    ///
    /// A graceful stop waits for the future, for at most half of the worker's `shutdown` limit.
    ///
    /// The returned handle cancels the future. Dropping the handle has no effect.
    ///
    /// # Panics
    ///
    /// Outside of a Tokio runtime.
    #[doc(alias = "pipe_to_self", alias = "pipeTo")]
    fn pipe<F>(
        &self,
        future: F,
        message: impl FnOnce(F::Output) -> M + Send + 'static,
    ) -> AbortHandle
    where
        F: IntoFuture<IntoFuture: Send + 'static>;

    /// Sends each item of a sequence to the actor. `message` converts an item.
    ///
    /// The next item is read when the actor has handled the previous one, and not after a crash. So a slow actor slows
    /// the sequence down. An actor without a supervisor of this crate gets the items as they come. The end of the
    /// sequence sends no message. A graceful stop reads up to 128 items that are ready, and then drops the sequence.
    ///
    /// The returned handle ends the sequence. Dropping the handle has no effect.
    ///
    /// # Panics
    ///
    /// Outside of a Tokio runtime.
    #[doc(alias = "attach_stream")]
    fn forward<S>(
        &self,
        items: S,
        message: impl FnMut(S::Item) -> M + Send + 'static,
    ) -> AbortHandle
    where
        S: Stream + Send + 'static;

    /// As [`pipe`](Self::pipe), for a future that only waits, such as a long poll. A stop drops the future at once.
    ///
    /// # Panics
    ///
    /// Outside of a Tokio runtime.
    fn pipe_until_stop<F>(
        &self,
        future: F,
        message: impl FnOnce(F::Output) -> M + Send + 'static,
    ) -> AbortHandle
    where
        F: IntoFuture<IntoFuture: Send + 'static>;

    /// Sends a message after a delay. Unlike ractor's `send_after`, the timer is freed at the end of the incarnation.
    ///
    /// The returned handle cancels the timer. Dropping the handle has no effect.
    ///
    /// # Panics
    ///
    /// Outside of a Tokio runtime.
    fn after(&self, delay: Duration, message: M) -> AbortHandle;

    /// Sends a message again and again, with a pause after each handler, until the actor is asked to stop.
    ///
    /// Unlike those of ractor's `send_interval`, the ticks of a worker never pile up. The returned handle cancels the timer.
    ///
    /// # Panics
    ///
    /// Outside of a Tokio runtime.
    fn every(&self, pause: Duration, message: impl FnMut() -> M + Send + 'static) -> AbortHandle;
}

impl<M: ractor::Message> ActorRefExt<M> for ActorRef<M> {
    fn pipe<F>(
        &self,
        future: F,
        message: impl FnOnce(F::Output) -> M + Send + 'static,
    ) -> AbortHandle
    where
        F: IntoFuture<IntoFuture: Send + 'static>,
    {
        pipe(self, future.into_future().map(message).boxed())
    }

    fn forward<S>(
        &self,
        items: S,
        message: impl FnMut(S::Item) -> M + Send + 'static,
    ) -> AbortHandle
    where
        S: Stream + Send + 'static,
    {
        forward(self, items.map(message).boxed(), ItemsAtStop::Ready)
    }

    fn pipe_until_stop<F>(
        &self,
        future: F,
        message: impl FnOnce(F::Output) -> M + Send + 'static,
    ) -> AbortHandle
    where
        F: IntoFuture<IntoFuture: Send + 'static>,
    {
        forward(self, future.into_future().map(message).into_stream().boxed(), ItemsAtStop::Ready)
    }

    fn after(&self, delay: Duration, message: M) -> AbortHandle {
        forward(self, sleep(delay).map(|()| message).into_stream().boxed(), ItemsAtStop::None)
    }

    fn every(
        &self,
        pause: Duration,
        mut message: impl FnMut() -> M + Send + 'static,
    ) -> AbortHandle {
        let ticks = stream::repeat(pause).then(sleep).map(move |()| message());
        forward(self, ticks.boxed(), ItemsAtStop::None)
    }
}

fn pipe<M: ractor::Message>(actor: &ActorRef<M>, message: BoxFuture<'static, M>) -> AbortHandle {
    let guard = ExitGuard::of(actor.get_id().pid());
    let owned = guard.as_deref().and_then(OwnedWork::pipe);

    let receiver = actor.clone();
    let work = async move {
        let message = message.await;
        match owned {
            Some(owned) => owned.send_result(&receiver, message),
            // A plain actor that has ended counts no messages.
            None => drop(receiver.send_message(message)),
        }
    };
    spawn_for(actor.get_cell(), guard, Box::pin(work))
}

fn forward<M: ractor::Message>(
    actor: &ActorRef<M>,
    messages: BoxStream<'static, M>,
    at_stop: ItemsAtStop,
) -> AbortHandle {
    let guard = ExitGuard::of(actor.get_id().pid());
    let work = match guard.as_deref().and_then(OwnedWork::source) {
        Some(owned) => forward_items(owned, messages, at_stop).boxed(),
        None => {
            let actor = actor.clone();
            async move { plain::forward(&actor, messages).await }.boxed()
        }
    };
    spawn_for(actor.get_cell(), guard, work)
}

/// Work that belongs to an incarnation. Fields drop in order, so the incarnation ends after the work.
struct ActorTask {
    work: BoxFuture<'static, ()>,
    guard: Option<Arc<ExitGuard>>,
    _linked: Option<LinkedTaskGuard>,
}

/// Runs work in a task that ends with an actor. A panic of the work is a failure of that actor.
pub(crate) fn spawn_for(
    actor: ActorCell,
    guard: Option<Arc<ExitGuard>>,
    work: BoxFuture<'static, ()>,
) -> AbortHandle {
    // An actor without a guard may be linked below a supervised one, whose end waits for this task.
    let _linked = guard.is_none().then(|| LinkedTaskGuard::new(actor.get_id()));
    let mut task = ActorTask { work, guard, _linked };

    let run = async move {
        let ActorTask { work, guard, .. } = &mut task;
        let ended = tokio::select! {
            biased;
            _ = actor.wait(None) => Ok(()),
            ended = watched(as_actor(actor.get_id().pid(), work)) => ended,
        };

        match (ended, guard) {
            (Ok(()), _) => {}
            (Err(panic), Some(guard)) => guard.kill_actor(Some(panic)),
            (Err(panic), None) => {
                if let Some(owner) = ExitGuard::of_owner(&actor) {
                    owner.end.note_nested_failure(&actor, panic);
                }
                actor.kill();
            }
        }
        drop(task);
    };

    tokio::spawn(IN_ACTOR_TASK.scope((), run)).abort_handle()
}

tokio::task_local! {
    static IN_ACTOR_TASK: ();
}

/// Returns true if the caller is a piped future or a forwarded sequence. No start waits for those.
pub(crate) fn is_in_actor_task() -> bool {
    IN_ACTOR_TASK.try_with(|()| ()).is_ok()
}

/// Conversion of Tokio's receivers into streams, as all other sequences of Macula have it.
pub trait IntoStream: sealed::Sealed {
    /// Item of the stream.
    type Item;

    /// Returns a stream that ends after the last sender is dropped.
    fn into_stream(self) -> BoxStream<'static, Self::Item>;
}

/// Each value, or [`RecvError::Lagged`] with the number of values that a slow receiver has missed.
impl<T: Clone + Send + 'static> IntoStream for broadcast::Receiver<T> {
    type Item = Result<T, RecvError>;

    fn into_stream(self) -> BoxStream<'static, Self::Item> {
        let next = |mut receiver: Self| async move {
            match receiver.recv().await {
                Err(RecvError::Closed) => None,
                item => Some((item, receiver)),
            }
        };
        stream::unfold(self, next).fuse().boxed()
    }
}

/// The current value, and then the latest value after each change.
impl<T: Clone + Send + Sync + 'static> IntoStream for watch::Receiver<T> {
    type Item = T;

    fn into_stream(mut self) -> BoxStream<'static, T> {
        self.mark_changed();
        let next = |mut receiver: Self| async move {
            receiver.changed().await.ok()?;
            let value = receiver.borrow_and_update().clone();
            Some((value, receiver))
        };
        stream::unfold(self, next).fuse().boxed()
    }
}

mod sealed {
    #[expect(unnameable_types, reason = "the trait is sealed")]
    pub trait Sealed {}

    impl<M> Sealed for ractor::ActorRef<M> {}
    impl<T> Sealed for tokio::sync::broadcast::Receiver<T> {}
    impl<T> Sealed for tokio::sync::watch::Receiver<T> {}
}
