//! Stable handles to actors: a handle refers to a position in the tree and survives every restart.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use ractor::{ActorRef, RpcReplyPort, SpawnErr};

use crate::clock::{Clock as _, TokioClock, deadline_after};
use crate::event::DeadLetterReason;
use crate::exit::ExitReason;
use crate::guard::ExitGuard;
use crate::mailbox::{Mailbox, MailboxStats, SendError, SendTarget, send_waiting};
use crate::path::Path;
use crate::record::Availability;

use super::record::{SendRoute, WorkerRecord};
use super::stable;

/// Error of a call to an actor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ActorCallError {
    /// The mailbox is full, and refused the request.
    #[error("the request was refused: the mailbox is full ({capacity} messages)")]
    Full {
        /// Capacity of the mailbox.
        capacity: usize,
    },
    /// The actor is not running. The request was not accepted.
    #[error("the request was refused: the actor {}", .0.state())]
    Unavailable(Availability),
    /// No response in time. The request may still be handled.
    #[error("no response within {}; the request may still be handled", crate::clock::format_duration(*.0))]
    Timeout(Duration),
    /// The actor dropped the request, or ended before it responded.
    #[error(
        "the actor ended or dropped the request before it responded; the request may have been handled"
    )]
    NoReply,
    /// The method of an [`#[actor]`](macro@crate::actor) has panicked, or has returned an error that fails the actor.
    #[error("the actor has failed while it handled the request; the log of its node has the cause")]
    Failed,
    /// The actor has skipped the request, because it could not have responded in time.
    #[error("the request was refused: the actor is too far behind to respond in time")]
    Behind,
    /// The caller is a handler of the same actor, which handles no other request until that handler ends.
    #[error(
        "the request was refused: an actor cannot wait for its own reply; use `cx.tell` or `cx.pipe`"
    )]
    OwnHandler,
    /// The request needed the start of an [actor on demand](crate::actor::OnDemand), and that start has failed.
    #[error(
        "the request was refused: the actor has failed to start; the log of its node has the cause"
    )]
    StartFailed,
    /// The request needed the start of an [actor on demand](crate::actor::OnDemand), and too many of them run.
    #[error("the request was refused: the supervisor already has its maximum of {0} actors")]
    ChildrenMax(usize),
}

/// The message is dropped.
impl<M> From<SendError<M>> for ActorCallError {
    fn from(error: SendError<M>) -> Self {
        match error {
            SendError::Full { capacity, .. } => Self::Full { capacity },
            SendError::Unavailable { presence, .. } => Self::Unavailable(presence),
        }
    }
}

/// Stable handle to a supervised actor that takes messages of type `M`.
///
/// The handle refers to the actor's position in the tree. The actor behind it may be restarted any
/// number of times. The child's [`Mailbox`] configures what happens to
/// messages meanwhile. Messages of one sender arrive in order. Clones are cheap and refer to the
/// same actor.
///
/// On a node of `macula-workload`, `node.spawn(worker)` returns the handle:
///
#[cfg_attr(not(doctest), doc = include_str!("../../doc/handle.md"))]
///
/// Without a node, with the crate `macula-supervision`:
///
/// ```
/// use macula_supervision::ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
/// use macula_supervision::{Supervisor, TreeOptions, Worker};
///
/// /// Counts its messages, each of which asks for the count.
/// struct Counter;
///
/// impl Actor for Counter {
///     type Msg = RpcReplyPort<u32>;
///     type State = u32;
///     type Arguments = ();
///
///     async fn pre_start(&self, _: ActorRef<Self::Msg>, (): ()) -> Result<u32, ActorProcessingErr> {
///         Ok(0)
///     }
///
///     async fn handle(
///         &self, _: ActorRef<Self::Msg>, reply: Self::Msg, count: &mut u32,
///     ) -> Result<(), ActorProcessingErr> {
///         *count += 1;
///         reply.send(*count).ok(); // the caller may have gone
///         Ok(())
///     }
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let (spec, counter) = Worker::new("counter", || (Counter, ()))?.split();
/// let tree = Supervisor::new("root")?.child(spec).start(TreeOptions::default()).await?;
/// assert_eq!(counter.call(|reply| reply).await?, 1);
/// assert_eq!(counter.call(|reply| reply).await?, 2);
/// # tree.stop().await;
/// # Ok(())
/// # }
/// ```
#[doc(alias("pid", "ActorRef"))]
pub struct Handle<M> {
    pub(super) record: Arc<WorkerRecord<M>>,
    /// Time limit of calls, in place of that of the mailbox.
    pub(super) call_timeout: Option<Duration>,
}

impl<M> Clone for Handle<M> {
    fn clone(&self) -> Self {
        Self { record: Arc::clone(&self.record), call_timeout: self.call_timeout }
    }
}

impl<M> Debug for Handle<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Handle")
            .field("path", &self.path())
            .field("presence", &self.presence())
            .field("incarnation", &self.incarnation())
            .finish_non_exhaustive()
    }
}

impl<M: ractor::Message> Handle<M> {
    /// Sends a message and does not wait for anything.
    ///
    /// # Errors
    ///
    /// [`SendError`], with the message, if the mailbox is full or the actor is not running.
    #[doc(alias = "tell")]
    pub fn cast(&self, message: M) -> Result<(), SendError<M>> {
        self.record.try_send(message, &mut SendRoute::Handle)
    }

    /// Sends a message. If the mailbox is configured so, waits for capacity or for the end of a
    /// restart.
    ///
    /// # Errors
    ///
    /// As [`cast`](Self::cast), after the configured wait.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it is ready, the message was not sent, and is dropped.
    pub async fn send(&self, message: M) -> Result<(), SendError<M>> {
        send_waiting(RoutedSend { record: &self.record, route: SendRoute::Handle }, message).await
    }

    /// Sends a request and waits for the reply, up to the mailbox's `call_timeout`.
    ///
    /// `request` receives the reply port, and creates the message.
    ///
    /// # Errors
    ///
    /// [`ActorCallError`]. After [`Timeout`](ActorCallError::Timeout) and
    /// [`NoReply`](ActorCallError::NoReply) the request may have been handled.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the request may still be handled; its reply is discarded.
    #[doc(alias = "ask")]
    pub async fn call<R: Send + 'static>(
        &self,
        request: impl FnOnce(RpcReplyPort<R>) -> M,
    ) -> Result<R, ActorCallError> {
        let timeout =
            self.call_timeout.unwrap_or_else(|| self.record.mailbox_in_effect().call_timeout);
        let (port, response) = tokio::sync::oneshot::channel();
        let message = request(RpcReplyPort::from((port, timeout)));

        let call = async {
            self.send(message).await?;
            response.await.map_err(|_closed| ActorCallError::NoReply)
        };
        with_deadline(deadline_after(TokioClock.now(), timeout), call)
            .await
            .unwrap_or(Err(ActorCallError::Timeout(timeout)))
    }

    /// Returns a handle whose calls have another time limit than that of the [`Mailbox`].
    #[must_use]
    pub fn timeout(&self, timeout: Duration) -> Self {
        Self { record: Arc::clone(&self.record), call_timeout: Some(timeout) }
    }

    /// Waits until the mailbox has capacity, or the actor has started or stopped.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, nothing happens.
    pub async fn wait_capacity(&self) {
        self.record.wait_capacity().await;
    }

    /// Waits until the actor runs, and returns its incarnation, or `None` if it will not run.
    pub async fn ready(&self) -> Option<u64> {
        self.record.wait_started(0).await
    }

    /// Waits until the actor runs in a later incarnation, and returns that one, or `None` if it
    /// will not run.
    ///
    /// Read [`incarnation`](Self::incarnation) first, then end the actor, then wait here.
    pub async fn wait_restarted(&self, incarnation: u64) -> Option<u64> {
        self.record.wait_started(incarnation).await
    }

    /// Waits until an incarnation has ended with everything that it owned, and returns the exit
    /// reason.
    ///
    /// Returns `None` if a later incarnation has ended since, or if there will be no such
    /// incarnation. The id of an actor that is not restarted can be reused as soon as this returns.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the reason can be requested again.
    #[doc(alias("monitor", "DeathWatch"))]
    pub async fn wait_exit(&self, incarnation: u64) -> Option<ExitReason> {
        self.record.wait_exit(incarnation).await
    }

    /// Kills the actor as a crash would, and returns its next incarnation once that runs, or `None` if none follows.
    ///
    /// If the actor is not running, this waits for its start first.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the actor may be killed all the same.
    #[doc(alias = "crash")]
    pub async fn kill_actor(&self) -> Option<u64> {
        let incarnation = self.ready().await?;
        if let Some(actor) = self.record.cell() {
            ExitGuard::kill(actor.get_id().pid());
        }
        self.wait_restarted(incarnation).await
    }

    /// Returns the actor of the current incarnation, for code that needs a plain ractor reference.
    ///
    /// The reference ends with the incarnation, and no full mailbox refuses its messages. See also
    /// [`stable_ref`](Self::stable_ref).
    #[must_use]
    pub fn actor_ref(&self) -> Option<ActorRef<M>> {
        self.record.cell().map(ActorRef::from)
    }

    /// Returns an `ActorRef` that reaches each incarnation, for code that knows only ractor.
    ///
    /// The reference works with `call_t!`, `OutputPort` and groups. An `ActorRef` can neither refuse a message nor make its
    /// sender wait. So the mailbox keeps its messages beyond the capacity, unless it [drops the oldest](crate::Overflow), and
    /// while the actor is about to start. They show in the length. A message to a worker that stays down is a dead letter.
    ///
    /// The reference ends when the worker is removed, or its tree stops. `stop`, `kill`, links and monitors concern the
    /// reference, and not the worker.
    ///
    /// # Panics
    ///
    /// Outside of a Tokio runtime.
    #[must_use]
    pub fn stable_ref(&self) -> ActorRef<M> {
        stable::start(&self.record, None).expect("only a name can be taken")
    }

    /// Returns a [stable reference](Self::stable_ref) that has a name in ractor's registry, also during restarts.
    ///
    /// # Errors
    ///
    /// [`SpawnErr::ActorAlreadyRegistered`] if another actor of the process has the name.
    ///
    /// # Panics
    ///
    /// Outside of a Tokio runtime.
    pub fn register(&self, name: impl Into<String>) -> Result<ActorRef<M>, SpawnErr> {
        stable::start(&self.record, Some(name.into()))
    }
}

/// Methods of [`Handle`] for the other crates of Macula.
#[doc(hidden)]
pub trait HandleInternals<M> {
    /// Sends a message as [`Handle::send`] does, and waits for its handler. Returns true if the handler has succeeded.
    fn deliver(&self, message: M) -> impl Future<Output = Result<bool, SendError<M>>> + Send;

    /// Counts a message as a dead letter, because the actor is down and the sender cannot be told.
    fn count_dead_letter(&self);
}

/// Handle of either kind of actor, for code that depends on whether the actor runs.
pub trait WorkerHandle: Send + Sync + 'static {
    /// Returns a handle that does not know the type of the actor.
    #[doc(hidden)]
    fn lifecycle(&self) -> Arc<dyn WorkerLifecycle>;
}

/// Starts and exits of a worker.
#[doc(hidden)]
pub trait WorkerLifecycle: Send + Sync {
    /// Waits until the actor runs in a later incarnation, also if only a request can start it. Returns `None` once the
    /// worker is removed, or its tree has stopped.
    fn wait_revived(&self, incarnation: u64) -> BoxFuture<'_, Option<u64>>;

    /// Waits until an incarnation has ended.
    fn wait_exit(&self, incarnation: u64) -> BoxFuture<'_, Option<ExitReason>>;
}

impl<H: WorkerHandle> WorkerHandle for Arc<H> {
    fn lifecycle(&self) -> Arc<dyn WorkerLifecycle> {
        H::lifecycle(self)
    }
}

impl<M: ractor::Message> WorkerHandle for Handle<M> {
    fn lifecycle(&self) -> Arc<dyn WorkerLifecycle> {
        Arc::clone(&self.record) as Arc<dyn WorkerLifecycle>
    }
}

impl<M: ractor::Message> WorkerLifecycle for WorkerRecord<M> {
    fn wait_revived(&self, incarnation: u64) -> BoxFuture<'_, Option<u64>> {
        Box::pin(self.wait_revived(incarnation))
    }

    fn wait_exit(&self, incarnation: u64) -> BoxFuture<'_, Option<ExitReason>> {
        Box::pin(self.wait_exit(incarnation))
    }
}

impl<M: ractor::Message> HandleInternals<M> for Handle<M> {
    async fn deliver(&self, message: M) -> Result<bool, SendError<M>> {
        let (receipt, handled) = tokio::sync::oneshot::channel();
        let route = SendRoute::WithReceipt(Some(receipt));
        send_waiting(RoutedSend { record: &self.record, route }, message).await?;
        Ok(handled.await.is_ok())
    }

    fn count_dead_letter(&self) {
        self.record.discard_one((), DeadLetterReason::Ended);
    }
}

/// Send of one message by a handle.
struct RoutedSend<'a, M> {
    record: &'a WorkerRecord<M>,
    route: SendRoute,
}

impl<M: ractor::Message> SendTarget<M> for RoutedSend<'_, M> {
    fn try_send(&mut self, message: M) -> Result<(), SendError<M>> {
        self.record.try_send(message, &mut self.route)
    }

    fn mailbox(&self) -> Mailbox {
        self.record.mailbox_in_effect()
    }

    fn wait_capacity(&self) -> impl Future<Output = ()> + Send {
        self.record.wait_capacity()
    }

    async fn wait_started(&self) {
        self.record.wait_started(0).await;
    }
}

/// Runs a future until a deadline. Returns `None` if the future is not ready in time.
///
/// A timer is a large part of the cost of a call to an idle actor. So the actor runs first, and the
/// timer is set only if the future still waits.
pub(crate) async fn with_deadline<F: Future>(deadline: Instant, future: F) -> Option<F::Output> {
    tokio::pin!(future);
    tokio::select! {
        biased;
        output = &mut future => return Some(output),
        () = tokio::task::yield_now() => {}
    }

    tokio::time::timeout_at(deadline.into(), future).await.ok()
}

impl<M> Handle<M> {
    /// Returns the actor's path in the tree, or `None` before its first start.
    #[must_use]
    pub fn path(&self) -> Option<Path> {
        self.record.position.path()
    }

    /// Returns the availability of the actor.
    #[must_use]
    #[doc(alias = "availability")]
    pub fn presence(&self) -> Availability {
        self.record.status().presence
    }

    /// Returns the actor's current or last incarnation, or 0 before its first.
    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.record.status().incarnation
    }

    /// Returns the statistics of the mailbox.
    #[must_use]
    pub fn stats(&self) -> MailboxStats {
        self.record.stats()
    }
}
