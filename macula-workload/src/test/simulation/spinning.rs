//! Guard against futures that stop virtual time. A future that is always ready to be polled again
//! would keep the simulation at one instant forever.

use std::fmt::Debug;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Instant;

use macula_core::clock::{Clock as _, TokioClock};

/// Maximum number of polls of one future within one virtual instant.
const POLLS_MAX: u32 = 20_000;

/// Future of a host that stops and reports it when it spins.
pub struct SpinGuard<F, R> {
    future: Pin<Box<F>>,
    report: R,
    at: Option<Instant>,
    polls: u32,
}

impl<F, R: Fn()> SpinGuard<F, R> {
    /// Guards a future. `report` is called if the future spins.
    pub fn new(future: F, report: R) -> Self {
        Self { future: Box::pin(future), report, at: None, polls: 0 }
    }
}

impl<F, R> Debug for SpinGuard<F, R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SpinGuard").field("polls", &self.polls).finish_non_exhaustive()
    }
}

impl<F: Future, R: Fn() + Unpin> Future for SpinGuard<F, R> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let now = Some(TokioClock.now());
        if self.at != now {
            self.at = now;
            self.polls = 0;
        }

        self.polls += 1;
        if self.polls > POLLS_MAX {
            (self.report)();
            // Nothing wakes this future, so time goes on, and the run ends with this step.
            return Poll::Pending;
        }
        self.future.as_mut().poll(cx)
    }
}
