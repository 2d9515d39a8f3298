//! A user's ractor actor under supervision.
//!
//! The wrapper has the actor's own message type, so the actor sees plain ractor: the same `myself`,
//! the same calls in the same order. The wrapper records the exit reason, counts the messages of
//! handles, and updates the liveness count around each handler. The actor is not
//! linked to its supervisor in ractor's tree. Links share one lock in the process, and the exit
//! guard reports more, after all state is dropped, and more accurately.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;

use ractor::{Actor, ActorProcessingErr, ActorRef, SupervisionEvent};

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

impl<A: Actor> Supervised<A> {
    /// Runs code of the actor, and records the exit reason if the code fails.
    ///
    /// Callers pass a pinned reference: each call that takes a future by value would reserve memory
    /// for it again, in every idle actor.
    fn run<T>(
        &self,
        code: impl Future<Output = Result<T, ActorProcessingErr>> + Unpin,
    ) -> impl Future<Output = Result<T, ActorProcessingErr>> {
        let (mut code, mut unfinished) =
            (as_actor(self.guard.pid(), code), Some(Unfinished(&self.guard)));
        self.record.tick_liveness();
        poll_fn(move |context| {
            let failure = match catch_panic(|| Pin::new(&mut code).poll(context)) {
                Ok(Poll::Pending) => return Poll::Pending,
                Ok(Poll::Ready(Ok(output))) => {
                    self.record.tick_liveness();
                    std::mem::forget(unfinished.take());
                    return Poll::Ready(Ok(output));
                }
                Ok(Poll::Ready(Err(error))) => Ok(error),
                Err(panic) => Err(panic),
            };
            self.record.tick_liveness();
            let error = record_failure(&self.guard, failure);
            self.record.close(self.incarnation);
            Poll::Ready(Err(error))
        })
    }

    /// Runs a handler. The result can end the actor: in good order with a reason, or as failed.
    async fn run_handler(
        &self,
        handler: impl Future<Output = Result<(), ActorProcessingErr>> + Unpin,
    ) -> Result<(), ActorProcessingErr> {
        match self.run(handler).await {
            Ok(()) if self.record.mailbox.takes_back() => self.record.continue_turn().await,
            Ok(()) => {}
            // An actor that ends itself in good order gets its `post_stop`.
            Err(error) if error.downcast_ref().is_some_and(|end| !ExitReason::is_abnormal(end)) => {
                self.guard.stop_actor();
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

/// Records an error or a panic as the exit reason. Returns the error that ractor would report for it.
#[cold]
fn record_failure(
    guard: &ExitGuard,
    failure: Result<ActorProcessingErr, ExitReason>,
) -> ActorProcessingErr {
    let (reason, error) = match failure {
        Ok(error) if error.is::<Ignore>() && !guard.end.has_started() => {
            (ExitReason::Normal, error)
        }
        Ok(error) => (ExitReason::from_error(&*error), error),
        Err(panic) => match &panic {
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
        let start = pin!(self.actor.pre_start(myself.clone(), arguments));
        let state = self.run(start).await?;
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
        let handler = pin!(self.actor.post_start(myself, &mut guarded.state));
        self.run_handler(handler).await
    }

    async fn handle(
        &self,
        myself: ActorRef<A::Msg>,
        message: A::Msg,
        guarded: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        let sequence = self.record.note_taken(&mut guarded.batch, &message);
        let handler = pin!(self.actor.handle(myself, message, &mut guarded.state));
        self.run_handler(handler).await?;
        sequence.map(|handled| handled.send(()));
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<A::Msg>,
        event: SupervisionEvent,
        guarded: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        if is_wake_up(&event) {
            let Some(message) = self.record.take_held(&guarded.batch) else {
                self.record.continue_turn().await;
                return Ok(());
            };
            let handler = pin!(self.actor.handle(myself, message, &mut guarded.state));
            return self.run_handler(handler).await;
        }
        if let SupervisionEvent::ActorStarted(child) = &event {
            self.guard.note_started(child);
        }
        self.record.note_direct_message(false);
        let handler = pin!(self.actor.handle_supervisor_evt(myself, event, &mut guarded.state));
        self.run_handler(handler).await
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
        let stop = pin!(self.actor.post_stop(myself, &mut guarded.state));
        self.run(stop).await?;
        self.guard.note_links();
        Ok(())
    }
}
