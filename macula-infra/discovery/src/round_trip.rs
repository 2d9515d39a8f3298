//! Round-trip time estimator: smoothed mean and deviation (RFC 6298, section 2).

use std::time::Duration;

/// Mean and deviation of the measured round trips. `None` before the first measurement.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RttEstimator(Option<SmoothedRtt>);

#[derive(Debug, Clone, Copy)]
struct SmoothedRtt {
    mean: Duration,
    deviation: Duration,
}

impl RttEstimator {
    /// Adds a measurement.
    pub(crate) fn sample(&mut self, round_trip: Duration) {
        self.0 = Some(match self.0 {
            None => SmoothedRtt { mean: round_trip, deviation: round_trip / 2 },
            Some(SmoothedRtt { mean, deviation }) => {
                let error = mean.abs_diff(round_trip);
                SmoothedRtt {
                    mean: (mean * 7 + round_trip) / 8,
                    deviation: (deviation * 3 + error) / 4,
                }
            }
        });
    }

    /// Returns the smoothed mean.
    pub(crate) fn mean(&self) -> Option<Duration> {
        self.0.map(|rtt| rtt.mean)
    }

    /// Returns the mean plus `deviations` deviations. With four, nearly all responses take less.
    pub(crate) fn upper_bound(&self, deviations: u32) -> Option<Duration> {
        self.0.map(|rtt| rtt.mean + rtt.deviation * deviations)
    }
}

#[cfg(test)]
mod tests {
    use super::RttEstimator;
    use std::time::Duration;

    #[test]
    fn rtt_timeout_grows_with_variance() {
        let (mut steady, mut varied) = (RttEstimator::default(), RttEstimator::default());
        assert_eq!((steady.mean(), steady.upper_bound(4)), (None, None));
        for turn in 0..100 {
            steady.sample(Duration::from_millis(50));
            varied.sample(Duration::from_millis(if turn % 2 == 0 { 10 } else { 90 }));
        }
        assert!(steady.upper_bound(4).unwrap() < Duration::from_millis(60), "{steady:?}");
        assert!(varied.upper_bound(4).unwrap() > Duration::from_millis(150), "{varied:?}");
        assert!(
            varied.mean().unwrap().abs_diff(Duration::from_millis(50)) < Duration::from_millis(9)
        );
    }
}
