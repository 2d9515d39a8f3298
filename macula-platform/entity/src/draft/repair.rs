//! Repairs as outcomes of turns, so that they have the same limits and the same rows, with a host and without one.

use bytes::Bytes;

use crate::label_value::StateLabels;
use crate::rows::record::EntityRecord;
use crate::rows::reference;
use crate::turn::TurnOutcome;

pub(crate) fn remove_reminder(name: &str) -> TurnOutcome {
    let mut outcome = TurnOutcome::default();
    outcome.actions.forget(name);
    outcome
}

/// Returns the outcome that gives an entity a state with its labels. No handler runs, so the caller derives the labels.
pub(crate) fn replace_state(
    record: &EntityRecord,
    state: Bytes,
    labels: StateLabels,
    wall_ms: u64,
) -> TurnOutcome {
    let mut outcome = TurnOutcome::default();
    // An expiry that is overdue would delete the new state.
    if record.expires_ms.is_some_and(|at_ms| at_ms <= wall_ms) {
        outcome.actions.expire(None);
    }

    outcome.actions.error = reference::check_replacement(record.state.as_deref(), &state).err();
    outcome.actions.labels = Some(labels);
    outcome.state = Some(state);
    outcome
}

/// Returns the outcome that deletes the state, the reminders and the expiry.
pub(crate) fn reset() -> TurnOutcome {
    let mut outcome = TurnOutcome::default();
    outcome.actions.expire_now();
    outcome
}
