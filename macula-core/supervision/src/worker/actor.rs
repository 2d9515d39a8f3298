//! A user's ractor actor under supervision.
//!
//! The wrapper has the actor's own message type, so the actor sees plain ractor: the same `myself`,
//! the same calls in the same order. The wrapper records the exit reason, delivers messages from
//! the handle's mailbox, and updates the liveness count around each handler. The actor is not
//! linked to its supervisor in ractor's tree. Links share one lock in the process, and the exit
//! guard reports more, after all state is dropped, and more accurately.

use std::pin::pin;
use std::sync::Arc;

use ractor::{Actor, ActorProcessingErr, ActorRef, SupervisionEvent};

use crate::blocking::as_actor;
use crate::exit::{ExitReason, Ignore};
use crate::guard::{ExitGuard, StopReasonMonitor};
use crate::record::ChildRecord;

use super::record::{WorkerRecord, is_wake_up};
use super::watch::watched;

/// The wrapper. Fields drop in order: the guard last.
pub(super) struct Supervised<A: Actor> {
    pub(super) actor: A,
    pub(super) stop_reasons: StopReasonMonitor,
    pub(super) incarnation: u64,
    pub(super) record: Arc<WorkerRecord<A::Msg>>,
    pub(super) guard: Arc<ExitGuard>,
}

/// The actor's state, and the guard after it.
pub(super) struct GuardedState<S> {
    state: S,
    _guard: Arc<ExitGuard>,
}

impl<A: Actor> Supervised<A> {
    fn failed(&self, reason: ExitReason) -> ActorProcessingErr {
        self.guard.end.record(reason.clone());
        reason.into()
    }

    /// Runs a handler. The result can end the actor: in good order with a reason, or as failed.
    ///
    /// Callers pass a pinned reference: each call that takes a future by value would reserve memory
    /// for it again, in every idle actor.
    async fn run(
        &self,
        myself: &ActorRef<A::Msg>,
        handler: impl Future<Output = Result<(), ActorProcessingErr>> + Unpin,
    ) -> Result<(), ActorProcessingErr> {
        self.record.tick_liveness();
        let result = watched(as_actor(myself.get_id(), handler)).await;
        self.record.tick_liveness();
        let reason = match result {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => ExitReason::from_error(&*error),
            Err(panic) => panic,
        };
        if reason.is_abnormal() {
            return Err(self.failed(reason));
        }
        self.guard.end.record(reason);
        // An actor that ends itself in good order gets its `post_stop`.
        myself.stop(None);
        Ok(())
    }
}

impl<A: Actor> Actor for Supervised<A> {
    type Msg = A::Msg;
    type State = GuardedState<A::State>;
    type Arguments = A::Arguments;

    async fn pre_start(
        &self,
        myself: ActorRef<A::Msg>,
        arguments: A::Arguments,
    ) -> Result<Self::State, ActorProcessingErr> {
        self.guard.watch(myself.get_cell());
        let start = pin!(self.actor.pre_start(myself.clone(), arguments));
        let state = match watched(as_actor(myself.get_id(), start)).await {
            Ok(Ok(state)) => state,
            Ok(Err(error)) if error.is::<Ignore>() => {
                self.guard.end.record(ExitReason::Normal);
                return Err(error);
            }
            Ok(Err(error)) => return Err(self.failed(ExitReason::from_error(&*error))),
            Err(panic) => return Err(self.failed(panic)),
        };
        self.guard.end.mark_started();
        self.record.open(&myself.get_cell(), self.incarnation);
        Ok(GuardedState { state, _guard: Arc::clone(&self.guard) })
    }

    async fn post_start(
        &self,
        myself: ActorRef<A::Msg>,
        guarded: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        let handler = pin!(self.actor.post_start(myself.clone(), &mut guarded.state));
        self.run(&myself, handler).await
    }

    async fn handle(
        &self,
        myself: ActorRef<A::Msg>,
        message: A::Msg,
        guarded: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        let handler = pin!(self.actor.handle(myself.clone(), message, &mut guarded.state));
        self.run(&myself, handler).await
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<A::Msg>,
        event: SupervisionEvent,
        guarded: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        if is_wake_up(&event) {
            return match self.record.take() {
                Some(message) => self.handle(myself, message, guarded).await,
                None => Ok(()),
            };
        }
        // ractor reports the actor's own start to it if the actor monitors itself by then.
        if event.actor_id() == Some(myself.get_id()) {
            return Ok(());
        }
        let handler =
            pin!(self.actor.handle_supervisor_evt(myself.clone(), event, &mut guarded.state));
        self.run(&myself, handler).await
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
        self.record.tick_liveness();
        let stop = pin!(self.actor.post_stop(myself.clone(), &mut guarded.state));
        let result = watched(as_actor(myself.get_id(), stop)).await;
        self.record.tick_liveness();
        match result {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(self.failed(ExitReason::from_error(&*error))),
            Err(panic) => Err(self.failed(panic)),
        }
    }
}
