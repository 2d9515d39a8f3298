//! Limit on the jobs that may have ended an earlier host.

use std::collections::BTreeMap;

use crate::address::EntityAddress;
use crate::record::failures::CRASHES_MAX;

/// Maximum number of jobs with an earlier crash that run at the same time.
const SUSPECTS_MAX: usize = 32;

/// Jobs during which a host has ended. All jobs of that host share the suspicion, so a last attempt runs without the others.
#[derive(Debug, Default)]
pub(super) struct CrashSuspects {
    /// Entities with such a job, each with its share of [`SUSPECTS_MAX`].
    running: BTreeMap<EntityAddress, usize>,
    waiting: BTreeMap<EntityAddress, usize>,
}

impl CrashSuspects {
    /// Returns true if a job with this number of crashes may start. Otherwise its entity waits.
    pub(super) fn admit(&mut self, address: &EntityAddress, crashes: u32) -> bool {
        let share = match crashes {
            0 => return true,
            crashes if crashes < CRASHES_MAX - 1 => 1,
            _ => SUSPECTS_MAX,
        };
        self.release(address);
        let fits = share <= self.free();
        if fits { &mut self.running } else { &mut self.waiting }.insert(address.clone(), share);
        fits
    }

    pub(super) fn release(&mut self, address: &EntityAddress) {
        self.running.remove(address);
    }

    /// Returns an entity whose wait is over.
    pub(super) fn pop(&mut self) -> Option<EntityAddress> {
        let free = self.free();
        Some(self.waiting.first_entry().filter(|first| *first.get() <= free)?.remove_entry().0)
    }

    fn free(&self) -> usize {
        SUSPECTS_MAX - self.running.values().sum::<usize>()
    }
}
