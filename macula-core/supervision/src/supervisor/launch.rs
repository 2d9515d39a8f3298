//! Starts of a supervisor: of a whole tree, and of each incarnation.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use ractor::Actor;
use tokio::sync::{oneshot, watch};

use crate::child::{
    ChildSpec, Launcher, RunningChild, StartChild, StartContext, StartFuture, StartRequest,
    call_user,
};
use crate::clock::TokioClock;
use crate::context::{SharedTreeContext, TreeEnvironment, TreeOptions};
use crate::driver::{InputQueue, MachineParts};
use crate::error::StartError;
use crate::exit::ExitReason;
use crate::guard::{ExitGuard, ExitListener};
use crate::path::Path;
use crate::policy::SupervisorFlags;
use crate::proto::{ChildFate, GiveUpAction, Input, SupervisorSettings};
use crate::record::{Availability, ChildRecord};

use super::actor::{SupervisorActor, SupervisorEffects};
use super::machine::SharedMachine;
use super::record::{ChildSpecs, PendingAdminRequests, RunningSupervisor, SupervisorRecord};
use super::reservation::PathReservations;
use super::{Init, RunningTree, Supervisor, SupervisorHandle};

/// Maximum number of queued external requests to one supervisor.
const REQUESTS_LEN_MAX: usize = 16_384;

impl Supervisor {
    /// Returns the spec for another supervisor's list, and the handle to this one.
    #[must_use]
    pub fn split(self) -> (ChildSpec, SupervisorHandle) {
        let id = Some(self.id.clone());
        let policy = self.policy;
        let launch = self.launch();
        let handle = SupervisorHandle(Arc::clone(&launch.record));
        (ChildSpec { id, policy, launcher: Arc::new(launch) }, handle)
    }

    fn launch(mut self) -> SupervisorLaunch {
        let children = ChildSpecs::new(std::mem::take(&mut self.list), self.restarts_dynamic);
        let record = SupervisorRecord::new(self.flags, self.dynamic.is_some(), children);
        SupervisorLaunch { supervisor: self, record: Arc::new(record) }
    }

    /// Starts the supervisor as the root of a tree of its own, and waits until all its children are
    /// up.
    ///
    /// # Errors
    ///
    /// [`StartError`] if a spec is invalid, or a child does not start. Started children were
    /// stopped again.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it is ready, started children are stopped.
    pub async fn start(self, options: TreeOptions) -> Result<RunningTree, StartError> {
        self.start_in(options, TreeEnvironment::default()).await
    }

    async fn start_tree(
        self,
        options: TreeOptions,
        environment: TreeEnvironment,
    ) -> Result<RunningTree, StartError> {
        self.check().map_err(|source| StartError::Illegal { supervisor: "root".into(), source })?;

        let tree =
            SharedTreeContext::new(options, environment).await.map_err(StartError::Failed)?;
        let launch = self.launch();
        let record = Arc::clone(&launch.record);

        let (sender, ended) = watch::channel(None);
        let listener: ExitListener = {
            let record = Arc::clone(&record);
            let tree = Arc::clone(&tree);
            Box::new(move |reason, _started| {
                // A root has no supervisor that would restart it.
                tree.set_stopping();
                record.set_next_state(ChildFate::Down);
                tree.close();
                sender.send_replace(Some(reason));
            })
        };

        // Dropping the sender would cancel the start, so it is kept until the start has ended.
        let (cancel_sender, cancel) = oneshot::channel();
        let request = StartRequest {
            path: Path::root(),
            incarnation: 1,
            listener,
            parent: None,
            tree: Arc::clone(&tree),
            cancel,
        };
        let started = launch.start(request).await;
        drop(cancel_sender);

        let error = match started {
            Ok(Some(_)) => {
                tree.set_started();
                return Ok(RunningTree { handle: SupervisorHandle(record), tree, ended });
            }
            Ok(None) => StartError::Ignored,
            Err(reason) => StartError::Failed(reason),
        };
        tree.close();
        Err(error)
    }
}

/// Methods of [`Supervisor`] for the other crates of Macula.
#[doc(hidden)]
pub trait SupervisorInternals {
    /// Starts the supervisor as [`start`](Supervisor::start) does, as the root of a node.
    fn start_in(
        self,
        options: TreeOptions,
        environment: TreeEnvironment,
    ) -> BoxFuture<'static, Result<RunningTree, StartError>>;

    /// Makes the supervisor end when a worker exceeds its own intensity.
    #[must_use]
    fn escalate_give_up(self) -> Self;

    /// Makes a dynamic supervisor stop its children in the reverse order of their first starts. After `limit`, each child
    /// gets only a short turn, and then those that are left stop together.
    #[must_use]
    fn stop_in_order(self, limit: Duration) -> Self;

    /// Makes the workers below this supervisor begin no further handler once it stops.
    #[must_use]
    fn skip_accepted_work(self) -> Self;

    /// Keeps the supervisor running while a sibling restarts, whatever the strategy of its parent.
    #[must_use]
    fn independent(self) -> Self;
}

impl SupervisorInternals for Supervisor {
    fn start_in(
        self,
        options: TreeOptions,
        environment: TreeEnvironment,
    ) -> BoxFuture<'static, Result<RunningTree, StartError>> {
        // Boxed, so that programs do not compile it again.
        Box::pin(self.start_tree(options, environment))
    }

    fn escalate_give_up(self) -> Self {
        Self { give_up: GiveUpAction::Escalate, ..self }
    }

    fn stop_in_order(self, limit: Duration) -> Self {
        Self { order_limit: Some(limit), ..self }
    }

    fn skip_accepted_work(self) -> Self {
        Self { skips_accepted_work: true, ..self }
    }

    fn independent(self) -> Self {
        Self { is_independent: true, ..self }
    }
}

impl From<Supervisor> for ChildSpec {
    fn from(supervisor: Supervisor) -> Self {
        supervisor.split().0
    }
}

/// Starts the incarnations of a supervisor.
struct SupervisorLaunch {
    /// The supervisor without its list, which is in the record.
    supervisor: Supervisor,
    record: Arc<SupervisorRecord>,
}

impl SupervisorLaunch {
    /// Adds the state machine of a new incarnation to the tree. Returns `None` if the supervisor declines to run.
    fn machine(
        &self,
        context: &StartContext,
        tree: &Arc<SharedTreeContext>,
    ) -> Result<Option<SharedMachine>, ExitReason> {
        let Supervisor { init, flags, policy, intensity_per_child, .. } = &self.supervisor;
        if let Some(init) = init
            && call_user(|| init(context))? == Init::Ignore
        {
            return Ok(None);
        }

        // A reload either precedes this start, or finds the machine.
        let overrides = tree.overrides.read();
        let settings = SupervisorSettings {
            path: context.path.clone(),
            overrides: Arc::clone(&overrides),
            flags: *flags,
            child_backoff: intensity_per_child.then_some(policy.backoff),
            intensity_of: |launcher: &Launcher| launcher.intensity(),
            give_up: self.supervisor.give_up,
            // A second start of a spec that runs is a mistake of the caller, who gets the error.
            retries_first_start: |launcher: &Launcher| {
                launcher.retries_first_start()
                    && launcher.record().status().presence != Availability::Up
            },
            is_independent: |launcher: &Launcher| launcher.is_independent(),
            work_of: self.supervisor.work_of,
        };
        let specs = self.record.children.in_order().iter().map(ChildSpec::for_machine).collect();
        let machine = self.supervisor.machine(settings, specs, tree.split_entropy());
        let machine =
            Arc::new(Mutex::new(machine.map_err(|error| ExitReason::from_error(&error))?));

        self.record.state.lock().machine = Arc::downgrade(&machine);
        self.record.position.set(&context.path, tree);
        tree.add_supervisor(context.path.clone(), Arc::clone(&self.record));
        Ok(Some(SharedMachine(machine)))
    }
}

impl StartChild for SupervisorLaunch {
    fn start(&self, request: StartRequest) -> StartFuture {
        let StartRequest { path, incarnation, listener, parent, tree, cancel } = request;
        let context = StartContext { path, incarnation };
        let machine = match self.machine(&context, &tree) {
            Ok(Some(machine)) => machine,
            Ok(None) => return Box::pin(ready(Ok(None))),
            Err(reason) => return Box::pin(ready(Err(reason))),
        };

        let path = context.path;
        let record = Arc::clone(&self.record);
        let hook = self.supervisor.hook.clone();
        let has_parent = parent.is_some();
        let guard =
            ExitGuard::new(path.clone(), incarnation, self.record(), hook, listener, parent);

        let inputs = InputQueue::new(REQUESTS_LEN_MAX);
        inputs.push_unbounded(Input::Boot);
        let requests = Arc::new(PendingAdminRequests::new());
        let weak_tree = Arc::downgrade(&tree);
        let reservations = Arc::new(PathReservations::new(&guard, weak_tree));
        let (booted, boot) = oneshot::channel();
        let effects = SupervisorEffects {
            path,
            tree,
            machine: machine.clone(),
            guard: Arc::clone(&guard),
            record: Arc::clone(&record),
            requests: Arc::clone(&requests),
            children: BTreeMap::new(),
            reservations: Arc::clone(&reservations),
            booted: Some(booted),
            ending: None,
            finished: false,
        };
        let parts = MachineParts::new(machine, effects, TokioClock, inputs.clone());

        Box::pin(async move {
            let spawned = Actor::spawn(None, SupervisorActor::default(), parts).await;
            let (actor, task) = spawned.map_err(|error| ExitReason::from_error(&error))?;
            drop(task);
            let cell = actor.get_cell();
            guard.watch(cell.clone());

            let running = RunningSupervisor {
                inputs: inputs.clone(),
                requests,
                reservations,
                cell: cell.clone(),
                runtime: tokio::runtime::Handle::current(),
            };
            let mut unfinished = StopOnDrop(Some(inputs.clone()));
            record.open(&Arc::new(running), incarnation);

            let end = Arc::clone(&guard.end);
            let weak_guard = Arc::downgrade(&guard);
            // The guard would keep the supervisor from ending, and so its record from being closed.
            drop(guard);

            let result = await_boot(boot, cancel, &inputs).await;
            unfinished.disarm();

            let Err(reason) = result else {
                let child = RunningChild { cell, guard: weak_guard, inputs: Some(inputs) };
                return Ok(Some((child, None)));
            };

            // The start has failed only when everything that it started has ended. The creator of a
            // tree does not wait for that.
            if has_parent {
                end.wait().await;
            }
            Err(reason)
        })
    }

    fn record(&self) -> Arc<dyn ChildRecord> {
        Arc::clone(&self.record) as Arc<dyn ChildRecord>
    }

    fn is_independent(&self) -> bool {
        self.supervisor.is_independent
    }

    fn children(&self) -> &[ChildSpec] {
        &self.record.children.listed
    }

    fn supervisor(&self) -> Option<(SupervisorFlags, bool)> {
        Some((self.supervisor.flags, self.record.dynamic))
    }
}

/// Waits until a supervisor has started its children.
async fn await_boot(
    mut boot: oneshot::Receiver<Result<(), ExitReason>>,
    cancel: oneshot::Receiver<ExitReason>,
    inputs: &InputQueue<Input<Launcher>>,
) -> Result<(), ExitReason> {
    let result = tokio::select! {
        biased;
        result = &mut boot => result,
        // The start is cancelled: started children are stopped in order, and then it has failed.
        _ = cancel => {
            inputs.push_unbounded(Input::Stop(ExitReason::Cancelled));
            boot.await
        }
    };
    result.unwrap_or(Err(ExitReason::Killed))
}

/// Stops a supervisor if the future of its start is dropped.
struct StopOnDrop(Option<InputQueue<Input<Launcher>>>);

impl StopOnDrop {
    fn disarm(&mut self) {
        self.0 = None;
    }
}

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        if let Some(inputs) = &self.0 {
            inputs.push_unbounded(Input::Stop(ExitReason::Cancelled));
        }
    }
}
