//! Actor of one entity, and the task that keeps it in its supervisor.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use macula_core::backoff::exponential_delay;
use macula_core::clock::{Clock as _, TokioClock, deadline_after, format_duration};
use macula_core::supervision::{
    AdminError, ChildKey, ChildSpec, ExitReason, Handle, LocalMessage, PlainActor, Shutdown,
    StartedChild, Worker, impl_actor,
};
use macula_core::wire;
use ractor::{ActorProcessingErr, ActorRef};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout_at};

use super::reports::ActorReports;
use crate::address::EntityAddressInternals as _;
use crate::collection::{TurnCollections, WatchedLinks};
use crate::error::Error;
use crate::kind::KindRuntime;
use crate::label_value::check_labels;
use crate::proto::host::{self, ActivationId, ActorEvent, CallResponder};
use crate::runtime::EntityRuntime;
use crate::system_kind::SystemKind;
use crate::turn::{
    CALLER, CallingTurn, CommitBarrier, EntityInstance, EntityTurn, TurnActions, TurnOutcome,
    labels_of, unchecked_labels,
};
use crate::wire::RELABEL_REQUEST;

/// Shortest delay before a request to the supervisor is repeated.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(1);

/// Longest such delay.
const RETRY_DELAY_MAX: Duration = Duration::from_millis(500);

/// Number of failed starts in a row from which an entity counts as failing.
const START_FAILURES_MAX: u32 = 12;

#[derive(Debug, Clone)]
struct EntityActor {
    id: ActivationId,
    kind: Arc<KindRuntime>,
    host: Arc<ActorReports>,
    runtime: EntityRuntime,
}

struct EntityActorState {
    instance: Box<dyn EntityInstance>,
    links: WatchedLinks,
    barrier: CommitBarrier,
    /// True once the stored state was admitted. This process has decoded each later state before its commit.
    is_admitted: bool,
}

impl LocalMessage for Box<EntityTurn> {}

impl_actor!(EntityActor);

impl PlainActor for EntityActor {
    type Msg = Box<EntityTurn>;
    type State = EntityActorState;
    type Arguments = ();

    async fn pre_start(
        &self,
        _: ActorRef<Self::Msg>,
        (): (),
    ) -> Result<Self::State, ActorProcessingErr> {
        let actor = self.clone();
        let barrier = CommitBarrier(Some(Arc::new(move |committed| {
            let respond = |_| committed.send(()).unwrap_or_default();
            actor.report(ActorEvent::AwaitsCommit(CallResponder(Box::new(respond))));
        })));
        Ok(EntityActorState {
            instance: self.kind.behavior.instantiate(),
            links: WatchedLinks::default(),
            barrier,
            is_admitted: false,
        })
    }

    async fn handle(
        &self,
        _: ActorRef<Self::Msg>,
        mut turn: Self::Msg,
        state: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        if !state.is_admitted
            && let Err(error) = self.kind.admit_state(&turn.address, turn.state.as_ref())
        {
            self.kind.failed.increment(1);
            self.report(ActorEvent::Finished(turn.number, Err(error)));
            return Ok(());
        }
        state.is_admitted = true;

        turn.barrier = state.barrier.clone();
        // Boxed, so that an idle entity has no memory for it.
        Box::pin(self.run(turn, state)).await
    }
}

impl EntityActor {
    async fn run(
        &self,
        mut turn: Box<EntityTurn>,
        state: &mut EntityActorState,
    ) -> Result<(), ActorProcessingErr> {
        let number = turn.number;
        let began = TokioClock.now();
        let limit = self.kind.options.handler_timeout;

        // The turn may have waited for a thread since the host has checked its time limit.
        if turn.deadline.is_some_and(|deadline| deadline < began) {
            let outcome = TurnOutcome::interrupted("its owner had no free thread".to_owned());
            self.report(ActorEvent::Finished(number, Ok(Box::new(outcome))));
            return Ok(());
        }

        let calling = CallingTurn {
            address: turn.address.clone(),
            callers: std::mem::take(&mut turn.chain),
            deadline: turn.deadline,
        };
        let mut handler = pin!(CALLER.scope(calling, self.outcome(turn, state)));
        let handler = poll_fn(|cx| {
            let _watched = self.host.stalls.watch(&self.id.address);
            handler.as_mut().poll(cx)
        });
        let Ok(result) = timeout_at(deadline_after(began, limit).into(), handler).await else {
            // The error ends the actor, and the report of its exit fails the turn.
            return Err(
                format!("the handler has not finished within {}", format_duration(limit)).into()
            );
        };

        self.kind.duration.record(TokioClock.now().saturating_duration_since(began));
        let counter = if result.is_ok() { &self.kind.succeeded } else { &self.kind.failed };
        counter.increment(1);
        self.report(ActorEvent::Finished(number, result));
        Ok(())
    }

    /// Runs the handler of a turn, and derives the labels of a new state.
    async fn outcome(
        &self,
        turn: Box<EntityTurn>,
        EntityActorState { instance, links, .. }: &mut EntityActorState,
    ) -> Result<Box<TurnOutcome>, Error> {
        let behavior = &*self.kind.behavior;
        let address = &self.id.address;
        let before = turn.state.clone();
        let labels = |state| labels_of(behavior, address, state);

        if turn.message.name == RELABEL_REQUEST {
            let mut outcome = Box::<TurnOutcome>::default();
            let suspects = wire::decode(&turn.message.body);
            outcome.actions.suspect_labels = check_labels(suspects.unwrap_or_default())?;
            outcome.actions.labels = Some(labels(before)?);
            return Ok(outcome);
        }

        let mut outcome = TurnCollections::new(&turn).scope(links, instance.handle(*turn)).await?;
        if outcome.state.is_some() {
            outcome.actions.labels = Some(match labels(outcome.state.clone()) {
                // The state is older than its labels, so this request is not at fault. The check of the kind names the entity.
                Err(_) if labels(before).is_err() => {
                    unchecked_labels(behavior, address, outcome.state.clone())
                        .unwrap_or_default()
                        .into_valid()
                }
                labels => labels?,
            });
        }
        note_keepers(self.runtime.system(), &mut outcome.actions);
        if outcome.actions.deletes {
            Box::pin(self.runtime.list_keepers_as_host()).await?;
        }
        Ok(outcome)
    }

    fn report(&self, event: ActorEvent) {
        self.host.push(host::Input::Actor(self.id.clone(), event));
    }

    /// Adds the actor to its supervisor. Returns its key, and the incarnation of the supervisor.
    async fn start(
        &self,
        spec: ChildSpec,
        stop: &mut oneshot::Receiver<()>,
    ) -> Option<(ChildKey, u64)> {
        let mut failures = 0;
        while stop.try_recv() == Err(oneshot::error::TryRecvError::Empty) {
            let incarnation = self.kind.supervisor.incarnation();
            // The actor of the entity's last activation may still be there.
            let error = match self.kind.supervisor.start_child(spec.clone()).await {
                Ok(StartedChild::Running { key, .. }) => return Some((key, incarnation)),
                Ok(StartedChild::Ignored) => AdminError::Unavailable,
                Err(error) => error,
            };

            failures += 1;
            if failures == START_FAILURES_MAX {
                self.report(ActorEvent::StartFailed(error.to_string()));
            }
            sleep(exponential_delay(RETRY_DELAY_MIN, RETRY_DELAY_MAX, failures)).await;
        }
        None
    }

    /// Reports the starts and exits of the actor, until it is gone.
    async fn follow(&self, handle: &Handle<Box<EntityTurn>>) {
        let mut last = 0;
        while let Some(incarnation) = handle.wait_restarted(last).await {
            self.report(ActorEvent::Started);
            let reason = handle.wait_exit(incarnation).await;
            self.kind.failed.increment(1);
            self.report(match reason {
                Some(reason @ (ExitReason::Shutdown | ExitReason::Killed)) => {
                    ActorEvent::Stopped(reason.to_string())
                }
                Some(reason) => ActorEvent::Exited(reason.to_string()),
                None => ActorEvent::Exited("it was restarted".to_owned()),
            });
            last = incarnation;
        }
        self.report(ActorEvent::Gone);
    }

    async fn terminate(&self, key: ChildKey, incarnation: u64) {
        let supervisor = &self.kind.supervisor;
        while supervisor.incarnation() == incarnation
            && supervisor.terminate_child(key).await == Err(AdminError::Busy)
        {
            sleep(RETRY_DELAY_MIN).await;
        }
    }
}

/// Notes the keepers that get items of a turn. The items of a deleting turn belong to no entity, so that they outlast the deletion.
fn note_keepers(system: &dyn SystemKind, actions: &mut TurnActions) {
    for (keeper, message) in actions.messages.iter_mut().filter(|(to, _)| to.is_keeper()) {
        if actions.deletes {
            system.detach(message);
        } else if system.is_item(message) {
            actions.keepers.insert(keeper.clone());
        }
    }
}

/// Actor of an entity in memory. When this is dropped, the actor leaves its supervisor.
#[derive(Debug)]
pub(super) struct EntityWorker {
    handle: Handle<Box<EntityTurn>>,
    _stop: oneshot::Sender<()>,
}

impl EntityWorker {
    pub(super) fn start(
        id: ActivationId,
        kind: Arc<KindRuntime>,
        host: Arc<ActorReports>,
        runtime: EntityRuntime,
    ) -> Option<Self> {
        let child = id.address.child_id().ok()?;
        let actor = EntityActor { id, kind, host, runtime };
        let template = actor.clone();
        let worker =
            Worker::unnamed(move || (template.clone(), ())).id(child).shutdown(Shutdown::Brutal);
        let (spec, handle) = worker.split();
        let (_stop, mut stop) = oneshot::channel();

        let followed = handle.clone();
        tokio::spawn(async move {
            let Some((key, incarnation)) = Box::pin(actor.start(spec, &mut stop)).await else {
                return;
            };
            tokio::select! {
                biased;
                _ = stop => Box::pin(actor.terminate(key, incarnation)).await,
                () = actor.follow(&followed) => {}
            }
        });
        Some(Self { handle, _stop })
    }

    /// Gives the actor a turn. If the actor has ended, the report of that fails the turn.
    pub(super) fn run(&self, turn: Box<EntityTurn>) {
        drop(self.handle.cast(turn));
    }
}
