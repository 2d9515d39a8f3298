//! Handles to actors, and calls through them.

use std::fmt::Debug;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::clock::{Clock as _, TokioClock, deadline_after};
use crate::exit::ExitReason;
use crate::guard::ExitGuard;
use crate::mailbox::{Mailbox, MailboxStats, SendError, SendTarget, send_waiting};
use crate::path::Path;
use crate::record::{Availability, ChildRecord as _};
use crate::worker::{ActorCallError, WorkerHandle, WorkerLifecycle, with_deadline};

use super::message::ActorMessage;
use super::record::ActorRecord;
use super::request::{ActorInterface, ActorRequest, RequestSender, without_caller};
use super::responder::{CallTime, Responder};

/// Handle to an actor of this process, which stays valid across restarts. Clones are cheap.
///
/// The handle has a method for each request that is not private, with the same parameters. That method returns an
/// [`ActorCall`]. The [module](mod@crate::actor) has an example.
///
/// The requests of one sender are handled in order. The worker's [`Mailbox`] decides what happens to them while the actor is
/// busy or restarts.
#[doc(alias("pid", "ActorRef"))]
pub struct ActorHandle<A: ActorInterface>(pub(super) Arc<ActorRecord<A::Message>>);

impl<A: ActorInterface> ActorHandle<A> {
    /// Prepares a request that is a value: `counter.add(2)` is `counter.call(CounterAdd { amount: 2 })`.
    #[doc(alias = "ask")]
    pub fn call<R: ActorRequest<A>>(&self, request: R) -> ActorCall<A, R> {
        ActorCall { actor: self.clone(), request, timeout: None }
    }

    /// Waits until the actor runs, and returns its incarnation, or `None` if it will not run.
    pub async fn wait_running(&self) -> Option<u64> {
        self.0.wait_started(0).await
    }

    /// Waits until the actor runs in a later incarnation, and returns that one, or `None` if it will not run.
    pub async fn wait_restarted(&self, incarnation: u64) -> Option<u64> {
        self.0.wait_started(incarnation).await
    }

    /// Waits until an incarnation has ended with everything that it owned, and returns the exit reason.
    ///
    /// Returns `None` if a later incarnation has ended since, or if there will be no such incarnation.
    #[doc(alias("monitor", "DeathWatch"))]
    pub async fn wait_exit(&self, incarnation: u64) -> Option<ExitReason> {
        self.0.wait_exit(incarnation).await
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
        let incarnation = self.wait_running().await?;
        let pid = self.0.lock().mailbox.pid;
        pid.into_iter().for_each(ExitGuard::kill);
        self.wait_restarted(incarnation).await
    }

    /// Returns the actor's current or last incarnation, or 0 before its first.
    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.0.status().incarnation
    }

    /// Returns whether the actor runs, or will run again.
    #[must_use]
    pub fn actor_availability(&self) -> Availability {
        self.0.status().presence
    }

    /// Returns the actor's path in the tree, or `None` before its first start.
    #[must_use]
    pub fn actor_path(&self) -> Option<Path> {
        self.0.position.path()
    }

    /// Returns the statistics of the mailbox. The waiting messages are those of all senders.
    #[must_use]
    pub fn mailbox_stats(&self) -> MailboxStats {
        self.0.stats()
    }
}

impl<A: ActorInterface> Deref for ActorHandle<A> {
    type Target = A::Calls<Self>;

    fn deref(&self) -> &Self::Target {
        A::__calls(self)
    }
}

impl<A: ActorInterface, R: ActorRequest<A>> RequestSender<R> for ActorHandle<A> {
    type Call = ActorCall<A, R>;

    fn __call(&self, request: R) -> Self::Call {
        self.call(request)
    }
}

impl<A: ActorInterface> WorkerHandle for ActorHandle<A> {
    fn lifecycle(&self) -> Arc<dyn WorkerLifecycle> {
        Arc::clone(&self.0) as Arc<dyn WorkerLifecycle>
    }
}

impl<A: ActorInterface> Clone for ActorHandle<A> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

/// Handles are equal if they lead to the same worker.
impl<A: ActorInterface> PartialEq for ActorHandle<A> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl<A: ActorInterface> Eq for ActorHandle<A> {}

impl<A: ActorInterface> Debug for ActorHandle<A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ActorHandle")
            .field("path", &self.actor_path())
            .field("availability", &self.actor_availability())
            .field("incarnation", &self.incarnation())
            .finish()
    }
}

/// Request to an actor that is not sent yet.
///
/// | end it with | waits for |
/// |---|---|
/// | `.await` | the reply, or an [`ActorCallError`], whose `may_have_run` tells whether the method may have begun |
/// | [`.send().await`](Self::send) | a place in the mailbox, if that is configured to wait |
/// | [`.cast()`](Self::cast) | nothing |
///
/// # Cancel safety
///
/// If the future of a call is dropped or times out before its method has begun, the actor skips the request. A method that
/// has begun runs to its end.
#[must_use = "a request is sent only by `.await`, `.send().await` or `.cast()`"]
pub struct ActorCall<A: ActorInterface, R> {
    actor: ActorHandle<A>,
    request: R,
    timeout: Option<Duration>,
}

impl<A: ActorInterface, R: ActorRequest<A>> ActorCall<A, R> {
    /// Sets the time limit for the reply, in place of that of the [`Mailbox`], which is 5 s by default.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Puts the request into the mailbox, and waits for nothing.
    ///
    /// # Errors
    ///
    /// [`SendError`], with the request, if the mailbox is full or the actor is not running.
    #[doc(alias = "tell")]
    pub fn cast(self) -> Result<(), SendError<R>> {
        self.actor.0.try_send(self.request, R::HAS_CONDITION, without_caller::<A, R>)
    }

    /// Puts the request into the mailbox. If the mailbox is configured so, waits for capacity or for the end of a restart.
    ///
    /// # Errors
    ///
    /// As [`cast`](Self::cast), after the configured wait.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it is ready, the request was not sent, and is dropped.
    pub async fn send(self) -> Result<(), SendError<R>> {
        let into_message = without_caller::<A, R>;
        let target =
            RequestTarget { record: &self.actor.0, has_condition: R::HAS_CONDITION, into_message };
        send_waiting(target, self.request).await
    }

    async fn reply(self) -> Result<R::Reply, ActorCallError> {
        let record = &*self.actor.0;
        let timeout = {
            let mailbox = &record.lock().mailbox;
            if mailbox.is_own_handler() {
                return Err(ActorCallError::OwnHandler);
            }
            self.timeout.unwrap_or(mailbox.config.call_timeout)
        };

        let deadline = deadline_after(TokioClock.now(), timeout);
        let (responder, outcome) = Responder::local(CallTime { timeout, deadline });
        let into_message = |(request, responder): (R, _)| request.into_message(responder);
        let target = RequestTarget { record, has_condition: R::HAS_CONDITION, into_message };
        let call = std::pin::pin!(async {
            send_waiting(target, (self.request, responder)).await?;
            outcome.await.unwrap_or(Err(ActorCallError::NoReply))
        });
        with_deadline(deadline, call).await.unwrap_or(Err(ActorCallError::Timeout(timeout)))
    }
}

impl<A: ActorInterface, R: ActorRequest<A>> IntoFuture for ActorCall<A, R> {
    type Output = Result<R::Reply, ActorCallError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.reply())
    }
}

impl<A: ActorInterface, R: ActorRequest<A>> Debug for ActorCall<A, R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ActorCall")
            .field("actor", &self.actor)
            .field("request", &R::NAME)
            .finish_non_exhaustive()
    }
}

/// Send of one request of the type `T`.
struct RequestTarget<'a, T, M> {
    record: &'a ActorRecord<M>,
    has_condition: bool,
    into_message: fn(T) -> M,
}

impl<T, M: ActorMessage> SendTarget<T> for RequestTarget<'_, T, M> {
    fn try_send(&mut self, request: T) -> Result<(), SendError<T>> {
        self.record.try_send(request, self.has_condition, self.into_message)
    }

    fn mailbox(&self) -> Mailbox {
        self.record.lock().mailbox.config
    }

    fn wait_capacity(&self) -> impl Future<Output = ()> + Send {
        // Boxed, since most senders need no wait.
        Box::pin(self.record.wait_capacity(self.has_condition))
    }

    fn wait_started(&self) -> impl Future<Output = ()> + Send {
        Box::pin(self.record.wait_restart_end())
    }
}
