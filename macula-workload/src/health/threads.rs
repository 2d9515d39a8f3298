//! Check of the system's limit on threads.

use std::io;

use parking_lot::RwLock;

/// Number of threads that a node needs besides its workers: for signals, audit files, disks and name lookups.
const SPARE_THREADS: usize = 8;

/// Checks that the system can start a runtime with so many workers.
///
/// Tokio panics if it gets no thread for its first worker. If it gets too few, its blocking tasks never run.
///
/// # Errors
///
/// If the system refuses a thread. The text names the remedy.
#[doc(hidden)]
pub fn check_thread_limit(workers: usize) -> io::Result<()> {
    let (count, gate) = (workers.saturating_add(SPARE_THREADS), RwLock::new(()));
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
