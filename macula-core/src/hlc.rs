//! A hybrid logical clock: timestamps that are close to wall-clock time and respect causality.
//!
//! A timestamp is the greatest wall-clock time that the clock has seen, in milliseconds, and a
//! counter for events within that millisecond. A node's next timestamp is later than all that it
//! has seen, whatever its own wall clock shows. A wall clock that steps back does no harm. See
//! Kulkarni, Demirbas, Madappa, Avva and Leone, *Logical Physical Clocks* (OPODIS 2014).
//!
//! A node whose wall clock is years ahead would advance all others. So a remote timestamp is
//! refused if it is ahead of the local wall clock by more than a bound.
//!
//! ```
//! use std::time::Duration;
//! use macula_core::hlc::{Hlc, Timestamp};
//!
//! let mut clock = Hlc::default();
//! let first = clock.tick(Duration::from_secs(100));
//! // The wall clock steps back by a minute; the hybrid clock does not.
//! assert!(clock.tick(Duration::from_secs(40)) > first);
//! // The clock of a peer is an hour ahead.
//! let ahead = Timestamp { wall_ms: 3_700_000, counter: 0 };
//! let refused = clock.observe(ahead, Duration::from_secs(100)).unwrap_err();
//! assert_eq!(refused.ahead_ms, 3_600_000);
//! ```

use std::fmt::Display;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::replica::ReplicaId;

/// Default for how far a remote timestamp may be ahead of the local wall clock.
pub const SKEW_MAX_DEFAULT: Duration = Duration::from_secs(60);

/// Greatest wall-clock time, in milliseconds. Later times count as this one.
///
/// The limit is 292 million years away, and leaves as many milliseconds again for overflowing
/// counters.
const WALL_MS_MAX: u64 = u64::MAX >> 1;

/// Timestamp of a hybrid logical clock. The order is by `wall_ms`, then by `counter`.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct Timestamp {
    /// Milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// Position among the timestamps of one millisecond.
    pub counter: u32,
}

impl Timestamp {
    /// Returns the next timestamp: of the same millisecond, or of the next one if its counter is
    /// used up.
    const fn successor(self) -> Self {
        match self.counter.checked_add(1) {
            Some(counter) => Self { wall_ms: self.wall_ms, counter },
            None => Self { wall_ms: self.wall_ms.saturating_add(1), counter: 0 },
        }
    }
}

impl Display for Timestamp {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}+{}", self.wall_ms, self.counter)
    }
}

/// Timestamp with the replica that created it, unique in a mesh.
///
/// The order is by timestamp, then by replica. It prints as `wall_ms+counter@node.incarnation`.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct ReplicaTimestamp {
    /// Time of the event.
    pub at: Timestamp,
    /// Replica that created the timestamp. Breaks ties between equal times.
    pub replica: ReplicaId,
}

impl Display for ReplicaTimestamp {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}@{}", self.at, self.replica)
    }
}

/// Error for a timestamp too far ahead of the local wall clock. The clock is unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the timestamp {remote} is {ahead_ms} ms ahead of the local wall clock ({now_ms} ms), at most {skew_ms_max} ms are accepted; the clock is unchanged"
)]
pub struct Skewed {
    /// Refused timestamp.
    pub remote: Timestamp,
    /// Local wall-clock time, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// Lead of the timestamp, in milliseconds.
    pub ahead_ms: u64,
    /// Maximum lead that is accepted, in milliseconds.
    pub skew_ms_max: u64,
}

/// Hybrid logical clock. Callers pass the wall-clock time in.
#[derive(Debug, Clone, Copy)]
pub struct Hlc {
    last: Timestamp,
    skew_ms_max: u64,
}

impl Default for Hlc {
    /// Creates a clock that accepts [`SKEW_MAX_DEFAULT`].
    fn default() -> Self {
        Self::new(SKEW_MAX_DEFAULT)
    }
}

impl Hlc {
    /// Creates a clock that accepts timestamps up to `skew_max` ahead of the local wall clock.
    #[must_use]
    pub fn new(skew_max: Duration) -> Self {
        Self { last: Timestamp::default(), skew_ms_max: millis(skew_max) }
    }

    /// Returns the latest timestamp that was created or observed.
    #[must_use]
    pub const fn last(&self) -> Timestamp {
        self.last
    }

    /// Returns the timestamp of a local event, which is later than all before it.
    ///
    /// `now` is the wall-clock time since the Unix epoch.
    pub fn tick(&mut self, now: Duration) -> Timestamp {
        let wall = Timestamp { wall_ms: millis(now), counter: 0 };
        self.last = self.last.successor().max(wall);
        self.last
    }

    /// Observes a remote timestamp, and returns one that is later than it and all local ones.
    ///
    /// # Errors
    ///
    /// [`Skewed`] if `remote` is later than all timestamps seen so far, and ahead of `now` by more
    /// than the bound. The clock is unchanged.
    pub fn observe(&mut self, remote: Timestamp, now: Duration) -> Result<Timestamp, Skewed> {
        let now_ms = millis(now);
        let ahead_ms = remote.wall_ms.saturating_sub(now_ms);
        // A timestamp that is not ahead of the clock cannot advance it, even if the wall clock
        // stepped back.
        if remote > self.last && ahead_ms > self.skew_ms_max {
            return Err(Skewed { remote, now_ms, ahead_ms, skew_ms_max: self.skew_ms_max });
        }

        self.last = self.last.max(remote);
        Ok(self.tick(now))
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(WALL_MS_MAX).min(WALL_MS_MAX)
}

#[cfg(test)]
mod tests {
    use super::{Hlc, ReplicaId, ReplicaTimestamp, SKEW_MAX_DEFAULT, Skewed, Timestamp};
    use proptest::prelude::*;
    use std::time::Duration;

    const fn at(wall_ms: u64, counter: u32) -> Timestamp {
        Timestamp { wall_ms, counter }
    }

    #[test]
    fn hlc_follows_wall_clock_and_counts_within_millisecond() {
        let mut clock = Hlc::default();
        assert_eq!(clock.tick(Duration::from_millis(5)), at(5, 0));
        assert_eq!(clock.tick(Duration::from_millis(5)), at(5, 1));
        assert_eq!(clock.tick(Duration::from_millis(4)), at(5, 2));
        assert_eq!(clock.tick(Duration::from_millis(6)), at(6, 0));
    }

    #[test]
    fn hlc_advances_to_next_millisecond_when_counter_overflows() {
        let mut clock = Hlc::default();
        let now = Duration::from_millis(5);
        assert_eq!(clock.observe(at(5, u32::MAX), now), Ok(at(6, 0)));
        assert_eq!(clock.tick(now), at(6, 1));
    }

    #[test]
    fn hlc_accepts_skew_up_to_limit_and_refuses_more() {
        let mut clock = Hlc::default();
        let (now, bound) = (Duration::from_secs(1), 61_000);
        let refused = clock.observe(at(bound + 1, 0), now).unwrap_err();
        insta::assert_snapshot!(refused);
        assert_eq!(clock.last(), Timestamp::default());
        assert_eq!(clock.observe(at(bound, 7), now), Ok(at(bound, 8)));
    }

    #[test]
    fn hlc_increases_at_maximum_wall_clock_time() {
        let mut clock = Hlc::default();
        let first = clock.tick(Duration::MAX);
        assert!(clock.tick(Duration::MAX) > first);
    }

    #[derive(Debug, Clone)]
    enum Step {
        Tick(u64),
        Observe(Timestamp, u64),
    }

    fn step() -> impl Strategy<Value = Step> {
        let wall = 0..200_000_u64;
        let counter = prop_oneof![0..3_u32, Just(u32::MAX - 1), Just(u32::MAX)];
        prop_oneof![
            wall.clone().prop_map(Step::Tick),
            (wall.clone(), counter, wall)
                .prop_map(|(wall_ms, counter, now)| Step::Observe(at(wall_ms, counter), now)),
        ]
    }

    proptest! {
        /// Whatever calendars and peers do, moments grow strictly, and a refusal changes nothing.
        #[test]
        fn hlc_timestamps_strictly_increase(steps in prop::collection::vec(step(), 0..100)) {
            let mut clock = Hlc::default();
            for step in steps {
                let before = clock.last();
                match step {
                    Step::Tick(now) => {
                        let given = clock.tick(Duration::from_millis(now));
                        prop_assert!(given > before && given.wall_ms >= now);
                    }
                    Step::Observe(remote, now) => {
                        match clock.observe(remote, Duration::from_millis(now)) {
                            Ok(given) => prop_assert!(given > before && given > remote),
                            Err(Skewed { ahead_ms, skew_ms_max, .. }) => {
                                prop_assert!(ahead_ms > skew_ms_max && remote > before);
                                prop_assert_eq!(clock.last(), before);
                            }
                        }
                    }
                }
            }
        }

        /// The clock is ahead of the latest wall clock by at most the bound, plus one for each
        /// event that overflowed a counter.
        #[test]
        fn hlc_drift_stays_within_limit(steps in prop::collection::vec(step(), 0..100)) {
            let (mut clock, mut wall, mut events) = (Hlc::default(), 0, 0);
            for step in steps {
                let now = match step {
                    Step::Tick(now) => {
                        clock.tick(Duration::from_millis(now));
                        events += 1;
                        now
                    }
                    Step::Observe(remote, now) => {
                        let observed = clock.observe(remote, Duration::from_millis(now));
                        events += u64::from(observed.is_ok());
                        now
                    }
                };
                wall = wall.max(now);
                let bound = u64::try_from(SKEW_MAX_DEFAULT.as_millis()).unwrap();
                prop_assert!(clock.last().wall_ms <= wall + bound + events);
            }
        }
    }

    #[test]
    fn replica_timestamp_prints_time_before_replica() {
        let replica = ReplicaId { node: 3, incarnation: 4 };
        assert_eq!(ReplicaTimestamp { at: at(1, 2), replica }.to_string(), "1+2@3.4");
    }
}
