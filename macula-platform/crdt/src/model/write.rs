//! Context of a mutator: dots, timestamps and limits.

use std::time::Duration;

use macula_core::hlc::Timestamp;
use macula_core::replica::ReplicaId;

use super::dot::Dot;
use super::stamps::WriteClock;
use crate::limits::{Limits, UpdateRefused};

/// Context of one update: new dots of one replica, a clock and the limits.
///
/// A [`Bucket`](super::bucket::Bucket) creates the context, and records the used dots only if the
/// update succeeds.
#[derive(Debug)]
pub struct MutationContext<'a> {
    replica: ReplicaId,
    /// Counter of the last used dot, and greatest counter that may be used.
    counter: u64,
    counter_max: u64,
    stamps: WriteClock,
    now: Duration,
    limits: &'a Limits,
}

impl<'a> MutationContext<'a> {
    /// Creates a context for the dots of `replica` after `counter`, up to `counter_max`. `now` is
    /// the time since the Unix epoch.
    #[must_use]
    pub const fn new(
        replica: ReplicaId,
        (counter, counter_max): (u64, u64),
        stamps: WriteClock,
        now: Duration,
        limits: &'a Limits,
    ) -> Self {
        Self { replica, counter, counter_max, stamps, now, limits }
    }

    /// Returns the replica that writes.
    #[must_use]
    pub const fn replica(&self) -> ReplicaId {
        self.replica
    }

    /// Returns the limits.
    #[must_use]
    pub const fn limits(&self) -> &'a Limits {
        self.limits
    }

    /// Returns a dot that was never used.
    ///
    /// # Errors
    ///
    /// [`UpdateRefused::DotsSpent`] if none is left.
    pub fn dot(&mut self) -> Result<Dot, UpdateRefused> {
        let counter_max = self.counter_max;
        if self.counter >= counter_max {
            return Err(UpdateRefused::DotsSpent { counter_max });
        }
        self.counter += 1;
        Ok(Dot { replica: self.replica, counter: self.counter })
    }

    /// Returns the last dot that was used.
    #[must_use]
    pub const fn last(&self) -> Dot {
        Dot { replica: self.replica, counter: self.counter }
    }

    /// Returns the timestamp of the update, later than all that this replica has issued or
    /// followed.
    pub fn stamp(&mut self) -> Timestamp {
        self.stamps.tick(self.now)
    }

    /// Returns the last dot that was used, and the clock.
    #[must_use]
    pub const fn spent(self) -> (u64, WriteClock) {
        (self.counter, self.stamps)
    }
}
