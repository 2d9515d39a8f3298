//! Stable handles to supervisors, with OTP's admin calls.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use ractor::ActorCell;
use tokio::time::timeout;

use crate::blocking::current_actor;
use crate::child::{ChildSpec, Launcher};
use crate::context::SharedTreeContext;
use crate::error::AdminError;
use crate::exit::ExitReason;
use crate::forward::is_in_actor_task;
use crate::guard::ExitGuard;
use crate::path::{ChildId, Path};
use crate::policy::{Restart, SupervisorFlags};
use crate::proto::{AdminReply, ChildCounts, ChildInfo, ChildKey, Input, Request, Target};
use crate::record::{Availability, wait_for};
use crate::stopping::DrainHold;

use super::record::{AdminEffect, RunningSupervisor, SupervisorRecord};
use super::reservation::{PathReservation, ReservedTask, ReservedTaskEnd, TASK_INCARNATION};

/// Time for which a request waits until the task that it names has started its child.
const CHILD_TIMEOUT: Duration = Duration::from_secs(5);

/// Stable handle to a supervisor, which survives restarts.
///
/// ```
/// # use macula_supervision::{Supervisor, TreeOptions, Worker};
/// # async fn open_room() -> Result<(), String> { std::future::pending().await }
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let (spec, rooms) = Supervisor::dynamic("rooms", 1_000)?.split();
/// let tree = Supervisor::new("root")?.child(spec).start(TreeOptions::default()).await?;
/// rooms.start_child(Worker::task("blue", open_room)?).await?;
/// assert_eq!(rooms.which_children().await?.len(), 1);
/// rooms.terminate_child("blue").await?;
/// # tree.stop().await;
/// # Ok(())
/// # }
/// ```
///
/// On a node, import from `macula_workload::supervision`, and call `node.spawn_child(spec)` instead of starting a tree.
#[derive(Clone)]
pub struct SupervisorHandle(pub(super) Arc<SupervisorRecord>);

impl Debug for SupervisorHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("SupervisorHandle").field(&self.path()).finish()
    }
}

/// A child that was started through a handle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartedChild {
    /// The child is running, or [retries its first start](crate::Worker::retry_first_start).
    Running {
        /// The key, for requests about a child of a dynamic supervisor.
        key: ChildKey,
        /// Id of the child.
        id: ChildId,
        /// Information from the child's start function.
        info: Option<String>,
    },
    /// The child declined to run.
    Ignored,
}

impl SupervisorHandle {
    /// Returns the path of the supervisor, or `None` before its first start.
    #[must_use]
    pub fn path(&self) -> Option<Path> {
        self.0.position.path()
    }

    /// Returns the availability of the supervisor.
    #[must_use]
    pub fn presence(&self) -> Availability {
        self.0.state.lock().status.presence
    }

    /// Returns the current or last incarnation.
    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.0.state.lock().status.incarnation
    }

    /// Returns the flags, with overrides from the configuration.
    #[doc(hidden)]
    pub fn flags(&self) -> SupervisorFlags {
        self.0.machine().map_or(self.0.flags, |machine| machine.lock().flags())
    }

    /// Returns `true` for a dynamic supervisor.
    #[doc(hidden)]
    pub fn is_dynamic(&self) -> bool {
        self.0.dynamic
    }

    /// Returns the actor of the current incarnation.
    #[doc(hidden)]
    pub fn cell(&self) -> Option<ActorCell> {
        self.0.state.lock().running.as_ref().map(|running| running.cell.clone())
    }

    /// Gives a task the path of a child, without an actor.
    ///
    /// # Errors
    ///
    /// [`AdminError::AlreadyStarted`] while another reservation has the id, or an error if the supervisor is not running.
    #[doc(hidden)]
    pub fn reserve_path(&self, id: ChildId) -> Result<PathReservation, AdminError> {
        self.running()?.reservations.reserve(id)
    }

    fn running(&self) -> Result<Arc<RunningSupervisor>, AdminError> {
        self.0.state.lock().running.clone().ok_or(AdminError::Unavailable)
    }

    /// Returns the task that stands for the named child, if there is one.
    pub(super) fn task(&self, target: &Target) -> Option<Arc<ReservedTask>> {
        self.running().ok()?.reservations.find(target).filter(|task| task.stands_for_child())
    }

    /// Waits until the supervisor has ended, and returns whether it will run again.
    ///
    /// The id of a supervisor that is no longer listed can be reused as soon as this returns.
    pub async fn ended(&self) -> Availability {
        let began_in = self.incarnation();
        wait_for(&self.0.change, || {
            let state = self.0.state.lock();
            match state.status.presence {
                // The supervisor has ended and started again since the wait began.
                Availability::Up if began_in > 0 && state.status.incarnation > began_in => {
                    Some(Availability::Restarting)
                }
                Availability::Restarting | Availability::Down | Availability::Gone
                    if state.decided =>
                {
                    Some(state.status.presence)
                }
                _ => None,
            }
        })
        .await
    }

    /// Makes a drain wait for a job of this supervisor, if the supervisor belongs to the workload of a node.
    pub(crate) fn hold_drain(&self) -> Option<DrainHold> {
        let (path, tree) = self.0.position.with_tree()?;
        tree.hold_drain(&path)
    }

    /// Returns the runtime of the supervisor if it starts further children, or else its availability.
    pub(crate) fn starting_runtime(&self) -> Result<tokio::runtime::Handle, Availability> {
        let state = self.0.state.lock();
        match &state.running {
            Some(_) if state.is_ending => Err(Availability::Down),
            Some(running) => Ok(running.runtime.clone()),
            None => Err(state.status.presence),
        }
    }

    /// Waits until [`starting_runtime`](Self::starting_runtime) no longer says that a start is to come.
    pub(crate) async fn wait_restart_end(&self) {
        wait_for(&self.0.change, || match self.starting_runtime() {
            Err(Availability::Unborn | Availability::Restarting) => None,
            Ok(_) | Err(_) => Some(()),
        })
        .await;
    }

    /// Returns the path with the tree, while the tree exists.
    pub(crate) fn position(&self) -> Option<(Path, Arc<SharedTreeContext>)> {
        self.0.position.with_tree()
    }

    pub(super) async fn request(
        &self,
        request: Request<Launcher>,
    ) -> Result<AdminReply, AdminError> {
        self.request_with(request, AdminEffect::None).await
    }

    async fn request_with(
        &self,
        mut request: Request<Launcher>,
        effect: AdminEffect,
    ) -> Result<AdminReply, AdminError> {
        let running = self.running()?;
        if self.would_wait_for_caller(&request) {
            return Err(AdminError::Refused(
                "the supervisor takes this request after its children have started, and the caller is part of that start: send the request from `post_start`",
            ));
        }

        if let Some(target) = request.target_mut()
            && let Some(task) = running.reservations.find(target)
        {
            timeout(CHILD_TIMEOUT, task.start_child()).await.map_err(|_elapsed| {
                AdminError::Refused(
                    "the child is stuck in code that does not await, so nothing was changed: restart the process if that code does not end",
                )
            })?;
            // The child has another key than its task.
            *target = Target::Id(task.id.clone());
        }

        let stops_caller = self.stops_caller(&request);
        let reply = running.request(request, effect)?;
        drop(running);
        if stops_caller {
            return Ok(AdminReply::Done);
        }
        match reply.await {
            Ok(AdminReply::Refused(error)) => Err(error),
            Ok(reply) => Ok(reply),
            Err(_closed) => Err(AdminError::Unavailable),
        }
    }

    /// Returns true if a request stops the calling actor. That stop waits for the caller, which so must not wait for it.
    fn stops_caller(&self, request: &Request<Launcher>) -> bool {
        let (Request::Terminate(target) | Request::RestartRunning(target)) = request else {
            return false;
        };
        let Some(caller) = self.calling_child() else { return false };

        if matches!(request, Request::Terminate(_)) {
            matches!(target, Target::Id(id) if *id == caller)
        } else {
            self.0.machine().is_some_and(|machine| machine.lock().restart_stops(target, &caller))
        }
    }

    /// Returns the id of the child that is the calling actor, or that has it in its subtree.
    fn calling_child(&self) -> Option<ChildId> {
        let caller = current_actor().and_then(ExitGuard::of)?;
        let (path, tree) = self.position()?;
        if !caller.end.child().is_worker_of(tree.id) {
            return None;
        }

        let mut ancestors = std::iter::successors(Some(caller.end.path().clone()), Path::parent);
        let child = ancestors.find(|child| child.parent().as_ref() == Some(&path))?;
        Some(ChildId::unchecked(child.name()))
    }

    /// Returns true if a request waits for the start of the supervisor, and that start waits for the calling actor.
    fn would_wait_for_caller(&self, request: &Request<Launcher>) -> bool {
        // A start does not wait for the tasks that run beside the actor.
        if is_in_actor_task() {
            return false;
        }
        let Some(caller) = current_actor().and_then(ExitGuard::of) else { return false };

        let is_starting_descendant = !caller.end.has_started()
            && self.path().is_some_and(|path| path.contains(caller.end.path()));
        is_starting_descendant
            && self.0.machine().is_some_and(|machine| machine.lock().holds(request))
    }

    /// OTP's `start_child`: puts a child on the list and starts it.
    ///
    /// # Errors
    ///
    /// [`AdminError`]; a child that was refused or failed to start is not listed.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the child may start all the same.
    pub async fn start_child(
        &self,
        child: impl Into<ChildSpec>,
    ) -> Result<StartedChild, AdminError> {
        let child = child.into();
        let (path, tree) = self.0.position.with_tree().ok_or(AdminError::Unavailable)?;
        let restart_override =
            child.id.as_ref().and_then(|id| tree.overrides.read().get(&path.join(id)).restart);
        drop(tree);

        let spec = child.for_machine();
        let restart = restart_override.unwrap_or(spec.policy.restart);
        // A temporary child starts only once, so no later incarnation of the supervisor needs it.
        let effect = if restart == Restart::Temporary {
            AdminEffect::None
        } else {
            AdminEffect::Keep(child)
        };
        self.request_with(Request::Start(spec), effect).await.map(started_child)
    }

    /// OTP's `terminate_child`: stops a child and waits until it is down. A temporary child, and
    /// any of a dynamic supervisor, leaves the list, and its names are then free.
    ///
    /// An actor that terminates itself by its id gets `Ok` at once, because its stop waits for its handler.
    ///
    /// # Errors
    ///
    /// [`AdminError::NotFound`], or an error if the supervisor is not running.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the child is stopped all the same.
    pub async fn terminate_child(&self, target: impl Into<Target>) -> Result<(), AdminError> {
        self.remove(Request::Terminate(target.into())).await
    }

    /// Sends a request that may remove a child, and waits until the names of removed children are free.
    async fn remove(&self, request: Request<Launcher>) -> Result<(), AdminError> {
        self.request(request).await?;
        if let Some((_, tree)) = self.position() {
            tree.wait_for_ending_references().await;
        }
        Ok(())
    }

    /// Kills a child as a crash would, and returns the incarnation that was killed.
    ///
    /// The kill takes effect at the child's next await. It is a failure: the supervisor restarts the child by its policy,
    /// and the restart counts towards the intensity. A supervisor is killed with all its children.
    ///
    /// # Errors
    ///
    /// [`AdminError::NotFound`], [`AdminError::Refused`] if the child is not running, or an error if the supervisor is not.
    pub async fn kill_child(&self, target: impl Into<Target>) -> Result<u64, AdminError> {
        let target = target.into();
        if let Some(task) = self.task(&target)
            && timeout(CHILD_TIMEOUT, task.start_child()).await.is_err()
        {
            // The task blocks its thread, so its next await is still to come.
            let supervisor = self.clone();
            self.running()?.runtime.spawn(async move {
                if task.start_child().await == ReservedTaskEnd::Child {
                    drop(supervisor.kill_listed(Target::Id(task.id.clone())).await);
                }
            });
            return Ok(TASK_INCARNATION);
        }
        self.kill_listed(target).await
    }

    async fn kill_listed(&self, target: Target) -> Result<u64, AdminError> {
        match self.request_with(Request::WhichOne(target), AdminEffect::Kill).await? {
            AdminReply::Child(child) if child.state.has_actor() => Ok(child.incarnation),
            _ => Err(AdminError::Refused("the child is not running, so nothing was killed")),
        }
    }

    /// OTP's `restart_child`: starts a child that is listed and down.
    ///
    /// # Errors
    ///
    /// [`AdminError`]; a child that fails to start stays listed and down, unless it is temporary.
    pub async fn restart_child(
        &self,
        target: impl Into<Target>,
    ) -> Result<StartedChild, AdminError> {
        self.request(Request::Restart(target.into())).await.map(started_child)
    }

    /// OTP's `delete_child`: takes a child that is down off the list.
    ///
    /// # Errors
    ///
    /// [`AdminError`], if it runs or is about to.
    pub async fn delete_child(&self, target: impl Into<Target>) -> Result<(), AdminError> {
        self.remove(Request::Delete(target.into())).await
    }

    /// Ends the wait of a child in back-off: it is started at once. Other children are not
    /// affected.
    ///
    /// # Errors
    ///
    /// [`AdminError::NotFound`], or an error if the supervisor is not running.
    pub async fn retry_child(&self, target: impl Into<Target>) -> Result<(), AdminError> {
        self.request(Request::Retry(target.into())).await.map(drop)
    }

    /// Stops a running child gracefully and starts it again, with the siblings that its failure would
    /// take along. Returns once they are down, and their next start is ordered. An actor that is one of them gets `Ok`
    /// at once, because its stop waits for its handler.
    ///
    /// The restart counts neither towards the intensity nor as a failure for the back-off. A child
    /// in back-off is started at once.
    ///
    /// # Errors
    ///
    /// [`AdminError::Temporary`], [`AdminError::Restarting`] if the child is on its way up or down,
    /// or an error if the supervisor is not running.
    pub async fn restart_running(&self, target: impl Into<Target>) -> Result<(), AdminError> {
        self.request(Request::RestartRunning(target.into())).await.map(drop)
    }

    /// OTP's `which_children`, in start order.
    ///
    /// # Errors
    ///
    /// [`AdminError`] if the supervisor is not running.
    pub async fn which_children(&self) -> Result<Vec<ChildInfo>, AdminError> {
        // The tasks are read first, so that none is missed which starts its child meanwhile.
        let reservations = Arc::clone(&self.running()?.reservations);
        let mut tasks = reservations.list();
        let mut children = self.request(Request::Which).await.and_then(listed_children)?;

        if !tasks.is_empty() {
            let listed: BTreeSet<_> = children.iter().map(|child| &child.id).collect();
            tasks.retain(|task| !listed.contains(&task.id));
        }
        children.extend(tasks.iter().map(|task| reservations.info(task)));
        Ok(children)
    }

    /// OTP's `which_child` and `get_childspec`.
    ///
    /// # Errors
    ///
    /// [`AdminError::NotFound`], or an error if the supervisor is not running.
    pub async fn which_child(&self, target: impl Into<Target>) -> Result<ChildInfo, AdminError> {
        let target = target.into();
        if let Some(task) = self.task(&target) {
            return Ok(self.running()?.reservations.info(&task));
        }

        self.request(Request::WhichOne(target)).await.and_then(listed_child)
    }

    /// OTP's `count_children`.
    ///
    /// # Errors
    ///
    /// [`AdminError`] if the supervisor is not running.
    pub async fn count_children(&self) -> Result<ChildCounts, AdminError> {
        let mut counts = self.request(Request::Count).await.and_then(child_counts)?;

        let tasks = self.running()?.reservations.list().len();
        counts.specs += tasks;
        counts.active += tasks;
        counts.workers += tasks;
        Ok(counts)
    }

    /// Stops the supervisor in order, as its own supervisor would.
    pub fn stop(&self) {
        let running = self.0.state.lock().running.clone();
        if let Some(running) = running {
            running.inputs.push_unbounded(Input::Stop(ExitReason::Shutdown));
        }
    }
}

fn started_child(reply: AdminReply) -> StartedChild {
    match reply {
        AdminReply::Started { key, id, info } => StartedChild::Running { key, id, info },
        _ => StartedChild::Ignored,
    }
}

fn listed_children(reply: AdminReply) -> Result<Vec<ChildInfo>, AdminError> {
    match reply {
        AdminReply::Children(children) => Ok(children),
        _ => Err(AdminError::Unavailable),
    }
}

fn listed_child(reply: AdminReply) -> Result<ChildInfo, AdminError> {
    match reply {
        AdminReply::Child(child) => Ok(*child),
        _ => Err(AdminError::Unavailable),
    }
}

fn child_counts(reply: AdminReply) -> Result<ChildCounts, AdminError> {
    match reply {
        AdminReply::Counts(counts) => Ok(counts),
        _ => Err(AdminError::Unavailable),
    }
}

#[cfg(test)]
mod tests;
