//! Task that runs the turns of one entity, and the child that it starts in the supervisor of its kind.
//!
//! A child takes ten times the memory of a task, and most entities never need one. So an entity begins as a task that has
//! [claimed](ChildClaim) its path. The entity becomes a child with its first turn that crashes or is slow, and stays one until it
//! leaves memory. The child takes over that turn. So the supervisor reports each crash and decides about each restart, and an
//! operator finds a handler that hangs in the tree. To the host, both are the *actor* of the entity.

use std::convert::Infallible;
use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use macula_core::backoff::exponential_delay;
use macula_core::path::ChildId;
use macula_core::supervision::{
    AdminError, ChildClaim, ChildKey, ChildSpec, ExitReason, Handle, LocalMessage, PlainActor,
    Shutdown, StartedChild, Worker, impl_actor,
};
use parking_lot::Mutex;
use ractor::{ActorProcessingErr, ActorRef};
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};

use super::handler::{EntityActor, EntityActorState, GivenTurn, TurnFuture};
use crate::address::EntityAddressInternals as _;
use crate::proto::host::ActorEvent;

/// Time from which a turn is slow. The `liveness` of a policy counts from then on, for the first slow turn of an entity.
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
        let claim = tokio::select! {
            biased;
            _ = &mut stop => return,
            claim = Box::pin(self.claim_path()) => claim,
        };
        self.actor.report(ActorEvent::Started);

        // This is dropped before the claim, so no handler of the entity's next activation runs beside one of these.
        let turns = pin!(self.run_quick_turns());
        let turn = tokio::select! {
            biased;
            _ = &mut stop => return,
            ended = claim.run(turns) => ended.unwrap_or_else(|reason| crashed_turn(reason.into())),
        };
        Box::pin(self.run_as_child(&claim, turn, &mut stop)).await;
    }

    async fn claim_path(&self) -> ChildClaim {
        let mut failures = 0;
        loop {
            // The task of the entity's last activation may still be there.
            match self.actor.kind.supervisor.claim_child(self.child_id.clone()) {
                Ok(claim) => return claim,
                Err(error) => self.back_off(&mut failures, error).await,
            }
        }
    }

    /// Runs turns, and returns the first one that is slow or exceeds its time limit.
    async fn run_quick_turns(&self) -> TurnFuture {
        let mut state = None;
        loop {
            let given = self.slot.take().await;
            let mut turn = self.actor.begin(given, state.take());
            match timeout(SLOW_TURN_MIN, &mut turn).await {
                Ok(Ok(next)) => state = Some(next),
                Ok(Err(error)) => return crashed_turn(error),
                Err(_elapsed) => return turn,
            }
        }
    }

    /// Starts the child, and gives it a turn that has begun, and all later ones.
    async fn run_as_child(
        &self,
        claim: &ChildClaim,
        turn: TurnFuture,
        stop: &mut oneshot::Receiver<()>,
    ) {
        let actor = Arc::clone(&self.actor);
        let worker = Worker::unnamed(move || (EntityChild(Arc::clone(&actor)), ()));
        let (spec, child) = worker.id(self.child_id.clone()).shutdown(Shutdown::Brutal).split();
        let Some(key) = self.start_child(claim, spec, stop).await else {
            self.actor.report(ActorEvent::Stopped(ExitReason::Shutdown.to_string()));
            return self.actor.report(ActorEvent::Gone);
        };

        // The turn may end this incarnation at once, and the report of that exit must not be missed.
        let incarnation = child.incarnation();
        drop(child.cast(ChildTurn::Begun(turn)));
        tokio::select! {
            biased;
            _ = stop => self.terminate_child(key).await,
            never = self.forward_turns(&child) => match never {},
            () = self.follow(&child, incarnation) => {}
        }
    }

    /// Adds the child to its supervisor. Returns `None` if the supervisor or the host ends the entity first.
    async fn start_child(
        &self,
        claim: &ChildClaim,
        spec: ChildSpec,
        stop: &mut oneshot::Receiver<()>,
    ) -> Option<ChildKey> {
        let mut failures = 0;
        while !claim.is_revoked() && stop.try_recv() == Err(oneshot::error::TryRecvError::Empty) {
            let error = match self.actor.kind.supervisor.start_child(spec.clone()).await {
                Ok(StartedChild::Running { key, .. }) => return Some(key),
                Ok(StartedChild::Ignored) => AdminError::Unavailable,
                Err(error) => error,
            };
            self.back_off(&mut failures, error).await;
        }
        None
    }

    /// Counts a refusal of the supervisor, and waits until the next attempt.
    async fn back_off(&self, failures: &mut u32, error: AdminError) {
        *failures += 1;
        if *failures == START_FAILURES_MAX {
            self.actor.report(ActorEvent::StartFailed(error.to_string()));
        }
        sleep(exponential_delay(RETRY_DELAY_MIN, RETRY_DELAY_MAX, *failures)).await;
    }

    async fn forward_turns(&self, child: &Handle<ChildTurn>) -> Infallible {
        loop {
            let given = self.slot.take().await;
            drop(child.cast(ChildTurn::New(given)));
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

    /// Removes the child. The claim keeps the supervisor from restarting, so the key cannot be that of another child.
    async fn terminate_child(&self, key: ChildKey) {
        while self.actor.kind.supervisor.terminate_child(key).await == Err(AdminError::Busy) {
            sleep(RETRY_DELAY_MIN).await;
        }
    }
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
