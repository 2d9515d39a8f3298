//! The running handler of a worker: how long it has run, and the means to abort it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::blocking::blocked_for;
use crate::clock::{Clock as _, TokioClock};

/// Handler that has awaited something. Other handlers need neither a lock nor the clock.
struct WaitingHandler {
    since: Instant,
    waker: Waker,
    is_aborted: bool,
}

/// Only the actor writes the counts, so a plain addition loses nothing.
#[derive(Default)]
pub(crate) struct WorkerActivity {
    liveness: AtomicU64,
    handled: AtomicU64,
    waiting: Mutex<Option<WaitingHandler>>,
}

impl WorkerActivity {
    /// Marks the begin or the end of a handler: the count is odd while one runs.
    #[inline]
    pub(crate) fn tick(&self) {
        self.liveness.store(self.liveness().wrapping_add(1), Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn liveness(&self) -> u64 {
        self.liveness.load(Ordering::Relaxed)
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.liveness() % 2 == 1
    }

    #[inline]
    pub(crate) fn count_message(&self) {
        self.handled.store(self.handled() + 1, Ordering::Relaxed);
    }

    /// Returns the number of messages whose handlers have begun.
    #[inline]
    pub(crate) fn handled(&self) -> u64 {
        self.handled.load(Ordering::Relaxed)
    }

    /// Forgets a handler in the middle of which the last incarnation has ended.
    pub(crate) fn reset(&self) {
        *self.waiting.lock() = None;
        if self.is_busy() {
            self.tick();
        }
    }

    /// Notes the first wait of a handler. `waker` is that of the actor's task, and so stays valid.
    pub(crate) fn begin_wait(&self, waker: &Waker) {
        let since = TokioClock.now();
        *self.waiting.lock() =
            Some(WaitingHandler { since, waker: waker.clone(), is_aborted: false });
    }

    /// Notes the end of a handler that has waited. Returns true if the handler was aborted.
    pub(crate) fn end_wait(&self) -> bool {
        self.waiting.lock().take().is_some_and(|handler| handler.is_aborted)
    }

    pub(crate) fn is_aborted(&self) -> bool {
        self.waiting.lock().as_ref().is_some_and(|handler| handler.is_aborted)
    }

    /// Aborts the handler at its next await. Returns false if no handler has waited.
    pub(crate) fn abort(&self) -> bool {
        let mut waiting = self.waiting.lock();
        let Some(handler) = waiting.as_mut() else { return false };
        handler.is_aborted = true;
        handler.waker.wake_by_ref();
        true
    }

    /// Returns the time for which the current handler has run, in the actor with this number in ractor.
    pub(crate) fn busy_for(&self, pid: u64) -> Option<Duration> {
        if !self.is_busy() {
            return None;
        }
        let since = self.waiting.lock().as_ref().map(|handler| handler.since);
        Some(since.map_or_else(
            || blocked_for(pid),
            |since| TokioClock.now().saturating_duration_since(since),
        ))
    }
}
