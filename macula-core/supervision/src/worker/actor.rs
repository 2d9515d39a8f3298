//! A user's ractor actor under supervision.
//!
//! The wrapper has the actor's own message type, so the actor sees plain ractor: the same `myself`,
//! the same calls in the same order. The wrapper records the exit reason, counts the messages of
//! handles, and updates the liveness count around each handler. The actor is not
//! linked to its supervisor in ractor's tree. Links share one lock in the process, and the exit
//! guard reports more, after all state is dropped, and more accurately.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::FutureExt as _;
use pin_project_lite::pin_project;
use ractor::{Actor, ActorProcessingErr, ActorRef, SupervisionEvent};
use tokio::sync::oneshot;

use crate::blocking::as_actor;
use crate::exit::{ExitReason, Ignore};
use crate::guard::{ExitGuard, StopReasonMonitor};
use crate::record::ChildRecord;

use super::held::is_wake_up;
use super::record::WorkerRecord;
use super::sent::SentMessages;
use super::watch::catch_panic;

/// The wrapper. Fields drop in order: the guard last.
pub(super) struct Supervised<A: Actor> {
    pub(super) actor: A,
    pub(super) stop_reasons: StopReasonMonitor,
    pub(super) incarnation: u64,
    pub(super) record: Arc<WorkerRecord<A::Msg>>,
    pub(super) guard: Arc<ExitGuard>,
}

/// The actor's state, and the guard after it.
pub(super) struct GuardedState<A: Actor> {
    state: A::State,
    /// Oldest messages of handles and sequences that wait in the mailbox.
    batch: SentMessages<A::Msg>,
    _guard: Arc<ExitGuard>,
}

/// Code of the actor that has not succeeded yet. After a failure or a kill, ractor removes the actor's links.
struct Unfinished<'a>(&'a ExitGuard);

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        self.0.note_last_links();
    }
}

pin_project! {
    /// Code of the actor, whose failure becomes the exit reason.
    struct ActorCode<'a, A: Actor, F> {
        #[pin]
        code: F,
        wrapper: &'a Supervised<A>,
        unfinished: Option<Unfinished<'a>>,
    }
}

impl<A: Actor, F: Future<Output = Result<T, ActorProcessingErr>>, T> Future
    for ActorCode<'_, A, F>
{
    type Output = F::Output;

    #[inline]
    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let Supervised { record, guard, incarnation, .. } = *this.wrapper;

        let failure = match catch_panic(|| as_actor(guard.pid(), this.code).poll_unpin(context)) {
            Ok(Poll::Pending) => return Poll::Pending,
            Ok(Poll::Ready(Ok(output))) => {
                record.tick_liveness();
                // The actor keeps its links after a success, so the guard has nothing to do.
                std::mem::forget(this.unfinished.take());
                return Poll::Ready(Ok(output));
            }
            Ok(Poll::Ready(Err(error))) => ActorFailure::Error(error),
            Err(panic) => ActorFailure::Panic(panic),
        };

        record.tick_liveness();
        let error = record_failure(guard, failure);
        record.close(*incarnation);
        Poll::Ready(Err(error))
    }
}

pin_project! {
    /// Handler of the actor. Its result can end the actor: in good order with a reason, or as failed.
    ///
    /// ractor moves this future several times for each message. An async function would be three times as large.
    struct ActorHandler<'a, A: Actor, F> {
        #[pin]
        code: ActorCode<'a, A, F>,
        // Channel of a sequence that continues unless the handler fails.
        sequence: Option<oneshot::Sender<()>>,
    }
}

impl<A: Actor, F: Future<Output = Result<(), ActorProcessingErr>>> Future
    for ActorHandler<'_, A, F>
{
    type Output = F::Output;

    #[inline]
    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let Supervised { record, guard, .. } = this.code.wrapper;

        // `poll_continue_turn` can be pending after the code has succeeded, and a future that has
        // completed must not be polled again.
        let has_succeeded = this.code.unfinished.is_none();
        let result = if has_succeeded { Ok(()) } else { ready!(this.code.poll(context)) };
        match result {
            Ok(()) if record.mailbox.takes_back() => ready!(record.poll_continue_turn(context)),
            Ok(()) => {}
            // An actor that ends itself in good order gets its `post_stop`.
            Err(error) if error.downcast_ref().is_some_and(|end| !ExitReason::is_abnormal(end)) => {
                guard.stop_actor();
            }
            Err(error) => return Poll::Ready(Err(error)),
        }

        if let Some(handled) = this.sequence.take() {
            // The sequence may have ended meanwhile.
            handled.send(()).ok();
        }
        Poll::Ready(Ok(()))
    }
}

impl<A: Actor> Supervised<A> {
    fn run<F>(&self, code: F) -> ActorCode<'_, A, F> {
        self.record.tick_liveness();
        ActorCode { code, wrapper: self, unfinished: Some(Unfinished(&self.guard)) }
    }

    fn run_handler<F>(&self, handler: F) -> ActorHandler<'_, A, F> {
        ActorHandler { code: self.run(handler), sequence: None }
    }
}

/// Way in which the code of an actor has failed.
enum ActorFailure {
    Error(ActorProcessingErr),
    Panic(ExitReason),
}

/// Records an error or a panic as the exit reason. Returns the error that ractor would report for it.
#[cold]
fn record_failure(guard: &ExitGuard, failure: ActorFailure) -> ActorProcessingErr {
    let (reason, error) = match failure {
        ActorFailure::Error(error) if error.is::<Ignore>() && !guard.end.has_started() => {
            (ExitReason::Normal, error)
        }
        ActorFailure::Error(error) => (ExitReason::from_error(&*error), error),
        ActorFailure::Panic(panic) => match &panic {
            ExitReason::Panic { message, .. } => (panic.clone(), message.as_str().into()),
            _ => (panic.clone(), panic.into()),
        },
    };
    guard.end.record(reason);
    error
}

impl<A: Actor> Actor for Supervised<A> {
    type Msg = A::Msg;
    type State = GuardedState<A>;
    type Arguments = A::Arguments;

    async fn pre_start(
        &self,
        myself: ActorRef<A::Msg>,
        arguments: A::Arguments,
    ) -> Result<Self::State, ActorProcessingErr> {
        self.guard.watch(myself.get_cell());
        let state = self.run(self.actor.pre_start(myself.clone(), arguments)).await?;

        self.guard.note_links();
        self.guard.end.mark_started();
        self.record.open(&myself, self.incarnation);
        Ok(GuardedState { state, batch: SentMessages::default(), _guard: Arc::clone(&self.guard) })
    }

    async fn post_start(
        &self,
        myself: ActorRef<A::Msg>,
        guarded: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        self.run_handler(self.actor.post_start(myself, &mut guarded.state)).await
    }

    fn handle(
        &self,
        myself: ActorRef<A::Msg>,
        message: A::Msg,
        guarded: &mut Self::State,
    ) -> impl Future<Output = Result<(), ActorProcessingErr>> + Send {
        let sequence = self.record.note_taken(&mut guarded.batch, &message);
        ActorHandler {
            code: self.run(self.actor.handle(myself, message, &mut guarded.state)),
            sequence,
        }
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<A::Msg>,
        event: SupervisionEvent,
        guarded: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        if is_wake_up(&event) {
            let Some(message) = self.record.take_held(&guarded.batch) else {
                poll_fn(|context| self.record.poll_continue_turn(context)).await;
                return Ok(());
            };
            return self.run_handler(self.actor.handle(myself, message, &mut guarded.state)).await;
        }

        if let SupervisionEvent::ActorStarted(child) = &event {
            self.guard.note_started(child);
        }
        self.record.note_direct_message(false);
        self.run_handler(self.actor.handle_supervisor_evt(myself, event, &mut guarded.state)).await
    }

    async fn post_stop(
        &self,
        myself: ActorRef<A::Msg>,
        guarded: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        // From here on, the child counts as not running for new messages.
        self.record.close(self.incarnation);
        if self.guard.end.reason().is_none() {
            self.stop_reasons.await_text(&myself.get_cell(), &self.guard.end);
        }

        self.run(self.actor.post_stop(myself, &mut guarded.state)).await?;
        self.guard.note_links();
        Ok(())
    }
}
