//! Check of the system's limit on threads.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use tokio::runtime::{Builder, Runtime};

/// Number of threads that a node needs besides its workers: for signals, audit files, disks and name lookups.
const SPARE_THREADS: usize = 8;

/// Number of threads for blocking work with which a runtime starts. With two, one long job does not stop all others.
const BLOCKING_THREADS_MIN: usize = 2;

/// Maximum number of these threads, which stay after a burst.
const BLOCKING_THREADS_MAX: usize = 64;

/// Starts a runtime that keeps its threads for blocking work. Call [`check_thread_limit`] first.
///
/// Tokio panics if it has no such thread, and the system refuses one. Otherwise the work only waits for its turn.
///
/// # Errors
///
/// As [`Builder::build`].
#[doc(hidden)]
pub fn start_runtime(builder: &mut Builder) -> io::Result<Runtime> {
    let runtime = builder
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .thread_keep_alive(Duration::from_secs(u32::MAX.into()))
        .enable_all()
        .build()?;

    // Each task blocks until this function returns, so each one makes the runtime start a thread.
    let gate = Arc::new(RwLock::new(()));
    let _closed = gate.write();
    for gate in std::iter::repeat_n(Arc::clone(&gate), BLOCKING_THREADS_MIN) {
        runtime.spawn_blocking(move || drop(gate.read()));
    }
    Ok(runtime)
}

/// Checks that the system can start a runtime with so many workers.
///
/// Tokio panics if it gets no thread for its first worker.
///
/// # Errors
///
/// If the system refuses a thread. The text names the remedy.
#[doc(hidden)]
pub fn check_thread_limit(workers: usize) -> io::Result<()> {
    let count = workers.saturating_add(SPARE_THREADS);
    let gate = RwLock::new(());
    std::thread::scope(|scope| {
        // The closed gate keeps all threads alive together.
        let closed = gate.write();
        let spawn = |_| std::thread::Builder::new().spawn_scoped(scope, || drop(gate.read()));
        let threads: io::Result<Vec<_>> = (0..count).map(spawn).collect();
        drop(closed);
        // The end of the scope does not wait until the system has removed the threads.
        threads.map(|threads| threads.into_iter().for_each(|thread| drop(thread.join())))
    })
    .map_err(|error| {
        let remedy = "raise the limit on threads (`ulimit -u`, TasksMax, pids.max), use fewer workers (TOKIO_WORKER_THREADS), or set node.isolated = false";
        io::Error::new(error.kind(), format!("the system refuses {count} more threads ({error}): {remedy}"))
    })
}

#[cfg(test)]
mod tests {
    use test_needs::needs;

    use super::check_thread_limit;
    use crate::tests::{NO_THREADS, assert_contains, in_own_process};

    #[needs(linux)]
    #[test]
    fn thread_check_names_the_remedy_if_the_system_refuses_threads() {
        in_own_process(NO_THREADS, async || {
            let error = check_thread_limit(2).unwrap_err();
            assert_contains(&error, "the system refuses 10 more threads");
            assert_contains(error, "raise the limit on threads");
        });
    }
}
