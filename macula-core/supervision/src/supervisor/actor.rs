//! The actor of a supervisor: runs the state machine and carries out its outputs.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use futures_util::FutureExt as _;
use tokio::sync::oneshot;
use tracing::Instrument as _;

use crate::child::{ChildSpec, Launcher, RunningChild, StartRequest, StartResult};
use crate::clock::{Clock as _, TokioClock, format_duration};
use crate::context::SharedTreeContext;
use crate::driver::{Effects, InputQueue, MachineActor};
use crate::event::{CrashReport, Offender, TreeEventKind};
use crate::exit::ExitReason;
use crate::guard::{ExitGuard, ExitListener};
use crate::path::{ChildId, Path};
use crate::policy::ChildPolicy;
use crate::proto::{
    AdminReply, AdminRequestId, ChildFate, ChildInfo, ChildKey, FailureRow, Input, LifecycleChange,
    Output, ReportContext, START_SLOW, StopKind, Target,
};
use crate::record::{Availability, ChildRecord};

use super::machine::SharedMachine;
use super::record::{
    AdminEffect, ChildListing, PendingAdminRequests, SampledChild, SupervisorRecord,
};
use super::reservation::{PathReservations, TASK_INCARNATION, TASK_POLICY, TreeOfTasks};

/// Actor that runs the state machine of a supervisor.
pub(super) type SupervisorActor = MachineActor<SharedMachine, SupervisorEffects, TokioClock>;

/// Child of a running supervisor.
pub(super) struct ChildEntry {
    id: ChildId,
    record: Arc<dyn ChildRecord>,
    /// Set once the start has succeeded, perhaps by a task of its own.
    running: Arc<OnceLock<RunningChild>>,
    /// Sender that cancels a pending start when it is dropped.
    cancel: Option<oneshot::Sender<ExitReason>>,
}

/// Output handler of a supervisor.
pub(super) struct SupervisorEffects {
    pub(super) path: Path,
    pub(super) tree: Arc<SharedTreeContext>,
    pub(super) machine: SharedMachine,
    pub(super) guard: Arc<ExitGuard>,
    pub(super) record: Arc<SupervisorRecord>,
    pub(super) requests: Arc<PendingAdminRequests>,
    pub(super) children: BTreeMap<ChildKey, ChildEntry>,
    pub(super) reservations: Arc<PathReservations>,
    /// Receives the result of the first start of the children.
    pub(super) booted: Option<oneshot::Sender<Result<(), ExitReason>>>,
    /// Kind of the shutdown, once it has begun.
    pub(super) ending: Option<StopKind>,
    pub(super) finished: bool,
}

impl SupervisorEffects {
    fn start(
        &mut self,
        inputs: &InputQueue<Input<Launcher>>,
        key: ChildKey,
        incarnation: u64,
        id: ChildId,
        launcher: Launcher,
    ) {
        let record = launcher.record();
        let status = record.status();
        if status.presence == Availability::Up {
            // The record belongs to the running child, so the other one gets no entry.
            let message = "a child with this spec already runs: create one spec for each child";
            let reason = ExitReason::error(message);
            inputs.push_unbounded(Input::StartFailed { key, incarnation, reason });
            return;
        }

        // A start ends the back-off, so the next incarnation of this supervisor must not resume it.
        // The state machine reports that before the start, when a new child has no entry yet.
        if let Some(failures) = status.failures {
            let retry_at = failures.retry_at.min(TokioClock.now());
            record.store_failures(FailureRow { retry_at, ..failures });
        }

        let (cancel, cancelled) = oneshot::channel();
        let listener: ExitListener = {
            let inputs = inputs.clone();
            Box::new(move |reason, started| {
                // The result of the start reports a child that ends before it has started.
                if started {
                    inputs.push_unbounded(Input::Exited { key, incarnation, reason });
                }
            })
        };
        let request = StartRequest {
            path: self.path.join(&id),
            incarnation,
            listener,
            parent: Some(Arc::clone(&self.guard)),
            tree: Arc::clone(&self.tree),
            cancel: cancelled,
        };

        let span = tracing::debug_span!("start", path = %request.path, incarnation);
        let start = span.in_scope(|| launcher.start(request));
        let mut start = start.instrument(span);
        drop(launcher);

        let running = Arc::new(OnceLock::new());
        // Most starts never wait, and are done at once. The others continue in a task.
        let cancel = if let Some(result) = (&mut start).now_or_never() {
            inputs.push_unbounded(start_input(result, &running, key, incarnation));
            None
        } else {
            let running = Arc::clone(&running);
            let inputs = inputs.clone();
            let requests = Arc::clone(&self.requests);
            let path = self.path.join(&id);
            drop(tokio::spawn(async move {
                let result = report_slow_start(&path, start).await;
                inputs.push_unbounded(start_input(result, &running, key, incarnation));
                // A supervisor that was killed meanwhile may have missed the child.
                if let Some(child) = running.get()
                    && requests.is_closed()
                {
                    child.kill(None);
                }
            }));
            Some(cancel)
        };

        self.children.insert(key, ChildEntry { id, record, running, cancel });
    }

    fn running(&self, key: ChildKey) -> Option<&RunningChild> {
        self.children.get(&key)?.running.get()
    }

    fn stop(&self, key: ChildKey) {
        let Some(entry) = self.children.get(&key) else { return };
        let Some(child) = entry.running.get() else { return };
        let Some(plan) = self.machine.0.lock().stop_plan(key) else { return };

        // A supervisor stops its own children in the same way. Without time of its own, it has none for them.
        let record: &dyn Any = &*entry.record;
        if let Some(supervisor) = record.downcast_ref::<SupervisorRecord>()
            && let Some(machine) = supervisor.machine()
        {
            let kind = if plan.finish_within.is_zero() { StopKind::Abrupt } else { plan.kind };
            machine.lock().note_requested_stop(kind);
        }
        child.stop(plan);
    }

    fn kill(&self, key: ChildKey) {
        let Some(child) = self.running(key) else { return };
        child.kill(self.hang_of(key));
    }

    fn probe(&self, inputs: &InputQueue<Input<Launcher>>, key: ChildKey, incarnation: u64) {
        let Some(child) = self.children.get(&key) else { return };
        let liveness_count = child.record.liveness_count();
        inputs.push_unbounded(Input::Pulse { key, incarnation, liveness_count });
    }

    /// Returns the exit reason of a child that has exceeded its liveness bound.
    fn hang_of(&self, key: ChildKey) -> Option<ExitReason> {
        self.machine.0.lock().exceeded_bound(key).map(|bound| ExitReason::Hung { bound })
    }

    /// Sets the next state of a stopped child. A child that ends with its supervisor is restarted with
    /// it, unless only this incarnation listed it. The supervisor's own record passes on the
    /// supervisor's next state.
    fn set_next_state(&mut self, key: ChildKey, next: ChildFate) {
        let Some(child) = self.children.get(&key) else { return };
        let next = match next {
            ChildFate::Gone | ChildFate::Down if self.ending.is_some() => {
                self.state_after_end(child)
            }
            next => next,
        };
        child.record.set_next_state(next);

        if next == ChildFate::Gone
            && let Some(child) = self.children.remove(&key)
        {
            self.record.children.remove(&child.id);
        }
    }

    /// Returns the next state of a child after the end of its supervisor.
    fn state_after_end(&self, child: &ChildEntry) -> ChildFate {
        if !self.record.children.contains(&child.id) {
            ChildFate::Gone
        } else if self.ending == Some(StopKind::Final) {
            ChildFate::Down
        } else {
            ChildFate::Restarting
        }
    }

    fn reply(&self, ticket: AdminRequestId, reply: AdminReply) {
        let Some(request) = self.requests.take(ticket) else { return };
        match (request.effect, &reply) {
            (AdminEffect::Keep(child), AdminReply::Started { id, .. }) => {
                self.record.children.add(ChildSpec { id: Some(id.clone()), ..child });
            }
            (AdminEffect::List(listing), _) => drop(listing.send(self.listing())),
            (AdminEffect::Kill, AdminReply::Child(info)) => {
                if info.state.has_actor()
                    && let Some(child) = self.running(info.key)
                {
                    child.kill(None);
                }
            }
            (AdminEffect::None | AdminEffect::Keep(_) | AdminEffect::Kill, _) => {}
        }

        // The caller may have stopped waiting.
        drop(request.reply.send(reply));
    }

    fn listing(&self) -> ChildListing {
        let actors = self.children.values();
        let actors =
            actors.map(|child| (child.id.clone(), SampledChild::Actor(Arc::clone(&child.record))));
        let tasks = self.reservations.list().into_iter();
        let tasks = tasks.map(|task| (task.id.clone(), SampledChild::Task(task)));
        ChildListing { path: self.path.clone(), children: actors.chain(tasks).collect() }
    }

    fn event(&self, id: Option<ChildId>, incarnation: u64, change: LifecycleChange) {
        if !self.tree.has_subscribers() {
            return;
        }

        // A child that continues a task has started with that task.
        if let (Some(id), TASK_INCARNATION, LifecycleChange::Started) = (&id, incarnation, &change)
            && self.reservations.find(&Target::Id(id.clone())).is_some()
        {
            return;
        }

        let path = id.map_or_else(|| self.path.clone(), |id| self.path.join(&id));
        self.tree.publish(path, incarnation, TreeEventKind::Life(change));
    }

    fn report(&self, context: ReportContext, reason: ExitReason, child: &ChildInfo) {
        // A tree that starts logs no failed first start, because its creator usually gets the error.
        let is_first_start = context == ReportContext::StartError && child.incarnation == 1;
        if is_first_start && self.machine.0.lock().retries_first_start(child.key) {
            let path = self.path.join(&child.id);
            tracing::warn!(%path, %reason, "the first start of a worker failed, and is retried");
        }

        let report = CrashReport {
            supervisor: self.path.clone(),
            context,
            reason,
            offender: Offender {
                path: self.path.join(&child.id),
                kind: child.policy.kind,
                restart: child.policy.restart,
                incarnation: child.incarnation,
                restarts: child.restarts,
            },
        };
        let entry = self.children.get(&child.key);
        let variant = entry.and_then(|entry| entry.record.failed_message(child.incarnation));
        self.tree.report(report, variant);
    }

    fn finish(&mut self, reason: ExitReason) {
        self.finished = true;
        self.guard.end.record(reason.clone());
        self.requests.close();
        self.report_boot(Err(reason));
    }

    fn report_boot(&mut self, result: Result<(), ExitReason>) {
        if let Some(booted) = self.booted.take() {
            // The caller may have cancelled the start, and has then also sent a stop.
            drop(booted.send(result));
        }
    }
}

impl TreeOfTasks for SharedTreeContext {
    fn task_policy(&self, path: &Path) -> ChildPolicy {
        let overrides = self.overrides.read();
        if overrides.is_empty() { TASK_POLICY } else { overrides.apply(path, TASK_POLICY) }
    }

    fn publish_task_event(&self, path: Path, change: LifecycleChange) {
        self.publish(path, TASK_INCARNATION, TreeEventKind::Life(change));
    }
}

/// Waits for a start, and logs it if it takes long.
async fn report_slow_start(
    path: &Path,
    mut start: impl Future<Output = StartResult> + Unpin,
) -> StartResult {
    if let Ok(result) = tokio::time::timeout(START_SLOW, &mut start).await {
        return result;
    }

    tracing::warn!(
        %path,
        waited = %format_duration(START_SLOW),
        "the start of a child has not ended, and delays the children after it; `liveness` limits the time of a start"
    );
    start.await
}

/// Returns the input for the result of a start, and stores the child if it runs.
fn start_input(
    result: StartResult,
    running: &OnceLock<RunningChild>,
    key: ChildKey,
    incarnation: u64,
) -> Input<Launcher> {
    match result {
        Ok(Some((child, info))) => {
            drop(running.set(child));
            Input::Started { key, incarnation, info }
        }
        Ok(None) => Input::Ignored { key, incarnation },
        Err(reason) => Input::StartFailed { key, incarnation, reason },
    }
}

impl Effects<SharedMachine> for SupervisorEffects {
    fn apply(
        &mut self,
        _now: Instant,
        output: Output<Launcher>,
        inputs: &InputQueue<Input<Launcher>>,
    ) {
        match output {
            Output::Start { key, incarnation, id, payload } => {
                self.start(inputs, key, incarnation, id, payload);
            }
            Output::Postpone { key, id, payload } => {
                let entry = ChildEntry {
                    id,
                    record: payload.record(),
                    running: Arc::default(),
                    cancel: None,
                };
                self.children.insert(key, entry);
            }
            Output::KeepFailures { key, failures } => {
                if let Some(child) = self.children.get(&key) {
                    child.record.store_failures(failures);
                }
            }
            Output::AbortStart { key } => {
                let reason = self.hang_of(key).unwrap_or(ExitReason::Cancelled);
                if let Some(child) = self.children.get_mut(&key)
                    && let Some(cancel) = child.cancel.take()
                {
                    // The start may have ended meanwhile.
                    drop(cancel.send(reason));
                }
            }
            Output::Stop { key } => self.stop(key),
            Output::Kill { key } => self.kill(key),
            Output::Probe { key, incarnation } => self.probe(inputs, key, incarnation),
            Output::Settle { key, fate: next } => self.set_next_state(key, next),
            Output::Reply { ticket, reply } => self.reply(ticket, reply),
            Output::Report { context, reason, child } => self.report(context, reason, &child),
            Output::Event { id, incarnation, change } => self.event(id, incarnation, change),
            Output::Booted => {
                self.guard.end.mark_started();
                self.report_boot(Ok(()));
            }
            Output::Ending => {
                self.ending = Some(self.machine.0.lock().shutdown_kind());
                self.record.state.lock().is_ending = true;
                self.reservations.revoke();
            }
            Output::Finish(reason) => self.finish(reason),
        }
    }

    fn observe(&mut self, machine: &SharedMachine) {
        if self.ending.is_none() {
            return;
        }

        let count = machine.0.lock().take_overdue();
        if count > 0 {
            tracing::warn!(
                path = %self.path,
                count,
                "stopping the remaining children together, because the time for their order is used; raise `node.shutdown` to keep the order"
            );
        }
    }

    fn shutdown_input(&mut self) -> Option<Input<Launcher>> {
        Some(Input::Stop(ExitReason::Shutdown))
    }

    fn finished(&self) -> bool {
        self.finished
    }
}

/// Kills the children of a supervisor that is killed. ractor would do the same.
impl Drop for SupervisorEffects {
    fn drop(&mut self) {
        self.requests.close();
        // The guard is dropped only with the last child, when a kill can no longer be recognized.
        self.guard.end.record(self.guard.presumed_reason());

        self.reservations.revoke();
        for child in self.children.values() {
            child.record.set_next_state(self.state_after_end(child));
            if let Some(running) = child.running.get() {
                running.kill(None);
            }
        }
    }
}
