//! Latencies of providers and procedures.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Time without new latencies after which the last one counts for half.
const HALF_LIFE: Duration = Duration::from_secs(10);

/// Minimum age at which a latency is outdated.
const OUTDATED_AFTER_MIN: Duration = Duration::from_millis(500);

/// Age at which a latency is outdated, as a multiple of it. Callers thus spend little time on measuring a slow provider.
const OUTDATED_AFTER_FACTOR: u32 = 32;

/// Minimum time for which the shortest latency is kept. The maximum is twice as long.
const FLOOR_TTL: Duration = Duration::from_secs(60);

/// Maximum number of latencies kept for a procedure.
const SAMPLES_MAX: usize = 128;

/// Minimum number of latencies for a percentile.
const SAMPLES_MIN: usize = 16;

/// The latency of one provider: what it is now, and the shortest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Latency {
    /// Smoothed latency, and the time of its last change.
    smoothed: Option<(Duration, Instant)>,
    /// Shortest latency of the current period, and the beginning of that period.
    floor: Option<(Duration, Instant)>,
    /// Shortest latency of the previous period.
    floor_before: Option<Duration>,
}

impl Latency {
    /// Adds a latency. A longer one counts at once, a shorter one gradually.
    pub(crate) fn sample(&mut self, now: Instant, latency: Duration) {
        let smoothed = match self.current(now) {
            Some(before) if latency < before => (before * 7 + latency) / 8,
            _ => latency,
        };
        self.smoothed = Some((smoothed, now));

        self.floor = match self.floor {
            Some((floor, since)) if now < since + FLOOR_TTL => Some((floor.min(latency), since)),
            before => {
                self.floor_before = before.map(|(floor, _)| floor);
                Some((latency, now))
            }
        };
    }

    /// Records that a response takes at least this long, because its caller stopped waiting.
    pub(crate) fn at_least(&mut self, now: Instant, waited: Duration) {
        let longest = self.smoothed(now).map_or(waited, |before| before.max(waited));
        self.smoothed = Some((longest, now));
    }

    /// Returns the latency, or `None` if it is unknown or outdated. A provider that was slow once is then measured again.
    pub(crate) fn current(&self, now: Instant) -> Option<Duration> {
        let (smoothed, at) = self.smoothed?;
        let age_max = smoothed.saturating_mul(OUTDATED_AFTER_FACTOR).max(OUTDATED_AFTER_MIN);
        let is_outdated = now.saturating_duration_since(at) >= age_max;
        if is_outdated { None } else { self.smoothed(now) }
    }

    /// Returns the last latency. The value decays, so that a slow provider is tried again.
    fn smoothed(&self, now: Instant) -> Option<Duration> {
        let (smoothed, at) = self.smoothed?;
        let silence = now.saturating_duration_since(at).as_secs() / HALF_LIFE.as_secs();
        let halves = u32::try_from(silence).unwrap_or(u32::MAX).min(31);
        Some(smoothed / (1 << halves))
    }

    /// The shortest lately: about a round trip.
    pub(crate) fn floor(&self) -> Option<Duration> {
        let (floor, _) = self.floor?;
        Some(self.floor_before.map_or(floor, |before| before.min(floor)))
    }
}

/// The latencies of a procedure, of whichever provider.
#[derive(Debug, Clone, Default)]
pub(crate) struct Latencies {
    samples: VecDeque<Duration>,
    /// Last computed percentile, and the number of latencies since then.
    slow: Option<Duration>,
    since: usize,
}

impl Latencies {
    /// Adds a latency.
    pub(crate) fn sample(&mut self, latency: Duration) {
        if self.samples.len() >= SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back(latency);

        self.since += 1;
        if self.samples.len() >= SAMPLES_MIN && self.since >= SAMPLES_MIN {
            let mut samples = Vec::from(self.samples.clone());
            let (_, slow, _) = samples.select_nth_unstable(self.samples.len() * 95 / 100);
            self.slow = Some(*slow);
            self.since = 0;
        }
    }

    /// Returns the 95th percentile. `None` while there are too few latencies.
    pub(crate) const fn p95(&self) -> Option<Duration> {
        self.slow
    }
}

#[cfg(test)]
mod tests {
    use super::{FLOOR_TTL, HALF_LIFE, Latencies, Latency, SAMPLES_MAX, SAMPLES_MIN};
    use macula_core::clock::{Clock as _, TokioClock};
    use std::time::Duration;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn latency_peak_counts_at_once_and_decays() {
        let (now, mut latency) = (TokioClock.now(), Latency::default());
        assert_eq!((latency.smoothed(now), latency.floor()), (None, None));
        latency.sample(now, ms(8));
        latency.sample(now, ms(80));
        assert_eq!(latency.smoothed(now), Some(ms(80)));
        latency.sample(now, ms(8));
        assert_eq!(latency.smoothed(now), Some(ms(71)));
        assert_eq!(latency.smoothed(now + HALF_LIFE * 3), Some(ms(71) / 8));
        assert_eq!(latency.floor(), Some(ms(8)));
        latency.sample(now + FLOOR_TTL, ms(9));
        assert_eq!(latency.floor(), Some(ms(8)), "it is believed a while longer");
        latency.sample(now + FLOOR_TTL * 2, ms(10));
        assert_eq!(latency.floor(), Some(ms(9)));
    }

    #[test]
    fn p95_latency_is_known_after_minimum_number_of_samples() {
        let mut latencies = Latencies::default();
        for number in 1..SAMPLES_MIN {
            latencies.sample(ms(u64::try_from(number).unwrap()));
            assert_eq!(latencies.p95(), None);
        }
        latencies.sample(ms(16));
        assert_eq!(latencies.p95(), Some(ms(16)));
        (0..SAMPLES_MAX).for_each(|_| latencies.sample(ms(1)));
        assert_eq!(latencies.p95(), Some(ms(1)), "the old ones are forgotten");
        assert_eq!(latencies.samples.len(), SAMPLES_MAX);
    }
}
