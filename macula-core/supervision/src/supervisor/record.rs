//! The record of a supervisor in the tree, and the requests to its running incarnation.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use ractor::ActorCell;
use tokio::sync::{Notify, oneshot};

use crate::child::{ChildSpec, Launcher};
use crate::clock::{Clock as _, TokioClock};
use crate::context::TreePosition;
use crate::driver::InputQueue;
use crate::error::AdminError;
use crate::path::{ChildId, Path};
use crate::policy::SupervisorFlags;
use crate::proto::{
    AdminReply, AdminRequestId, ChildFate, FailureRow, Input, Request, StopPlan, SupervisorMachine,
};
use crate::record::{ChildRecord, ChildStatus, WorkerLoad};

use super::reservation::{PathReservations, ReservedTask, TASK_INCARNATION};

pub(super) struct SupervisorRecordState {
    pub(super) status: ChildStatus,
    pub(super) running: Option<Arc<RunningSupervisor>>,
    /// True once the parent has decided what follows the end of this incarnation.
    pub(super) decided: bool,
    /// True once this incarnation has begun its shutdown.
    pub(super) is_ending: bool,
    /// State machine of the current incarnation.
    pub(super) machine: Weak<Mutex<SupervisorMachine<Launcher>>>,
}

/// Record of a supervisor in the tree, which outlives its incarnations.
pub(crate) struct SupervisorRecord {
    pub(super) position: TreePosition,
    /// Flags from the code.
    pub(super) flags: SupervisorFlags,
    pub(super) dynamic: bool,
    pub(super) children: ChildSpecs,
    pub(super) state: Mutex<SupervisorRecordState>,
    pub(super) change: Notify,
}

impl SupervisorRecord {
    pub(super) fn new(flags: SupervisorFlags, dynamic: bool, children: ChildSpecs) -> Self {
        let status = ChildStatus::new();
        let state = SupervisorRecordState {
            status,
            running: None,
            decided: true,
            is_ending: false,
            machine: Weak::new(),
        };
        Self {
            position: TreePosition::default(),
            flags,
            dynamic,
            children,
            state: Mutex::new(state),
            change: Notify::new(),
        }
    }

    pub(super) fn machine(&self) -> Option<Arc<Mutex<SupervisorMachine<Launcher>>>> {
        self.state.lock().machine.upgrade()
    }

    /// Makes the running incarnation look at its state machine.
    pub(super) fn wake(&self) {
        let running = self.state.lock().running.clone();
        if let Some(running) = running {
            running.inputs.wake();
        }
    }

    /// Tells the running incarnation that a child has begun to stop. Returns how the child stops.
    pub(crate) fn note_stopping(&self, id: &ChildId, incarnation: u64) -> Option<StopPlan> {
        let machine = self.machine()?;
        let is_own_stop = machine.lock().on_stopping(TokioClock.now(), id, incarnation);
        if is_own_stop {
            self.wake();
        }
        machine.lock().own_stop_plan(id)
    }

    /// Tells the running incarnation that a child is not to be restarted after this incarnation.
    pub(crate) fn note_last_incarnation(&self, id: &ChildId, incarnation: u64) {
        if let Some(machine) = self.machine() {
            machine.lock().on_last_incarnation(id, incarnation);
        }
    }

    /// Forgets the failures of all children, and starts those that wait for the supervisor's back-off.
    pub(crate) fn end_backoffs(&self) {
        if let Some(machine) = self.machine() {
            machine.lock().end_backoffs(TokioClock.now());
            self.wake();
        }
    }

    /// Marks the supervisor as ready for requests.
    pub(super) fn open(&self, running: &Arc<RunningSupervisor>, incarnation: u64) {
        let mut state = self.state.lock();
        state.status.open(incarnation);
        state.decided = false;
        state.is_ending = false;
        state.running = Some(Arc::clone(running));
        drop(state);
        self.change.notify_waiters();
    }

    /// Drops what only later incarnations would need, after the end of the tree. Functions of the children may own
    /// handles to this supervisor.
    pub(crate) fn release(&self) {
        self.children.clear();
    }
}

impl ChildRecord for SupervisorRecord {
    fn status(&self) -> ChildStatus {
        self.state.lock().status
    }

    fn store_failures(&self, failures: FailureRow) {
        self.state.lock().status.failures = Some(failures);
    }

    fn close(&self, incarnation: u64) {
        let mut state = self.state.lock();
        if state.status.close(incarnation) {
            state.running = None;
        }
        drop(state);
        self.change.notify_waiters();
    }

    fn set_next_state(&self, next: ChildFate) {
        let mut state = self.state.lock();
        state.decided = true;
        state.status.set_next_state(next);
        drop(state);

        // The children have ended with this supervisor, and count as restarting until now.
        if next != ChildFate::Restarting {
            for child in self.children.in_order() {
                child.launcher.record().set_next_state(next);
            }
        }
        if next == ChildFate::Gone
            && let Some((path, tree)) = self.position.with_tree()
        {
            tree.remove_supervisor(&path);
        }

        self.change.notify_waiters();
    }
}

/// Specs of the children that are restarted with their supervisor.
pub(super) struct ChildSpecs {
    /// The children from the supervisor's own spec.
    pub(super) listed: Vec<ChildSpec>,
    /// All restartable children, for a supervisor that also restarts those that were started at run
    /// time.
    dynamic: Option<Mutex<DynamicChildren>>,
}

#[derive(Default)]
struct DynamicChildren {
    next_rank: u64,
    /// Each spec with its position in the start order.
    specs: BTreeMap<ChildId, (u64, ChildSpec)>,
}

impl ChildSpecs {
    pub(super) fn new(listed: Vec<ChildSpec>, restarts_dynamic: bool) -> Self {
        let specs = Self { listed, dynamic: restarts_dynamic.then(Mutex::default) };
        for child in &specs.listed {
            specs.add(child.clone());
        }
        specs
    }

    pub(super) fn contains(&self, id: &ChildId) -> bool {
        match &self.dynamic {
            Some(dynamic) => dynamic.lock().specs.contains_key(id),
            None => self.listed.iter().any(|child| child.id.as_ref() == Some(id)),
        }
    }

    /// Adds a child that was started at run time.
    pub(super) fn add(&self, child: ChildSpec) {
        if let (Some(dynamic), Some(id)) = (&self.dynamic, child.id.clone()) {
            let mut dynamic = dynamic.lock();
            let rank = dynamic.next_rank;
            dynamic.next_rank += 1;
            dynamic.specs.insert(id, (rank, child));
        }
    }

    /// Removes a child that has left the list of the running supervisor.
    pub(super) fn remove(&self, id: &ChildId) {
        if let Some(dynamic) = &self.dynamic {
            dynamic.lock().specs.remove(id);
        }
    }

    /// Removes all children that were started at run time. No incarnation follows that would start them.
    fn clear(&self) {
        if let Some(dynamic) = &self.dynamic {
            let specs = std::mem::take(&mut dynamic.lock().specs);
            // Dropped without the lock, because a spec may own a handle to this supervisor.
            drop(specs);
        }
    }

    pub(super) fn in_order(&self) -> Vec<ChildSpec> {
        let Some(dynamic) = &self.dynamic else { return self.listed.clone() };
        let mut specs: Vec<_> = dynamic.lock().specs.values().cloned().collect();
        specs.sort_by_key(|(rank, _)| *rank);
        specs.into_iter().map(|(_, child)| child).collect()
    }
}

/// Running incarnation of a supervisor.
pub(super) struct RunningSupervisor {
    pub(super) inputs: InputQueue<Input<Launcher>>,
    pub(super) requests: Arc<PendingAdminRequests>,
    pub(super) reservations: Arc<PathReservations>,
    pub(super) cell: ActorCell,
    pub(super) runtime: tokio::runtime::Handle,
}

impl RunningSupervisor {
    /// Sends a request.
    pub(super) fn request(
        &self,
        request: Request<Launcher>,
        effect: AdminEffect,
    ) -> Result<oneshot::Receiver<AdminReply>, AdminError> {
        let (sender, reply) = oneshot::channel();
        let pending = PendingAdminRequest { reply: sender, effect };
        let ticket = self.requests.add(pending)?;
        if let Err(_full) = self.inputs.try_push(Input::Request { ticket, request }) {
            drop(self.requests.take(ticket));
            return Err(AdminError::Busy);
        }
        Ok(reply)
    }

    /// Requests the records of the children. The channel closes if the supervisor ends first.
    pub(super) fn list(&self) -> oneshot::Receiver<ChildListing> {
        let (sender, listing) = oneshot::channel();
        let (reply, _unused) = oneshot::channel();
        let pending = PendingAdminRequest { reply, effect: AdminEffect::List(sender) };
        if let Ok(ticket) = self.requests.add(pending) {
            // An overloaded supervisor must be visible too, and a sample adds only one request.
            self.inputs.push_unbounded(Input::Request { ticket, request: Request::Count });
        }
        listing
    }
}

/// Records of the children of one supervisor.
pub(super) struct ChildListing {
    /// Path of the supervisor.
    pub(super) path: Path,
    pub(super) children: Vec<(ChildId, SampledChild)>,
}

/// Source of the load of a child.
pub(super) enum SampledChild {
    Actor(Arc<dyn ChildRecord>),
    Task(Arc<ReservedTask>),
}

impl SampledChild {
    pub(super) fn load(&self) -> Option<WorkerLoad> {
        match self {
            Self::Actor(record) => record.load(),
            Self::Task(task) => task.load(),
        }
    }

    pub(super) fn incarnation(&self) -> u64 {
        match self {
            Self::Actor(record) => record.status().incarnation,
            Self::Task(_) => TASK_INCARNATION,
        }
    }
}

/// Requests that wait for their replies.
pub(super) struct PendingAdminRequests {
    next: AtomicU64,
    /// `None` after the supervisor has ended.
    pending: Mutex<Option<BTreeMap<AdminRequestId, PendingAdminRequest>>>,
}

pub(super) struct PendingAdminRequest {
    pub(super) reply: oneshot::Sender<AdminReply>,
    pub(super) effect: AdminEffect,
}

/// Part of a request that needs specs, records or actors, which the state machine does not know. It precedes the reply.
pub(super) enum AdminEffect {
    None,
    /// Keeps the spec of the started child, which is restarted with the supervisor.
    Keep(ChildSpec),
    /// Sends the records of the children.
    List(oneshot::Sender<ChildListing>),
    /// Kills the child that the reply describes.
    Kill,
}

impl PendingAdminRequests {
    pub(super) const fn new() -> Self {
        Self { next: AtomicU64::new(0), pending: Mutex::new(Some(BTreeMap::new())) }
    }

    fn add(&self, request: PendingAdminRequest) -> Result<AdminRequestId, AdminError> {
        let id = AdminRequestId(self.next.fetch_add(1, Ordering::Relaxed));
        let mut pending = self.pending.lock();
        pending.as_mut().ok_or(AdminError::Unavailable)?.insert(id, request);
        Ok(id)
    }

    pub(super) fn take(&self, id: AdminRequestId) -> Option<PendingAdminRequest> {
        self.pending.lock().as_mut().and_then(|pending| pending.remove(&id))
    }

    /// Fails all pending and later requests.
    pub(super) fn close(&self) {
        let pending = self.pending.lock().take();
        // Dropped without the lock, because a request may own a spec, whose drop runs code of the
        // program.
        drop(pending);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.pending.lock().is_none()
    }
}
