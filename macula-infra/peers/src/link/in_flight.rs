//! Counter of the operations in flight on a link, with its drain state.

use std::sync::atomic::{AtomicU64, Ordering};

/// Flag of a draining link, which refuses new operations.
const DRAINING: u64 = 1 << 63;

/// Flag during the check whether the link can begin to drain. New operations are refused meanwhile.
const CHECKING: u64 = 1 << 62;

/// Number of acquisitions, and the flags that refuse more.
#[derive(Debug, Default)]
pub(super) struct InFlightCounter(AtomicU64);

impl InFlightCounter {
    /// Counts an operation. Returns false if the operation is refused. It has to be released all the same.
    pub(super) fn acquire(&self) -> bool {
        self.0.fetch_add(1, Ordering::AcqRel) & (DRAINING | CHECKING) == 0
    }

    /// Releases one acquisition, also a refused one. Returns true if a draining link gets quiet.
    pub(super) fn release(&self) -> bool {
        self.0.fetch_sub(1, Ordering::AcqRel) == DRAINING + 1
    }

    /// Refuses new operations. Returns whether the link was draining before.
    pub(super) fn drain(&self) -> bool {
        self.0.fetch_or(DRAINING, Ordering::AcqRel) & DRAINING != 0
    }

    /// Begins to drain if nothing is in flight and `unused` returns true. Returns false if it did
    /// not, or if another caller began meanwhile.
    pub(super) fn drain_if_idle(&self, unused: impl FnOnce() -> bool) -> bool {
        let idle = self.0.compare_exchange(0, CHECKING, Ordering::AcqRel, Ordering::Acquire);
        if idle.is_err() {
            return false;
        }

        // Meanwhile other threads may still count operations and set `DRAINING`, so the update keeps all other bits.
        let flag = if unused() { DRAINING } else { 0 };
        let next = |state: u64| Some((state & !CHECKING) | flag);
        let before = self.0.try_update(Ordering::AcqRel, Ordering::Acquire, next);
        flag != 0 && before.is_ok_and(|state| state & DRAINING == 0)
    }

    pub(super) fn count(&self) -> u64 {
        self.0.load(Ordering::Acquire) & !(DRAINING | CHECKING)
    }

    pub(super) fn is_draining(&self) -> bool {
        self.0.load(Ordering::Acquire) & DRAINING != 0
    }

    /// Returns true if the link is draining and nothing is in flight.
    pub(super) fn is_quiet(&self) -> bool {
        self.0.load(Ordering::Acquire) == DRAINING
    }
}

#[cfg(test)]
mod tests {
    use super::InFlightCounter;

    #[test]
    fn in_flight_counter_is_quiet_after_last_release() {
        let counter = InFlightCounter::default();
        assert!(counter.acquire() && counter.acquire());
        assert!(!counter.drain_if_idle(|| true), "an operation is in flight");
        assert!(!counter.drain());
        assert!(counter.drain(), "the counter drains once");
        assert!(!counter.acquire());
        assert!(!counter.release(), "a refused acquisition");
        assert!(!counter.release());
        assert_eq!(counter.count(), 1);
        assert!(counter.release());
        assert!(counter.is_quiet());
    }

    #[test]
    fn in_flight_counter_drains_only_when_unused() {
        let counter = InFlightCounter::default();
        assert!(!counter.drain_if_idle(|| false));
        assert!(counter.acquire());
        counter.release();
        assert!(counter.drain_if_idle(|| true));
        assert!(counter.is_quiet() && !counter.acquire());
    }

    #[test]
    fn in_flight_counter_keeps_drain_request_during_idle_check() {
        for unused in [true, false] {
            let counter = InFlightCounter::default();
            let drained = counter.drain_if_idle(|| {
                assert!(!counter.acquire(), "no new operation during the check");
                counter.release();
                assert!(!counter.drain(), "the peer begins to drain meanwhile");
                unused
            });
            assert!(!drained, "the other request has begun to drain");
            assert!(counter.is_draining() && counter.is_quiet());
        }
    }
}
