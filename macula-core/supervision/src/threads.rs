//! Blocking work, whose threads a simulation replaces. No seed repeats the order in which threads end.

use std::cell::Cell;
use std::time::Duration;

use tokio::task::JoinHandle;

/// Interval and maximum number of the checks with which a simulation waits for a thread.
const CHECKS: (Duration, usize) = (Duration::from_millis(1), 1_000);

thread_local! {
    static IS_SIMULATED: Cell<bool> = const { Cell::new(false) };
}

/// Runs work that waits for a disk or computes for long, and never waits for a task. A simulation runs it as a task.
pub fn spawn_blocking<R: Send + 'static>(
    work: impl FnOnce() -> R + Send + 'static,
) -> JoinHandle<R> {
    if cfg!(feature = "test-util") && IS_SIMULATED.get() {
        tokio::spawn(async move { work() })
    } else {
        tokio::task::spawn_blocking(work)
    }
}

/// Runs a blocking job of the program. A simulation stops for it, but only for a second: the job may wait for a task.
pub fn spawn_job<R: Send + 'static>(job: impl FnOnce() -> R + Send + 'static) -> JoinHandle<R> {
    let ended = tokio::task::spawn_blocking(job);
    if IS_SIMULATED.get() {
        (0..CHECKS.1)
            .take_while(|_| !ended.is_finished())
            .for_each(|_| std::thread::sleep(CHECKS.0));
    }
    ended
}

/// Mark of a thread that runs a simulation, until it is dropped.
#[derive(Debug)]
pub struct SimulationThread {
    was_simulated: bool,
}

impl SimulationThread {
    /// Marks the current thread.
    #[must_use]
    pub fn enter() -> Self {
        Self { was_simulated: IS_SIMULATED.replace(true) }
    }
}

impl Drop for SimulationThread {
    fn drop(&mut self) {
        IS_SIMULATED.set(self.was_simulated);
    }
}
