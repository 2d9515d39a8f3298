//! Time that a suspect has to refute: Lifeguard's dynamic timeout.

use std::time::{Duration, Instant};

use macula_core::identity::NodeId;

use super::health::Postponement;

/// Maximum number of stored accusers of one suspect.
const ACCUSERS_MAX: usize = 17;

/// Suspicion of a member.
#[derive(Debug)]
pub(super) struct Suspicion {
    /// Beginning of the timeout.
    since: Instant,
    /// Independent accusers, the first one first.
    accusers: Vec<NodeId>,
    /// True if the minimum timeout applies in any case.
    is_expedited: bool,
    /// Wait of the removal for the recovery of this node.
    pub(super) postponement: Postponement,
}

/// Timeouts of suspects.
#[derive(Debug, Clone, Copy)]
pub(super) struct RefutationTimeouts {
    pub(super) min: Duration,
    pub(super) max: Duration,
    /// Number of further accusers at which the minimum timeout applies.
    pub(super) confirmations: usize,
}

impl Suspicion {
    pub(super) fn new(since: Instant, accuser: NodeId, is_expedited: bool) -> Self {
        Self { since, accusers: vec![accuser], is_expedited, postponement: Postponement::default() }
    }

    pub(super) fn first_accuser(&self) -> Option<NodeId> {
        self.accusers.first().copied()
    }

    /// Returns the last accuser that counted. Other nodes may not know it yet.
    pub(super) fn last_accuser(&self) -> Option<NodeId> {
        self.accusers.last().copied()
    }

    /// Adds an accuser. Returns true if it counts.
    pub(super) fn confirm(&mut self, accuser: NodeId, timeouts: RefutationTimeouts) -> bool {
        let wanted = (timeouts.confirmations + 1).min(ACCUSERS_MAX);
        let counts = self.accusers.len() < wanted && !self.accusers.contains(&accuser);
        if counts {
            self.accusers.push(accuser);
        }
        counts
    }

    /// Applies the minimum timeout, because another node already considers the suspect down.
    /// Returns true on a change.
    pub(super) const fn expedite(&mut self) -> bool {
        !std::mem::replace(&mut self.is_expedited, true)
    }

    /// Begins the timeout again, because a packet of the suspect has arrived at this time.
    pub(super) fn extend(&mut self, received_at: Instant) {
        if received_at > self.since {
            self.since = received_at;
            self.postponement = Postponement::default();
        }
    }

    /// Returns the end of the timeout, which shrinks from the maximum to the minimum with the
    /// logarithm of the number of confirmations.
    pub(super) fn ends(&self, timeouts: RefutationTimeouts) -> Instant {
        let RefutationTimeouts { min, max, confirmations } = timeouts;
        if self.is_expedited || confirmations == 0 {
            return self.since + min;
        }

        let part = log(self.accusers.len()) / log(confirmations + 1);
        let shorter = max.saturating_sub(min).mul_f64(part.clamp(0.0, 1.0));
        self.since + max.saturating_sub(shorter).max(min)
    }
}

fn log(count: usize) -> f64 {
    f64::from(u32::try_from(count).unwrap_or(u32::MAX)).ln()
}

#[cfg(test)]
mod tests {
    use super::{RefutationTimeouts, Suspicion};
    use macula_core::clock::{Clock as _, TokioClock};
    use macula_core::identity::Keypair;
    use std::time::Duration;

    #[test]
    fn confirmations_shorten_suspicion_timeout() {
        let (min, max) = (Duration::from_secs(1), Duration::from_secs(4));
        let timeouts = RefutationTimeouts { min, max, confirmations: 3 };
        let now = TokioClock.now();
        let by = |seed| Keypair::from_seed([seed; 32]).node_id();
        let mut suspicion = Suspicion::new(now, by(1), false);
        let mut times = vec![suspicion.ends(timeouts) - now];
        for seed in [1, 2, 2, 3, 4, 5] {
            if suspicion.confirm(by(seed), timeouts) {
                times.push(suspicion.ends(timeouts) - now);
            }
        }
        let millis: Vec<u128> = times.iter().map(Duration::as_millis).collect();
        assert_eq!(millis, [4000, 2500, 1622, 1000]);
        assert_eq!(suspicion.last_accuser(), Some(by(4)), "enough is enough");
        // Without members that could confirm, the minimum timeout applies.
        let alone = RefutationTimeouts { confirmations: 0, ..timeouts };
        assert_eq!(Suspicion::new(now, by(1), false).ends(alone), now + min);
        assert_eq!(Suspicion::new(now, by(1), true).ends(timeouts), now + min);
    }
}
