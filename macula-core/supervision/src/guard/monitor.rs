//! The monitor of a tree, which receives what ractor tells only to monitors.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use ractor::{
    Actor, ActorCell, ActorId, ActorProcessingErr, ActorRef, ActorStatus, SupervisionEvent,
};

use crate::exit::ExitReason;
use crate::path::Path;
use crate::ractor_features::PlainActor;

use super::ExitState;
use super::cause::StopContext;

/// Monitor that receives the text with which ractor stopped an actor.
///
/// ractor sends the text only to monitors, in the event at the end of a graceful stop. One monitor
/// serves a whole tree. It belongs to no supervisor, so that it receives events while they are busy
/// stopping.
#[derive(Clone)]
pub(crate) struct StopReasonMonitor {
    cell: ActorCell,
    pending: Arc<PendingExits>,
}

/// Actors whose exits are awaited. `None` after the monitor has stopped.
type PendingExits = Mutex<Option<BTreeMap<ActorId, AwaitedExit>>>;

enum AwaitedExit {
    /// Stop of a worker, whose end waits for the text.
    Worker(Arc<ExitState>, StopContext),
    /// Exit of an actor below the linked actors of a worker.
    Nested(Weak<ExitState>),
    /// End of a linked actor that drains at the stop of the worker with this path.
    Drain(Path),
}

impl StopReasonMonitor {
    pub(crate) async fn start() -> Self {
        let pending = Arc::new(Mutex::new(Some(BTreeMap::new())));
        let state = StopReasonMonitorState(Arc::clone(&pending));
        let (actor, task) = Actor::spawn(None, StopReasonMonitorActor, state)
            .await
            .expect("the monitor has no name that could be taken, and its start cannot fail");
        drop(task);
        Self { cell: actor.get_cell(), pending }
    }

    /// Waits for the text of an actor that has begun to stop.
    ///
    /// An actor that stops after its whole tree has ended is not waited for.
    pub(crate) fn await_text(&self, actor: &ActorCell, end: &Arc<ExitState>, context: StopContext) {
        let mut pending = self.pending.lock();
        let Some(exits) = pending.as_mut() else {
            drop(pending);
            end.record(ExitReason::Shutdown);
            return;
        };

        end.exit.lock().text_pending = true;
        exits.insert(actor.get_id(), AwaitedExit::Worker(Arc::clone(end), context));
        drop(pending);

        self.cell.monitor(actor.clone());
    }

    /// Notes a failure of `actor` as a possible cause of its owner's end.
    pub(super) fn watch_linked(&self, actor: ActorCell, owner: &Arc<ExitState>) {
        self.watch(actor, AwaitedExit::Nested(Arc::downgrade(owner)));
    }

    /// Logs a failure of `actor`, whose owner handles no events any more.
    pub(super) fn watch_drain(&self, actor: ActorCell, owner: &ExitState) {
        self.watch(actor, AwaitedExit::Drain(owner.path().clone()));
    }

    fn watch(&self, actor: ActorCell, exit: AwaitedExit) {
        let mut pending = self.pending.lock();
        let Some(exits) = pending.as_mut() else { return };

        // An actor that is stopping may have sent its last event, so its entry would stay.
        self.cell.monitor(actor.clone());
        if actor.get_status() < ActorStatus::Stopping {
            exits.insert(actor.get_id(), exit);
        }
    }

    pub(crate) fn stop(&self) {
        self.cell.stop(None);
    }
}

/// State of the monitor. Its drop ends the wait of all exits, because no further text arrives.
struct StopReasonMonitorState(Arc<PendingExits>);

impl Drop for StopReasonMonitorState {
    fn drop(&mut self) {
        let exits = self.0.lock().take();
        for exit in exits.unwrap_or_default().into_values() {
            if let AwaitedExit::Worker(end, context) = exit {
                end.record_text(Some("actor_task_cancelled"), context);
            }
        }
    }
}

struct StopReasonMonitorActor;

crate::impl_actor!(StopReasonMonitorActor);

impl PlainActor for StopReasonMonitorActor {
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
        let (actor, outcome) = match &event {
            SupervisionEvent::ActorTerminated(actor, _, text) => (actor, Ok(text.as_deref())),
            SupervisionEvent::ActorFailed(actor, error) => (actor, Err(error)),
            _ => return Ok(()),
        };

        let exit = state.0.lock().as_mut().and_then(|exits| exits.remove(&actor.get_id()));
        match (exit, outcome) {
            // The reason of a worker's failure is recorded where it happens.
            (Some(AwaitedExit::Worker(end, context)), text) => {
                end.record_text(text.unwrap_or_default(), context);
            }
            (Some(AwaitedExit::Nested(owner)), Err(error)) => {
                if let Some(owner) = owner.upgrade() {
                    owner.note_nested_failure(actor, ExitReason::from_error(&**error));
                }
            }
            (Some(AwaitedExit::Drain(path)), Err(error)) => {
                tracing::warn!(%path, linked = ?actor, %error, "a linked actor has failed at the stop, and dropped its messages");
            }
            (None, _) | (Some(_), Ok(_)) => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use ractor::{Actor, ActorProcessingErr, ActorRef, ActorStatus};

    use crate::guard::ExitGuard;
    use crate::guard::tests::{idle, stop_context};
    use crate::path::Path;
    use crate::tests::yield_until;
    use crate::{ExitReason, Supervisor};

    use super::StopReasonMonitor;

    /// Actor that fails at its first message.
    struct Failing;

    impl Actor for Failing {
        type Msg = ();
        type State = ();
        type Arguments = ();

        async fn pre_start(&self, _: ActorRef<()>, (): ()) -> Result<(), ActorProcessingErr> {
            Ok(())
        }

        async fn handle(
            &self,
            _: ActorRef<()>,
            (): (),
            (): &mut (),
        ) -> Result<(), ActorProcessingErr> {
            Err("no disk".into())
        }
    }

    #[tokio::test]
    async fn monitor_forgets_nested_actor_that_fails_after_end_of_its_owner() {
        let record = Supervisor::new("any").unwrap().split().0.launcher.record();
        let guard = ExitGuard::new(Path::root(), 1, record, None, Box::new(|_, _| {}), None);
        let monitor = StopReasonMonitor::start().await;
        let (nested, _task) = Actor::spawn(None, Failing, ()).await.unwrap();
        monitor.watch_linked(nested.get_cell(), &guard.end);
        let awaited = || monitor.pending.lock().as_ref().unwrap().len();
        assert_eq!(awaited(), 1);

        let owner = Arc::downgrade(&guard.end);
        drop(guard);
        assert_eq!(owner.strong_count(), 0, "the monitor keeps the exit of the owner");

        nested.cast(()).unwrap();
        yield_until(|| awaited() == 0).await;
        assert_eq!(monitor.cell.get_status(), ActorStatus::Running);
    }

    #[tokio::test]
    async fn monitor_keeps_no_ended_actor_and_presumes_shutdown_after_its_own_end() {
        let record = Supervisor::new("any").unwrap().split().0.launcher.record();
        let guard = ExitGuard::new(Path::root(), 1, record, None, Box::new(|_, _| {}), None);
        let monitor = StopReasonMonitor::start().await;
        let actor = idle().await;
        actor.stop_and_wait(None, None).await.unwrap();
        monitor.watch_linked(actor.clone(), &guard.end);
        assert!(monitor.pending.lock().as_ref().unwrap().is_empty());

        monitor.stop();
        yield_until(|| monitor.pending.lock().is_none()).await;
        monitor.await_text(&actor, &guard.end, stop_context(None));
        assert_eq!(guard.end.reason(), Some(ExitReason::Shutdown));
    }
}
