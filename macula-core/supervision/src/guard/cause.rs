//! The exit reason of an actor that ractor has stopped.
//!
//! By default an actor answers the exit of a linked actor with `stop(None)`, which looks like a normal end. So the cause is
//! taken from the event before the stop.

use std::sync::Arc;
use std::time::{Duration, Instant};

use ractor::{ActorCell, SupervisionEvent};

use crate::clock::{Clock as _, TokioClock};
use crate::exit::{CAUSES_MAX, ExitReason};
use crate::path::Path;

/// Time after which a nested failure counts as handled, because no linked actor has ended with it.
const NESTED_FAILURE_AGE_MAX: Duration = Duration::from_secs(5);

/// Exit of a linked or monitored actor.
pub(crate) struct LinkedExit {
    /// Name or id of the actor.
    actor: String,
    reason: ExitReason,
    at: Instant,
}

impl LinkedExit {
    pub(super) fn new(actor: &ActorCell, reason: ExitReason) -> Self {
        let actor = actor.get_name().unwrap_or_else(|| actor.get_id().to_string());
        Self { actor, reason, at: TokioClock.now() }
    }

    /// Returns the exit that an event reports.
    pub(crate) fn of(event: &SupervisionEvent, normal_stops: &[Arc<str>]) -> Option<Self> {
        match event {
            SupervisionEvent::ActorFailed(actor, error) => {
                Some(Self::new(actor, ExitReason::from_error(&**error)))
            }
            SupervisionEvent::ActorTerminated(actor, _, text) => {
                Some(Self::new(actor, stop_reason(text.as_deref(), normal_stops)))
            }
            _ => None,
        }
    }

    /// Returns the failure behind this exit, if there is one. `nested` is the last failure further down.
    fn into_failure(self, nested: Option<Self>) -> Option<Self> {
        let has_own_cause = !matches!(self.reason, ExitReason::Normal | ExitReason::Killed);
        let is_recent =
            |nested: &Self| self.at.saturating_duration_since(nested.at) < NESTED_FAILURE_AGE_MAX;
        let cause = match nested {
            Some(nested) if !has_own_cause && is_recent(&nested) => nested,
            _ => self,
        };
        cause.reason.is_abnormal().then_some(cause)
    }
}

/// Circumstances of a stop, which decide what its text means.
pub(crate) struct StopContext {
    /// True if the supervisor has asked for a stop.
    pub(crate) is_requested: bool,
    pub(crate) normal_stops: Vec<Arc<str>>,
    /// Exit that the actor has answered with this stop.
    pub(crate) linked_exit: Option<Box<LinkedExit>>,
    /// True if the actor has gone on after an earlier exit, which ractor's default never does.
    pub(crate) handles_exits: bool,
}

impl StopContext {
    pub(super) fn exit_reason(
        self,
        path: &Path,
        text: Option<&str>,
        nested: Option<LinkedExit>,
    ) -> ExitReason {
        let own = stop_reason(text, &self.normal_stops);
        let Some(failure) = self.linked_exit.and_then(|exit| exit.into_failure(nested)) else {
            return if own.is_normal() && self.is_requested { ExitReason::Shutdown } else { own };
        };

        // The proxy of an adopted actor stops with that actor's own text.
        if failure.reason == own {
            return own;
        }

        let linked = format!("linked actor {} failed", failure.actor);
        let mut causes = match failure.reason {
            ExitReason::Error { message, causes } => [vec![message], causes].concat(),
            other => vec![other.to_string()],
        };
        causes.truncate(CAUSES_MAX - 1);

        match own {
            ExitReason::Normal if text.is_none() && self.handles_exits => {
                let cause = causes.join(": ");
                tracing::warn!(%path, %cause, "an actor has stopped normally after its {linked}; to be restarted, its handler has to return an error");
                own
            }
            ExitReason::Normal if text.is_none() => ExitReason::Error { message: linked, causes },
            ExitReason::Error { message, .. } => {
                ExitReason::Error { message, causes: [vec![linked], causes].concat() }
            }
            // The actor has said that its end is no failure.
            chosen => chosen,
        }
    }
}

fn stop_reason(text: Option<&str>, normal_stops: &[Arc<str>]) -> ExitReason {
    let is_normal = normal_stops.iter().any(|normal| Some(&**normal) == text);
    if is_normal { ExitReason::Normal } else { ExitReason::from_stop(text) }
}
