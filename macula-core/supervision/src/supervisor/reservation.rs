//! Tasks that run at the path of a child, and have no actor.
//!
//! An actor takes about 10 KB, which is too much for many thousands of idle ones. A task with a *reservation* keeps the rules of a
//! child that need no decision of its supervisor: no other task has its path, logs name that path, and the supervisor has ended
//! only when the reservation is dropped. The supervisor does not list such a task. So a task that needs a restart starts a child,
//! and so does a task that a request to the supervisor names.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::SetOnce;
use tokio::time::timeout;

use crate::blocking::{at_path, blocking_reservations};
use crate::error::AdminError;
use crate::exit::ExitReason;
use crate::guard::ExitGuard;
use crate::path::{ChildId, Path};
use crate::worker::watched;

/// Time for which a request waits until the task that it names has started its child.
const CHILD_TIMEOUT: Duration = Duration::from_secs(5);

/// Reservation of the path of a child for a task, below one incarnation of a supervisor.
pub struct PathReservation {
    path: Path,
    child: Arc<RequestedChild>,
    reservations: Arc<PathReservations>,
    /// Keeps the supervisor from ending.
    _supervisor: Arc<ExitGuard>,
}

/// Reservations below one incarnation of a supervisor.
pub(super) struct PathReservations {
    supervisor: Weak<ExitGuard>,
    paths: Mutex<BTreeMap<Path, Arc<RequestedChild>>>,
    /// Set once the supervisor stops its children, or was killed.
    revoked: SetOnce<()>,
}

/// Signals between a task and the requests that name its path.
#[derive(Default)]
struct RequestedChild {
    requested: SetOnce<()>,
    /// Set once the task has started its child, or has ended without one.
    settled: SetOnce<()>,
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
            result = watched(at_path(&self.path, code)) => result,
        }
    }

    /// Waits until a request to the supervisor names the path. That request waits for [`note_child`](Self::note_child).
    pub async fn child_requested(&self) {
        self.child.requested.wait().await;
    }

    /// Notes that the task has started its child, so that requests reach the child.
    pub fn note_child(&self) {
        self.child.settled.set(()).ok();
    }

    /// Returns true once the supervisor has begun to end, and so waits for the drop of the reservation.
    #[must_use]
    pub fn is_revoked(&self) -> bool {
        self.reservations.revoked.initialized()
    }
}

impl std::fmt::Debug for PathReservation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("PathReservation").field(&self.path).finish()
    }
}

impl Drop for PathReservation {
    fn drop(&mut self) {
        self.reservations.paths.lock().remove(&self.path);
        self.child.settled.set(()).ok();
    }
}

impl PathReservations {
    pub(super) fn new(supervisor: &Arc<ExitGuard>) -> Self {
        Self {
            supervisor: Arc::downgrade(supervisor),
            paths: Mutex::default(),
            revoked: SetOnce::new(),
        }
    }

    pub(super) fn reserve(self: &Arc<Self>, id: ChildId) -> Result<PathReservation, AdminError> {
        if self.revoked.initialized() {
            return Err(AdminError::ShuttingDown);
        }
        let supervisor = self.supervisor.upgrade().ok_or(AdminError::Unavailable)?;

        let path = supervisor.end.path().join(&id);
        let child = match self.paths.lock().entry(path.clone()) {
            Entry::Vacant(free) => Arc::clone(free.insert(Arc::default())),
            Entry::Occupied(_) => return Err(AdminError::AlreadyStarted(id)),
        };
        Ok(PathReservation { path, child, reservations: Arc::clone(self), _supervisor: supervisor })
    }

    /// Makes the task that has reserved an id start its child, and waits for that. Returns at once if no task has the id.
    pub(super) async fn request_child(&self, id: &ChildId) -> Result<(), AdminError> {
        let path = self.supervisor.upgrade().map(|supervisor| supervisor.end.path().join(id));
        let Some(child) = path.and_then(|path| self.paths.lock().get(&path).cloned()) else {
            return Ok(());
        };

        child.requested.set(()).ok();
        timeout(CHILD_TIMEOUT, child.settled.wait()).await.map(drop).map_err(|_elapsed| {
            AdminError::Refused(
                "the child is stuck in code that does not await, so nothing was changed: restart the process if that code does not end",
            )
        })
    }

    /// Returns the tasks that block their threads, each with the time for which it has done so.
    pub(super) fn blocking_tasks(&self) -> BTreeMap<Path, Duration> {
        let paths = self.paths.lock();
        if paths.is_empty() {
            return BTreeMap::new();
        }

        let mut tasks = blocking_reservations();
        tasks.retain(|path, _| paths.get(path).is_some_and(|child| !child.settled.initialized()));
        tasks
    }

    /// Ends the code of all reservations, and refuses further ones.
    pub(super) fn revoke(&self) {
        // An orderly stop has revoked them before the supervisor is dropped.
        self.revoked.set(()).ok();
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;
    use std::time::Duration;

    use tokio::time::timeout;

    use crate::path::{ChildId, Path};
    use crate::{AdminError, BlockingDetector, ExitReason, Supervisor, TreeOptions, current_path};

    #[tokio::test(start_paused = true)]
    async fn reservation_gives_one_task_the_path_of_a_child_and_delays_the_end_of_its_supervisor() {
        for is_killed in [false, true] {
            let (spec, rooms) = Supervisor::dynamic("rooms", 1).unwrap().split();
            let root = Supervisor::new("root").unwrap().child(spec);
            let tree = root.start(TreeOptions::default()).await.unwrap();
            let id = ChildId::new("blue").unwrap();

            drop(rooms.reserve_path(id.clone()).unwrap());
            let reservation = rooms.reserve_path(id.clone()).unwrap();
            let refusal = rooms.reserve_path(id.clone()).unwrap_err();
            assert_eq!(refusal, AdminError::AlreadyStarted(id.clone()));

            let path = reservation.run(pin!(async { current_path() })).await;
            assert_eq!(path.unwrap().unwrap().as_str(), "rooms/blue");
            let panic = reservation.run(pin!(async { panic!("asked to") })).await;
            assert!(matches!(panic, Err(ExitReason::Panic { .. })), "{panic:?}");
            assert_eq!(current_path(), None);

            if is_killed {
                tree.handle().kill_child("rooms").await.unwrap();
            } else {
                rooms.stop();
            }
            assert_eq!(reservation.run(pending::<()>()).await, Err(ExitReason::Shutdown));
            assert!(rooms.reserve_path(ChildId::new("red").unwrap()).is_err());

            let mut ended = pin!(rooms.ended());
            let early = timeout(Duration::from_secs(1), &mut ended).await;
            assert!(early.is_err(), "the supervisor has ended before the reservation");
            drop(reservation);
            ended.await;
            tree.stop().await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn task_that_blocks_its_thread_is_in_the_tree_and_is_not_reported_as_killed() {
        let _detector = BlockingDetector::start().unwrap();
        let (spec, halls) = Supervisor::dynamic("halls", 1).unwrap().split();
        let root = Supervisor::new("root").unwrap().child(spec);
        let tree = root.start(TreeOptions::default()).await.unwrap();
        let path = Path::parse("halls/red").unwrap();

        let reservation = halls.reserve_path(ChildId::new("red").unwrap()).unwrap();
        let (unblock, unblocked) = std::sync::mpsc::sync_channel::<()>(0);
        let runtime = tokio::runtime::Handle::current();
        let task = tokio::task::spawn_blocking(move || {
            runtime.block_on(reservation.run(pin!(async { unblocked.recv().ok() })))
        });

        let is_shown = async {
            while tree.snapshot().await.find(&path).is_none() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(Duration::from_mins(1), is_shown).await.expect("the tree does not show the task");
        let loads = tree.actor_loads(Duration::ZERO).await;
        assert!(loads[&path].busy_ms.is_some(), "{loads:?}");
        let refusal = halls.kill_child("red").await.unwrap_err();
        assert!(matches!(refusal, AdminError::Refused(_)), "{refusal:?}");

        drop(unblock);
        task.await.unwrap().unwrap();
        assert_eq!(tree.snapshot().await.find(&path), None);
        tree.stop().await;
    }
}
