//! State of the requests to one peer.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use macula_core::backoff::exponential_delay;
use macula_core::rate_limit::TokenBucket;
use macula_infra_transport::contact::Contact;

use super::{Config, DhtOperationId};
use crate::round_trip::RttEstimator;

/// Maximum number of consecutive missing responses that double the timeout.
const BACK_OFF_MAX: u32 = 6;

/// Operations for one peer, and the round-trip time to it.
#[derive(Debug)]
pub(super) struct DhtRequestQueue {
    pub(super) contact: Contact,
    /// Operations that are not in any request.
    pub(super) queue: VecDeque<DhtOperationId>,
    /// Number of requests in the window.
    pub(super) in_flight: usize,
    pub(super) rtt: Rto,
    pub(super) last_used: Option<Instant>,
    pub(super) idle_since: Option<Instant>,
    /// Cost of the operations that may be sent now. `None` before the first one.
    pub(super) allowance: Option<TokenBucket>,
}

impl DhtRequestQueue {
    pub(super) fn new(contact: Contact) -> Self {
        Self {
            contact,
            queue: VecDeque::new(),
            in_flight: 0,
            rtt: Rto::default(),
            last_used: None,
            idle_since: None,
            allowance: None,
        }
    }

    /// Takes operations out of the queue: at least one, and no more than fit into a request.
    pub(super) fn next_batch(
        &mut self,
        count_max: usize,
        len_max: usize,
        len_of: impl Fn(&DhtOperationId) -> usize,
    ) -> Vec<DhtOperationId> {
        let mut len = 0;
        let fitting = self.queue.iter().take(count_max).take_while(|op_id| {
            len += len_of(op_id);
            len <= len_max
        });
        let count = fitting.count().max(1).min(self.queue.len());
        self.queue.drain(..count).collect()
    }
}

/// Timeout of requests, derived from the round-trip time to a peer, with back-off (RFC 6298,
/// section 5).
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Rto {
    measured: RttEstimator,
    /// Number of consecutive missing responses.
    missing: u32,
}

impl Rto {
    /// Adds a measurement. Each request has its own id, so a response is never ambiguous.
    pub(super) fn sample(&mut self, rtt: Duration) {
        self.missing = 0;
        self.measured.sample(rtt);
    }

    /// Doubles the timeout after a missing response.
    pub(super) fn back_off(&mut self) {
        self.missing = (self.missing + 1).min(BACK_OFF_MAX);
    }

    pub(super) fn smoothed(&self) -> Option<Duration> {
        self.measured.mean()
    }

    /// Returns the timeout of a request. For a peer without measurements, it is twice the timeout
    /// that suits most of `all`, and at most the initial one.
    pub(super) fn timeout(&self, all: &Self, config: &Config) -> Duration {
        let unmeasured = || {
            let usual = all.measured.upper_bound(4).map(|usual| usual.saturating_mul(2));
            usual.map_or(config.timeout_initial, |usual| usual.min(config.timeout_initial))
        };
        let timeout =
            self.measured.upper_bound(4).unwrap_or_else(unmeasured).max(config.timeout_min);
        exponential_delay(timeout, config.timeout_max, self.missing + 1)
    }

    /// Returns the time that about 95 % of responses stay below. For a normal distribution the mean
    /// deviation is 0.8 of the standard deviation, of which 1.64 cover 95 %.
    pub(super) fn slow_after(&self) -> Option<Duration> {
        self.measured.upper_bound(2)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{Config, Rto};

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn timeout_follows_round_trip_time_within_limits() {
        let config = Config::default();
        let (mut rtt, mut all) = (Rto::default(), Rto::default());
        assert_eq!((rtt.timeout(&all, &config), rtt.slow_after()), (ms(1000), None));
        all.sample(ms(100));
        assert_eq!(rtt.timeout(&all, &config), ms(600));
        all.sample(ms(9000));
        assert_eq!(rtt.timeout(&all, &config), ms(1000));
        rtt.sample(ms(100));
        assert_eq!((rtt.timeout(&all, &config), rtt.slow_after()), (ms(300), Some(ms(200))));
        rtt.back_off();
        assert_eq!(rtt.timeout(&all, &config), ms(600));
        (0..100).for_each(|_| rtt.back_off());
        assert_eq!(rtt.timeout(&all, &config), ms(5000));
        (0..100).for_each(|_| rtt.sample(ms(100)));
        assert_eq!(rtt.timeout(&all, &config), ms(200));
        assert!(rtt.slow_after().unwrap() < ms(101), "{rtt:?}");
        rtt.sample(ms(900));
        assert_eq!(rtt.smoothed(), Some(ms(200)));
        assert!(rtt.timeout(&all, &config) > ms(900), "{rtt:?}");
    }
}
