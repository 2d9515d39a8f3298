//! Detection of a child's end, with everything that it owned, and of the reason.
//!
//! ractor reports a failure before the failed actor's state is dropped. It reports the reason of a
//! graceful stop only in its event. Here the actor and the state of an incarnation both hold an
//! [`ExitGuard`], and the last drop is the actual end. A child's guard holds its supervisor's
//! guard, so that a supervisor has ended only when its whole subtree has. Likewise an actor has ended only
//! when the actors that were linked to it have.

mod links;

use std::collections::{BTreeMap, HashMap};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, OnceLock, Weak};

use parking_lot::{Mutex, RwLock};
use ractor::{
    Actor, ActorCell, ActorId, ActorProcessingErr, ActorRef, ActorStatus, SupervisionEvent,
};
use tokio::sync::Notify;

use crate::path::Path;

use super::blocking::current_actor;
use super::exit::ExitReason;
use super::record::ChildRecord;

use links::LinkedActors;
pub(super) use links::LinkedTaskGuard;

/// Hook that runs after every end of an incarnation, whatever the reason.
pub(super) type ExitHook = Arc<dyn Fn(&ExitReason) + Send + Sync>;

/// Returns a hook that runs `earlier`, if there is one, and then `hook`.
pub(super) fn add_hook(
    earlier: Option<ExitHook>,
    hook: impl Fn(&ExitReason) + Send + Sync + 'static,
) -> ExitHook {
    let Some(earlier) = earlier else { return Arc::new(hook) };
    Arc::new(move |reason| {
        // A panic of the earlier hook must not keep this one from running.
        let first = catch_unwind(AssertUnwindSafe(|| earlier(reason)));
        hook(reason);
        first.unwrap_or_else(|panic| resume_unwind(panic));
    })
}

/// Function that receives the exit reason, and whether the incarnation had started.
pub(super) type ExitListener = Box<dyn FnOnce(ExitReason, bool) + Send>;

/// Information about an exit, collected until the notification.
#[derive(Default)]
struct ExitRecord {
    reason: Option<ExitReason>,
    started: bool,
    /// True while the text of a graceful stop is still to come from ractor.
    text_pending: bool,
    ended: bool,
    listener: Option<ExitListener>,
    /// Guard of the supervisor, which must not end before the child.
    parent: Option<Arc<ExitGuard>>,
}

/// Exit of one incarnation. All that can learn the reason share it.
pub(super) struct ExitState {
    path: Path,
    incarnation: u64,
    record: Arc<dyn ChildRecord>,
    hook: Option<ExitHook>,
    exit: Mutex<ExitRecord>,
    notified: Notify,
}

impl ExitState {
    /// Records the exit reason. Only the first one counts: later ones are its consequences.
    pub(super) fn record(&self, reason: ExitReason) {
        self.exit.lock().reason.get_or_insert(reason);
    }

    pub(super) fn mark_started(&self) {
        self.exit.lock().started = true;
    }

    pub(super) fn has_started(&self) -> bool {
        self.exit.lock().started
    }

    pub(super) fn child(&self) -> Arc<dyn ChildRecord> {
        Arc::clone(&self.record)
    }

    pub(super) const fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the reason that is recorded so far.
    pub(super) fn reason(&self) -> Option<ExitReason> {
        self.exit.lock().reason.clone()
    }

    fn record_text(&self, text: Option<&str>) {
        let mut exit = self.exit.lock();
        exit.text_pending = false;
        exit.reason.get_or_insert_with(|| ExitReason::from_stop(text));
        drop(exit);
        self.notify();
    }

    fn record_end(&self, presumed: ExitReason) {
        let mut exit = self.exit.lock();
        exit.ended = true;
        if !exit.text_pending {
            exit.reason.get_or_insert(presumed);
        }
        drop(exit);
        self.notify();
    }

    /// Sends the notification once everything is known: first to the hook, then to the supervisor,
    /// then to waiting callers. The supervisor handles the exit before any later request, so that
    /// the id can be reused.
    fn notify(&self) {
        let mut exit = self.exit.lock();
        if !exit.ended || exit.text_pending {
            return;
        }

        let listener = exit.listener.take();
        let parent = exit.parent.take();
        let reason = exit.reason.clone().unwrap_or(ExitReason::Cancelled);
        let started = exit.started;
        drop(exit);
        // Only the first notification finds the listener.
        let Some(listener) = listener else { return };

        if let Some(hook) = &self.hook
            && catch_unwind(AssertUnwindSafe(|| hook(&reason))).is_err()
        {
            tracing::error!(path = %self.path, "exit hook panicked and did not finish");
        }

        self.record.close(self.incarnation);
        listener(reason.clone(), started);
        self.record.store_exit(self.incarnation, &reason);
        self.notified.notify_one();
        drop(parent);
    }

    /// Waits until the incarnation has ended with everything that it owned. Supports a single
    /// waiter.
    pub(super) async fn wait(&self) {
        self.notified.notified().await;
    }
}

/// Running actors by the numbers that ractor gives them, which are unique in a process.
static ACTORS: LazyLock<RwLock<HashMap<u64, RunningActor>>> = LazyLock::new(RwLock::default);

struct RunningActor {
    end: Arc<ExitState>,
    guard: Weak<ExitGuard>,
}

/// Returns the path of a running actor by its number in ractor, `ActorId::pid`. Logs have only
/// that.
#[must_use]
pub fn path_of(pid: u64) -> Option<Path> {
    ACTORS.read().get(&pid).map(|actor| actor.end.path.clone())
}

/// Returns the path of the worker whose code calls this function.
#[must_use]
pub fn current_path() -> Option<Path> {
    current_actor().and_then(path_of)
}

/// Returns the records of the running actors at and below a path, in all trees and in no order.
pub(super) fn records_below(path: &Path) -> Vec<Arc<dyn ChildRecord>> {
    let actors = ACTORS.read();
    let below = actors.values().filter(|actor| path.contains(&actor.end.path));
    below.map(|actor| actor.end.child()).collect()
}

/// Guard that all parts of one incarnation share. The incarnation ends when the guard is dropped.
pub(super) struct ExitGuard {
    pub(super) end: Arc<ExitState>,
    cell: OnceLock<ActorCell>,
    /// Number of the actor in ractor. The cell has it too, but senders of messages write to its cache lines.
    pid: AtomicU64,
    linked: Mutex<LinkedActors>,
}

impl ExitGuard {
    pub(super) fn new(
        path: Path,
        incarnation: u64,
        record: Arc<dyn ChildRecord>,
        hook: Option<ExitHook>,
        listener: ExitListener,
        parent: Option<Arc<Self>>,
    ) -> Arc<Self> {
        let exit =
            Mutex::new(ExitRecord { listener: Some(listener), parent, ..Default::default() });
        let end = ExitState { path, incarnation, record, hook, exit, notified: Notify::new() };
        Arc::new(Self {
            end: Arc::new(end),
            cell: OnceLock::new(),
            pid: AtomicU64::new(0),
            linked: Mutex::default(),
        })
    }

    /// Returns the guard of a running actor by its number in ractor.
    pub(super) fn of(pid: u64) -> Option<Arc<Self>> {
        ACTORS.read().get(&pid)?.guard.upgrade()
    }

    /// Notes the actors that are linked to this one. Call this before ractor removes the links.
    pub(super) fn note_links(&self) {
        if let Some(cell) = self.cell.get() {
            self.linked.lock().read(cell);
        }
    }

    /// Notes the links of an actor that has failed, or is about to be killed. No later call removes any of them.
    pub(super) fn note_last_links(&self) {
        self.note_links();
        self.linked.lock().is_final = true;
    }

    /// Notes an actor whose start ractor has reported to this one.
    pub(super) fn note_started(&self, actor: &ActorCell) {
        if let Some(cell) = self.cell.get() {
            self.linked.lock().note_started(cell, actor);
        }
    }

    pub(super) fn watch(self: &Arc<Self>, cell: ActorCell) {
        let actor = RunningActor { end: Arc::clone(&self.end), guard: Arc::downgrade(self) };
        ACTORS.write().insert(cell.get_id().pid(), actor);
        self.pid.store(cell.get_id().pid(), Ordering::Relaxed);
        drop(self.cell.set(cell));
    }

    /// Returns the number in ractor of the actor that is watched.
    #[inline]
    pub(super) fn pid(&self) -> u64 {
        self.pid.load(Ordering::Relaxed)
    }

    pub(super) fn stop_actor(&self) {
        if let Some(actor) = self.cell.get() {
            actor.stop(None);
        }
    }

    /// Returns the exit reason of an actor that recorded none, as seen from the drop of its state.
    ///
    /// ractor moves a killed actor to `Stopping` before it drops the state, and leaves it `Running`
    /// when the task itself is cancelled.
    pub(super) fn presumed_reason(&self) -> ExitReason {
        match self.cell.get() {
            Some(cell) if cell.get_status() >= ActorStatus::Stopping => ExitReason::Killed,
            Some(_) | None => ExitReason::Cancelled,
        }
    }
}

impl Drop for ExitGuard {
    fn drop(&mut self) {
        if let Some(cell) = self.cell.get() {
            ACTORS.write().remove(&cell.get_id().pid());
        }

        // The end is recorded when this function returns, unless a task has to wait for linked
        // actors.
        let end = EndOnDrop { state: Arc::clone(&self.end), presumed: self.presumed_reason() };
        let linked = self.linked.get_mut().take_running();
        if !linked.is_empty()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            self.end.record.close(self.end.incarnation);
            runtime.spawn(async move {
                links::wait_for_end(&end.state.path, linked).await;
                drop(end);
            });
        }
    }
}

/// End of an incarnation with its presumed reason. The end is also recorded if a runtime drops the task that waits.
struct EndOnDrop {
    state: Arc<ExitState>,
    presumed: ExitReason,
}

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        self.state.record_end(self.presumed.clone());
    }
}

/// Monitor that receives the text with which ractor stopped an actor.
///
/// ractor sends the text only to monitors, in the event at the end of a graceful stop. One monitor
/// serves a whole tree. It belongs to no supervisor, so that it receives events while they are busy
/// stopping.
#[derive(Clone)]
pub(super) struct StopReasonMonitor {
    cell: ActorCell,
    pending: Arc<PendingExits>,
}

/// Exits that wait for their text. `None` after the monitor has stopped.
type PendingExits = Mutex<Option<BTreeMap<ActorId, Arc<ExitState>>>>;

impl StopReasonMonitor {
    /// # Errors
    ///
    /// If the runtime is shutting down.
    pub(super) async fn start() -> Result<Self, ExitReason> {
        let pending = Arc::new(Mutex::new(Some(BTreeMap::new())));
        let state = StopReasonMonitorState(Arc::clone(&pending));
        let (actor, task) = Actor::spawn(None, StopReasonMonitorActor, state)
            .await
            .map_err(|error| ExitReason::from_error(&error))?;
        drop(task);
        Ok(Self { cell: actor.get_cell(), pending })
    }

    /// Waits for the text of an actor that has begun to stop.
    ///
    /// An actor that stops after its whole tree has ended is not waited for.
    pub(super) fn await_text(&self, actor: &ActorCell, end: &Arc<ExitState>) {
        let mut pending = self.pending.lock();
        let Some(exits) = pending.as_mut() else {
            drop(pending);
            end.record(ExitReason::Shutdown);
            return;
        };

        end.exit.lock().text_pending = true;
        exits.insert(actor.get_id(), Arc::clone(end));
        drop(pending);

        self.cell.monitor(actor.clone());
    }

    pub(super) fn stop(&self) {
        self.cell.stop(None);
    }
}

/// State of the monitor. Its drop ends the wait of all exits, because no further text arrives.
struct StopReasonMonitorState(Arc<PendingExits>);

impl Drop for StopReasonMonitorState {
    fn drop(&mut self) {
        let exits = self.0.lock().take();
        for end in exits.unwrap_or_default().into_values() {
            end.record_text(Some("actor_task_cancelled"));
        }
    }
}

struct StopReasonMonitorActor;

impl Actor for StopReasonMonitorActor {
    type Msg = ();
    type State = StopReasonMonitorState;
    type Arguments = StopReasonMonitorState;

    async fn pre_start(
        &self,
        _myself: ActorRef<()>,
        state: StopReasonMonitorState,
    ) -> Result<StopReasonMonitorState, ActorProcessingErr> {
        Ok(state)
    }

    async fn handle_supervisor_evt(
        &self,
        _myself: ActorRef<()>,
        event: SupervisionEvent,
        state: &mut StopReasonMonitorState,
    ) -> Result<(), ActorProcessingErr> {
        let (actor, text) = match &event {
            SupervisionEvent::ActorTerminated(actor, _, text) => (actor, text.as_deref()),
            // The reason of a failure is recorded where it happens.
            SupervisionEvent::ActorFailed(actor, _) => (actor, None),
            SupervisionEvent::ActorStarted(_) | SupervisionEvent::ProcessGroupChanged(_) => {
                return Ok(());
            }
        };

        let end = state.0.lock().as_mut().and_then(|exits| exits.remove(&actor.get_id()));
        if let Some(end) = end {
            end.record_text(text);
        }
        Ok(())
    }
}
