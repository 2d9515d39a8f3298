//! Task that runs the turns of one entity, and the child that it starts in the supervisor of its kind.
//!
//! A child takes ten times the memory of a task, and most entities never need one. So an entity begins as a task that has
//! [reserved](PathReservation) its path, and that the tree shows as a child. The entity becomes a real child with its first turn that
//! crashes or is slow, or when its supervisor asks for that, and stays one until it leaves memory. The child takes over the running
//! turn. So the supervisor reports each crash, and decides about each restart. To the host, both are the *actor* of the entity.

use std::convert::Infallible;
use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use macula_core::backoff::exponential_delay;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::path::ChildId;
use macula_core::supervision::{
    AdminError, ChildKey, ChildSpec, ExitReason, Handle, LocalMessage, PathReservation, PlainActor,
    Shutdown, StartedChild, Worker, impl_actor,
};
use parking_lot::Mutex;
use ractor::{ActorProcessingErr, ActorRef};
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, sleep_until};

use super::handler::{EntityActor, EntityActorState, GivenTurn, TurnFuture};
use crate::address::EntityAddressInternals as _;
use crate::proto::host::ActorEvent;

/// Time from which a turn is slow. Only a child obeys a `liveness` that a reload has added, and is reported when it is stuck.
const SLOW_TURN_MIN: Duration = Duration::from_millis(500);

/// Shortest delay before a request to the supervisor is repeated.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(1);

/// Longest such delay.
const RETRY_DELAY_MAX: Duration = Duration::from_millis(500);

/// Number of failed starts in a row from which an entity counts as failing.
const START_FAILURES_MAX: u32 = 12;

/// Actor of an entity in memory. When this is dropped, the actor ends, and its running handler is cancelled.
#[derive(Debug)]
pub(super) struct EntityWorker {
    slot: Arc<TurnSlot>,
    _stop: oneshot::Sender<()>,
}

/// Next turn of an entity. The host gives an entity one turn at a time, so no queue is needed.
#[derive(Debug, Default)]
struct TurnSlot {
    turn: Mutex<Option<GivenTurn>>,
    filled: Notify,
}

struct EntityTask {
    actor: Arc<EntityActor>,
    child_id: ChildId,
    slot: Arc<TurnSlot>,
}

struct EntityChild(Arc<EntityActor>);

/// Reason why the task of an entity starts its child.
enum ChildNeed {
    /// A turn is slow or has crashed, or the supervisor has asked for the child meanwhile.
    Turn(TurnFuture),
    /// The supervisor has asked for the child of the idle entity.
    Request,
}

enum ChildTurn {
    New(GivenTurn),
    /// The turn that the child takes over from the task.
    Begun(TurnFuture),
}

impl EntityWorker {
    pub(super) fn start(actor: EntityActor) -> Option<Self> {
        let child_id = actor.id.address.child_id().ok()?;
        let slot = Arc::<TurnSlot>::default();
        let (_stop, stop) = oneshot::channel();

        let task = EntityTask { actor: Arc::new(actor), child_id, slot: Arc::clone(&slot) };
        tokio::spawn(task.run(stop));
        Some(Self { slot, _stop })
    }

    /// Gives the actor a turn. If the actor has ended, the report of that fails the turn.
    pub(super) fn run(&self, turn: GivenTurn) {
        *self.slot.turn.lock() = Some(turn);
        self.slot.filled.notify_one();
    }
}

impl TurnSlot {
    async fn take(&self) -> GivenTurn {
        loop {
            self.filled.notified().await;
            let given = self.turn.lock().take();
            if let Some(turn) = given {
                return turn;
            }
        }
    }
}

impl EntityTask {
    /// Runs the entity until the host or the supervisor ends it. The rare steps are boxed, so that an idle entity has no memory
    /// for them.
    async fn run(self, mut stop: oneshot::Receiver<()>) {
        let reservation = tokio::select! {
            biased;
            _ = &mut stop => return,
            reservation = Box::pin(self.reserve_path()) => reservation,
        };
        self.actor.report(ActorEvent::Started);

        // This is dropped before the reservation, so no handler of the entity's next activation runs beside one of these.
        let turns = pin!(self.run_quick_turns(&reservation));
        let ended = tokio::select! {
            biased;
            _ = &mut stop => return,
            ended = reservation.run(turns) => ended,
        };

        let need = match ended {
            Ok(need) => need,
            Err(ExitReason::Shutdown) => return self.report_end(stopped()),
            Err(panic) => ChildNeed::Turn(crashed_turn(panic.into())),
        };
        Box::pin(self.run_as_child(&reservation, need, &mut stop)).await;
    }

    async fn reserve_path(&self) -> PathReservation {
        let mut failures = 0;
        loop {
            // The task of the entity's last activation may still be there.
            let error = match self.actor.kind.supervisor.reserve_path(self.child_id.clone()) {
                Ok(reservation) => return reservation,
                Err(error) => error,
            };

            failures += 1;
            if failures == START_FAILURES_MAX {
                self.actor.report(ActorEvent::StartFailed(error.to_string()));
            }
            back_off(failures).await;
        }
    }

    /// Runs turns until the entity needs its child.
    async fn run_quick_turns(&self, reservation: &PathReservation) -> ChildNeed {
        let mut state = None;
        let mut requested = pin!(reservation.child_requested());
        loop {
            let given = tokio::select! {
                biased;
                () = &mut requested => return ChildNeed::Request,
                given = self.slot.take() => given,
            };

            let began = TokioClock.now();
            reservation.note_busy(began);
            let mut turn = self.actor.begin(given, state.take());
            tokio::select! {
                biased;
                ended = &mut turn => match ended {
                    Ok(next) => state = Some(next),
                    Err(error) => return ChildNeed::Turn(crashed_turn(error)),
                },
                () = sleep_until((began + SLOW_TURN_MIN).into()) => return ChildNeed::Turn(turn),
                () = &mut requested => return ChildNeed::Turn(turn),
            }
            reservation.note_idle();
        }
    }

    /// Starts the child, and gives it a turn that has begun, and all later ones.
    async fn run_as_child(
        &self,
        reservation: &PathReservation,
        need: ChildNeed,
        stop: &mut oneshot::Receiver<()>,
    ) {
        let actor = Arc::clone(&self.actor);
        let worker = Worker::unnamed(move || (EntityChild(Arc::clone(&actor)), ()));
        let (spec, child) = worker.id(self.child_id.clone()).shutdown(Shutdown::Brutal).split();
        let key = match self.start_child(reservation, spec, stop).await {
            Ok(key) => key,
            Err(end) => return self.report_end(end),
        };

        // The turn or a request may end this incarnation at once, and the report of that exit must not be missed.
        let incarnation = child.incarnation();
        if let ChildNeed::Turn(turn) = need {
            give(&child, ChildTurn::Begun(turn));
        }
        reservation.note_child();

        tokio::select! {
            biased;
            _ = stop => self.terminate_child(key).await,
            never = self.forward_turns(&child) => match never {},
            () = self.follow(&child, incarnation) => {}
        }
    }

    /// Adds the child to its supervisor. Otherwise returns the event with which the entity ends.
    async fn start_child(
        &self,
        reservation: &PathReservation,
        spec: ChildSpec,
        stop: &mut oneshot::Receiver<()>,
    ) -> Result<ChildKey, ActorEvent> {
        let mut failures = 0;
        while !reservation.is_revoked() && stop.try_recv() == Err(TryRecvError::Empty) {
            let error = match self.actor.kind.supervisor.start_child(spec.clone()).await {
                Ok(StartedChild::Running { key, .. }) => return Ok(key),
                Ok(StartedChild::Ignored) => AdminError::Unavailable,
                Err(error) => error,
            };

            // No task polls the begun turn meanwhile, so not even its time limit would end it.
            failures += 1;
            if failures == START_FAILURES_MAX {
                return Err(ActorEvent::Exited(format!("its supervisor has refused it: {error}")));
            }
            back_off(failures).await;
        }
        Err(stopped())
    }

    /// Reports an end of the actor that no restart follows.
    fn report_end(&self, end: ActorEvent) {
        self.actor.report(end);
        self.actor.report(ActorEvent::Gone);
    }

    async fn forward_turns(&self, child: &Handle<ChildTurn>) -> Infallible {
        loop {
            let given = self.slot.take().await;
            give(child, ChildTurn::New(given));
        }
    }

    /// Reports the exits and restarts of the child from an incarnation on, until the child is gone.
    async fn follow(&self, child: &Handle<ChildTurn>, mut incarnation: u64) {
        loop {
            let reason = child.wait_exit(incarnation).await;
            self.actor.kind.failed.increment(1);
            self.actor.report(match reason {
                Some(reason @ (ExitReason::Shutdown | ExitReason::Killed)) => {
                    ActorEvent::Stopped(reason.to_string())
                }
                Some(reason) => ActorEvent::Exited(reason.to_string()),
                None => ActorEvent::Exited("it was restarted".to_owned()),
            });

            let Some(next) = child.wait_restarted(incarnation).await else {
                return self.actor.report(ActorEvent::Gone);
            };
            self.actor.report(ActorEvent::Started);
            incarnation = next;
        }
    }

    /// Removes the child. The reservation keeps the supervisor from restarting, so the key cannot be that of another child.
    async fn terminate_child(&self, key: ChildKey) {
        while self.actor.kind.supervisor.terminate_child(key).await == Err(AdminError::Busy) {
            sleep(RETRY_DELAY_MIN).await;
        }
    }
}

/// Waits until a refused request to the supervisor is repeated.
async fn back_off(failures: u32) {
    sleep(exponential_delay(RETRY_DELAY_MIN, RETRY_DELAY_MAX, failures)).await;
}

/// Gives the child a turn. A child that does not take it has exited, and the report of that exit fails the turn.
fn give(child: &Handle<ChildTurn>, turn: ChildTurn) {
    drop(child.cast(turn));
}

fn stopped() -> ActorEvent {
    ActorEvent::Stopped(ExitReason::Shutdown.to_string())
}

/// Returns a turn that repeats a crash, so that the supervisor sees its reason.
fn crashed_turn(error: ActorProcessingErr) -> TurnFuture {
    Box::pin(ready(Err(error)))
}

impl LocalMessage for ChildTurn {}

impl_actor!(EntityChild);

impl PlainActor for EntityChild {
    type Msg = ChildTurn;
    type State = Option<EntityActorState>;
    type Arguments = ();

    async fn pre_start(
        &self,
        _: ActorRef<Self::Msg>,
        (): (),
    ) -> Result<Self::State, ActorProcessingErr> {
        Ok(None)
    }

    async fn handle(
        &self,
        _: ActorRef<Self::Msg>,
        turn: Self::Msg,
        state: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        let turn = match turn {
            ChildTurn::New(given) => self.0.begin(given, state.take()),
            ChildTurn::Begun(turn) => turn,
        };
        *state = Some(turn.await?);
        Ok(())
    }
}
