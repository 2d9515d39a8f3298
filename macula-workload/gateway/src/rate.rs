//! Rate of requests, for each user or address.

use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::rate_limit::{FullTablePolicy, PeerRateLimiter, TokenRate};
use parking_lot::Mutex;

use crate::error::{ClientFailure, ClientResult};

/// Number of clients whose rates are known. A further client replaces one, so that a full table keeps no client out.
const CLIENTS_MAX: usize = 65_536;

/// Interval in which the clients without recent requests are removed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Limit of the requests in a second. A client may make those of a whole second at once.
#[derive(Debug)]
pub(crate) struct ClientRates<K> {
    limit: &'static str,
    per_second: u32,
    buckets: Mutex<PeerRateLimiter<K>>,
}

impl<K: Ord + Clone> ClientRates<K> {
    /// Returns rates whose refusals name this limit.
    pub(crate) fn new(limit: &'static str, per_second: u32) -> Self {
        let rate = TokenRate::per_second(per_second);
        let buckets = PeerRateLimiter::new(rate, CLIENTS_MAX, FullTablePolicy::Evict)
            .with_sweep_interval(SWEEP_INTERVAL);
        Self { limit, per_second, buckets: Mutex::new(buckets) }
    }

    /// Counts a request, and returns false if the client is beyond its rate.
    pub(crate) fn try_take(&self, client: K) -> bool {
        self.buckets.lock().take(TokioClock.now(), client, 1).is_ok()
    }

    /// Counts a request, or returns its refusal.
    pub(crate) fn take(&self, client: K) -> ClientResult<()> {
        if self.try_take(client) {
            Ok(())
        } else {
            Err(ClientFailure::overloaded(self.limit, self.per_second))
        }
    }
}
