//! Workers: actors, how they are created, and their policies.

mod activity;
mod actor;
pub(crate) mod adopted;
pub mod background;
mod handle;
mod options;
mod own_stop;
mod owned;
mod queue;
mod record;
mod sent;
mod stable;
mod task;
pub(crate) mod thread_local;
mod variant;
mod watch;

use std::any::TypeId;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryFutureExt as _;
use parking_lot::Mutex;
use ractor::Actor;

use crate::driver::Wake;
use crate::path::{ChildId, InvalidId};

use super::child::{
    ChildSpec, Launcher, StartChild, StartContext, StartFuture, StartRequest, call_user,
    spawn_guarded,
};
use super::exit::ExitReason;
use super::guard::{ExitGuard, ExitHook, add_hook};
use super::mailbox::Mailbox;
use super::policy::{Backoff, ChildPolicy, Intensity, Restart, Shutdown};
use super::record::ChildRecord;

use actor::{MessageDelivery, Supervised};
use options::MessageOptions;
use record::WorkerRecord;
use variant::VariantNames;

pub(crate) use activity::WorkerActivity;
pub(crate) use actor::{ActorFailure, record_failure};
pub(crate) use handle::with_deadline;
pub use handle::{ActorCallError, Handle, HandleInternals, WorkerHandle, WorkerLifecycle};
pub(crate) use own_stop::supervisor_of;
pub(crate) use owned::OwnedWork;
pub(crate) use task::{JobLiveness, work_of};
pub use task::{RunTask, TaskWorker};
pub use watch::{catch_panic, watched};

/// Back-off of a worker that retries its first start, and sets none.
const START_BACKOFF: Backoff =
    Backoff::exponential(Duration::from_millis(100), Duration::from_secs(30));

/// Decision of a child's start function.
#[derive(Debug)]
pub enum Start<A: Actor> {
    /// Run this actor with these arguments.
    Run(A, A::Arguments),
    /// Run the actor, and return information to the caller that requested the start. OTP's `{ok,
    /// Pid, Info}`.
    RunWithInfo(A, A::Arguments, String),
    /// Do not run. OTP's `ignore`.
    Ignore,
}

type ActorStartFn<A> = dyn Fn(&StartContext) -> Result<Start<A>, ExitReason> + Send + Sync;

/// Actor under supervision: how it is created, and its policy.
///
/// [`#[actor]`](macro@crate::actor) gives its type the function `worker`. For a hand-written ractor actor, call
/// [`new`](Self::new). On a node of `macula-workload`:
///
#[cfg_attr(not(doctest), doc = include_str!("../doc/worker.md"))]
///
/// Without a node, with the crate `macula-supervision`:
///
/// ```
/// use macula_supervision::ractor::{Actor, ActorProcessingErr, ActorRef};
/// use macula_supervision::{Restart, Worker};
///
/// struct Echo;
/// impl Actor for Echo {
///     type Msg = String;
///     type State = ();
///     type Arguments = ();
///     async fn pre_start(&self, _: ActorRef<String>, (): ()) -> Result<(), ActorProcessingErr> {
///         Ok(())
///     }
/// }
///
/// let worker = Worker::new("echo", || (Echo, ()))?.restart(Restart::Transient);
/// let (spec, handle) = worker.split();
/// assert_eq!(spec.id().unwrap().as_str(), "echo");
/// assert!(handle.cast("too early".into()).is_err());
/// # Ok::<(), macula_supervision::path::InvalidId>(())
/// ```
#[doc(alias("GenServer", "gen_server", "actor"))]
pub struct Worker<A: Supervisable> {
    pub(crate) settings: WorkerSettings,
    pub(crate) parts: A::Parts,
}

/// Actor that a [`Worker`] can run: a type with [`#[actor]`](macro@crate::actor), or an implementation of ractor's `Actor`.
///
/// Programs do not implement this trait themselves.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is no actor",
    note = "put `#[actor]` on its `impl` block, or implement `Actor` of ractor 0.16"
)]
pub trait Supervisable: Sized + 'static {
    /// Handle to the actor, which stays valid across restarts.
    type Handle: Clone + Send + Sync + 'static;

    /// Means to create the actor.
    #[doc(hidden)]
    type Parts: Send + Sync;

    /// Returns the spec and the handle of a worker.
    #[doc(hidden)]
    fn split(settings: WorkerSettings, parts: Self::Parts) -> (ChildSpec, Self::Handle);
}

/// Settings that workers of all kinds have.
#[doc(hidden)]
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "`Worker` shows the settings")]
pub struct WorkerSettings {
    pub(crate) id: Option<ChildId>,
    pub(crate) policy: ChildPolicy,
    pub(crate) retries_first_start: bool,
    pub(crate) intensity: Option<Intensity>,
    pub(crate) hook: Option<ExitHook>,
    pub(crate) mailbox: Mailbox,
}

impl WorkerSettings {
    pub(crate) fn new(id: Option<ChildId>) -> Self {
        Self {
            id,
            policy: ChildPolicy::worker(),
            retries_first_start: false,
            intensity: None,
            hook: None,
            mailbox: Mailbox::default(),
        }
    }
}

/// Parts of the worker of a hand-written ractor actor.
#[doc(hidden)]
#[expect(missing_debug_implementations, reason = "`Worker` shows the settings")]
pub struct RactorParts<A: Actor> {
    name: Option<String>,
    messages: MessageOptions<A::Msg>,
    make: Arc<ActorStartFn<A>>,
    launcher: LauncherFn<A>,
}

/// Removes the type of a worker's actor. The function compiles the life cycle of the actor.
type LauncherFn<A> = fn(WorkerLaunch<A>) -> Launcher;

impl<A: Supervisable> Debug for Worker<A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Worker")
            .field("id", &self.settings.id)
            .field("policy", &self.settings.policy)
            .field("mailbox", &self.settings.mailbox)
            .finish_non_exhaustive()
    }
}

/// Workers of hand-written ractor actors.
impl<A: Actor> Worker<A> {
    /// Creates a permanent worker with an id. `make` creates the actor for each incarnation.
    ///
    /// # Errors
    ///
    /// [`InvalidId`] if the id is invalid.
    pub fn new(
        id: impl Into<String>,
        make: impl Fn() -> (A, A::Arguments) + Send + Sync + 'static,
    ) -> Result<Self, InvalidId> {
        Ok(Self::unnamed(make).id(ChildId::new(id.into())?))
    }

    /// Creates a permanent worker whose start function gets its path and incarnation, and may
    /// decline.
    ///
    /// # Errors
    ///
    /// [`InvalidId`] if the id is invalid.
    pub fn with(
        id: impl Into<String>,
        make: impl Fn(&StartContext) -> Result<Start<A>, ExitReason> + Send + Sync + 'static,
    ) -> Result<Self, InvalidId> {
        Ok(Self::build(Some(ChildId::new(id.into())?), make, launcher))
    }

    /// Creates a permanent worker without an id, for a dynamic supervisor, which numbers it.
    pub fn unnamed(make: impl Fn() -> (A, A::Arguments) + Send + Sync + 'static) -> Self {
        let make = move |_context: &StartContext| {
            let (actor, arguments) = make();
            Ok(Start::Run(actor, arguments))
        };
        Self::build(None, make, launcher)
    }

    /// Creates a temporary worker without an id, from values that can be used only once.
    ///
    /// The actor and its arguments are moved at the start, and no copy is kept.
    pub fn temporary(actor: A, arguments: A::Arguments) -> Self
    where
        A: Sync,
        A::Arguments: Send,
    {
        let parts = Mutex::new(Some((actor, arguments)));
        let make = move |_context: &StartContext| {
            let parts = parts.lock().take();
            parts.map(|(actor, arguments)| Start::Run(actor, arguments)).ok_or_else(|| {
                ExitReason::error("a worker made with `temporary` cannot be restarted")
            })
        };
        Self::build(None, make, launcher).restart(Restart::Temporary)
    }

    fn build(
        id: Option<ChildId>,
        make: impl Fn(&StartContext) -> Result<Start<A>, ExitReason> + Send + Sync + 'static,
        launcher: LauncherFn<A>,
    ) -> Self {
        let wake_ups = [TypeId::of::<RunTask>(), TypeId::of::<Wake>()];
        let messages = MessageOptions {
            mailbox: Mailbox::default(),
            has_messages: !wake_ups.contains(&TypeId::of::<A::Msg>()),
            stop_message: None,
            signal_stop: None,
            normal_stops: Vec::new(),
            variant_names: None,
        };

        let parts = RactorParts { name: None, messages, make: Arc::new(make), launcher };
        Self { settings: WorkerSettings::new(id), parts }
    }

    /// Registers each incarnation under a name in ractor's registry, which the whole process shares.
    ///
    /// A start fails while another actor has the name.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.parts.name = Some(name.into());
        self
    }

    /// Sets a message that asks the actor to finish its work, and then to stop itself.
    ///
    /// Use this for an actor that keeps work in its state, such as ractor's factory with `FactoryMessage::DrainRequests`.
    /// A graceful stop sends the message after the queued ones. An actor that still runs after half of its
    /// [`shutdown`](Self::shutdown) limit is stopped as usual. A stop after the failure of a sibling sends no message.
    #[must_use]
    pub fn stop_message(mut self, message: impl Fn() -> A::Msg + Send + Sync + 'static) -> Self {
        self.parts.messages.stop_message = Some(Box::new(message));
        self
    }

    /// Makes `stop(Some(text))` a normal exit, of the actor and of its linked actors. Call this once for each text.
    ///
    /// By default any text but `normal` and `shutdown` is a failure, as in OTP, and so restarts a transient worker.
    #[must_use]
    pub fn normal_stop(mut self, text: impl Into<String>) -> Self {
        self.parts.messages.normal_stops.push(text.into().into());
        self
    }

    /// Makes crash reports show the variant of a message by its name, and not by its number.
    ///
    /// The name is the first word that `Debug` writes. With a derived `Debug`, no field is ever formatted.
    #[must_use]
    pub fn name_variants(mut self) -> Self
    where
        A::Msg: Debug,
    {
        self.parts.messages.variant_names = Some(Box::new(VariantNames::new()));
        self
    }
}

impl<A: Supervisable> Worker<A> {
    /// Sets the id.
    #[must_use]
    pub fn id(mut self, id: ChildId) -> Self {
        self.settings.id = Some(id);
        self
    }

    /// Sets when the worker is restarted.
    #[must_use]
    pub fn restart(mut self, restart: Restart) -> Self {
        self.settings.policy.restart = restart;
        self
    }

    /// Gives the worker up if it needs more than `intensity` restarts in `period`. Default: no limit of its own.
    ///
    /// The worker then stays down, and its supervisor and siblings continue. Its restarts do not count for the intensity
    /// of the supervisor. Restarts after a [back-off](Self::backoff) count too.
    #[must_use]
    #[doc(alias = "restart_limit", alias = "max_restarts")]
    pub fn intensity(mut self, intensity: u32, period: Duration) -> Self {
        self.settings.intensity = Some(Intensity { restarts: intensity, period });
        self
    }

    /// Sets the method of stopping the worker.
    ///
    /// In the first half of a time limit, the actor finishes its messages, piped futures and linked actors.
    /// The time limit also holds for the `post_stop` of an actor that stops itself. [`Shutdown::Brutal`] allows five
    /// seconds for that.
    #[must_use]
    pub fn shutdown(mut self, shutdown: Shutdown) -> Self {
        self.settings.policy.shutdown = shutdown;
        self
    }

    /// Sets whether the worker's end counts for the supervisor's auto-shutdown.
    #[must_use]
    pub fn significant(mut self, significant: bool) -> Self {
        self.settings.policy.significant = significant;
        self
    }

    /// Sets the delay before restarts.
    #[must_use]
    pub fn backoff(mut self, backoff: Backoff) -> Self {
        self.settings.policy.backoff = backoff;
        self
    }

    /// Retries a failed first start like any later one, so that a program starts while its database is down.
    ///
    /// The call that starts the worker, or its supervisor, then succeeds after the first attempt, and the worker is listed
    /// as restarting. A worker without a [back-off](Self::backoff) gets one from 100 ms to 30 s, for all its restarts.
    /// A temporary worker is never retried.
    #[must_use]
    pub fn retry_first_start(mut self) -> Self {
        self.settings.retries_first_start = true;
        if self.settings.policy.backoff.is_none() {
            self.settings.policy.backoff = START_BACKOFF;
        }
        self
    }

    /// Sets the maximum run time of a handler or a start. A worker that takes longer is killed and
    /// counts as failed, within 1.25 times the bound, at the next await.
    ///
    /// The start function and the part of `pre_start` before its first wait run in the supervisor's
    /// own turn. They must not block the thread.
    #[must_use]
    pub fn liveness(mut self, bound: Duration) -> Self {
        self.settings.policy.liveness = Some(bound);
        self
    }

    /// Sets the configuration of the mailbox.
    #[must_use]
    pub fn mailbox(mut self, mailbox: Mailbox) -> Self {
        self.settings.mailbox = mailbox;
        self
    }

    /// Adds a hook that runs after every end of an incarnation: after a stop, and also after a
    /// panic, a kill or a cancelled task, for which ractor's `post_stop` is not called.
    ///
    /// The hook runs after the actor's state is dropped and before a replacement starts. It can run
    /// on any thread, so it must not block. Hooks run in the order in which they were added.
    #[must_use]
    #[doc(alias = "terminate")]
    pub fn on_exit(mut self, hook: impl Fn(&ExitReason) + Send + Sync + 'static) -> Self {
        self.settings.hook = Some(add_hook(self.settings.hook, hook));
        self
    }

    /// Returns the spec for a supervisor's list, and a handle to the actor.
    #[must_use]
    pub fn split(self) -> (ChildSpec, A::Handle) {
        A::split(self.settings, self.parts)
    }
}

impl<A: Actor> Supervisable for A {
    type Handle = Handle<A::Msg>;
    type Parts = RactorParts<A>;

    fn split(settings: WorkerSettings, parts: RactorParts<A>) -> (ChildSpec, Handle<A::Msg>) {
        let WorkerSettings { id, policy, retries_first_start, intensity, hook, mailbox } = settings;
        let RactorParts { name, messages, make, launcher } = parts;
        let record = Arc::new(WorkerRecord::new(MessageOptions { mailbox, ..messages }));
        let launch = WorkerLaunch {
            retries_first_start,
            make,
            intensity,
            name,
            hook,
            record: Arc::clone(&record),
        };
        (
            ChildSpec { id, policy, launcher: launcher(launch) },
            Handle { record, call_timeout: None },
        )
    }
}

fn launcher<A: Actor>(launch: WorkerLaunch<A>) -> Launcher {
    Arc::new(launch)
}

impl<A: Supervisable> From<Worker<A>> for ChildSpec {
    fn from(worker: Worker<A>) -> Self {
        worker.split().0
    }
}

struct WorkerLaunch<A: Actor> {
    retries_first_start: bool,
    make: Arc<ActorStartFn<A>>,
    intensity: Option<Intensity>,
    name: Option<String>,
    hook: Option<ExitHook>,
    record: Arc<WorkerRecord<A::Msg>>,
}

impl<A: Actor> StartChild for WorkerLaunch<A> {
    fn start(&self, request: StartRequest) -> StartFuture {
        let StartRequest { path, incarnation, listener, parent, tree, cancel } = request;
        let make = Arc::clone(&self.make);
        let name = self.name.clone();
        let hook = self.hook.clone();
        let record = Arc::clone(&self.record);

        Box::pin(async move {
            record.prepare(&path, &tree, incarnation);
            let context = StartContext { path, incarnation };
            let (actor, arguments, info) = match call_user(|| make(&context))? {
                Start::Run(actor, arguments) => (actor, arguments, None),
                Start::RunWithInfo(actor, arguments, info) => (actor, arguments, Some(info)),
                Start::Ignore => return Ok(None),
            };
            drop(make);

            let child = Arc::clone(&record) as Arc<dyn ChildRecord>;
            let guard = ExitGuard::new(context.path, incarnation, child, hook, listener, parent);
            let actor = Supervised {
                actor,
                stop_reasons: tree.stop_reasons.clone(),
                wake_ups: Arc::clone(&tree.wake_ups),
                incarnation,
                delivery: MessageDelivery::default(),
                record,
                guard: Arc::clone(&guard),
            };
            let spawn =
                Actor::spawn(name, actor, arguments).map_ok(|(actor, _task)| actor.get_cell());
            Ok(spawn_guarded(spawn, guard, cancel).await?.map(|child| (child, info)))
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

#[cfg(test)]
mod tests;
