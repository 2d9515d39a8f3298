//! A user's ractor actor under supervision.
//!
//! The wrapper has the actor's own message type, so the actor sees plain ractor: the same `myself`,
//! the same calls in the same order. The wrapper records the exit reason, counts the messages of
//! handles, and updates the liveness count around each handler. The actor is not
//! linked to its supervisor in ractor's tree. Links share one lock in the process, and the exit
//! guard reports more, after all state is dropped, and more accurately.

use std::mem::{Discriminant, discriminant};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Instant;

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use pin_project_lite::pin_project;
use ractor::{Actor, ActorProcessingErr, ActorRef, ActorStatus, SupervisionEvent};
use tokio::task::JoinSet;
use tracing::Instrument as _;

use crate::blocking::as_actor;
use crate::clock::{Clock as _, TokioClock, deadline_after};
use crate::exit::{ExitReason, Ignore};
use crate::guard::{ExitGuard, LinkedExit, StopContext, StopReasonMonitor};
use crate::ractor_features::{PlainActor, call_handle};
use crate::record::ChildRecord;
use crate::wake_up::{ActorWaker, WakeUpSources};

use super::own_stop::within_stop_limit;
use super::queue::{MailboxEntry, QueueStep};
use super::record::WorkerRecord;
use super::sent::{ExpectedMessages, MailboxSender};
use super::variant::describe;
use super::watch::catch_panic;

/// Linked actors get at least this fraction of the time for accepted work, even if their owner has used all of it.
const LINKS_SHARE_DIVISOR: u32 = 5;

/// The wrapper. Fields drop in order: the guard last.
pub(super) struct Supervised<A: Actor> {
    pub(super) actor: A,
    pub(super) stop_reasons: StopReasonMonitor,
    pub(super) wake_ups: Arc<WakeUpSources>,
    pub(super) incarnation: u64,
    pub(super) delivery: MessageDelivery,
    pub(super) record: Arc<WorkerRecord<A::Msg>>,
    pub(super) guard: Arc<ExitGuard>,
}

/// State that a running handler changes. Only the actor's task uses it.
#[derive(Default)]
pub(super) struct MessageDelivery {
    /// True if messages from ractor's mailbox go to the queue, and not to the actor.
    is_transferring: AtomicBool,
    /// End that waits until ractor's mailbox is counted. No code of the actor runs meanwhile.
    abrupt_end: Mutex<Option<AbruptEnd>>,
}

enum AbruptEnd {
    Failure(ActorProcessingErr),
    Kill,
}

/// The actor's state, and the guard after it.
pub(super) struct GuardedState<A: Actor> {
    state: A::State,
    expected: ExpectedMessages<A::Msg>,
    waker: ActorWaker,
    /// Exit of another actor, if that was the last event. A stop that follows at once is its consequence.
    linked_exit: Option<Box<LinkedExit>>,
    /// True once the actor has gone on after the exit of another one. It then has a handler of its own for exits, and so
    /// a later stop is its own decision, and not ractor's default.
    handles_exits: bool,
    /// Task that wakes the actor at the deadline of its stop.
    stop_timer: Option<JoinSet<()>>,
    /// True once this wrapper has stopped the actor for its supervisor.
    is_shut_down: bool,
    _guard: Arc<ExitGuard>,
}

/// Code of the actor that has not succeeded yet. After a failure or a kill, ractor removes the actor's links.
struct Unfinished<'a, A: Actor> {
    wrapper: &'a Supervised<A>,
    variant: Option<Discriminant<A::Msg>>,
}

impl<A: Actor> Drop for Unfinished<'_, A> {
    fn drop(&mut self) {
        let Supervised { record, guard, incarnation, .. } = self.wrapper;
        guard.note_last_links();
        if let Some(variant) = self.variant
            && record.options.has_messages
        {
            let names = record.options.variant_names.as_deref();
            record.store_failed_message(*incarnation, describe(variant, names));
        }
    }
}

pin_project! {
    /// Code of the actor, whose failure becomes the exit reason.
    struct ActorCode<'a, A: Actor, F> {
        #[pin]
        code: F,
        wrapper: &'a Supervised<A>,
        unfinished: Option<Unfinished<'a, A>>,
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
                record.activity().tick();
                // The actor keeps its links after a success, so the guard has nothing to do.
                std::mem::forget(this.unfinished.take());
                return Poll::Ready(Ok(output));
            }
            Ok(Poll::Ready(Err(error))) => ActorFailure::Error(error),
            Err(panic) => ActorFailure::Panic(panic),
        };

        record.activity().tick();
        let error = record_failure(guard, failure);
        record.refuse_messages(*incarnation);
        Poll::Ready(Err(error))
    }
}

pin_project! {
    /// Handler of a message or an event. The handler can end the actor: in good order with a reason, or as failed.
    ///
    /// ractor moves this future several times for each message. An async function would be three times as large.
    struct ActorHandler<'a, A: Actor, F> {
        // `None` for a message that has gone to the queue.
        #[pin]
        code: Option<ActorCode<'a, A, F>>,
        has_waited: bool,
    }
}

impl<A: Actor, F: Future<Output = Result<(), ActorProcessingErr>>> Future
    for ActorHandler<'_, A, F>
{
    type Output = F::Output;

    #[inline]
    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let Some(code) = this.code.as_pin_mut() else { return Poll::Ready(Ok(())) };
        let wrapper = code.wrapper;
        let activity = wrapper.record.activity();

        let is_aborted = *this.has_waited && activity.is_aborted();
        let polled = if is_aborted { Poll::Ready(Ok(())) } else { code.poll(context) };
        let Poll::Ready(result) = polled else {
            if !std::mem::replace(this.has_waited, true) {
                activity.begin_wait(context.waker());
            }
            return Poll::Pending;
        };

        // The abort may also have come during the last poll.
        if *this.has_waited && activity.end_wait() {
            wrapper.end_after_count(AbruptEnd::Kill);
            return Poll::Ready(Ok(()));
        }
        Poll::Ready(result.or_else(|error| wrapper.end_with(error)))
    }
}

impl<A: Actor> Supervised<A> {
    fn run<F>(&self, code: F, variant: Option<Discriminant<A::Msg>>) -> ActorCode<'_, A, F> {
        self.record.activity().tick();
        ActorCode { code, wrapper: self, unfinished: Some(Unfinished { wrapper: self, variant }) }
    }

    /// Counts a message whose handler begins, and returns its variant.
    fn note_message(&self, message: &A::Msg) -> Discriminant<A::Msg> {
        self.record.activity().count_message();
        if let Some(names) = &self.record.options.variant_names {
            names.note(message);
        }
        discriminant(message)
    }

    /// Stops the actor if an error is a normal exit reason, so that the actor gets its `post_stop`.
    fn stop_if_normal(&self, error: ActorProcessingErr) -> Result<(), ActorProcessingErr> {
        if error.downcast_ref().is_none_or(ExitReason::is_abnormal) {
            return Err(error);
        }
        self.guard.stop_actor();
        Ok(())
    }

    /// Ends the actor after the error of a handler. Returns the result for ractor.
    #[cold]
    fn end_with(&self, error: ActorProcessingErr) -> Result<(), ActorProcessingErr> {
        match self.stop_if_normal(error) {
            Err(error) if self.record.owns_all_messages() => {
                self.end_after_count(AbruptEnd::Failure(error));
                Ok(())
            }
            result => result,
        }
    }

    /// Drains ractor's mailbox into the queue, because ractor would drop those messages uncounted. `post_stop` follows.
    #[cold]
    fn end_after_count(&self, end: AbruptEnd) {
        self.record.refuse_messages(self.incarnation);
        self.delivery.is_transferring.store(true, Ordering::Relaxed);
        *self.delivery.abrupt_end.lock() = Some(end);
        self.guard.drain_actor();
    }

    fn has_ended(&self) -> bool {
        self.delivery.abrupt_end.lock().is_some()
    }

    async fn handle_queued(
        &self,
        myself: ActorRef<A::Msg>,
        queued: MailboxEntry<A::Msg>,
        state: &mut A::State,
    ) -> Result<(), ActorProcessingErr> {
        let MailboxEntry { message, span, receipt, .. } = queued;
        let variant = self.note_message(&message);
        let code = self.run(self.actor.handle(myself, message, state), Some(variant));
        self.record.wake_sender();
        ActorHandler { code: Some(code), has_waited: false }.instrument(span).await?;

        if let Some(receipt) = receipt
            && !self.has_ended()
        {
            // The sender may have stopped waiting.
            receipt.send(()).ok();
        }
        Ok(())
    }

    /// Takes the step of a wake-up. Returns the message to handle, if the step has one.
    fn step(
        &self,
        guarded: &mut GuardedState<A>,
    ) -> Result<Option<MailboxEntry<A::Msg>>, ExitReason> {
        let mut step = self.record.step();
        while let QueueStep::Discard(chain) = step {
            self.record.discard_all(chain);
            step = self.record.step();
        }
        let is_transferring = matches!(step, QueueStep::Transfer);
        self.delivery.is_transferring.store(is_transferring, Ordering::Relaxed);

        match step {
            QueueStep::Handle(queued) => return Ok(Some(queued)),
            QueueStep::AskToStop => {
                let message =
                    self.record.options.stop_message.as_ref().map(catch_panic).transpose()?;
                return Ok(
                    message.map(|message| MailboxEntry::new(message, MailboxSender::ActorRef))
                );
            }
            QueueStep::Transfer | QueueStep::Idle | QueueStep::Discard(_) => {}
            QueueStep::WaitUntil(deadline) => {
                guarded.stop_timer.get_or_insert_with(|| self.wake_at(deadline));
            }
            QueueStep::Stop => {
                guarded.waker.actor.stop(Some("shutdown".to_owned()));
                guarded.is_shut_down = true;
                self.log_unfinished_work();
            }
        }
        Ok(None)
    }

    fn wake_at(&self, deadline: Instant) -> JoinSet<()> {
        let record = Arc::clone(&self.record);
        let mut timer = JoinSet::new();
        timer.spawn(async move {
            tokio::time::sleep_until(deadline.into()).await;
            record.queue().wake();
        });
        timer
    }

    /// Logs what a stop gives up, apart from messages.
    fn log_unfinished_work(&self) {
        let path = self.guard.end.path();
        let count = self.record.queue().senders.tasks;
        if count > 0 {
            tracing::warn!(%path, count, "dropped unfinished piped futures at the stop of an actor: raise its `shutdown` limit, or use `pipe_until_stop` for a future that only waits");
        }

        if self.record.queue().awaits_own_stop() {
            tracing::warn!(%path, "an actor has not stopped in time after its stop message, and may lose work: raise its `shutdown` limit");
        }

        // The type has parameters, so only its name tells a factory.
        let is_factory = std::any::type_name::<A>().starts_with("ractor::factory::");
        if is_factory && self.record.options.stop_message.is_none() {
            tracing::warn!(%path, "a factory drops its queued jobs at a stop: add `.stop_message(|| FactoryMessage::DrainRequests)` to its worker");
        }
    }

    /// Handles the queue after a `drain` that came during a transfer, and so has found ractor's mailbox empty.
    async fn finish_drain(
        &self,
        myself: &ActorRef<A::Msg>,
        state: &mut A::State,
    ) -> Result<(), ActorProcessingErr> {
        // ractor does not tell `post_stop` its cause. But only the first `stop` of an actor succeeds.
        let was_stopped = matches!(myself.stop_and_wait(None, None).now_or_never(), Some(Err(_)));
        while !was_stopped && self.record.cell().is_some() && !self.record.queue().gives_up() {
            let Some(queued) = self.record.queue().pop() else { break };
            self.handle_queued(myself.clone(), queued, state).await?;
        }
        Ok(())
    }
}

/// Way in which the code of an actor has failed.
pub(crate) enum ActorFailure {
    Error(ActorProcessingErr),
    Panic(ExitReason),
}

/// Records an error or a panic as the exit reason. Returns the error that ractor would report for it.
#[cold]
pub(crate) fn record_failure(guard: &ExitGuard, failure: ActorFailure) -> ActorProcessingErr {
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

crate::impl_actor!([A: Actor] Supervised<A>);

impl<A: Actor> PlainActor for Supervised<A> {
    type Msg = A::Msg;
    type State = GuardedState<A>;
    type Arguments = A::Arguments;

    async fn pre_start(
        &self,
        myself: ActorRef<A::Msg>,
        arguments: A::Arguments,
    ) -> Result<Self::State, ActorProcessingErr> {
        let waker = self.wake_ups.waker(myself.get_cell());
        self.guard.watch(myself.get_cell());
        let state = self.run(self.actor.pre_start(myself, arguments), None).await?;

        self.guard.note_links();
        // ractor reports no start of an actor that was linked while it ran, such as an adopted one.
        for child in waker.actor.get_children() {
            self.guard.watch_below(&child, &self.stop_reasons);
        }
        self.guard.end.mark_started();
        self.record.open(waker.clone(), self.incarnation);
        Ok(GuardedState {
            state,
            expected: ExpectedMessages::new(),
            waker,
            linked_exit: None,
            handles_exits: false,
            stop_timer: None,
            is_shut_down: false,
            _guard: Arc::clone(&self.guard),
        })
    }

    async fn post_start(
        &self,
        myself: ActorRef<A::Msg>,
        guarded: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        let result = self.run(self.actor.post_start(myself, &mut guarded.state), None).await;
        result.or_else(|error| self.stop_if_normal(error))
    }

    fn handle(
        &self,
        myself: ActorRef<A::Msg>,
        message: A::Msg,
        guarded: &mut Self::State,
    ) -> impl Future<Output = Result<(), ActorProcessingErr>> + Send {
        if self.delivery.is_transferring.load(Ordering::Relaxed) {
            self.record.transfer(&mut guarded.expected, message);
            return ActorHandler { code: None, has_waited: false };
        }

        self.record.note_taken(&mut guarded.expected, &message);
        let variant = self.note_message(&message);
        let code =
            self.run(call_handle(&self.actor, myself, message, &mut guarded.state), Some(variant));
        ActorHandler { code: Some(code), has_waited: false }
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<A::Msg>,
        event: SupervisionEvent,
        guarded: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        // An actor may also answer an exit with `drain`, and then ends later.
        if myself.get_status() != ActorStatus::Draining {
            guarded.handles_exits |= guarded.linked_exit.take().is_some();
        }
        if self.has_ended() {
            return Ok(());
        }

        if guarded.waker.has_sent(&event) {
            let step = self.step(guarded).inspect_err(|panic| self.guard.end.record(panic.clone()));
            let Some(queued) = step? else { return Ok(()) };
            // Boxed, because each actor keeps memory for the largest of its handlers.
            Box::pin(self.handle_queued(myself, queued, &mut guarded.state)).await?;
            if self.record.queue().end_handler() {
                self.delivery.is_transferring.store(true, Ordering::Relaxed);
            }
            return Ok(());
        }

        self.record.queue().note_input();
        if let SupervisionEvent::ActorStarted(child) = &event {
            self.guard.note_started(child, &self.stop_reasons);
        }
        if let Some(exit) = LinkedExit::of(&event, &self.record.options.normal_stops) {
            guarded.linked_exit.get_or_insert_with(|| Box::new(exit));
            // A stop comes before this wake-up. So if the wake-up arrives, the actor has survived the exit.
            self.record.queue().wake();
        }

        let code =
            self.run(self.actor.handle_supervisor_evt(myself, event, &mut guarded.state), None);
        ActorHandler { code: Some(code), has_waited: false }.await
    }

    async fn post_stop(
        &self,
        myself: ActorRef<A::Msg>,
        guarded: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        if self.record.queue().len() > 0 {
            let rest = Box::pin(self.finish_drain(&myself, &mut guarded.state));
            within_stop_limit(&self.record.position, self.incarnation, rest).await?;
        }
        let deadline = self.record.queue().stop_deadline();
        let finish_limit = self.record.queue().finish_limit();
        self.record.close(self.incarnation);

        let abrupt_end = self.delivery.abrupt_end.lock().take();
        match abrupt_end {
            Some(AbruptEnd::Failure(error)) => return Err(error),
            Some(AbruptEnd::Kill) => {
                myself.kill();
                return std::future::pending().await;
            }
            None => {}
        }

        if !guarded.is_shut_down && self.guard.end.reason().is_none() {
            let context = StopContext {
                is_requested: deadline.is_some(),
                normal_stops: self.record.options.normal_stops.clone(),
                linked_exit: guarded.linked_exit.take(),
                handles_exits: guarded.handles_exits,
            };
            self.stop_reasons.await_text(&myself.get_cell(), &self.guard.end, context);
        }

        let code = self.run(self.actor.post_stop(myself, &mut guarded.state), None);
        // With ractor's feature `async-trait`, the compiler sees that the future is `Send` only if it is boxed.
        within_stop_limit(&self.record.position, self.incarnation, code.boxed()).await?;
        self.guard.note_links();

        // The linked actors come last, because `post_stop` may give them work.
        if let Some(deadline) = deadline
            && let Some(limit) = finish_limit
            && self.guard.has_links()
        {
            let deadline =
                deadline.max(deadline_after(TokioClock.now(), limit / LINKS_SHARE_DIVISOR));
            Box::pin(self.guard.drain_links(deadline, &self.stop_reasons)).await;
        }
        if guarded.is_shut_down {
            self.guard.end.record(ExitReason::Shutdown);
        }
        Ok(())
    }
}
