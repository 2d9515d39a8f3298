//! Clock and timer of the QUIC library's event loops.

use core::pin::Pin;
use core::task::{Context, Poll, ready};

use s2n_quic_core::time::Timestamp;
use s2n_quic_core::time::clock::{Clock, ClockWithTimer, NoopClock, Timer};
use tokio::time::{Instant, Sleep, sleep_until};

/// Clock of the library that follows Tokio's time, which may be virtual.
#[derive(Debug, Clone)]
pub(super) struct TaskClock(Instant);

impl Default for TaskClock {
    #[expect(clippy::disallowed_methods, reason = "the library asks its clock, and this is one")]
    fn default() -> Self {
        Self(Instant::now())
    }
}

/// Returns the time at which the library's clocks begin.
fn epoch() -> Timestamp {
    NoopClock.get_time()
}

impl Clock for TaskClock {
    fn get_time(&self) -> Timestamp {
        epoch() + self.0.elapsed()
    }
}

impl ClockWithTimer for TaskClock {
    type Timer = TaskTimer;

    fn timer(&self) -> TaskTimer {
        TaskTimer { base: self.0, target: None, sleep: Box::pin(sleep_until(self.0)) }
    }
}

pub(super) struct TaskTimer {
    base: Instant,
    target: Option<Instant>,
    sleep: Pin<Box<Sleep>>,
}

impl Timer for TaskTimer {
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(target) = self.target else { return Poll::Pending };
        loop {
            ready!(self.sleep.as_mut().poll(cx));
            if self.sleep.deadline() >= target {
                self.target = None;
                return Poll::Ready(());
            }
            // The target has moved to a later time, for which `update` does not reset the sleep.
            self.sleep.as_mut().reset(target);
        }
    }

    /// A timer that is too early stays. Each packet moves the time back and forth, and each move back can wake a thread.
    fn update(&mut self, at: Timestamp) {
        let target = self.base + at.saturating_duration_since(epoch());
        let was_unset = self.target.replace(target).is_none();
        if was_unset || target < self.sleep.deadline() {
            self.sleep.as_mut().reset(target);
        }
    }
}
