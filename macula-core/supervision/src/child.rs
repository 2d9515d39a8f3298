//! Specs of children, and how a child of any kind is started.

use std::any::Any;
use std::fmt::Debug;
use std::sync::{Arc, Weak};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use ractor::{ActorCell, SpawnErr};
use tokio::sync::oneshot;

use crate::driver::InputQueue;
use crate::path::{ChildId, Path};
use crate::worker::catch_panic;

use super::context::{SharedTreeContext, TreeEnvironment};
use super::exit::{ExitReason, Ignore};
use super::guard::{ExitGuard, ExitListener};
use super::policy::{ChildPolicy, Intensity, SupervisorFlags};
use super::proto::{Input, Spec, StopPlan};
use super::record::{ChildRecord, NameSlot};

/// Argument of a child's start function.
#[derive(Debug, Clone)]
pub struct StartContext {
    /// Path of the child.
    pub path: Path,
    /// Incarnation that starts, from 1.
    pub incarnation: u64,
}

/// Child of any type, for the list of a supervisor.
///
/// A spec and its clones belong to one position in one tree: a second start while the first child
/// runs fails. For several children of one kind, create one spec for each.
#[derive(Clone)]
pub struct ChildSpec {
    pub(super) id: Option<ChildId>,
    pub(super) policy: ChildPolicy,
    pub(super) launcher: Launcher,
}

impl Debug for ChildSpec {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ChildSpec")
            .field("id", &self.id)
            .field("policy", &self.policy)
            .finish_non_exhaustive()
    }
}

impl ChildSpec {
    /// Returns the id, or `None` for a child that its dynamic supervisor numbers.
    #[must_use]
    pub const fn id(&self) -> Option<&ChildId> {
        self.id.as_ref()
    }

    /// Returns the policy, before overrides from the configuration.
    #[doc(hidden)]
    pub const fn policy(&self) -> &ChildPolicy {
        &self.policy
    }

    /// Sets the policy.
    #[doc(hidden)]
    pub fn with_policy(self, policy: ChildPolicy) -> Self {
        Self { policy, ..self }
    }

    /// Adds a condition that is checked before each start and restart. An error of `condition` is the
    /// reason of a failed start. `condition` must not block.
    #[doc(hidden)]
    pub fn start_if(
        self,
        condition: impl Fn() -> Result<(), ExitReason> + Send + Sync + 'static,
    ) -> Self {
        self.wrap_start(move |launcher, request| match call_user(&condition) {
            Ok(()) => launcher.start(request),
            Err(reason) => Box::pin(std::future::ready(Err(reason))),
        })
    }

    /// Passes each start to `start`, together with the child's own launcher.
    fn wrap_start(
        self,
        start: impl Fn(&Launcher, StartRequest) -> StartFuture + Send + Sync + 'static,
    ) -> Self {
        let launcher = WrappedLaunch { launcher: self.launcher, start: Box::new(start) };
        Self { launcher: Arc::new(launcher), ..self }
    }

    /// Returns the specs of the children, if this is a supervisor with a list.
    #[doc(hidden)]
    pub fn children(&self) -> &[Self] {
        self.launcher.children()
    }

    /// Returns the flags of a supervisor, and whether it is a dynamic one. `None` for a worker.
    #[doc(hidden)]
    pub fn supervisor(&self) -> Option<(SupervisorFlags, bool)> {
        self.launcher.supervisor()
    }

    /// Returns the spec for the state machine of a supervisor.
    pub(super) fn for_machine(&self) -> Spec<Launcher> {
        let status = self.launcher.record().status();
        Spec {
            id: self.id.clone(),
            policy: self.policy,
            last_incarnation: status.incarnation,
            failures: status.failures,
            payload: Arc::clone(&self.launcher),
        }
    }
}

/// Methods of [`ChildSpec`] for the other crates of Macula.
#[doc(hidden)]
pub trait ChildSpecInternals {
    /// Runs the child and its descendants on the runtime of the program, if the tree has another one.
    fn on_program_runtime(self) -> Self;

    /// Runs the child and its descendants on a runtime.
    fn on_runtime(self, runtime: tokio::runtime::Handle) -> Self;

    /// Returns true if the code gives a worker an intensity of its own.
    fn has_intensity(&self) -> bool;

    /// Registers a name for a worker before its first start, and keeps it until the worker is removed or the spec is dropped.
    ///
    /// `register` must not block, and its error is the reason of a failed start.
    fn with_name(
        self,
        register: impl Fn(&TreeEnvironment, &Path) -> NameRegistration + Send + Sync + 'static,
    ) -> Self;
}

/// Value whose drop withdraws a name, or the reason why the name was not registered.
#[doc(hidden)]
pub type NameRegistration = Result<Box<dyn Any + Send>, ExitReason>;

impl ChildSpecInternals for ChildSpec {
    fn on_program_runtime(self) -> Self {
        self.wrap_start(|launcher, request| match request.tree.environment.program.clone() {
            Some(program) => start_on(&program, launcher, request),
            None => launcher.start(request),
        })
    }

    fn on_runtime(self, runtime: tokio::runtime::Handle) -> Self {
        self.wrap_start(move |launcher, request| start_on(&runtime, launcher, request))
    }

    fn has_intensity(&self) -> bool {
        self.launcher.intensity().is_some()
    }

    fn with_name(
        self,
        register: impl Fn(&TreeEnvironment, &Path) -> NameRegistration + Send + Sync + 'static,
    ) -> Self {
        let slot = Arc::new(NameSlot::default());
        self.wrap_start(move |launcher, request| {
            if slot.lock().is_none() {
                match call_user(|| register(&request.tree.environment, &request.path)) {
                    Ok(registration) => *slot.lock() = Some(registration),
                    Err(reason) => return Box::pin(std::future::ready(Err(reason))),
                }
                launcher.record().note_name(Arc::downgrade(&slot));
            }
            launcher.start(request)
        })
    }
}

/// Starts a child, any number of times.
pub(super) type Launcher = Arc<dyn StartChild>;

/// Start of a child that is in progress.
pub(super) type StartFuture = BoxFuture<'static, StartResult>;

pub(super) trait StartChild: Send + Sync {
    fn start(&self, request: StartRequest) -> StartFuture;

    fn record(&self) -> Arc<dyn ChildRecord>;

    /// Returns the intensity after which the child is given up.
    fn intensity(&self) -> Option<Intensity> {
        None
    }

    /// Returns `true` if a failed first start is retried.
    fn retries_first_start(&self) -> bool {
        false
    }

    /// Returns `true` if the restart of a sibling never takes the child along.
    fn is_independent(&self) -> bool {
        false
    }

    fn children(&self) -> &[ChildSpec] {
        &[]
    }

    fn supervisor(&self) -> Option<(SupervisorFlags, bool)> {
        None
    }
}

impl Debug for dyn StartChild {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Launcher")
    }
}

/// Arguments of one start.
pub(super) struct StartRequest {
    pub(super) path: Path,
    pub(super) incarnation: u64,
    pub(super) listener: ExitListener,
    pub(super) parent: Option<Arc<ExitGuard>>,
    pub(super) tree: Arc<SharedTreeContext>,
    /// Signal that the start is cancelled, with the exit reason.
    pub(super) cancel: oneshot::Receiver<ExitReason>,
}

/// Result of a start: the child with information for the caller, or `None` if the child declined.
pub(super) type StartResult = Result<Option<(RunningChild, Option<String>)>, ExitReason>;

/// Running incarnation of a child.
pub(super) struct RunningChild {
    pub(super) cell: ActorCell,
    pub(super) guard: Weak<ExitGuard>,
    /// Present for a supervisor. Supervisors are stopped by an input, so that they still handle the
    /// exits of their children.
    pub(super) inputs: Option<InputQueue<Input<Launcher>>>,
}

impl RunningChild {
    pub(super) fn stop(&self, plan: StopPlan) {
        if let Some(inputs) = &self.inputs {
            return inputs.push_unbounded(Input::Stop(ExitReason::Shutdown));
        }
        let guard = self.guard.upgrade();
        if !guard.is_some_and(|guard| guard.end.child().stop_gracefully(plan)) {
            self.cell.stop(Some("shutdown".to_owned()));
        }
    }

    /// Kills the child. Without a `reason`, the exit reason is the kill.
    pub(super) fn kill(&self, reason: Option<ExitReason>) {
        match self.guard.upgrade() {
            Some(guard) => guard.kill_actor(reason),
            None => self.cell.kill(),
        }
    }
}

/// Spawns the ractor actor of a worker. Returns `None` if the actor declines to run.
///
/// The actor holds `guard` too. The incarnation must not end before the reason of a failed start is recorded.
pub(super) async fn spawn_guarded(
    spawn: impl Future<Output = Result<ActorCell, SpawnErr>>,
    guard: Arc<ExitGuard>,
    cancel: oneshot::Receiver<ExitReason>,
) -> Result<Option<RunningChild>, ExitReason> {
    let end = Arc::clone(&guard.end);
    let failure = tokio::select! {
        biased;
        spawned = spawn => match spawned {
            Ok(cell) => return Ok(Some(RunningChild { cell, guard: Arc::downgrade(&guard), inputs: None })),
            Err(SpawnErr::StartupFailed(error)) if error.is::<Ignore>() => Ok(None),
            Err(SpawnErr::StartupFailed(_)) => Err(end.reason().unwrap_or(ExitReason::Killed)),
            Err(error) => Err(ExitReason::from_error(&error)),
        },
        reason = cancel => Err(reason.unwrap_or(ExitReason::Cancelled)),
    };

    if let Err(reason) = &failure {
        end.record(reason.clone());
    }
    drop(guard);

    // The start has failed only when everything that it started has ended.
    end.wait().await;
    failure
}

/// Calls a user's function for a start. A panic is a failed start.
pub(super) fn call_user<T>(
    function: impl FnOnce() -> Result<T, ExitReason>,
) -> Result<T, ExitReason> {
    catch_panic(function)?
}

/// Child whose start passes through a function.
struct WrappedLaunch {
    launcher: Launcher,
    start: Box<WrappedStartFn>,
}

type WrappedStartFn = dyn Fn(&Launcher, StartRequest) -> StartFuture + Send + Sync;

impl StartChild for WrappedLaunch {
    fn start(&self, request: StartRequest) -> StartFuture {
        (self.start)(&self.launcher, request)
    }

    fn record(&self) -> Arc<dyn ChildRecord> {
        self.launcher.record()
    }

    fn intensity(&self) -> Option<Intensity> {
        self.launcher.intensity()
    }

    fn retries_first_start(&self) -> bool {
        self.launcher.retries_first_start()
    }

    fn is_independent(&self) -> bool {
        self.launcher.is_independent()
    }

    fn children(&self) -> &[ChildSpec] {
        self.launcher.children()
    }

    fn supervisor(&self) -> Option<(SupervisorFlags, bool)> {
        self.launcher.supervisor()
    }
}

/// Starts a child on another runtime, such as that of the program.
///
/// The end of that runtime ends the runtime of the tree a moment later. The supervisor does not learn of the child's
/// end then, so that it reports no failure and attempts no restart.
fn start_on(
    target: &tokio::runtime::Handle,
    launcher: &Launcher,
    request: StartRequest,
) -> StartFuture {
    let launcher = Arc::clone(launcher);
    let runtime = target.clone();
    let listener = request.listener;
    let listener: ExitListener = Box::new(move |reason, started| {
        // A runtime that ends cancels each new task at once.
        let is_runtime_ending = matches!(runtime.spawn(async {}).now_or_never(), Some(Err(_)));
        if !is_runtime_ending {
            listener(reason, started);
        }
    });

    let request = StartRequest { listener, ..request };
    let start = target.spawn(async move { launcher.start(request).await });
    Box::pin(async move {
        match start.await {
            Ok(result) => result,
            Err(error) if error.is_cancelled() => std::future::pending().await,
            Err(panic) => Err(ExitReason::from_error(&panic)),
        }
    })
}
