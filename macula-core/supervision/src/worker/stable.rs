//! References that survive restarts. An `ActorRef` belongs to one actor, so a small actor passes the messages on.

use std::sync::{Arc, Weak};

use ractor::{ActorProcessingErr, ActorRef, ActorRuntime, SpawnErr, SupervisionEvent};

use crate::event::DeadLetterReason;
use crate::ractor_features::PlainActor;
use crate::wake_up::EmptyCheck;

use super::record::{SendRoute, WorkerRecord};

/// Starts the actor behind a stable reference. The record stops that actor when no incarnation can follow.
pub(super) fn start<M: ractor::Message>(
    record: &Arc<WorkerRecord<M>>,
    name: Option<String>,
) -> Result<ActorRef<M>, SpawnErr> {
    let spawn = || {
        let actor = StableReference(Arc::downgrade(record));
        Ok(ActorRuntime::spawn_instant(name.clone(), actor, ())?.0.get_cell())
    };
    record.reference(name.as_deref(), spawn).map(ActorRef::from)
}

struct StableReference<M>(Weak<WorkerRecord<M>>);

crate::impl_actor!([M: ractor::Message] StableReference<M>);

impl<M: ractor::Message> PlainActor for StableReference<M> {
    type Msg = M;
    /// Check for which a stop of the worker waits.
    type State = Option<EmptyCheck>;
    type Arguments = ();

    async fn pre_start(
        &self,
        _: ActorRef<M>,
        _: (),
    ) -> Result<Option<EmptyCheck>, ActorProcessingErr> {
        Ok(None)
    }

    async fn handle(
        &self,
        _: ActorRef<M>,
        message: M,
        check: &mut Option<EmptyCheck>,
    ) -> Result<(), ActorProcessingErr> {
        if let Some(check) = check {
            check.note_input();
        }

        let Some(record) = self.0.upgrade() else { return Ok(()) };
        if let Err(refused) = record.try_send(message, &mut SendRoute::StableReference) {
            // No incarnation follows. An `ActorRef` has accepted the message, so its sender cannot be told.
            record.discard_one(refused, DeadLetterReason::Ended);
        }
        Ok(())
    }

    /// Continues the check at a wake-up. Other events are ignored, so that no linked actor ends the reference.
    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<M>,
        event: SupervisionEvent,
        check: &mut Option<EmptyCheck>,
    ) -> Result<(), ActorProcessingErr> {
        let Some(record) = self.0.upgrade() else { return Ok(()) };
        let Some((_, tree)) = record.position.with_tree() else { return Ok(()) };
        let waker = tree.wake_ups.waker(myself.get_cell());
        if !waker.has_sent(&event) {
            return Ok(());
        }

        if check.take_if(|check| check.has_found_empty()).is_some() {
            record.end_sender(|senders| &mut senders.references);
        } else {
            check.get_or_insert_default().attempt(&waker);
        }
        Ok(())
    }
}
