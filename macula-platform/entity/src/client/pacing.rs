//! Back-pressure: the wait of a call for the [pacer](crate::runtime::pacers) of its owner.

use std::time::Instant;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use tokio::runtime::Handle;
use tokio::time::{sleep, sleep_until};

use crate::error::Error;
use crate::placement::directory::{TableView, owner_in};
use crate::runtime::EntityRuntime;
use crate::runtime::batch::outbox::OutboxKey;
use crate::runtime::pacers::TICK;
use crate::wire::{CallAttempt, Response};

/// Waits until an attempt may be sent, or its shard has moved. Fails at `until`.
pub(super) async fn wait(
    runtime: &EntityRuntime,
    attempt: &CallAttempt,
    began: Instant,
    until: Instant,
) -> Result<(), Error> {
    if !attempt.can_be_deferred() {
        return Ok(());
    }

    let to = &attempt.to;
    let mut view = runtime.0.directory.subscribe();
    let Ok(assignment) = owner_in(&view.borrow(), to) else { return Ok(()) };

    let key = OutboxKey { owner: assignment.node, runtime: Handle::current().id() };
    let late_at = until - until.saturating_duration_since(began) / 3;
    let Some(released) = runtime.0.pacers.enter(key, to.tenant_key(), late_at) else {
        return Ok(());
    };

    let has_moved = |view: &TableView| owner_in(view, to).ok() != Some(assignment);
    let moved = async { view.wait_for(has_moved).await.is_ok() };
    tokio::select! {
        biased;
        () = sleep_until(until.into()) => {}
        _ = released => return Ok(()),
        _ = moved => return Ok(()),
    }

    let cause = runtime.0.pacers.reason(key).unwrap_or_else(|| "its owner was busy".to_owned());
    let reason = format!("the call to {to} has waited at this node until its time limit: {cause}");
    Err(if attempt.is_retry { Error::Unknown(reason) } else { Error::Unavailable(reason) })
}

/// Slows down the calls to an owner, if that owner defers many.
pub(super) fn observe(
    runtime: &EntityRuntime,
    owner: NodeId,
    attempt: &CallAttempt,
    response: &Response,
) {
    let Response::Retry { reason, may_have_run: false } = response else { return };
    let key = OutboxKey { owner, runtime: Handle::current().id() };
    if attempt.can_be_deferred() && runtime.0.pacers.note_deferral(TokioClock.now(), key, reason) {
        tokio::spawn(PacerTask { runtime: runtime.clone(), key }.run());
    }
}

/// Task that drives a pacer. The drop removes the pacer, also when the runtime of the callers ends.
struct PacerTask {
    runtime: EntityRuntime,
    key: OutboxKey,
}

impl PacerTask {
    async fn run(self) {
        while self.runtime.0.pacers.tick(TokioClock.now(), self.key) {
            sleep(TICK).await;
        }
    }
}

impl Drop for PacerTask {
    fn drop(&mut self) {
        self.runtime.0.pacers.remove(self.key);
    }
}
