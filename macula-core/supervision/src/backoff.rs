//! Exponential back-off.

use std::time::Duration;

/// Maximum number of times that a delay is doubled. Every maximum delay is below 2^31 times the initial one.
const DOUBLINGS_MAX: u32 = 31;

/// Returns the delay after a number of failures in a row: `initial` after the first, doubled with each
/// further one, and at most `max`.
#[must_use]
pub fn exponential_delay(initial: Duration, max: Duration, failures: u32) -> Duration {
    if failures == 0 {
        return Duration::ZERO;
    }
    let doublings = (failures - 1).min(DOUBLINGS_MAX);
    initial.saturating_mul(1 << doublings).min(max)
}

#[cfg(test)]
mod tests {
    use super::exponential_delay;
    use std::time::Duration;

    #[test]
    fn delay_doubles_up_to_maximum() {
        let (initial, max) = (Duration::from_millis(100), Duration::from_secs(1));
        let delays = [0, 1, 2, 3, 4, 5, 6, u32::MAX].map(|n| exponential_delay(initial, max, n));
        assert_eq!(
            delays.map(|delay| delay.as_millis()),
            [0, 100, 200, 400, 800, 1_000, 1_000, 1_000]
        );
    }
}
