//! Run of an entity's handler for one turn, whether in the entity's task or in its child.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use macula_core::clock::{Clock as _, TokioClock, deadline_after, format_duration};
use macula_core::network::BoxedFuture;
use macula_core::wire;
use ractor::ActorProcessingErr;
use tokio::time::timeout_at;

use super::reports::{ActorReports, TurnReport};
use crate::collection::{TurnCollections, WatchedLinks};
use crate::kind::KindRuntime;
use crate::label_value::check_labels;
use crate::proto::host::{self, ActivationId, ActorEvent, CallResponder, HandlerResult};
use crate::runtime::EntityRuntime;
use crate::system_kind::SystemKind;
use crate::turn::{
    CALLER, CallingTurn, CommitBarrier, EntityInstance, EntityTurn, TurnActions, TurnOutcome,
    labels_of, unchecked_labels,
};
use crate::wire::RELABEL_REQUEST;

/// Turn that has begun. The turn reports its result itself, and returns the state for the next one. An error is a crash.
pub(super) type TurnFuture = BoxedFuture<'static, Result<EntityActorState, ActorProcessingErr>>;

/// Turn that the host has given to an actor.
#[derive(Debug)]
pub(super) struct GivenTurn {
    pub(super) turn: Box<EntityTurn>,
    pub(super) report: TurnReport,
}

#[derive(Debug)]
pub(super) struct EntityActor {
    pub(super) id: ActivationId,
    pub(super) kind: Arc<KindRuntime>,
    pub(super) host: Arc<ActorReports>,
    pub(super) runtime: EntityRuntime,
}

/// State that passes from one turn to the next, and ends with a crash.
pub(super) struct EntityActorState {
    instance: Box<dyn EntityInstance>,
    links: WatchedLinks,
    barrier: CommitBarrier,
    /// True once the stored state was admitted. This process has decoded each later state before its commit.
    is_admitted: bool,
}

impl EntityActor {
    /// Returns the future of a turn. The first turn, and the first one after a crash, have no `state`.
    pub(super) fn begin(
        self: &Arc<Self>,
        GivenTurn { turn, report }: GivenTurn,
        state: Option<EntityActorState>,
    ) -> TurnFuture {
        let actor = Arc::clone(self);
        Box::pin(async move {
            let mut state = state.unwrap_or_else(|| actor.new_state());
            let number = turn.number;
            let result = actor.run(turn, &mut state).await?;

            let event = ActorEvent::Finished(number, result);
            report.send(host::Input::Actor(actor.id.clone(), event)).await;
            Ok(state)
        })
    }

    pub(super) fn report(&self, event: ActorEvent) {
        self.host.send(host::Input::Actor(self.id.clone(), event));
    }

    fn new_state(self: &Arc<Self>) -> EntityActorState {
        let actor = Arc::clone(self);
        let barrier = CommitBarrier(Some(Arc::new(move |committed| {
            let respond = |_| committed.send(()).unwrap_or_default();
            actor.report(ActorEvent::AwaitsCommit(CallResponder(Box::new(respond))));
        })));
        EntityActorState {
            instance: self.kind.behavior.instantiate(),
            links: WatchedLinks::default(),
            barrier,
            is_admitted: false,
        }
    }

    /// Returns the result of a turn for the host. Fails if the handler exceeds its time limit.
    async fn run(
        &self,
        mut turn: Box<EntityTurn>,
        state: &mut EntityActorState,
    ) -> Result<HandlerResult, ActorProcessingErr> {
        if !state.is_admitted
            && let Err(error) = self.kind.admit_state(&turn.address, turn.state.as_ref())
        {
            self.kind.failed.increment(1);
            return Ok(Err(error));
        }
        state.is_admitted = true;

        // The turn may have waited for a thread since the host has checked its time limit.
        let began = TokioClock.now();
        if turn.deadline.is_some_and(|deadline| deadline < began) {
            let outcome = TurnOutcome::interrupted("its owner had no free thread".to_owned());
            return Ok(Ok(Box::new(outcome)));
        }

        turn.barrier = state.barrier.clone();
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

        let limit = self.kind.options.handler_timeout;
        let Ok(result) = timeout_at(deadline_after(began, limit).into(), handler).await else {
            // The error ends the actor, and the report of its exit fails the turn.
            return Err(
                format!("the handler has not finished within {}", format_duration(limit)).into()
            );
        };

        self.kind.duration.record(TokioClock.now().saturating_duration_since(began));
        let counter = if result.is_ok() { &self.kind.succeeded } else { &self.kind.failed };
        counter.increment(1);
        Ok(result)
    }

    /// Runs the handler of a turn, and derives the labels of a new state.
    async fn outcome(
        &self,
        turn: Box<EntityTurn>,
        EntityActorState { instance, links, .. }: &mut EntityActorState,
    ) -> HandlerResult {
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

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::{TurnActions, note_keepers};
    use crate::tests::cluster::AccountCluster;
    use crate::{EntityAddress, EntityMessage, SYSTEM_KIND};

    #[tokio::test(start_paused = true)]
    async fn turn_notes_the_keeper_of_its_item_unless_it_deletes_its_entity() {
        let cluster = AccountCluster::of(0).await;
        let system = cluster.caller.system();
        let keeper = EntityAddress::new(SYSTEM_KIND, "mail").unwrap();
        let item = EntityMessage { name: "item".to_owned(), body: Bytes::new() };

        for deletes in [false, true] {
            let messages = vec![(keeper.clone(), item.clone())];
            let mut actions = TurnActions { deletes, messages, ..TurnActions::default() };
            note_keepers(system, &mut actions);
            assert_eq!(actions.keepers.contains(&keeper), !deletes);
            assert_eq!(system.is_item(&actions.messages[0].1), !deletes);
        }
    }
}
