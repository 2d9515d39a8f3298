//! Wall clocks of simulated nodes. Many nodes share one process, and each has a tokio runtime of its own.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::{Handle, Id};

/// Function from the system's time to that of a runtime, both since the Unix epoch.
type ReadClock = dyn Fn(Duration) -> Duration + Send + Sync;

static CLOCKS: Mutex<Vec<(Id, Arc<ReadClock>)>> = Mutex::new(Vec::new());

/// Number of clocks, so that a process without simulated nodes never locks them.
static COUNT: AtomicUsize = AtomicUsize::new(0);

/// Wall clock of one tokio runtime, until it is dropped.
///
/// [`TokioClock`](super::TokioClock) reads it in all tasks of the runtime. Other runtimes keep the clock of the
/// system.
#[must_use = "the runtime has the clock of the system again when this is dropped"]
pub struct RuntimeClock(Arc<ReadClock>);

impl RuntimeClock {
    /// Sets the wall clock of the current runtime. `read` gets the system's time since the Unix epoch, and returns
    /// the time of the runtime.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime.
    pub fn set(read: impl Fn(Duration) -> Duration + Send + Sync + 'static) -> Self {
        let runtime = Handle::current().id();
        let read: Arc<ReadClock> = Arc::new(read);
        CLOCKS.lock().push((runtime, Arc::clone(&read)));
        COUNT.fetch_add(1, Ordering::Release);
        Self(read)
    }
}

impl Debug for RuntimeClock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RuntimeClock").finish_non_exhaustive()
    }
}

impl Drop for RuntimeClock {
    fn drop(&mut self) {
        CLOCKS.lock().retain(|(_, read)| !Arc::ptr_eq(read, &self.0));
        COUNT.fetch_sub(1, Ordering::Release);
    }
}

/// Returns the time of the current runtime, for this time of the system.
pub(super) fn of_runtime(system: Duration) -> Duration {
    if COUNT.load(Ordering::Acquire) == 0 {
        return system;
    }
    let Ok(runtime) = Handle::try_current().map(|handle| handle.id()) else { return system };

    let clocks = CLOCKS.lock();
    // An earlier runtime may have had the same id.
    let found = clocks.iter().rev().find(|(of, _)| *of == runtime);
    let read = found.map(|(_, read)| Arc::clone(read));
    drop(clocks);
    read.map_or(system, |read| read(system))
}
