//! The stop of one incarnation, as its code sees it.

use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::clock::{Clock as _, TokioClock, deadline_after};

/// Maximum number of steps that a chain of an actor's messages to itself gets in a stop. An endless chain would otherwise
/// use the whole time of each stop.
pub(crate) const CHAIN_STEPS_MAX: u32 = 128;

/// Number of steps that such a chain gets even if piped futures need the rest of the time.
const CHAIN_STEPS_MIN: u32 = 8;

/// Tells a task or an actor's work that its worker is asked to stop.
///
/// [`Worker::stoppable_task`](crate::Worker::stoppable_task) has an example.
#[derive(Debug, Clone)]
#[doc(alias("CancellationToken", "graceful shutdown"))]
pub struct StopSignal(watch::Receiver<bool>);

impl StopSignal {
    pub(crate) fn of(sender: &watch::Sender<bool>) -> Self {
        Self(sender.subscribe())
    }

    /// Returns true once the stop was requested.
    #[must_use]
    pub fn is_requested(&self) -> bool {
        *self.0.borrow() || self.0.has_changed().is_err()
    }

    /// Waits until the stop is requested. Returns at once after that.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the method can be called again.
    pub async fn requested(&self) {
        // The sender is dropped only after the end of its incarnation.
        self.0.clone().wait_for(|is_requested| *is_requested).await.ok();
    }
}

/// Time in which a stopping actor finishes its accepted work.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FinishTime {
    pub(crate) limit: Duration,
    pub(crate) deadline: Instant,
    middle: Instant,
}

impl FinishTime {
    pub(crate) fn from_now(limit: Duration) -> Self {
        let now = TokioClock.now();
        Self { limit, deadline: deadline_after(now, limit), middle: deadline_after(now, limit / 2) }
    }

    pub(crate) fn is_over(&self) -> bool {
        TokioClock.now() >= self.deadline
    }

    /// Returns true if the actor may still take new work. An actor that pipes futures leaves them the second half of the
    /// time, because the last of them would otherwise begin just before the deadline.
    pub(crate) fn takes_work(&self, has_pipes: bool) -> bool {
        TokioClock.now() < if has_pipes { self.middle } else { self.deadline }
    }

    /// Returns true if a chain of the actor's messages to itself may go on after so many steps.
    pub(crate) fn continues_chain(&self, steps: u32, has_pipes: bool) -> bool {
        steps <= CHAIN_STEPS_MIN || (steps <= CHAIN_STEPS_MAX && self.takes_work(has_pipes))
    }
}
