//! Timers, futures and streams of an incarnation.

use std::fmt::Debug;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use parking_lot::{Mutex, MutexGuard};
use ractor::ActorCell;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tracing::Instrument as _;

use crate::clock::{Clock as _, TokioClock, deadline_after};
use crate::event::DeadLetterReason;
use crate::exit::ExitReason;
use crate::forward::spawn_for;
use crate::guard::ExitGuard;
use crate::path::Path;
use crate::source::{ItemReceiver, ItemsAtStop, forward_items};
use crate::stop_signal::StopSignal;

use super::handle::ActorHandle;
use super::mailbox::OwnedTasks;
use super::message::{ActorEnvelope, ActorMessage, EnvelopeOrigin, SenderSpan};
use super::record::{ActorRecord, wake_actor};
use super::request::{ActorInterface, ActorRequest, without_caller};
use super::responder::{OwedReply, RemoteCallInfo, Responder};
use super::timers::{NamedTimers, TimerMessages};

/// Access of a method to its own incarnation. Give the method a parameter of the type `&ActorContext<Self>`.
///
/// Timers, futures and streams deliver requests, as values such as `BatcherFlush` for the method `flush` of `Batcher`. They
/// belong to the incarnation: they end with it, and a panic in one is a failure of the actor.
///
/// ```
/// use std::time::Duration;
///
/// use macula_supervision::actor;
/// use macula_supervision::actor::ActorContext;
///
/// # async fn write(lines: Vec<String>) -> usize { lines.len() }
/// #[derive(Default)]
/// struct Batcher {
///     lines: Vec<String>,
///     written: usize,
/// }
///
/// #[actor]
/// impl Batcher {
///     async fn push(&mut self, line: String, cx: &ActorContext<Self>) {
///         if self.lines.is_empty() {
///             cx.remind("flush", Duration::from_secs(1), BatcherFlush);
///         }
///         self.lines.push(line);
///     }
///
///     #[request(private)]
///     async fn flush(&mut self, cx: &ActorContext<Self>) {
///         // The actor takes further lines during the write.
///         cx.pipe(write(std::mem::take(&mut self.lines)), |count| BatcherWritten { count });
///     }
///
///     #[request(private)]
///     async fn written(&mut self, count: usize) {
///         self.written += count;
///     }
///
///     #[stop]
///     async fn flush_rest(&mut self) {
///         write(std::mem::take(&mut self.lines)).await;
///     }
/// }
/// ```
pub struct ActorContext<A: ActorInterface> {
    pub(super) record: Arc<ActorRecord<A::Message>>,
    /// Created at its first use, so that an actor without timers needs neither its memory nor its lock.
    state: OnceLock<Box<Mutex<ContextState<A::Message>>>>,
    /// True once the actor's code has asked for its stop.
    wants_stop: AtomicBool,
    cell: ActorCell,
    pub(super) guard: Arc<ExitGuard>,
}

/// State that only the task of the actor uses. The lock lets methods share the context across an await.
pub(super) struct ContextState<M> {
    pub(super) timers: NamedTimers<M>,
    /// Call that the running handler serves, if it has come through the mesh.
    pub(super) remote_call: Option<RemoteCallInfo>,
    /// True once the log has a line about an error that no caller has received.
    pub(super) has_logged_error: bool,
    /// Results of the futures and requests that the stop method begins, while that runs. The mailbox is closed then.
    pub(super) last_work: Option<Vec<oneshot::Receiver<M>>>,
    /// Replies that the methods of an actor with an idle timeout have taken over.
    late_replies: Vec<OwedReply>,
}

impl<A: ActorInterface> ActorContext<A> {
    pub(super) const fn new(
        record: Arc<ActorRecord<A::Message>>,
        cell: ActorCell,
        guard: Arc<ExitGuard>,
    ) -> Self {
        Self { record, state: OnceLock::new(), wants_stop: AtomicBool::new(false), cell, guard }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, ContextState<A::Message>> {
        let new = || ContextState {
            timers: NamedTimers::new(),
            remote_call: None,
            has_logged_error: false,
            last_work: None,
            late_replies: Vec::new(),
        };
        self.state.get_or_init(|| Box::new(Mutex::new(new()))).lock()
    }

    /// Returns the handle to this actor, to pass it to others.
    #[must_use]
    #[doc(alias = "myself")]
    pub fn handle(&self) -> ActorHandle<A> {
        ActorHandle(Arc::clone(&self.record))
    }

    /// Returns the actor's id, which is the last part of its path. The id of an [actor on demand](super::OnDemand) is its key.
    #[must_use]
    pub fn id(&self) -> &str {
        self.guard.end.path().name()
    }

    /// Sends this incarnation a request, after those that are queued. The capacity of the mailbox does not apply.
    ///
    /// A stop cuts a chain of such requests after 128 steps, and counts the last one as a dead letter.
    pub fn tell(&self, request: impl ActorRequest<A>) {
        let envelope =
            ActorEnvelope::new(without_caller(request), EnvelopeOrigin::Own, SenderSpan::current());
        let state = self.record.lock();
        match state.mailbox.own_steps() {
            Some(steps) => self.record.push(state, ActorEnvelope { steps, ..envelope }),
            None => {
                drop(state);
                if let Some(result) = self.begin_last_work() {
                    result.send(envelope.message).ok();
                }
            }
        }
    }

    /// Sends this incarnation a request after a delay, in place of an earlier timer with this name.
    ///
    /// The request of the earlier timer is never handled, even if it is already queued. No timer fires during a stop.
    #[doc(alias("timer", "send_after", "start_single_timer"))]
    pub fn remind(&self, name: &str, delay: Duration, request: impl ActorRequest<A>) {
        self.set_timer(name, delay, TimerMessages::Once(Some(without_caller(request))));
    }

    /// As [`remind`](Self::remind), again and again. Each pause begins at the end of the last handler, so ticks never pile up.
    #[doc(alias("interval", "send_interval", "start_timer_with_fixed_delay"))]
    pub fn remind_every<R: ActorRequest<A>>(
        &self,
        name: &str,
        pause: Duration,
        mut request: impl FnMut() -> R + Send + 'static,
    ) {
        let make = Box::new(move || without_caller(request()));
        self.set_timer(name, pause, TimerMessages::Repeated { pause, make });
    }

    fn set_timer(&self, name: &str, delay: Duration, messages: TimerMessages<A::Message>) {
        self.state().timers.set(name, deadline_after(TokioClock.now(), delay), messages);
    }

    /// Cancels the timer with this name, if there is one. Its request is never handled, even if it is already queued.
    #[doc(alias = "cancel_timer")]
    pub fn forget(&self, name: &str) {
        self.state().timers.cancel(name);
    }

    /// Returns true if a timer with this name is set, and its request is still to be handled.
    #[must_use]
    pub fn has_reminder(&self, name: &str) -> bool {
        self.state().timers.contains(name)
    }

    /// Runs a future beside the actor, and sends this incarnation the request that `request` makes of its output.
    ///
    /// A graceful stop waits for the future, and handles its request. The returned handle cancels the future; dropping the
    /// handle has no effect.
    #[doc(alias("pipe_to_self", "pipeTo"))]
    pub fn pipe<F, R>(
        &self,
        future: F,
        request: impl FnOnce(F::Output) -> R + Send + 'static,
    ) -> AbortHandle
    where
        F: IntoFuture<IntoFuture: Send + 'static>,
        R: ActorRequest<A>,
    {
        self.begin_pipe(
            future.into_future().map(|output| Some(without_caller(request(output)))).boxed(),
        )
    }

    /// As [`pipe`](Self::pipe), for a future without an output, such as one that replies to a [`Responder`](super::Responder).
    pub fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        self.begin_pipe(future.map(|()| None).boxed())
    }

    /// As [`pipe`](Self::pipe), for a future that only waits, such as a long poll. A stop drops the future at once.
    pub fn pipe_until_stop<F, R>(
        &self,
        future: F,
        request: impl FnOnce(F::Output) -> R + Send + 'static,
    ) -> AbortHandle
    where
        F: IntoFuture<IntoFuture: Send + 'static>,
        R: ActorRequest<A>,
    {
        self.forward(future.into_future().map(request).into_stream(), |request| request)
    }

    /// Sends this incarnation the request that `request` makes of each item of a stream. The end of the stream sends nothing.
    ///
    /// The next item is read when the actor has handled the previous one, so a slow actor slows the stream down. A graceful
    /// stop reads up to 128 items that are ready, and then drops the stream. That suits a source which keeps its other
    /// items, such as a queue group. The returned handle ends the stream; dropping the handle has no effect.
    #[doc(alias = "attach_stream")]
    pub fn forward<S, R>(
        &self,
        items: S,
        request: impl FnMut(S::Item) -> R + Send + 'static,
    ) -> AbortHandle
    where
        S: Stream + Send + 'static,
        R: ActorRequest<A>,
    {
        self.begin_source(items.map(request).map(without_caller).boxed(), ItemsAtStop::Ready)
    }

    /// As [`forward`](Self::forward), for a source that would lose its unread items, such as a socket or a channel.
    ///
    /// A graceful stop reads on until the stream ends or is silent for 100 ms, within the time of the stop.
    pub fn forward_and_drain<S, R>(
        &self,
        items: S,
        request: impl FnMut(S::Item) -> R + Send + 'static,
    ) -> AbortHandle
    where
        S: Stream + Send + 'static,
        R: ActorRequest<A>,
    {
        self.begin_source(items.map(request).map(without_caller).boxed(), ItemsAtStop::All)
    }

    /// Stops the actor gracefully after the current method, with the exit reason `normal`.
    ///
    /// The actor first handles its queued requests. Its supervisor restarts it only if it is permanent.
    pub fn stop(&self) {
        self.wants_stop.store(true, Relaxed);
    }

    /// Returns the signal that tells this incarnation and its futures of a stop, so that they begin no further work.
    #[must_use]
    pub fn stop_signal(&self) -> StopSignal {
        self.record.lock().mailbox.stop_signal()
    }

    /// Returns the time at which the next timer is due.
    #[inline]
    pub(super) fn next_timer(&self) -> Option<Instant> {
        self.state.get()?.lock().timers.next_due()
    }

    /// Begins the stop that a method has asked for, if one has.
    #[inline]
    pub(super) fn begin_wanted_stop(&self) {
        if self.wants_stop.load(Relaxed) {
            self.record.begin_own_stop(ExitReason::Normal, |_| true);
        }
    }

    fn begin_pipe(&self, message: BoxFuture<'static, Option<A::Message>>) -> AbortHandle {
        let steps = self.record.lock().mailbox.pipe_steps();
        let Some(steps) = steps else {
            return self.begin_last_pipe(message);
        };

        let task = OwnedTask::begin(&self.record, |tasks| &mut tasks.pipes);
        let work = async move {
            let Some(message) = message.await else { return };
            let envelope = ActorEnvelope::new(message, EnvelopeOrigin::Own, SenderSpan::current());
            task.record.push(task.record.lock(), ActorEnvelope { steps, ..envelope });
        };
        self.spawn_owned(work.in_current_span().boxed())
    }

    fn begin_last_pipe(&self, message: BoxFuture<'static, Option<A::Message>>) -> AbortHandle {
        let Some(result) = self.begin_last_work() else {
            return self.spawn_owned(Box::pin(async {}));
        };
        let work = async move {
            if let Some(message) = message.await {
                result.send(message).ok();
            }
        };
        self.spawn_owned(work.in_current_span().boxed())
    }

    /// Returns the channel for the result of work that the mailbox does not take, if that is work of the stop method.
    /// Other work is counted as a dead letter.
    fn begin_last_work(&self) -> Option<oneshot::Sender<A::Message>> {
        let (sender, result) = oneshot::channel();
        let is_accepted = self.state().last_work.as_mut().map(|work| work.push(result)).is_some();
        if !is_accepted {
            self.record.count_dead_letter(DeadLetterReason::Ended);
        }
        is_accepted.then_some(sender)
    }

    /// Notes that a method takes a responder over, so that the actor is not idle while its caller waits.
    pub(super) fn take_over<T: 'static>(&self, responder: Responder<T>) -> Responder<T> {
        if self.record.starter.as_ref().and_then(|starter| starter.idle_timeout()).is_none() {
            return responder;
        }

        let (responder, owed) = responder.watched();
        let replies = &mut self.state().late_replies;
        if replies.len() == replies.capacity() {
            replies.retain(OwedReply::is_awaited);
        }
        replies.extend(owed);
        responder
    }

    /// Returns true if a caller waits for a reply that a method has taken over.
    pub(super) fn owes_reply(&self) -> bool {
        let is_owed =
            |state: &ContextState<_>| state.late_replies.iter().any(OwedReply::is_awaited);
        self.state.get().is_some_and(|state| is_owed(&state.lock()))
    }

    fn begin_source(
        &self,
        messages: BoxStream<'static, A::Message>,
        at_stop: ItemsAtStop,
    ) -> AbortHandle {
        let task = OwnedTask::begin(&self.record, |tasks| &mut tasks.sources);
        self.spawn_owned(forward_items(task, messages, at_stop).boxed())
    }

    fn spawn_owned(&self, work: BoxFuture<'static, ()>) -> AbortHandle {
        spawn_for(self.cell.clone(), Some(Arc::clone(&self.guard)), work)
    }
}

impl<A: ActorInterface> Debug for ActorContext<A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("ActorContext").field(self.guard.end.path()).finish()
    }
}

/// Task of an incarnation. A graceful stop waits until this value is dropped.
struct OwnedTask<M: ActorMessage> {
    record: Arc<ActorRecord<M>>,
    count: fn(&mut OwnedTasks) -> &mut usize,
}

impl<M: ActorMessage> OwnedTask<M> {
    fn begin(record: &Arc<ActorRecord<M>>, count: fn(&mut OwnedTasks) -> &mut usize) -> Self {
        *count(&mut record.lock().mailbox.tasks) += 1;
        Self { record: Arc::clone(record), count }
    }
}

impl<M: ActorMessage> ItemReceiver<M> for OwnedTask<M> {
    fn send_item(&self, message: M) -> oneshot::Receiver<()> {
        let (receipt, handled) = oneshot::channel();
        self.record.push(
            self.record.lock(),
            ActorEnvelope::new(message, EnvelopeOrigin::Item(receipt), SenderSpan::NONE),
        );
        handled
    }

    fn stopping(&self) -> impl Future<Output = ()> + Send {
        let signal = self.record.lock().mailbox.stop_signal();
        async move { signal.requested().await }
    }

    fn takes_items(&self) -> bool {
        self.record.lock().mailbox.takes_items()
    }

    fn path(&self) -> Option<Path> {
        self.record.position.path()
    }
}

impl<M: ActorMessage> Drop for OwnedTask<M> {
    fn drop(&mut self) {
        let mut state = self.record.lock();
        let count = (self.count)(&mut state.mailbox.tasks);
        *count -= 1;
        // A stop, or the end of an idle actor, may wait for the last task.
        if *count == 0 {
            wake_actor(state);
        }
    }
}
