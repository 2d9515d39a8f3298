//! Limit on the turns that may have ended an earlier host.

use std::collections::BTreeMap;

use crate::address::EntityAddress;
use crate::rows::record::failures::CRASHES_MAX;

/// Maximum number of turns with an earlier crash that run at the same time.
const SUSPECTS_MAX: usize = 32;

/// Turns during which a host has ended. All turns of that host share the suspicion, so a last attempt runs without the others.
#[derive(Debug, Default)]
pub(super) struct CrashSuspects {
    /// Entities with such a turn, each with its share of [`SUSPECTS_MAX`].
    running: BTreeMap<EntityAddress, usize>,
    waiting: BTreeMap<EntityAddress, usize>,
}

impl CrashSuspects {
    /// Returns true if a turn with this number of crashes may start. Otherwise its entity waits.
    pub(super) fn admit(&mut self, address: &EntityAddress, crashes: u32) -> bool {
        let share = match crashes {
            0 => return true,
            crashes if crashes < CRASHES_MAX - 1 => 1,
            _ => SUSPECTS_MAX,
        };

        self.release(address);
        let fits = share <= self.free();
        if fits {
            self.running.insert(address.clone(), share);
        } else {
            self.waiting.insert(address.clone(), share);
        }
        fits
    }

    pub(super) fn release(&mut self, address: &EntityAddress) {
        self.running.remove(address);
    }

    /// Returns an entity whose wait is over.
    pub(super) fn pop(&mut self) -> Option<EntityAddress> {
        let free = self.free();
        let first = self.waiting.first_entry().filter(|first| *first.get() <= free)?;
        let (address, _share) = first.remove_entry();
        Some(address)
    }

    fn free(&self) -> usize {
        SUSPECTS_MAX - self.running.values().sum::<usize>()
    }
}
