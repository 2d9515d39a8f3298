//! Tasks that run at the path of a child, and have no actor.
//!
//! An actor takes about 10 KB, which is too much for many thousands of idle ones. A task with a *reservation* keeps the rules of a
//! child that need no decision of its supervisor: no other task has its path, logs name that path, and the supervisor has ended
//! only when the reservation is dropped. Lists, loads and events show the task as a running child in its first incarnation.
//!
//! The task starts a real child once the supervisor has to decide: about a restart, a liveness bound, or a request that changes
//! the child.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::SetOnce;

use crate::blocking::at_path;
use crate::clock::{Clock as _, TokioClock};
use crate::error::AdminError;
use crate::exit::ExitReason;
use crate::guard::ExitGuard;
use crate::mailbox::Mailbox;
use crate::path::{ChildId, Path};
use crate::policy::{ChildPolicy, Shutdown};
use crate::proto::{ChildInfo, ChildKey, ChildState, LifecycleChange, Target};
use crate::record::WorkerLoad;
use crate::worker::watched;

/// Policy that the child of a task has to declare. A task is cancelled at once, so its child is too.
pub(super) const TASK_POLICY: ChildPolicy =
    ChildPolicy { shutdown: Shutdown::Brutal, ..ChildPolicy::worker() };

/// Incarnation of a task, which the first one of its child continues.
pub(super) const TASK_INCARNATION: u64 = 1;

/// Key of the next task. The keys of children begin below 2^63, and never get this far.
static NEXT_KEY: AtomicU64 = AtomicU64::new(3 << 62);

/// Reservation of the path of a child for a task, below one incarnation of a supervisor.
pub struct PathReservation {
    task: Arc<ReservedTask>,
    reservations: Arc<PathReservations>,
    tree: Arc<dyn TreeOfTasks>,
    /// Keeps the supervisor from ending.
    _supervisor: Arc<ExitGuard>,
}

/// Reservations below one incarnation of a supervisor.
pub(super) struct PathReservations {
    supervisor: Weak<ExitGuard>,
    tree: Weak<dyn TreeOfTasks>,
    table: Mutex<ReservedTasks>,
    /// Set once the supervisor stops its children, or was killed.
    revoked: SetOnce<()>,
}

/// Services of the tree that a task needs in place of its supervisor's state machine.
pub(super) trait TreeOfTasks: Send + Sync {
    /// Returns [`TASK_POLICY`] with the overrides at a path.
    fn task_policy(&self, path: &Path) -> ChildPolicy;

    fn publish_task_event(&self, path: Path, change: LifecycleChange);
}

#[derive(Default)]
struct ReservedTasks {
    keys: BTreeMap<ChildId, ChildKey>,
    /// Keys grow, so this is the order of the starts.
    tasks: BTreeMap<ChildKey, Arc<ReservedTask>>,
}

/// Task with a reservation, as its supervisor sees it.
pub(super) struct ReservedTask {
    key: ChildKey,
    pub(super) id: ChildId,
    path: Path,
    started_at: Instant,
    activity: Mutex<TaskActivity>,
    /// Set once the supervisor needs the child.
    child_requested: SetOnce<()>,
    end: SetOnce<ReservedTaskEnd>,
}

#[derive(Clone, Copy, Default)]
struct TaskActivity {
    /// Number of messages whose handlers have begun.
    handled: u64,
    busy_since: Option<Instant>,
}

/// Way in which a task has stopped standing for a child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReservedTaskEnd {
    /// The supervisor lists the real child now.
    Child,
    Dropped,
}

impl PathReservation {
    /// Runs code until it ends, or until the reservation is revoked. The caller has to drop the code before the reservation.
    ///
    /// # Errors
    ///
    /// [`ExitReason::Panic`], or [`ExitReason::Shutdown`] if the reservation is revoked.
    pub async fn run<F: Future + Unpin>(&self, code: F) -> Result<F::Output, ExitReason> {
        tokio::select! {
            biased;
            () = self.reservations.revoked.wait() => Err(ExitReason::Shutdown),
            result = watched(at_path(&self.task.path, code)) => result,
        }
    }

    /// Notes that the handler of a message has begun.
    pub fn note_busy(&self, since: Instant) {
        let mut activity = self.task.activity.lock();
        activity.handled += 1;
        activity.busy_since = Some(since);
    }

    /// Notes that the handler has ended.
    pub fn note_idle(&self) {
        self.task.activity.lock().busy_since = None;
    }

    /// Waits until the supervisor needs the child. Its requests wait for [`note_child`](Self::note_child).
    pub async fn child_requested(&self) {
        self.task.child_requested.wait().await;
    }

    /// Notes that the task has started its child, so that requests reach the child.
    pub fn note_child(&self) {
        self.task.end.set(ReservedTaskEnd::Child).ok();
    }

    /// Returns true once the supervisor has begun to end, and so waits for the drop of the reservation.
    #[must_use]
    pub fn is_revoked(&self) -> bool {
        self.reservations.revoked.initialized()
    }
}

impl std::fmt::Debug for PathReservation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("PathReservation").field(&self.task.path).finish()
    }
}

impl Drop for PathReservation {
    fn drop(&mut self) {
        // The supervisor reports the end of a real child. The event precedes that of the next task with this id.
        if self.task.end.set(ReservedTaskEnd::Dropped).is_ok() {
            let stopped = LifecycleChange::Stopped { reason: ExitReason::Shutdown };
            self.tree.publish_task_event(self.task.path.clone(), stopped);
        }

        let mut table = self.reservations.table.lock();
        table.keys.remove(&self.task.id);
        table.tasks.remove(&self.task.key);
    }
}

impl PathReservations {
    pub(super) fn new(supervisor: &Arc<ExitGuard>, tree: Weak<dyn TreeOfTasks>) -> Self {
        Self {
            supervisor: Arc::downgrade(supervisor),
            tree,
            table: Mutex::default(),
            revoked: SetOnce::new(),
        }
    }

    pub(super) fn reserve(self: &Arc<Self>, id: ChildId) -> Result<PathReservation, AdminError> {
        if self.revoked.initialized() {
            return Err(AdminError::ShuttingDown);
        }
        let supervisor = self.supervisor.upgrade().ok_or(AdminError::Unavailable)?;
        let tree = self.tree.upgrade().ok_or(AdminError::Unavailable)?;

        let task = Arc::new(ReservedTask::new(supervisor.end.path(), id));
        self.table.lock().insert(&task)?;
        tree.publish_task_event(task.path.clone(), LifecycleChange::Started);

        // Only the supervisor can watch a liveness bound, because the task may block its thread.
        if self.policy(&task).liveness.is_some() {
            task.child_requested.set(()).ok();
        }
        Ok(PathReservation { task, reservations: Arc::clone(self), tree, _supervisor: supervisor })
    }

    /// Returns the task that a request names, also if that task has its child.
    pub(super) fn find(&self, target: &Target) -> Option<Arc<ReservedTask>> {
        let table = self.table.lock();
        let key = match target {
            Target::Id(id) => table.keys.get(id)?,
            Target::Key(key) => key,
        };
        table.tasks.get(key).cloned()
    }

    /// Returns the tasks without a child, in the order of their starts.
    pub(super) fn list(&self) -> Vec<Arc<ReservedTask>> {
        self.table.lock().tasks.values().filter(|task| task.stands_for_child()).cloned().collect()
    }

    /// Describes a task as a child.
    pub(super) fn info(&self, task: &ReservedTask) -> ChildInfo {
        ChildInfo {
            key: task.key,
            id: task.id.clone(),
            policy: self.policy(task),
            state: ChildState::Running,
            incarnation: TASK_INCARNATION,
            restarts: 0,
            last_exit: None,
            up_for: Some(time_since(task.started_at)),
        }
    }

    /// Ends the code of all reservations, and refuses further ones.
    pub(super) fn revoke(&self) {
        // An orderly stop has revoked them before the supervisor is dropped.
        self.revoked.set(()).ok();
    }

    fn policy(&self, task: &ReservedTask) -> ChildPolicy {
        self.tree.upgrade().map_or(TASK_POLICY, |tree| tree.task_policy(&task.path))
    }
}

impl ReservedTasks {
    fn insert(&mut self, task: &Arc<ReservedTask>) -> Result<(), AdminError> {
        if self.keys.contains_key(&task.id) {
            return Err(AdminError::AlreadyStarted(task.id.clone()));
        }
        self.keys.insert(task.id.clone(), task.key);
        self.tasks.insert(task.key, Arc::clone(task));
        Ok(())
    }
}

impl ReservedTask {
    fn new(supervisor: &Path, id: ChildId) -> Self {
        Self {
            key: ChildKey(NEXT_KEY.fetch_add(1, Ordering::Relaxed)),
            path: supervisor.join(&id),
            id,
            started_at: TokioClock.now(),
            activity: Mutex::default(),
            child_requested: SetOnce::new(),
            end: SetOnce::new(),
        }
    }

    /// Returns true while the task runs, and the supervisor lists no child for it.
    pub(super) fn stands_for_child(&self) -> bool {
        !self.end.initialized()
    }

    /// Makes the task start its child, and waits for that. A task that blocks its thread starts none meanwhile.
    pub(super) async fn start_child(&self) -> ReservedTaskEnd {
        self.child_requested.set(()).ok();
        *self.end.wait().await
    }

    /// Returns the load, unless the task has ended. A task gets one message at a time, so none waits here.
    pub(super) fn load(&self) -> Option<WorkerLoad> {
        let TaskActivity { handled, busy_since } = *self.activity.lock();
        self.stands_for_child().then(|| WorkerLoad {
            mailbox_len: 0,
            capacity: Mailbox::CAPACITY_DEFAULT,
            handled,
            busy_for: busy_since.map(time_since),
        })
    }
}

fn time_since(earlier: Instant) -> Duration {
    TokioClock.now().saturating_duration_since(earlier)
}

#[cfg(test)]
mod tests;
