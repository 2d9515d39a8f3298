//! Rate limits by token buckets: a single one, or one for each peer.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Resolution of a bucket: millionths of a token.
const MICRO: u64 = 1_000_000;

/// Time after which a peer may try again that a full table has refused.
const FULL_TABLE_RETRY: Duration = Duration::from_secs(1);

/// Minimum interval between the sweeps that new peers cause. A sweep visits the whole table, so with one for each new
/// peer, a refusal would cost more than the work that it refuses.
const FULL_TABLE_SWEEP_INTERVAL: Duration = Duration::from_millis(100);

/// Fill rate and capacity of a token bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TokenRate {
    /// Tokens added per second; at least one.
    pub per_s: u32,
    /// Capacity of the bucket, in tokens.
    pub burst: u32,
}

impl TokenRate {
    /// Returns the rate whose burst is the tokens of one second; at least one.
    #[must_use]
    pub fn per_second(tokens: u32) -> Self {
        Self { per_s: tokens.max(1), burst: tokens.max(1) }
    }
}

/// Token bucket: limits a rate, and allows bursts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TokenBucket {
    /// In millionths.
    tokens: u64,
    filled_at: Instant,
}

impl TokenBucket {
    /// Returns a full bucket.
    #[must_use]
    pub fn full(now: Instant, rate: TokenRate) -> Self {
        Self { tokens: u64::from(rate.burst) * MICRO, filled_at: now }
    }

    /// Returns true if the bucket is full.
    #[must_use]
    pub fn is_full(&self, now: Instant, rate: TokenRate) -> bool {
        let mut bucket = *self;
        bucket.take(now, rate, rate.burst).is_ok()
    }

    /// Takes tokens out, if there are enough. A cost above the capacity empties the bucket.
    ///
    /// # Errors
    ///
    /// The time until there are enough tokens. None was taken.
    pub fn take(&mut self, now: Instant, rate: TokenRate, cost: u32) -> Result<(), Duration> {
        let per_s = u64::from(rate.per_s).max(1);
        let micros = now.saturating_duration_since(self.filled_at).as_micros();
        // Tokens per second equal millionths of a token per microsecond.
        let gained = u64::try_from(micros).unwrap_or(u64::MAX).saturating_mul(per_s);
        self.tokens = self.tokens.saturating_add(gained).min(u64::from(rate.burst) * MICRO);
        self.filled_at = self.filled_at.max(now);

        let cost = u64::from(cost.min(rate.burst)) * MICRO;
        match self.tokens.checked_sub(cost) {
            Some(left) => {
                self.tokens = left;
                Ok(())
            }
            None => Err(Duration::from_micros((cost - self.tokens).div_ceil(per_s))),
        }
    }
}

/// Treatment of a new peer while the table of a [`PeerRateLimiter`] is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FullTablePolicy {
    /// Sweeps the table, at most ten times a second. If it stays full, the new peer replaces another one.
    Evict,
    /// Sweeps the table, at most ten times a second. If it stays full, the new peer is refused.
    Refuse,
    /// Refuses the new peer until the next periodic sweep, so that forged keys cause no sweeps.
    RefuseUntilSweep,
}

/// Rate limiter with a token bucket for each peer, in a table of limited size.
///
/// A sweep removes the full buckets. That changes no decision, since a new peer gets a full one.
#[derive(Debug)]
pub struct PeerRateLimiter<K> {
    rate: TokenRate,
    peers_max: usize,
    policy: FullTablePolicy,
    sweep_interval: Duration,
    swept_at: Option<Instant>,
    buckets: BTreeMap<K, TokenBucket>,
}

impl<K: Ord> PeerRateLimiter<K> {
    /// Creates a limiter with this rate for each peer, and without periodic sweeps.
    #[must_use]
    pub const fn new(rate: TokenRate, peers_max: usize, policy: FullTablePolicy) -> Self {
        let buckets = BTreeMap::new();
        Self { rate, peers_max, policy, sweep_interval: Duration::MAX, swept_at: None, buckets }
    }

    /// Sets the interval of periodic sweeps, which [`Self::take`] runs.
    #[must_use]
    pub const fn with_sweep_interval(mut self, interval: Duration) -> Self {
        self.sweep_interval = interval;
        self
    }

    /// Returns the rate of each peer.
    #[must_use]
    pub const fn rate(&self) -> TokenRate {
        self.rate
    }

    /// Returns the number of peers in the table.
    #[must_use]
    pub fn peer_count(&self) -> usize {
        self.buckets.len()
    }

    /// Takes tokens out of the bucket of a peer, as [`TokenBucket::take`] does.
    ///
    /// # Errors
    ///
    /// The time until the peer has enough tokens, or one second if the full table refuses the peer.
    pub fn take(&mut self, now: Instant, peer: K, cost: u32) -> Result<(), Duration> {
        let rate = self.rate;
        let lacks_capacity =
            self.buckets.len() >= self.peers_max && !self.buckets.contains_key(&peer);

        let swept_at = *self.swept_at.get_or_insert(now);
        let unswept_for = now.saturating_duration_since(swept_at);
        let may_sweep_early = self.policy != FullTablePolicy::RefuseUntilSweep
            && unswept_for >= FULL_TABLE_SWEEP_INTERVAL;
        if unswept_for >= self.sweep_interval || (lacks_capacity && may_sweep_early) {
            self.swept_at = Some(now);
            self.buckets.retain(|_, bucket| !bucket.is_full(now, rate));
        }

        if lacks_capacity && self.buckets.len() >= self.peers_max {
            if self.policy != FullTablePolicy::Evict {
                return Err(FULL_TABLE_RETRY);
            }
            self.buckets.pop_first();
        }

        self.buckets
            .entry(peer)
            .or_insert_with(|| TokenBucket::full(now, rate))
            .take(now, rate, cost)
    }

    /// Returns true if a peer has a token, as each unknown peer does. Takes none.
    #[must_use]
    pub fn has_token(&self, now: Instant, peer: &K) -> bool {
        let bucket = self.buckets.get(peer).copied();
        bucket.is_none_or(|mut bucket| bucket.take(now, self.rate, 1).is_ok())
    }

    /// Removes the bucket of a peer.
    pub fn remove(&mut self, peer: &K) {
        self.buckets.remove(peer);
    }

    /// Removes the buckets of the peers for which `keeps` returns false.
    pub fn retain(&mut self, keeps: impl Fn(&K) -> bool) {
        self.buckets.retain(|peer, _| keeps(peer));
    }
}

#[cfg(test)]
mod tests {
    use super::{FULL_TABLE_RETRY, FullTablePolicy, PeerRateLimiter, TokenBucket, TokenRate};
    use crate::clock::{Clock as _, TokioClock};
    use std::time::{Duration, Instant};

    /// Time in which a bucket of [`full_table`] gains a token.
    const REFILL: Duration = Duration::from_millis(100);
    const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

    /// Returns a limiter whose table is full: peer 1 has no token, and peer 2 lacks one.
    fn full_table(policy: FullTablePolicy) -> (PeerRateLimiter<u8>, Instant) {
        let (now, rate) = (TokioClock.now(), TokenRate { per_s: 10, burst: 5 });
        let mut limiter = PeerRateLimiter::new(rate, 2, policy).with_sweep_interval(SWEEP_INTERVAL);
        assert_eq!([limiter.take(now, 1, 5), limiter.take(now, 2, 1)], [Ok(()); 2]);
        (limiter, now)
    }

    #[test]
    fn limiter_limits_each_peer_separately() {
        let (mut limiter, now) = full_table(FullTablePolicy::Refuse);
        assert_eq!([1, 2, 3].map(|peer| limiter.has_token(now, &peer)), [false, true, true]);
        assert_eq!(limiter.take(now, 1, 1), Err(REFILL));
        assert_eq!(limiter.take(now, 2, 4), Ok(()));
        assert_eq!(limiter.take(now + REFILL, 1, 1), Ok(()));
    }

    #[test]
    fn limiter_forgets_removed_peers() {
        let (mut limiter, now) = full_table(FullTablePolicy::Refuse);
        limiter.retain(|peer| *peer == 1);
        assert_eq!((limiter.peer_count(), limiter.has_token(now, &1)), (1, false));
        limiter.remove(&1);
        assert_eq!(limiter.peer_count(), 0);
    }

    #[test]
    fn full_table_refuses_new_peer_until_a_bucket_is_full() {
        let (mut limiter, now) = full_table(FullTablePolicy::Refuse);
        assert_eq!(limiter.take(now, 3, 1), Err(FULL_TABLE_RETRY));
        assert_eq!(limiter.take(now + REFILL, 3, 1), Ok(()));
        assert_eq!(limiter.take(now + REFILL, 1, 2), Err(REFILL));
    }

    #[test]
    fn full_table_refuses_new_peer_until_periodic_sweep() {
        let (mut limiter, now) = full_table(FullTablePolicy::RefuseUntilSweep);
        assert_eq!(limiter.take(now + SWEEP_INTERVAL - REFILL, 3, 1), Err(FULL_TABLE_RETRY));
        assert_eq!(limiter.take(now + SWEEP_INTERVAL, 3, 1), Ok(()));
        assert_eq!(limiter.peer_count(), 1);
    }

    #[test]
    fn full_table_evicts_limited_peer_only_without_a_full_bucket() {
        for (later, is_evicted) in [(Duration::ZERO, true), (REFILL, false)] {
            let (mut limiter, now) = full_table(FullTablePolicy::Evict);
            assert_eq!(limiter.take(now + later, 3, 1), Ok(()));
            assert_eq!(limiter.peer_count(), 2);
            assert_eq!(limiter.take(now + later, 1, 5).is_ok(), is_evicted);
        }
    }

    #[test]
    fn full_table_is_not_swept_for_each_new_peer() {
        for policy in [FullTablePolicy::Refuse, FullTablePolicy::Evict] {
            let (mut limiter, start) = full_table(policy);
            let mut sweeps = 0;

            for peer in 3..=250 {
                let now = start + Duration::from_millis(peer.into());
                let _is_admitted = limiter.take(now, peer, 5).is_ok();
                sweeps += usize::from(limiter.swept_at == Some(now));
            }

            assert_eq!(sweeps, 2, "{policy:?}");
        }
    }

    #[test]
    fn token_bucket_refills_up_to_burst() {
        let (now, rate) = (TokioClock.now(), TokenRate { per_s: 10, burst: 5 });
        let mut bucket = TokenBucket::full(now, rate);
        assert_eq!(bucket.take(now, rate, 5), Ok(()));
        assert_eq!(bucket.take(now, rate, 2), Err(Duration::from_millis(200)));
        let later = now + Duration::from_millis(150);
        assert_eq!(bucket.take(later, rate, 1), Ok(()));
        assert_eq!(bucket.take(later, rate, 1), Err(Duration::from_millis(50)));
        // A year fills it, and not more; what is dearer than all of it can be paid.
        let year = later + Duration::from_secs(31_557_600);
        assert_eq!(bucket.take(year, rate, 1_000), Ok(()));
        assert_eq!(bucket.take(year, rate, 1), Err(Duration::from_millis(100)));
        // Clocks that go back give nothing.
        assert!(bucket.take(now, rate, 1).is_err());
    }
}
