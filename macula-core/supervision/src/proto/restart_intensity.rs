//! The restart intensity of a supervisor: a sliding window, as in OTP.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The moments of the restarts that still count.
#[derive(Debug, Default)]
pub(super) struct RestartWindow(VecDeque<Instant>);

impl RestartWindow {
    /// Records a restart at `now`. Returns `false` if there were more than `intensity` within
    /// `period`.
    ///
    /// At most `intensity + 1` times are kept.
    pub(super) fn record(&mut self, now: Instant, intensity: u32, period: Duration) -> bool {
        while self.0.front().is_some_and(|&at| now.duration_since(at) > period) {
            self.0.pop_front();
        }

        let allowed = usize::try_from(intensity).unwrap_or(usize::MAX);
        // A supervisor that delays its children, and does not give up, records further restarts.
        self.0.drain(..self.0.len().saturating_sub(allowed));
        self.0.push_back(now);
        self.0.len() <= allowed
    }
}

#[cfg(test)]
mod tests {
    use super::RestartWindow;
    use crate::clock::{Clock, TokioClock};
    use proptest::prelude::*;
    use std::time::Duration;

    const PERIOD: Duration = Duration::from_secs(5);

    #[test]
    fn restart_window_refuses_all_restarts_at_intensity_zero() {
        assert!(!RestartWindow::default().record(TokioClock.now(), 0, PERIOD));
    }

    #[test]
    fn restart_window_slides_with_time() {
        let start = TokioClock.now();
        let mut budget = RestartWindow::default();
        for second in [0, 3, 6, 9, 12] {
            assert!(budget.record(start + Duration::from_secs(second), 2, PERIOD), "{second}");
        }
        assert!(!budget.record(start + Duration::from_secs(13), 2, PERIOD));
    }

    #[test]
    fn restart_window_stays_short_in_endless_period() {
        let mut window = RestartWindow::default();
        let allowed = (0..100).filter(|_| window.record(TokioClock.now(), 2, Duration::MAX));
        assert_eq!(allowed.count(), 2);
        assert_eq!(window.0.len(), 3);
    }

    proptest! {
        /// The window refuses a restart exactly when a naive count over the period does.
        #[test]
        fn restart_window_agrees_with_naive_count(gaps in prop::collection::vec(0_u64..4000, 1..60), intensity in 0_u32..6) {
            let start = TokioClock.now();
            let (mut budget, mut at, mut moments) = (RestartWindow::default(), start, Vec::new());
            for gap in gaps {
                at += Duration::from_millis(gap);
                moments.push(at);
                let within = moments.iter().filter(|&&m| at - m <= PERIOD).count();
                prop_assert_eq!(budget.record(at, intensity, PERIOD), within <= intensity as usize);
            }
        }
    }
}
