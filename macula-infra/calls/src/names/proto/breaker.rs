//! A circuit breaker (M. Nygard, *Release It!*): a provider that fails again and again is left alone
//! for a while, and then tried with one call at a time.

use std::time::{Duration, Instant};

use macula_core::backoff::exponential_delay;

/// Number of consecutive failures that open a circuit.
const FAILURES_MAX: u32 = 5;

/// Number of consecutive successful probes that close a circuit.
const PROBES: u32 = 2;

/// Initial time for which a circuit is open. Each failed probe doubles it.
const OPEN_INITIAL: Duration = Duration::from_secs(1);

/// Maximum time for which a circuit is open.
const OPEN_MAX: Duration = Duration::from_secs(30);

/// The circuit of one provider.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Breaker {
    /// All calls go through.
    Closed {
        /// Number of consecutive failures.
        failures: u32,
    },
    /// No call goes through before `until`. Then the circuit counts as half open.
    Open {
        /// End of the open time.
        until: Instant,
        /// Number of times that the circuit was opened in a row.
        openings: u32,
    },
    /// A single call at a time goes through.
    HalfOpen {
        /// True while a probe is under way.
        is_probing: bool,
        /// Number of successful probes.
        successes: u32,
        /// Number of times that the circuit was opened in a row.
        openings: u32,
    },
}

/// Decision about a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CircuitDecision {
    /// The call may go through.
    Free,
    /// The call may go through as a probe.
    Probe,
    /// The call may not go through before then, if that is known.
    Closed(Option<Instant>),
}

impl Default for Breaker {
    fn default() -> Self {
        Self::Closed { failures: 0 }
    }
}

impl Breaker {
    /// Decides whether a call may go through now.
    pub(crate) fn admission(&self, now: Instant) -> CircuitDecision {
        match *self {
            Self::Closed { .. } => CircuitDecision::Free,
            Self::Open { until, .. } if now < until => CircuitDecision::Closed(Some(until)),
            Self::Open { .. } | Self::HalfOpen { is_probing: false, .. } => CircuitDecision::Probe,
            Self::HalfOpen { is_probing: true, .. } => CircuitDecision::Closed(None),
        }
    }

    /// A probe begins.
    pub(crate) const fn probe(&mut self) {
        match self {
            Self::Open { openings, .. } => {
                *self = Self::HalfOpen { is_probing: true, successes: 0, openings: *openings };
            }
            Self::HalfOpen { is_probing, .. } => *is_probing = true,
            Self::Closed { .. } => {}
        }
    }

    /// A call has succeeded. What began before the circuit was opened does not count.
    pub(crate) const fn succeeded(&mut self, is_probe: bool) {
        match *self {
            Self::Closed { .. } => *self = Self::Closed { failures: 0 },
            Self::HalfOpen { successes, openings, .. } if is_probe => {
                let successes = successes + 1;
                *self = if successes >= PROBES {
                    Self::Closed { failures: 0 }
                } else {
                    Self::HalfOpen { is_probing: false, successes, openings }
                };
            }
            Self::Open { .. } | Self::HalfOpen { .. } => {}
        }
    }

    /// A call has failed.
    pub(crate) fn failed(&mut self, now: Instant, is_probe: bool) {
        match *self {
            Self::Closed { failures } if failures + 1 < FAILURES_MAX => {
                *self = Self::Closed { failures: failures + 1 };
            }
            Self::Closed { .. } => *self = Self::opened(now, 1),
            Self::HalfOpen { openings, .. } if is_probe => {
                *self = Self::opened(now, openings.saturating_add(1));
            }
            Self::Open { .. } | Self::HalfOpen { .. } => {}
        }
    }

    /// Records the end of a call that says nothing about its provider.
    pub(crate) const fn passed(&mut self, is_probe: bool) {
        if let Self::HalfOpen { successes, openings, .. } = *self
            && is_probe
        {
            *self = Self::HalfOpen { is_probing: false, successes, openings };
        }
    }

    fn opened(now: Instant, openings: u32) -> Self {
        Self::Open { until: now + exponential_delay(OPEN_INITIAL, OPEN_MAX, openings), openings }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Breaker, CircuitDecision, FAILURES_MAX, OPEN_INITIAL, OPEN_MAX, exponential_delay,
    };
    use macula_core::clock::{Clock as _, TokioClock};
    use std::fmt::Write as _;

    #[test]
    fn circuit_breaker_transitions_match_snapshot() {
        let now = TokioClock.now();
        let openings = 3;
        let open_for = exponential_delay(OPEN_INITIAL, OPEN_MAX, openings);
        let states = [
            ("closed", Breaker::Closed { failures: 1 }),
            ("closed, about to open", Breaker::Closed { failures: FAILURES_MAX - 1 }),
            ("open", Breaker::Open { until: now + open_for, openings }),
            ("half open", Breaker::HalfOpen { is_probing: false, successes: 0, openings }),
            ("probing", Breaker::HalfOpen { is_probing: true, successes: 0, openings }),
            ("probing again", Breaker::HalfOpen { is_probing: true, successes: 1, openings }),
        ];
        type Event = (&'static str, fn(&mut Breaker, std::time::Instant));
        let events: [Event; 7] = [
            ("a probe begins", |breaker, _| breaker.probe()),
            ("a call succeeds", |breaker, _| breaker.succeeded(false)),
            ("a call fails", |breaker, now| breaker.failed(now, false)),
            ("a call passes", |breaker, _| breaker.passed(false)),
            ("the probe succeeds", |breaker, _| breaker.succeeded(true)),
            ("the probe fails", |breaker, now| breaker.failed(now, true)),
            ("the probe passes", |breaker, _| breaker.passed(true)),
        ];
        let shown = |breaker: Breaker| match breaker {
            Breaker::Closed { failures } => format!("closed, {failures} failures"),
            Breaker::Open { until, openings } => {
                let open_for = exponential_delay(OPEN_INITIAL, OPEN_MAX, openings);
                format!("open for {open_for:?}/{:?}", until - now)
            }
            Breaker::HalfOpen { is_probing, successes, .. } => {
                format!("half open, probing: {is_probing}, {successes} successes")
            }
        };
        let mut table = String::new();
        for (name, state) in states {
            writeln!(
                table,
                "{name}: {:?}",
                state.admission(now + open_for / 2) == CircuitDecision::Free
            )
            .unwrap();
            for (event, apply) in &events {
                let mut next = state;
                apply(&mut next, now);
                if next != state {
                    writeln!(table, "  {event} => {}", shown(next)).unwrap();
                }
            }
        }
        insta::assert_snapshot!(table);
    }

    #[test]
    fn circuit_breaker_probes_then_closes_or_doubles_open_time() {
        let mut now = TokioClock.now();
        let mut breaker = Breaker::default();
        for _ in 1..FAILURES_MAX {
            breaker.failed(now, false);
        }
        breaker.succeeded(false);
        assert_eq!(breaker, Breaker::default(), "a success forgives");
        (0..FAILURES_MAX).for_each(|_| breaker.failed(now, false));
        assert_eq!(breaker.admission(now), CircuitDecision::Closed(Some(now + OPEN_INITIAL)));
        let mut open_for = OPEN_INITIAL;
        for _ in 0..10 {
            now += open_for;
            assert_eq!(breaker.admission(now), CircuitDecision::Probe);
            breaker.probe();
            assert_eq!(breaker.admission(now), CircuitDecision::Closed(None), "one at a time");
            breaker.failed(now, true);
            open_for = (open_for * 2).min(OPEN_MAX);
            assert_eq!(breaker.admission(now), CircuitDecision::Closed(Some(now + open_for)));
        }
        now += open_for;
        for _ in 0..2 {
            breaker.probe();
            breaker.passed(true);
            assert_eq!(breaker.admission(now), CircuitDecision::Probe, "it has shown nothing");
            breaker.probe();
            breaker.succeeded(true);
        }
        assert_eq!(breaker.admission(now), CircuitDecision::Free);
    }
}
