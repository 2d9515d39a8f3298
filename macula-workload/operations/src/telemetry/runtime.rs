//! The metrics of the tokio runtime.

use macula_core::metrics::gauge_value;
use tokio::runtime::Handle;

macula_core::metrics! {
    /// Worker threads of the runtime.
    pub(super) Gauge WORKERS = "macula_runtime_workers";
    /// Tasks of the runtime that have not ended.
    pub(super) Gauge TASKS = "macula_runtime_alive_tasks";
    /// Tasks that wait in the queue of the whole runtime.
    pub(super) Gauge QUEUE = "macula_runtime_global_queue_tasks";
    /// Time that worker threads were busy, as a sum over all of them.
    pub(super) Gauge BUSY = "macula_runtime_busy_seconds";
    /// Times that worker threads ran out of work.
    pub(super) Counter PARKS = "macula_runtime_parks_total";
}

/// Records the state of the runtime that calls this.
pub(super) fn record() {
    let runtime = Handle::current().metrics();
    let workers = runtime.num_workers();
    metrics::gauge!(WORKERS).set(gauge_value(workers));
    metrics::gauge!(TASKS).set(gauge_value(runtime.num_alive_tasks()));
    metrics::gauge!(QUEUE).set(gauge_value(runtime.global_queue_depth()));
    let busy = (0..workers)
        .map(|worker| runtime.worker_total_busy_duration(worker))
        .sum::<std::time::Duration>();
    metrics::gauge!(BUSY).set(busy.as_secs_f64());
    metrics::counter!(PARKS)
        .absolute((0..workers).map(|worker| runtime.worker_park_count(worker)).sum());
}
