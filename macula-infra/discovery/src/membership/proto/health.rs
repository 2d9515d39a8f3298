//! Local health of this node.

use std::time::{Duration, Instant};

/// Worst health score.
const HEALTH_MAX: u32 = 8;

/// Minimum delay of a deadline that counts as a stall of this node.
const STALL_MIN: Duration = Duration::from_millis(100);

/// Steps of the two nodes that a response after a handshake takes. Each step may be as late as a stall.
const RESPONSE_STEPS: u32 = 10;

/// Maximum time after a stall in which this node accuses no member.
const RECOVERY_MAX: Duration = Duration::from_secs(2);

/// Time of stalls without a break after which this node counts as overloaded.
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
/// Responses that have arrived during a stall are still unread when the expired deadlines are handled. So accusations
/// wait until the node has recovered. An overloaded node never recovers, and would keep crashed members for ever. Its
/// recovery lasts only as long as its stall, and an accusation waits for at most [`RESPONSE_STEPS`] further stalls. The
/// node runs between two stalls, so by then it has read the packets of a member that is alive.
#[derive(Debug, Default)]
pub(super) struct StallDetector {
    recovered_at: Option<Instant>,
    /// End of the first stall of the current series. A deadline that is met after the recovery ends the series.
    since: Option<Instant>,
    /// Number of stalls so far.
    count: u64,
}

/// Wait of one accusation for the recovery of this node.
#[derive(Debug, Default)]
pub(super) struct Postponement {
    /// Number of stalls at the time when the accusation was first due.
    first_stall: Option<u64>,
}

impl StallDetector {
    /// Records that a deadline is handled now. After a stall, the node gets time to catch up.
    pub(super) fn observe(&mut self, now: Instant, deadline: Instant) {
        let delay = now.saturating_duration_since(deadline);
        if delay < STALL_MIN {
            if self.recovered_at.is_none_or(|at| at < deadline) {
                self.since = None;
            }
            return;
        }

        self.count += 1;
        self.since.get_or_insert(now);

        let factor = if self.is_overloaded(now) { 1 } else { RESPONSE_STEPS };
        let recovered_at = now + delay.saturating_mul(factor).min(RECOVERY_MAX);
        self.recovered_at = self.recovered_at.max(Some(recovered_at));
    }

    /// Returns the time until which the silence of a member means nothing, if that is in the future.
    pub(super) fn recovering_until(&self, now: Instant) -> Option<Instant> {
        self.recovered_at.filter(|at| *at > now)
    }

    /// Returns the time until which an accusation that is due has to wait, if it has to.
    pub(super) fn postpone(&self, now: Instant, accusation: &mut Postponement) -> Option<Instant> {
        let later = self.recovering_until(now)?;
        let stalls = self.count - *accusation.first_stall.get_or_insert(self.count);
        let has_waited_enough = self.is_overloaded(now) && stalls >= u64::from(RESPONSE_STEPS);
        if has_waited_enough { None } else { Some(later) }
    }

    fn is_overloaded(&self, now: Instant) -> bool {
        self.since.is_some_and(|since| now >= since + OVERLOAD_MAX)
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
