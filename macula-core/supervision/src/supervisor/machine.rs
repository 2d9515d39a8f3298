//! The state machine of a running supervisor, which a reload changes from another thread.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

use crate::child::Launcher;
use crate::clock::{Clock as _, TokioClock};
use crate::context::SharedTreeContext;
use crate::error::AdminError;
use crate::machine::Machine;
use crate::overrides::Overrides;
use crate::proto::{Input, Output, SupervisorMachine};

/// State machine behind a lock. The actor of the supervisor holds the lock for one step, in which only the drop of a spec
/// runs code of the program.
#[derive(Debug, Clone)]
pub(super) struct SharedMachine(pub(super) Arc<Mutex<SupervisorMachine<Launcher>>>);

impl Machine for SharedMachine {
    type Input = Input<Launcher>;
    type Output = Output<Launcher>;

    fn handle(&mut self, now: Instant, input: Self::Input) {
        self.0.lock().handle(now, input);
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.0.lock().handle_timeout(now);
    }

    fn poll_output(&mut self) -> Option<Self::Output> {
        self.0.lock().poll_output()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.0.lock().poll_timeout()
    }
}

/// Replaces the overrides of all supervisors of a tree, or of none.
pub(super) fn set_overrides(
    tree: &SharedTreeContext,
    overrides: Overrides,
) -> Result<(), AdminError> {
    // No supervisor starts meanwhile.
    let mut current = tree.overrides.write();
    let overrides = Arc::new(overrides);

    let mut records = tree.supervisors();
    // A spec that was started at another path before is listed twice, and must be locked once.
    records.sort_by_key(Arc::as_ptr);
    records.dedup_by_key(|record| Arc::as_ptr(record));
    let running: Vec<_> =
        records.iter().filter_map(|record| Some((record, record.machine()?))).collect();

    // All machines stay locked from the check to the change, so that none lists a new child in
    // between.
    let mut machines: Vec<_> = running.iter().map(|(_, machine)| machine.lock()).collect();
    for machine in &machines {
        machine.check_overrides(&overrides)?;
    }
    let now = TokioClock.now();
    for machine in &mut machines {
        machine.set_overrides(now, Arc::clone(&overrides));
    }
    drop(machines);
    *current = overrides;

    // The next deadline may have changed.
    for (record, _) in &running {
        record.wake();
    }
    Ok(())
}
