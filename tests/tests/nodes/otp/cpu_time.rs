//! CPU time of a test, which does not depend on the other work of the machine.

use std::time::Duration;

/// Returns the CPU time that this thread has used.
pub(crate) fn cpu_time() -> Duration {
    let statistics = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    Duration::from_nanos(statistics.split(' ').next().unwrap().parse().unwrap())
}
