//! Workers for actors that a library starts by its own async function.
//!
//! The code of such an actor cannot be wrapped. So the worker is a proxy: it links the actor, passes messages on, and
//! ends with the actor's reason.

use std::fmt::Debug;
use std::marker::PhantomData;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, TryFutureExt as _};
use ractor::{ActorProcessingErr, ActorRef, ActorStatus, Message, SupervisionEvent};
use tokio::sync::oneshot;
use tracing::Instrument as _;

use crate::blocking::as_actor;
use crate::exit::ExitReason;
use crate::guard::ExitGuard;
use crate::path::InvalidId;
use crate::ractor_features::PlainActor;

use super::Worker;
use super::watch::watched;

/// Time for which a start function continues after its worker was stopped. Less than `KILL_GRACE`, after which the worker
/// would count as stuck.
const CANCELLED_START_GRACE: Duration = Duration::from_secs(2);

/// Actor of [`Worker::adopt`], which passes its messages to the actor of a library.
pub struct AdoptedActor<M>(PhantomData<fn(M)>);

impl<M> Debug for AdoptedActor<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AdoptedActor")
    }
}

type ActorStart<M> = BoxFuture<'static, Result<ActorRef<M>, ActorProcessingErr>>;

impl<M: Message> Worker<AdoptedActor<M>> {
    /// Creates a permanent worker for an actor that an async function starts. `start` runs for each incarnation.
    ///
    /// The worker ends when the actor does, with its error or the text of its stop. A stop of the worker drains the
    /// actor, and a kill kills it. The worker replaces an earlier link of the actor to a supervisor.
    ///
    /// Prefer [`Worker::new`] if you can name the actor's type, because this worker cannot see the actor's handlers:
    ///
    /// - A message counts as handled once it is in the actor's own mailbox, which has no bound. So the capacity gives no
    ///   back-pressure, an acknowledgement comes early, and the messages that a crash drops are not counted or stashed.
    /// - [`liveness`](Self::liveness) limits the start, but no handler.
    /// - A panic is reported as an error with the panic's message.
    ///
    /// The start fails if the actor has ended before `start` returns it. If the worker is stopped during its start,
    /// `start` has two more seconds to return the actor, which is then killed.
    ///
    /// # Errors
    ///
    /// [`InvalidId`] if the id is invalid.
    pub fn adopt<F, E>(
        id: impl Into<String>,
        start: impl Fn() -> F + Send + Sync + 'static,
    ) -> Result<Self, InvalidId>
    where
        F: Future<Output = Result<ActorRef<M>, E>> + Send + 'static,
        E: Into<ActorProcessingErr> + 'static,
    {
        Self::new(id, move || (AdoptedActor(PhantomData), start().err_into().boxed()))
    }
}

/// Actor that is killed when this value is dropped. The worker's incarnation lasts until the actor has ended.
///
/// A link is not enough: it does not exist during the start, and ractor does not kill a linked actor that is stopping.
#[expect(unnameable_types, missing_debug_implementations, reason = "only ractor holds the state")]
pub struct OwnedActor<M> {
    actor: ActorRef<M>,
    guard: Option<Arc<ExitGuard>>,
}

impl<M> Drop for OwnedActor<M> {
    fn drop(&mut self) {
        let actor = self.actor.get_cell();
        if actor.get_status() == ActorStatus::Stopped {
            return;
        }

        actor.kill();
        let guard = self.guard.take();
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                actor.wait(None).await.ok();
                drop(guard);
            });
        }
    }
}

/// Runs the start function of the worker with the number `pid` in a task.
///
/// The function may have spawned its actor long before it returns the reference. Dropping the function together with a
/// cancelled start would leave that actor running.
async fn start_owned<M: Message>(
    pid: u64,
    start: ActorStart<M>,
) -> Result<OwnedActor<M>, ActorProcessingErr> {
    let guard = ExitGuard::of(pid);
    let (mut sender, started) = oneshot::channel();

    let task = async move {
        let mut start = pin!(async move {
            let actor = watched(as_actor(pid, start)).await??;
            Ok(OwnedActor { actor, guard })
        });
        tokio::select! {
            biased;
            result = &mut start => drop(sender.send(result)),
            () = sender.closed() => {
                if tokio::time::timeout(CANCELLED_START_GRACE, start).await.is_err() {
                    tracing::warn!("dropped the start function of a stopped worker: actors that it has spawned may still run");
                }
            }
        }
    };
    tokio::spawn(task.in_current_span());

    started.await.unwrap_or_else(|_| Err(ExitReason::Cancelled.into()))
}

crate::impl_actor!([M: Message] AdoptedActor<M>);

impl<M: Message> PlainActor for AdoptedActor<M> {
    type Msg = M;
    type State = OwnedActor<M>;
    type Arguments = ActorStart<M>;

    async fn pre_start(
        &self,
        myself: ActorRef<M>,
        start: ActorStart<M>,
    ) -> Result<OwnedActor<M>, ActorProcessingErr> {
        let owned = start_owned(myself.get_id().pid(), start).await?;

        // ractor does not link an actor that is ending, and keeps no reason of one that has ended.
        owned.actor.link(myself.get_cell());
        if owned.actor.try_get_supervisor() != Some(myself.get_cell()) {
            return Err("the actor ended before it could be adopted".into());
        }
        Ok(owned)
    }

    async fn handle(
        &self,
        _: ActorRef<M>,
        message: M,
        owned: &mut OwnedActor<M>,
    ) -> Result<(), ActorProcessingErr> {
        if owned.actor.send_message(message).is_err() {
            tracing::warn!("dropped a message for an adopted actor that is ending");
            // The event of the end overtakes the remaining messages, so the policy of the mailbox applies to them.
            owned.actor.wait(None).await?;
        }
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<M>,
        event: SupervisionEvent,
        owned: &mut OwnedActor<M>,
    ) -> Result<(), ActorProcessingErr> {
        let adopted = owned.actor.get_cell();
        match event {
            SupervisionEvent::ActorFailed(actor, error) if actor == adopted => return Err(error),
            SupervisionEvent::ActorTerminated(actor, _, text) if actor == adopted => {
                myself.stop(text);
            }
            SupervisionEvent::ActorFailed(actor, error) => {
                tracing::warn!(?actor, %error, "an actor failed that was linked to the proxy of an adopted actor");
            }
            _ => {}
        }
        Ok(())
    }

    async fn post_stop(
        &self,
        _: ActorRef<M>,
        owned: &mut OwnedActor<M>,
    ) -> Result<(), ActorProcessingErr> {
        if owned.actor.get_status() == ActorStatus::Stopped {
            return Ok(());
        }

        // ractor delivers no events during `post_stop`, so another actor has to receive a failure.
        let (sender, failure) = oneshot::channel();
        let (monitor, _task) = ractor::Actor::spawn(None, DrainMonitor, sender).await?;
        let monitor = OwnedActor { actor: monitor, guard: None };
        monitor.actor.monitor(owned.actor.get_cell());

        // A drain fails only if the actor is ending already.
        owned.actor.drain().ok();
        owned.actor.wait(None).await?;

        // The monitor handles its events before the drain ends it.
        monitor.actor.drain().ok();
        failure.await.map_or(Ok(()), Err)
    }
}

/// Monitor that reports the failure of an adopted actor during its drain.
struct DrainMonitor;

crate::impl_actor!(DrainMonitor);

impl PlainActor for DrainMonitor {
    type Msg = ();
    type State = Option<Self::Arguments>;
    type Arguments = oneshot::Sender<ActorProcessingErr>;

    async fn pre_start(
        &self,
        _: ActorRef<()>,
        sender: Self::Arguments,
    ) -> Result<Self::State, ActorProcessingErr> {
        Ok(Some(sender))
    }

    async fn handle_supervisor_evt(
        &self,
        _: ActorRef<()>,
        event: SupervisionEvent,
        sender: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        if let SupervisionEvent::ActorFailed(_, error) = event
            && let Some(sender) = sender.take()
        {
            tracing::warn!(%error, "an adopted actor failed during its stop, and dropped its remaining messages");
            drop(sender.send(error));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{AdoptedActor, DrainMonitor, Duration, OwnedActor, PhantomData, oneshot};

    #[tokio::test(start_paused = true)]
    async fn owned_actor_is_killed_by_drop_outside_of_runtime() {
        let (sender, _failure) = oneshot::channel();
        let (actor, _task) = ractor::Actor::spawn(None, DrainMonitor, sender).await.unwrap();
        let owned = OwnedActor { actor: actor.clone(), guard: None };

        std::thread::spawn(move || drop(owned)).join().unwrap();
        assert!(actor.wait(Some(Duration::from_secs(1))).await.is_ok(), "the actor still runs");
    }

    #[test]
    fn debug_of_adopted_actor_needs_no_debug_of_message() {
        struct Opaque;
        assert_eq!(format!("{:?}", AdoptedActor::<Opaque>(PhantomData)), "AdoptedActor");
    }
}
