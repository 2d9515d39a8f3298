//! Workers for ractor's thread-local actors, whose state and futures are not `Send`.
//!
//! The worker is an ordinary actor, and the thread-local code gets its reference as `myself`. Each callback of the worker
//! runs the same callback on the spawner's thread, and waits for the result. So there is one mailbox, and all policies
//! apply as to any other worker.

use std::fmt::Debug;
use std::marker::PhantomData;
use std::pin::pin;
use std::sync::Arc;

use ractor::thread_local::{ThreadLocalActor, ThreadLocalActorSpawner};
use ractor::{ActorProcessingErr, ActorRef, SupervisionEvent};
use tokio::sync::mpsc;
use tracing::{Instrument as _, Span};

use crate::blocking::as_actor;
use crate::exit::ExitReason;
use crate::guard::ExitGuard;
use crate::path::InvalidId;
use crate::ractor_features::PlainActor;

use super::Worker;
use super::watch::watched;

/// Actor of [`Worker::thread_local`], which runs the callbacks of `A` on the thread of a spawner.
pub struct ThreadLocalWorker<A> {
    spawner: ThreadLocalActorSpawner,
    actor: PhantomData<fn() -> A>,
}

impl<A> Debug for ThreadLocalWorker<A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ThreadLocalWorker")
    }
}

impl<A: ThreadLocalActor> Worker<ThreadLocalWorker<A>> {
    /// Creates a permanent worker for a thread-local actor. `make` creates the actor for each incarnation, on the
    /// spawner's thread.
    ///
    /// The mailbox, the liveness bound and the exit reasons are those of any other worker. Each message costs a switch to
    /// the spawner's thread and back.
    ///
    /// # Errors
    ///
    /// [`InvalidId`] if the id is invalid.
    pub fn thread_local(
        id: impl Into<String>,
        spawner: ThreadLocalActorSpawner,
        make: impl Fn() -> (A, A::Arguments) + Send + Sync + 'static,
    ) -> Result<Self, InvalidId> {
        let make: MakeLocalActor<A> = Arc::new(make);
        Self::new(id, move || {
            (ThreadLocalWorker { spawner: spawner.clone(), actor: PhantomData }, Arc::clone(&make))
        })
    }
}

type MakeLocalActor<A> = Arc<dyn Fn() -> (A, <A as ThreadLocalActor>::Arguments) + Send + Sync>;

type CallbackResult = Result<(), ActorProcessingErr>;

enum ActorCallback<M> {
    PostStart,
    Message(M),
    Event(SupervisionEvent),
    PostStop,
}

struct CallbackRequest<M> {
    callback: ActorCallback<M>,
    span: Span,
}

/// Channels to the task that has the actor's state. Their drop ends the task at its next await.
#[expect(unnameable_types, missing_debug_implementations, reason = "only ractor holds the state")]
pub struct CallbackChannels<M> {
    requests: mpsc::Sender<CallbackRequest<M>>,
    results: mpsc::Receiver<CallbackResult>,
}

impl<M> CallbackChannels<M> {
    async fn call(&mut self, callback: ActorCallback<M>) -> CallbackResult {
        // If the task has ended, the other channel reports that.
        self.requests.send(CallbackRequest { callback, span: Span::current() }).await.ok();
        self.result().await
    }

    async fn result(&mut self) -> CallbackResult {
        self.results.recv().await.unwrap_or_else(|| Err(ExitReason::Cancelled.into()))
    }
}

/// Starts the actor and runs its callbacks. Sends the result of each, except that of a failed start, which is returned.
async fn run_callbacks<A: ThreadLocalActor>(
    myself: ActorRef<A::Msg>,
    make: MakeLocalActor<A>,
    mut requests: mpsc::Receiver<CallbackRequest<A::Msg>>,
    results: &mpsc::Sender<CallbackResult>,
) -> CallbackResult {
    let (actor, arguments) = make();
    let mut state = actor.pre_start(myself.clone(), arguments).await?;
    results.send(Ok(())).await?;

    while let Some(CallbackRequest { callback, span }) = requests.recv().await {
        let myself = myself.clone();
        let code = async {
            match callback {
                ActorCallback::PostStart => actor.post_start(myself, &mut state).await,
                ActorCallback::Message(message) => actor.handle(myself, message, &mut state).await,
                ActorCallback::Event(event) => {
                    actor.handle_supervisor_evt(myself, event, &mut state).await
                }
                ActorCallback::PostStop => actor.post_stop(myself, &mut state).await,
            }
        };
        results.send(code.instrument(span).await).await?;
    }
    Ok(())
}

crate::impl_actor!([A: ThreadLocalActor] ThreadLocalWorker<A>);

impl<A: ThreadLocalActor> PlainActor for ThreadLocalWorker<A> {
    type Msg = A::Msg;
    type State = CallbackChannels<A::Msg>;
    type Arguments = MakeLocalActor<A>;

    async fn pre_start(
        &self,
        myself: ActorRef<A::Msg>,
        make: MakeLocalActor<A>,
    ) -> Result<Self::State, ActorProcessingErr> {
        let (requests, request_receiver) = mpsc::channel(1);
        let (result_sender, results) = mpsc::channel(1);
        let pid = myself.get_id().pid();
        let guard = ExitGuard::of(pid);
        let span = Span::current();

        let spawn_task = move || {
            let task = async move {
                // The guard drops last, so a restart waits for the drop of the state on this thread.
                let _guard = guard;
                let callbacks = pin!(run_callbacks(myself, make, request_receiver, &result_sender));
                tokio::select! {
                    biased;
                    () = result_sender.closed() => {}
                    end = watched(as_actor(pid, callbacks)) => {
                        result_sender.send(end.unwrap_or_else(|panic| Err(panic.into()))).await.ok();
                    }
                }
            };
            tokio::task::spawn_local(task.instrument(span));
        };
        RunOnThread::spawn(None, Box::new(spawn_task), self.spawner.clone()).await?;

        let mut channels = CallbackChannels { requests, results };
        channels.result().await?;
        Ok(channels)
    }

    async fn post_start(&self, _: ActorRef<A::Msg>, channels: &mut Self::State) -> CallbackResult {
        channels.call(ActorCallback::PostStart).await
    }

    async fn handle(
        &self,
        _: ActorRef<A::Msg>,
        message: A::Msg,
        channels: &mut Self::State,
    ) -> CallbackResult {
        channels.call(ActorCallback::Message(message)).await
    }

    async fn handle_supervisor_evt(
        &self,
        _: ActorRef<A::Msg>,
        event: SupervisionEvent,
        channels: &mut Self::State,
    ) -> CallbackResult {
        channels.call(ActorCallback::Event(event)).await
    }

    async fn post_stop(&self, _: ActorRef<A::Msg>, channels: &mut Self::State) -> CallbackResult {
        channels.call(ActorCallback::PostStop).await
    }
}

/// Actor that calls one function and stops, because a spawner runs nothing but actors.
#[derive(Default)]
struct RunOnThread;

impl ThreadLocalActor for RunOnThread {
    type Msg = ();
    type State = ();
    type Arguments = Box<dyn FnOnce() + Send>;

    async fn pre_start(&self, myself: ActorRef<()>, function: Self::Arguments) -> CallbackResult {
        function();
        myself.stop(None);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use ractor::thread_local::ThreadLocalActor as _;

    use super::{
        ActorCallback, Arc, CallbackRequest, MakeLocalActor, PhantomData, RunOnThread, Span,
        ThreadLocalActorSpawner, ThreadLocalWorker, mpsc, run_callbacks,
    };

    fn nothing() -> Box<dyn FnOnce() + Send> {
        Box::new(|| {})
    }

    #[tokio::test]
    async fn callbacks_end_without_error_after_last_request() {
        let spawner = ThreadLocalActorSpawner::new();
        let (myself, _task) = RunOnThread::spawn(None, nothing(), spawner.clone()).await.unwrap();
        let make: MakeLocalActor<RunOnThread> = Arc::new(|| (RunOnThread, nothing()));

        let (sender, requests) = mpsc::channel(1);
        let request = CallbackRequest { callback: ActorCallback::PostStop, span: Span::none() };
        assert!(sender.try_send(request).is_ok());
        drop(sender);

        let (results, received) = mpsc::channel(2);
        run_callbacks::<RunOnThread>(myself, make, requests, &results).await.unwrap();
        assert_eq!(received.len(), 2, "the start and the stop each have one result");
        drop(spawner);
    }

    #[tokio::test]
    async fn debug_of_thread_local_worker_needs_no_debug_of_actor() {
        let spawner = ThreadLocalActorSpawner::new();
        let worker = ThreadLocalWorker::<RunOnThread> { spawner, actor: PhantomData };
        assert_eq!(format!("{worker:?}"), "ThreadLocalWorker");
    }
}
