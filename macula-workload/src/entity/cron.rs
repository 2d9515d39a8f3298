//! Reminders with a cron expression. Each tick is a reminder that fires once, and sets the next one in its commit.

use std::time::{Duration, UNIX_EPOCH};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::wire;
use macula_platform::entity::{EntityMessage, EntityTurn, Error, TurnActions};
use macula_platform::jobs::Cron;
use serde::{Deserialize, Serialize};

/// Name of the request of a tick. A host that would not set the next tick has no handler for it, so the tick waits.
pub(super) const CRON_REQUEST: &str = "macula.cron";

/// Stored request of a tick.
#[derive(Serialize, Deserialize)]
pub(super) struct CronReminder {
    pub(super) name: String,
    pub(super) cron: Cron,
    /// Time of the tick, since the Unix epoch.
    pub(super) due: Duration,
    pub(super) request: EntityMessage,
}

impl CronReminder {
    /// Sets the reminder to its next tick. A clock that is behind does not repeat this tick.
    pub(super) fn set_next(&mut self, actions: &mut TurnActions) -> Result<(), Error> {
        let next = self.cron.next_after(UNIX_EPOCH + TokioClock.since_epoch().max(self.due))?;
        self.due = next.duration_since(UNIX_EPOCH).unwrap_or_default();

        let body = wire::encode(self).map_err(|error| Error::Invalid(error.to_string()))?;
        let message = EntityMessage { name: CRON_REQUEST.to_owned(), body };
        actions.remind(&self.name, self.due, None, message)
    }
}

/// Replaces a tick by its request, and returns the actions with which the handler begins.
pub(super) fn unwrap_tick(turn: &mut EntityTurn) -> Result<TurnActions, Error> {
    let mut actions = TurnActions::default();
    if turn.message.name == CRON_REQUEST && !turn.is_call() {
        let tick = wire::decode::<CronReminder>(&turn.message.body);
        let mut tick = tick.map_err(|error| Error::Undecodable(error.to_string()))?;
        tick.set_next(&mut actions)?;
        turn.message = tick.request;
    }
    Ok(actions)
}
