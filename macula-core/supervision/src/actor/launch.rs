//! Workers of actors, and the ractor actor in which each incarnation runs.
//!
//! The ractor actor gives the incarnation its task, its number and its kill. It gets no messages: it serves the actor's own
//! mailbox in `post_start`, and stops afterwards.

use std::marker::PhantomData;
use std::pin::pin;
use std::sync::Arc;

use futures_util::TryFutureExt as _;
use futures_util::future::BoxFuture;
use ractor::{Actor, ActorProcessingErr, ActorRef};

use crate::child::{
    ChildSpec, ChildSpecInternals as _, NameRegistration, StartChild, StartFuture, StartRequest,
    spawn_guarded,
};
use crate::context::TreeEnvironment;
use crate::exit::ExitReason;
use crate::guard::{ExitGuard, ExitHook};
use crate::path::Path;
use crate::policy::Intensity;
use crate::ractor_features::{LocalMessage, PlainActor};
use crate::record::ChildRecord;
use crate::worker::{ActorFailure, Supervisable, WorkerSettings, record_failure, watched};

use super::context::ActorContext;
use super::handle::ActorHandle;
use super::incarnation::{ActorBehavior, RunningIncarnation, run_code};
use super::message::SenderSpan;
use super::record::ActorRecord;
use super::request::ActorInterface;

/// Type with [`#[actor]`](macro@crate::actor), as a bound for generic code.
pub trait TypedActor:
    ActorBehavior + Supervisable<Handle = ActorHandle<Self>, Parts = ActorParts<Self>>
{
}

impl<A: ActorBehavior + Supervisable<Handle = ActorHandle<A>, Parts = ActorParts<A>>> TypedActor
    for A
{
}

/// Future that creates the state of an incarnation.
pub type ActorStartFuture<'a, A> = BoxFuture<'a, Result<A, ActorProcessingErr>>;

type CreateActor<A> = dyn Fn(&ActorContext<A>) -> ActorStartFuture<'_, A> + Send + Sync;

type RegisterActor<A> =
    dyn Fn(&TreeEnvironment, &Path, ActorHandle<A>) -> NameRegistration + Send + Sync;

/// Parts of the worker of an actor.
#[expect(missing_debug_implementations, reason = "`Worker` shows the settings")]
pub struct ActorParts<A: ActorInterface> {
    pub(super) create: Arc<CreateActor<A>>,
    /// Function that serves the actor to other nodes.
    pub(super) register: Option<Arc<RegisterActor<A>>>,
}

impl<A: ActorBehavior> ActorParts<A> {
    /// Returns a spec whose incarnations use a record.
    pub(super) fn spec(
        &self,
        settings: WorkerSettings,
        record: Arc<ActorRecord<A::Message>>,
    ) -> ChildSpec {
        let WorkerSettings { id, policy, retries_first_start, intensity, hook, .. } = settings;
        let handle = ActorHandle::<A>(Arc::clone(&record));
        let launch = ActorLaunch {
            retries_first_start,
            intensity,
            hook,
            create: Arc::clone(&self.create),
            record,
        };

        let spec = ChildSpec { id, policy, launcher: Arc::new(launch) };
        match self.register.clone() {
            Some(register) => {
                spec.with_name(move |environment, path| register(environment, path, handle.clone()))
            }
            None => spec,
        }
    }
}

struct ActorLaunch<A: ActorInterface> {
    retries_first_start: bool,
    intensity: Option<Intensity>,
    hook: Option<ExitHook>,
    create: Arc<CreateActor<A>>,
    record: Arc<ActorRecord<A::Message>>,
}

impl<A: ActorBehavior> StartChild for ActorLaunch<A> {
    fn start(&self, request: StartRequest) -> StartFuture {
        let StartRequest { path, incarnation, listener, parent, tree, cancel } = request;
        self.record.position.set(&path, &tree);
        self.record.begin_start(incarnation);

        let guard =
            ExitGuard::new(path, incarnation, self.record(), self.hook.clone(), listener, parent);
        let arguments = IncarnationStart {
            create: Arc::clone(&self.create),
            record: Arc::clone(&self.record),
            guard: Arc::clone(&guard),
            incarnation,
        };
        Box::pin(async move {
            // The future has to be owned: a cancelled start ends only when that is dropped.
            let spawn = Box::pin(Actor::spawn(None, IncarnationHost(PhantomData), arguments));
            let child =
                spawn_guarded(spawn.map_ok(|(actor, _task)| actor.get_cell()), guard, cancel)
                    .await?;
            Ok(child.map(|child| (child, None)))
        })
    }

    fn record(&self) -> Arc<dyn ChildRecord> {
        Arc::clone(&self.record) as Arc<dyn ChildRecord>
    }

    fn retries_first_start(&self) -> bool {
        self.retries_first_start
    }

    fn intensity(&self) -> Option<Intensity> {
        self.intensity
    }
}

struct IncarnationStart<A: ActorInterface> {
    create: Arc<CreateActor<A>>,
    record: Arc<ActorRecord<A::Message>>,
    guard: Arc<ExitGuard>,
    incarnation: u64,
}

/// The ractor actor of one incarnation.
struct IncarnationHost<A>(PhantomData<fn() -> A>);

enum NoMessage {}

impl LocalMessage for NoMessage {}

crate::impl_actor!([A: ActorBehavior] IncarnationHost<A>);

impl<A: ActorBehavior> PlainActor for IncarnationHost<A> {
    type Msg = NoMessage;
    type State = RunningIncarnation<A>;
    type Arguments = IncarnationStart<A>;

    async fn pre_start(
        &self,
        myself: ActorRef<NoMessage>,
        start: IncarnationStart<A>,
    ) -> Result<RunningIncarnation<A>, ActorProcessingErr> {
        let IncarnationStart { create, record, guard, incarnation } = start;
        guard.watch(myself.get_cell());
        record.lock().mailbox.pid = Some(guard.pid());
        let cx = ActorContext::new(record, myself.get_cell(), guard);

        let created =
            watched(run_code(&cx, &SenderSpan::NONE, pin!(async { create(&cx).await }))).await;
        let actor = failure_of(created).map_err(|failure| record_failure(&cx.guard, failure))?;

        cx.guard.end.mark_started();
        cx.record.open(incarnation);
        Ok(RunningIncarnation::new(actor, cx))
    }

    async fn post_start(
        &self,
        myself: ActorRef<NoMessage>,
        incarnation: &mut RunningIncarnation<A>,
    ) -> Result<(), ActorProcessingErr> {
        let ended = watched(pin!(incarnation.run())).await;
        incarnation.halt();

        let guard = &incarnation.cx.guard;
        guard.end.record(failure_of(ended).map_err(|failure| record_failure(guard, failure))?);
        myself.stop(None);
        Ok(())
    }
}

fn failure_of<T>(
    outcome: Result<Result<T, ActorProcessingErr>, ExitReason>,
) -> Result<T, ActorFailure> {
    outcome.map_err(ActorFailure::Panic)?.map_err(ActorFailure::Error)
}
