//! Blocking work, whose threads a simulation replaces. No seed repeats the order in which threads end.

use std::cell::Cell;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// Time for which a simulation stops for a job.
const JOB_TIMEOUT: Duration = Duration::from_secs(1);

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
    if !cfg!(feature = "test-util") || !IS_SIMULATED.get() {
        return tokio::task::spawn_blocking(job);
    }

    // A thread of Tokio would wake the runtime at a moment that no seed repeats.
    let runtime = Handle::current();
    // Nothing is sent: the channel closes when the job returns or panics.
    let (running, ended) = sync_channel::<()>(0);
    let thread = std::thread::spawn(move || {
        let _running = running;
        let _runtime = runtime.enter();
        job()
    });

    let join = move || thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    match ended.recv_timeout(JOB_TIMEOUT) {
        Err(RecvTimeoutError::Timeout) => tokio::task::spawn_blocking(join),
        _ => spawn_blocking(join),
    }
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

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use super::{SimulationThread, spawn_job};

    #[tokio::test]
    async fn simulation_continues_beside_job_that_waits_for_task() {
        let _simulated = SimulationThread::enter();
        let (sender, receiver) = sync_channel(1);
        let job = spawn_job(move || receiver.recv());

        tokio::spawn(async move { sender.send(7) }).await.unwrap().unwrap();
        assert_eq!(job.await.unwrap(), Ok(7));
    }
}
