//! Local health of this node.

use std::time::{Duration, Instant};

/// Worst health score.
const HEALTH_MAX: u32 = 8;

/// Minimum delay of a deadline that counts as a stall of this node.
const STALL_MIN: Duration = Duration::from_millis(100);

/// Time after a stall in which this node accuses no member, as a multiple of the stall, and its limit. A response
/// after a handshake takes about ten steps of the two nodes, each of which may be as late.
const RECOVERY_FACTOR: u32 = 10;
const RECOVERY_MAX: Duration = Duration::from_secs(2);

/// Time of recoveries without a break after which each lasts only as long as its stall. Otherwise a short stall in
/// each second would keep crashed members for ever.
const OVERLOAD_MAX: Duration = Duration::from_secs(90);

/// Lifeguard's local health multiplier: 0 for a node that receives all responses, 8 at most.
///
/// A node that misses responses which others receive is slow, or badly connected. It then waits
/// longer for responses, and probes less often.
#[derive(Debug, Default)]
pub(super) struct Awareness(u32);

impl Awareness {
    pub(super) fn improve(&mut self) {
        self.0 = self.0.saturating_sub(1);
    }

    pub(super) fn degrade(&mut self, by: usize) {
        let by = u32::try_from(by).unwrap_or(HEALTH_MAX);
        self.0 = self.0.saturating_add(by).min(HEALTH_MAX);
    }

    pub(super) const fn score(&self) -> u32 {
        self.0
    }

    pub(super) fn scale_timeout(&self, span: Duration) -> Duration {
        span.saturating_mul(self.0 + 1)
    }
}

/// Detector of stalls: times in which this node did not run, for lack of CPU or because it was suspended.
///
/// Responses that have arrived during a stall are still unread when the expired deadlines are handled.
#[derive(Debug, Default)]
pub(super) struct StallDetector {
    recovered_at: Option<Instant>,
    /// Begin of the recovery that has not ended since.
    since: Option<Instant>,
}

impl StallDetector {
    /// Records that a deadline is handled now. After a stall, the node gets time to catch up.
    pub(super) fn observe(&mut self, now: Instant, deadline: Instant) {
        let delay = now.saturating_duration_since(deadline);
        if delay < STALL_MIN {
            return;
        }

        // A stall that began before the end of the last recovery continues that recovery.
        let was_recovering = self.recovered_at.is_some_and(|at| at >= deadline);
        let since = if was_recovering { self.since.unwrap_or(now) } else { now };
        self.since = Some(since);

        let factor = if now < since + OVERLOAD_MAX { RECOVERY_FACTOR } else { 1 };
        let recovered_at = now + delay.saturating_mul(factor).min(RECOVERY_MAX);
        self.recovered_at = self.recovered_at.max(Some(recovered_at));
    }

    /// Returns the time until which the silence of a member means nothing, if that is in the future.
    pub(super) fn recovering_until(&self, now: Instant) -> Option<Instant> {
        self.recovered_at.filter(|at| *at > now)
    }
}

#[cfg(test)]
mod tests {
    use super::Awareness;
    use std::time::Duration;

    #[test]
    fn awareness_score_stays_within_limits() {
        let mut health = Awareness::default();
        health.improve();
        assert_eq!(health.scale_timeout(Duration::from_secs(1)), Duration::from_secs(1));
        health.degrade(1_000);
        assert_eq!(health.scale_timeout(Duration::from_secs(1)), Duration::from_secs(9));
        health.improve();
        assert_eq!(health.score(), 7);
    }
}
