//! Actor of an entity, and its current turn.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::calls::WaitingCall;
use crate::draft::turn_changes::TurnChanges;
use crate::error::Error;
use crate::rows::record::failures::EntityWork;

/// Delay of a message or a reminder whose turn could not read the store, or was stopped. Such a turn counts as no attempt.
const INTERRUPTION_DELAY: Duration = Duration::from_millis(500);

pub(super) type TurnResult = Result<TurnChanges, Error>;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ActorPhase {
    #[default]
    NotRequested,
    /// The supervisor starts or restarts the actor.
    Starting,
    Running,
}

/// Calls alternate with the work in the background, so that neither keeps the other waiting.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum WorkOrder {
    #[default]
    BackgroundFirst,
    CallFirst,
}

#[derive(Debug)]
pub(super) enum TurnSource {
    Call(WaitingCall),
    /// A message or a reminder.
    Background {
        work: EntityWork,
        began: Instant,
    },
}

/// Turn that has its result, which waits until the quota and the next commit can take it.
#[derive(Debug)]
pub(super) struct EndedTurn {
    pub(super) source: TurnSource,
    pub(super) result: TurnResult,
}

#[derive(Debug)]
enum CurrentTurn {
    Running { number: u64, source: TurnSource },
    Ended(EndedTurn),
}

#[derive(Debug, Default)]
pub(super) struct TurnRunner {
    actor: ActorPhase,
    turn: Option<CurrentTurn>,
    order: WorkOrder,
    /// Time until which messages and reminders wait, after a turn was interrupted.
    paused_until: Option<Instant>,
}

impl TurnSource {
    pub(super) const fn call(&self) -> Option<&WaitingCall> {
        match self {
            Self::Call(call) => Some(call),
            Self::Background { .. } => None,
        }
    }
}

/// Returns the outcome that the caller of a turn gets.
pub(super) fn reply_of(result: &TurnResult) -> Result<Bytes, Error> {
    result.as_ref().map(|changes| changes.reply().clone()).map_err(Clone::clone)
}

impl TurnRunner {
    pub(super) const fn actor(&self) -> ActorPhase {
        self.actor
    }

    pub(super) const fn set_actor(&mut self, phase: ActorPhase) {
        self.actor = phase;
    }

    pub(super) const fn order(&self) -> WorkOrder {
        self.order
    }

    /// Notes that a call has got its reply without a turn.
    pub(super) const fn note_served_call(&mut self) {
        self.order = WorkOrder::BackgroundFirst;
    }

    /// Returns the end of a pause that lasts beyond `now`.
    pub(super) fn paused_until(&self, now: Instant) -> Option<Instant> {
        self.paused_until.filter(|until| *until > now)
    }

    /// Delays the messages and reminders, after the turn of one was interrupted.
    pub(super) fn pause(&mut self, now: Instant) {
        self.paused_until = Some(now + INTERRUPTION_DELAY);
    }

    /// Returns the source of the current turn, whether its handler runs or has ended.
    pub(super) fn source(&self) -> Option<&TurnSource> {
        match self.turn.as_ref()? {
            CurrentTurn::Running { source, .. } => Some(source),
            CurrentTurn::Ended(ended) => Some(&ended.source),
        }
    }

    /// Returns the number of the turn whose handler runs.
    pub(super) const fn running(&self) -> Option<u64> {
        match self.turn {
            Some(CurrentTurn::Running { number, .. }) => Some(number),
            Some(CurrentTurn::Ended(_)) | None => None,
        }
    }

    /// Returns true while the handler of a message or a reminder runs.
    pub(super) const fn runs_background(&self) -> bool {
        matches!(
            self.turn,
            Some(CurrentTurn::Running { source: TurnSource::Background { .. }, .. })
        )
    }

    pub(super) fn begin(&mut self, number: u64, source: TurnSource) {
        debug_assert!(self.turn.is_none(), "a turn begins beside another one");
        debug_assert_eq!(self.actor, ActorPhase::Running, "a turn begins without an actor");
        self.order = match source {
            TurnSource::Call(_) => WorkOrder::BackgroundFirst,
            TurnSource::Background { .. } => WorkOrder::CallFirst,
        };
        self.turn = Some(CurrentTurn::Running { number, source });
    }

    /// Removes the turn whose handler runs. A turn that has ended stays.
    pub(super) fn take_running(&mut self) -> Option<TurnSource> {
        self.running()?;
        self.take_source()
    }

    /// Makes a turn with a result the current one.
    pub(super) fn set_ended(&mut self, ended: EndedTurn) {
        debug_assert!(self.turn.is_none(), "a turn ends beside another one");
        self.turn = Some(CurrentTurn::Ended(ended));
    }

    /// Removes the turn that has ended. A turn whose handler runs stays.
    pub(super) fn take_ended(&mut self) -> Option<EndedTurn> {
        match self.turn.take()? {
            CurrentTurn::Ended(ended) => Some(ended),
            running @ CurrentTurn::Running { .. } => {
                self.turn = Some(running);
                None
            }
        }
    }

    /// Removes the current turn, and drops its result.
    pub(super) fn take_source(&mut self) -> Option<TurnSource> {
        match self.turn.take()? {
            CurrentTurn::Running { source, .. } => Some(source),
            CurrentTurn::Ended(ended) => Some(ended.source),
        }
    }
}

#[cfg(test)]
mod tests {
    use macula_core::clock::{Clock as _, TokioClock};

    use super::*;

    #[test]
    fn running_turn_is_not_taken_as_ended() {
        let mut runner = TurnRunner::default();
        runner.set_actor(ActorPhase::Running);
        let work = EntityWork::Message("key".to_owned());
        runner.begin(7, TurnSource::Background { work, began: TokioClock.now() });

        assert!(runner.take_ended().is_none());
        assert_eq!(runner.running(), Some(7));
    }
}
