//! Incarnation of an actor: takes messages from the mailbox, and runs their methods.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use ractor::ActorProcessingErr;
use tokio::task::coop::consume_budget;
use tokio::time::Sleep;

use crate::blocking::as_actor;
use crate::clock::{Clock as _, TokioClock, deadline_after};
use crate::exit::ExitReason;
use crate::mailbox::drop_message;
use crate::record::Availability;
use crate::stop_signal::CHAIN_STEPS_MAX;
use crate::worker::ActorCallError;

use super::context::ActorContext;
use super::mailbox::{ActorMailbox, Envelopes, MailboxStep};
use super::message::{ActorEnvelope, ActorMessage, EnvelopeOrigin, SenderSpan};
use super::request::ActorInterface;
use super::responder::CallTime;

/// Time that a reply may need to reach its caller.
const REPLY_MARGIN: Duration = Duration::from_millis(20);

/// Methods of an actor, as its incarnation calls them.
pub trait ActorBehavior: ActorInterface {
    /// Runs the method of a message, and replies. An error is a failure of the actor.
    fn __handle(
        &mut self,
        message: Self::Message,
        cx: &ActorContext<Self>,
    ) -> impl Future<Output = Result<(), ActorProcessingErr>> + Send;

    /// Returns false if the message has to wait for its condition.
    fn __is_ready(&self, message: &Self::Message) -> bool;

    /// Runs at the end of a graceful stop.
    fn __stop(
        &mut self,
        cx: &ActorContext<Self>,
    ) -> impl Future<Output = Result<(), ActorProcessingErr>> + Send;
}

enum IncarnationAction<M> {
    Handle(M, RunningHandler),
    /// Look at the mailbox again.
    Continue,
    /// Wait for a wake-up, or until a time.
    Wait(Option<Instant>),
    Stop(ExitReason),
}

/// Facts about a message that are needed while and after its method runs.
struct RunningHandler {
    origin: EnvelopeOrigin,
    span: SenderSpan,
    /// Begin of the method, if a caller waits for it.
    call_began: Option<Instant>,
    is_remote: bool,
}

/// Fields drop in order. The context has the guard, so the incarnation ends after the state of the actor.
pub(super) struct RunningIncarnation<A: ActorBehavior> {
    actor: A,
    /// Messages that wait for their conditions, the oldest first.
    postponed: Envelopes<A::Message>,
    /// Method that is running, for a crash report.
    method: Option<&'static str>,
    times: MethodTimes,
    /// Time at which an actor on demand has been idle for too long.
    idle_at: Option<Instant>,
    alarm: Option<Pin<Box<Sleep>>>,
    pub(super) cx: ActorContext<A>,
}

impl<A: ActorBehavior> RunningIncarnation<A> {
    pub(super) fn new(actor: A, cx: ActorContext<A>) -> Self {
        let times = MethodTimes::default();
        Self {
            actor,
            postponed: Envelopes::new(),
            method: None,
            times,
            idle_at: None,
            alarm: None,
            cx,
        }
    }

    /// Handles messages until the actor has stopped, and returns the reason. An error is a failure of the actor.
    pub(super) async fn run(&mut self) -> Result<ExitReason, ActorProcessingErr> {
        self.cx.begin_wanted_stop();
        self.restart_idle_time();

        let reason = loop {
            consume_budget().await;
            match poll_fn(|task| Poll::Ready(self.next_action(task.waker()))).await {
                IncarnationAction::Handle(message, handler) => {
                    run_code(&self.cx, &handler.span, pin!(self.actor.__handle(message, &self.cx)))
                        .await?;
                    self.end_handler(handler);
                }
                IncarnationAction::Continue => {}
                IncarnationAction::Wait(until) => self.wait(until).await,
                IncarnationAction::Stop(reason) => break reason,
            }
            self.resume_postponed();
        };

        self.log_unfinished_work();
        // Boxed, because each actor keeps memory for the largest of its futures.
        Box::pin(self.run_stop_method()).await?;
        Ok(reason)
    }

    /// Runs the stop method, and then finishes the work that this has begun. The supervisor limits the time.
    async fn run_stop_method(&mut self) -> Result<(), ActorProcessingErr> {
        self.cx.state().last_work = Some(Vec::new());
        run_code(&self.cx, &SenderSpan::NONE, pin!(self.actor.__stop(&self.cx))).await?;

        for steps in 1..=CHAIN_STEPS_MAX {
            let next_round = (steps < CHAIN_STEPS_MAX).then(Vec::new);
            let round = std::mem::replace(&mut self.cx.state().last_work, next_round);
            for work in round.into_iter().flatten() {
                // A future has no message if it was spawned, or was cancelled.
                if let Ok(message) = work.await {
                    self.handle_last(message).await?;
                }
            }
        }
        Ok(())
    }

    /// Handles a message that the stop method has caused. No later message could release a postponed one.
    async fn handle_last(&mut self, message: A::Message) -> Result<(), ActorProcessingErr> {
        self.method = Some(message.method());
        if self.actor.__is_ready(&message) {
            self.cx.record.activity.count_message();
            let code = pin!(self.actor.__handle(message, &self.cx));
            run_code(&self.cx, &SenderSpan::NONE, code).await?;
        } else {
            self.cx.record.discard(message, ActorCallError::Unavailable(Availability::Down));
        }
        self.method = None;
        Ok(())
    }

    #[inline]
    fn next_action(&mut self, waker: &Waker) -> IncarnationAction<A::Message> {
        self.queue_due_timers();
        match self.cx.record.step(waker) {
            MailboxStep::Handle(envelope) => self.screen(envelope),
            MailboxStep::Idle if self.stop_if_idle() => IncarnationAction::Continue,
            MailboxStep::Idle => IncarnationAction::Wait(self.next_alarm()),
            MailboxStep::WaitUntil(deadline) => IncarnationAction::Wait(Some(deadline)),
            MailboxStep::Stop(reason) => IncarnationAction::Stop(reason),
            MailboxStep::Halt => IncarnationAction::Wait(None),
        }
    }

    /// Begins the handler of a message, or else postpones or drops the message.
    #[inline]
    fn screen(&mut self, mut envelope: ActorEnvelope<A::Message>) -> IncarnationAction<A::Message> {
        if is_outdated_timer(&self.cx, &envelope) {
            drop_message(envelope);
            return IncarnationAction::Continue;
        }

        // Only a call needs the clock.
        let method = envelope.message.method();
        let responder = envelope.message.responder();
        let call = responder.time().map(|time| (time, TokioClock.now()));
        if call.is_some_and(|(time, now)| {
            responder.is_abandoned() || self.times.is_too_late(method, time, now)
        }) {
            self.cx.record.discard(envelope.message, ActorCallError::Behind);
            return IncarnationAction::Continue;
        }

        // The condition is code of the program, and may panic.
        self.method = Some(method);
        if self.actor.__is_ready(&envelope.message) {
            return self.begin_handler(envelope, call.map(|(_, now)| now));
        }
        self.method = None;
        self.cx.record.lock().mailbox.note_postponed(&envelope);
        self.postponed.push_back(envelope);
        IncarnationAction::Continue
    }

    #[inline]
    fn begin_handler(
        &self,
        envelope: ActorEnvelope<A::Message>,
        call_began: Option<Instant>,
    ) -> IncarnationAction<A::Message> {
        let ActorEnvelope { mut message, origin, span, .. } = envelope;
        let remote_call = message.responder().remote_info();
        let is_remote = remote_call.is_some();
        if is_remote {
            self.cx.state().remote_call = remote_call;
        }
        if let EnvelopeOrigin::Timer(number) = origin {
            self.cx.state().timers.begin_handler(number);
        }

        self.cx.record.activity.count_message();
        IncarnationAction::Handle(message, RunningHandler { origin, span, call_began, is_remote })
    }

    #[inline]
    fn end_handler(&mut self, handler: RunningHandler) {
        if let Some((method, began)) = self.method.take().zip(handler.call_began) {
            self.times.note(method, TokioClock.now().saturating_duration_since(began));
        }
        if handler.is_remote {
            self.cx.state().remote_call = None;
        }

        match handler.origin {
            EnvelopeOrigin::Handle => self.restart_idle_time(),
            EnvelopeOrigin::Own => {}
            EnvelopeOrigin::Item(receipt) => {
                // The stream may have been cancelled.
                receipt.send(()).ok();
                self.restart_idle_time();
            }
            EnvelopeOrigin::Timer(number) => {
                self.cx.state().timers.end_handler(number, TokioClock.now());
            }
        }
        self.cx.begin_wanted_stop();
    }

    /// Moves the oldest postponed message whose wait is over to the front of the queue.
    ///
    /// A wait is also over if [`screen`](Self::screen) will drop the message, so that the message frees its place.
    #[inline]
    fn resume_postponed(&mut self) {
        if self.postponed.is_empty() {
            return;
        }

        let Self { actor, postponed, method, cx, .. } = self;
        let now = TokioClock.now();
        let position = postponed.iter_mut().position(|envelope| {
            *method = Some(envelope.message.method());
            is_outdated_timer(cx, envelope)
                || envelope.message.responder().is_abandoned()
                || expiry_of(envelope).is_some_and(|expiry| expiry <= now)
                || actor.__is_ready(&envelope.message)
        });
        *method = None;

        if let Some(envelope) = position.and_then(|position| postponed.remove(position)) {
            cx.record.lock().mailbox.resume(envelope);
        }
    }

    #[inline]
    fn queue_due_timers(&self) {
        if self.cx.next_timer().is_none() {
            return;
        }

        let now = TokioClock.now();
        let mut state = self.cx.state();
        while let Some((number, message)) = state.timers.pop_due(now) {
            let record = self.cx.record.lock();
            if record.mailbox.is_running() {
                self.cx.record.push(
                    record,
                    ActorEnvelope::new(message, EnvelopeOrigin::Timer(number), SenderSpan::NONE),
                );
            }
        }
    }

    fn restart_idle_time(&mut self) {
        if let Some(timeout) =
            self.cx.record.starter.as_ref().and_then(|starter| starter.idle_timeout())
        {
            self.idle_at = Some(deadline_after(TokioClock.now(), timeout));
        }
    }

    /// Handles the end of the idle time, if it has come. Returns true in that case.
    fn stop_if_idle(&mut self) -> bool {
        let is_due = self.idle_at.is_some_and(|at| at <= TokioClock.now());
        if is_due {
            // An actor that waits for a future or a condition, or owes a reply, goes on for a further period.
            if !self.cx.owes_reply() {
                let reason = ExitReason::shutdown_with("idle");
                self.cx.record.begin_own_stop(reason, ActorMailbox::is_idle);
            }
            self.restart_idle_time();
        }
        is_due
    }

    /// Returns the next time at which the actor has work without a new message.
    fn next_alarm(&mut self) -> Option<Instant> {
        // A sender may wait for the place of a postponed call.
        let expiries = self.postponed.iter_mut().filter_map(expiry_of);
        self.cx.next_timer().into_iter().chain(self.idle_at).chain(expiries).min()
    }

    /// Waits until the task is woken for any reason, or until a time.
    fn wait(&mut self, until: Option<Instant>) -> impl Future<Output = ()> {
        match (&mut self.alarm, until.map(tokio::time::Instant::from)) {
            (Some(alarm), Some(until)) if alarm.deadline() == until => {}
            (Some(alarm), Some(until)) => alarm.as_mut().reset(until),
            (alarm, until) => *alarm = until.map(|until| Box::pin(tokio::time::sleep_until(until))),
        }

        let mut has_waited = false;
        poll_fn(move |task| match &mut self.alarm {
            _ if std::mem::replace(&mut has_waited, true) => Poll::Ready(()),
            Some(alarm) => alarm.poll_unpin(task),
            None => Poll::Pending,
        })
    }

    fn log_unfinished_work(&self) {
        let count = self.cx.record.lock().mailbox.tasks.pipes;
        if count > 0 {
            let path = self.cx.guard.end.path();
            tracing::warn!(%path, count, "dropped unfinished piped futures at the stop of an actor: raise its `shutdown` limit, or use `pipe_until_stop` for a future that only waits");
        }
    }

    /// Makes handles refuse messages for this incarnation, and gives the postponed ones back.
    pub(super) fn halt(&mut self) {
        self.cx.record.halt(std::mem::take(&mut self.postponed), self.method.take());
    }
}

impl<A: ActorBehavior> Drop for RunningIncarnation<A> {
    fn drop(&mut self) {
        self.halt();
    }
}

/// Returns the time by which the caller of a message has given up, if it has one.
fn expiry_of<M: ActorMessage>(envelope: &mut ActorEnvelope<M>) -> Option<Instant> {
    envelope.message.responder().time().map(|time| deadline_after(time.deadline, REPLY_MARGIN))
}

fn is_outdated_timer<A: ActorInterface>(
    cx: &ActorContext<A>,
    envelope: &ActorEnvelope<A::Message>,
) -> bool {
    matches!(envelope.origin, EnvelopeOrigin::Timer(number) if !cx.state().timers.is_current(number))
}

/// Runs code of the actor in a span, so that the checks for liveness and for blocked threads see it.
pub(super) fn run_code<A: ActorInterface, F: Future + Unpin>(
    cx: &ActorContext<A>,
    span: &SenderSpan,
    code: F,
) -> impl Future<Output = F::Output> {
    let activity = &cx.record.activity;
    let mut code = as_actor(cx.guard.pid(), code);
    let mut has_waited = false;

    activity.tick();
    poll_fn(move |task| {
        let poll = span.in_scope(|| code.poll_unpin(task));
        if poll.is_ready() {
            activity.tick();
            if has_waited {
                activity.end_wait();
            }
        } else if !std::mem::replace(&mut has_waited, true) {
            activity.begin_wait(task.waker());
        }
        poll
    })
}

/// Times that each method has taken for its last two calls.
#[derive(Default)]
struct MethodTimes(Vec<(&'static str, [Duration; 2])>);

impl MethodTimes {
    fn note(&mut self, method: &'static str, time: Duration) {
        match self.0.iter_mut().find(|(known, _)| *known == method) {
            Some((_, times)) => *times = [times[1], time],
            None => self.0.push((method, [Duration::ZERO, time])),
        }
    }

    /// Returns the shorter of the times, so that one slow call says nothing about the next.
    fn expected(&self, method: &'static str) -> Duration {
        let known = self.0.iter().find(|(known, _)| *known == method);
        known.map_or(Duration::ZERO, |(_, times)| times[0].min(times[1]))
    }

    /// Returns true if the reply to a call would probably come after its deadline.
    ///
    /// Skipping only the calls whose callers have gone is not enough. An overloaded actor would then always begin the call
    /// that is about to time out, and so answer none. A call that has waited for less than half of its time always runs,
    /// so slow calls cannot keep later ones out for good.
    fn is_too_late(&self, method: &'static str, call: CallTime, now: Instant) -> bool {
        let left = call.deadline.saturating_duration_since(now);
        if left > call.timeout / 2 {
            return false;
        }
        let expected = self.expected(method);
        left <= expected + expected / 4 + REPLY_MARGIN.min(call.timeout / 10)
    }
}
