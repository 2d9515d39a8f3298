//! Tests of the cache: expiry, limits and shared searches.

use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use proptest::prelude::*;

use super::{Cache, CachedAnswer, Config, SearchOutcome};

const SECOND: Duration = Duration::from_secs(1);

/// No waiters.
const NO_WAITERS: [u64; 0] = [];

fn begin() -> Instant {
    TokioClock.now()
}

fn value(value: u32, secs: u64) -> SearchOutcome<u32> {
    SearchOutcome::Value { value, len: 10, ttl: Duration::from_secs(secs) }
}

fn cache() -> Cache<u8, u32, u64> {
    Cache::new(Config::default())
}

#[test]
fn cache_shares_one_search_between_waiters() {
    let (mut cache, now) = (cache(), begin());
    assert_eq!(cache.get(now, 1, 1), CachedAnswer::Search);
    assert_eq!(cache.get(now, 1, 2), CachedAnswer::Joined);
    assert_eq!(cache.get(now, 1, 3), CachedAnswer::Joined);
    assert_eq!(cache.get(now, 2, 4), CachedAnswer::Search);
    assert_eq!(cache.complete_search(now, 1, value(7, 100)), [1, 2, 3]);
    assert_eq!(cache.get(now, 1, 5), CachedAnswer::Known(Some(7)));
    assert_eq!(cache.complete_search(now, 1, value(8, 100)), NO_WAITERS, "a waiter is left");
}

#[test]
fn cache_expires_values_and_absence_after_ttl() {
    let (mut cache, now) = (cache(), begin());
    assert_eq!(cache.complete_search(now, 1, value(7, 100)), NO_WAITERS);
    assert_eq!(cache.complete_search(now, 2, value(8, 20)), NO_WAITERS);
    assert_eq!(cache.complete_search(now, 3, SearchOutcome::Nothing), NO_WAITERS);
    assert_eq!(cache.complete_search(now, 4, SearchOutcome::Failed), NO_WAITERS);
    let mut ask = |secs: u32, n| cache.get(now + secs * SECOND, n, 0);
    assert_eq!(ask(4, 3), CachedAnswer::Known(None));
    assert_eq!(ask(4, 4), CachedAnswer::Search);
    assert_eq!(ask(5, 3), CachedAnswer::Search);
    assert_eq!(ask(19, 2), CachedAnswer::Known(Some(8)));
    assert_eq!(ask(20, 2), CachedAnswer::Search);
    assert_eq!(ask(59, 1), CachedAnswer::Known(Some(7)));
    assert_eq!(ask(60, 1), CachedAnswer::Search);
    assert_eq!((cache.len(), cache.bytes(), cache.poll_timeout()), (0, 0, None));
}

#[test]
fn cache_drops_forgotten_entry_during_search() {
    let (mut cache, now) = (cache(), begin());
    assert_eq!(cache.complete_search(now, 1, value(7, 100)), NO_WAITERS);
    cache.forget(&1);
    assert_eq!(cache.get(now, 1, 1), CachedAnswer::Search);
    cache.forget(&1);
    assert_eq!(cache.complete_search(now, 1, value(7, 100)), [1]);
    assert_eq!(cache.get(now, 1, 2), CachedAnswer::Search);
}

#[test]
fn cache_starts_new_search_after_lost_search() {
    let (mut cache, now) = (cache(), begin());
    assert_eq!(cache.get(now, 1, 1), CachedAnswer::Search);
    assert_eq!(cache.get(now + 29 * SECOND, 1, 2), CachedAnswer::Joined);
    assert_eq!(cache.get(now + 30 * SECOND, 1, 3), CachedAnswer::Search);
    assert_eq!(cache.get(now + 31 * SECOND, 1, 4), CachedAnswer::Joined);
    let found = cache.complete_search(now + 32 * SECOND, 1, SearchOutcome::Nothing);
    assert_eq!(found, [1, 2, 3, 4]);
}

#[test]
fn cache_limits_searches_and_waiters() {
    let config = Config { searches_max: 1, waiters_max: 2, ..Config::default() };
    let (mut cache, now) = (Cache::<u8, u32, u64>::new(config), begin());
    assert_eq!(cache.get(now, 1, 1), CachedAnswer::Search);
    assert_eq!(cache.get(now, 2, 1), CachedAnswer::Busy);
    assert_eq!(cache.get(now, 1, 2), CachedAnswer::Joined);
    assert_eq!(cache.get(now, 1, 3), CachedAnswer::Busy);
}

proptest! {
    #[test]
    fn cache_stays_within_entry_and_byte_limits(
        ops in prop::collection::vec((0_u8..12, 0_usize..60, 0_u64..90, any::<bool>()), 0..80),
    ) {
        let config = Config { count_max: 4, bytes_max: 100, ..Config::default() };
        let (mut cache, mut now) = (Cache::new(config), begin());
        for (n, len, secs, nothing) in ops {
            let ttl = Duration::from_secs(secs);
            let found = if nothing { SearchOutcome::Nothing } else { SearchOutcome::Value { value: n, len, ttl } };
            cache.insert(now, n, found);
            now += SECOND;
            let hit = cache.get(now, n, 0);
            prop_assert!(matches!(hit, CachedAnswer::Search | CachedAnswer::Joined | CachedAnswer::Known(None))
                || hit == CachedAnswer::Known(Some(n)));
            prop_assert!(cache.len() <= 4 && cache.bytes() <= 100);
            let bytes: usize = cache.results.values().map(|result| result.len).sum();
            prop_assert_eq!((cache.bytes(), cache.len()), (bytes, cache.order.len()));
        }
    }
}

#[test]
fn cache_retain_removes_rejected_values_and_keeps_absences() {
    let (mut cache, now) = (cache(), begin());
    assert!(cache.is_empty());
    cache.insert(now, 1, value(7, 100));
    cache.insert(now, 2, value(8, 100));
    cache.insert(now, 3, SearchOutcome::Nothing);
    cache.retain(|value| *value == 8);
    let expected = [CachedAnswer::Search, CachedAnswer::Known(Some(8)), CachedAnswer::Known(None)];
    assert_eq!([1, 2, 3].map(|key| cache.get(now, key, 0)), expected);
    assert_eq!((cache.is_empty(), cache.bytes()), (false, 10));
}

#[test]
fn cache_evicts_only_for_a_value_that_it_can_keep() {
    // A value of 10 bytes is cached, and expires first.
    for (len, secs, kept) in [
        (20, 9, [true, true]),
        (21, 9, [false, true]),
        (30, 9, [false, true]),
        (31, 9, [true, false]),
        (30, 0, [true, false]),
    ] {
        let config = Config { bytes_max: 30, ..Config::default() };
        let (mut cache, now) = (Cache::<u8, u32, u64>::new(config), begin());
        cache.insert(now, 1, value(7, 5));
        assert_eq!(cache.poll_timeout(), Some((now + 5 * SECOND, "expire")));
        cache.insert(now, 2, SearchOutcome::Value { value: 8, len, ttl: secs * SECOND });
        assert_eq!([1, 2].map(|key| cache.get_mut(&key).is_some()), kept, "{len} bytes, {secs} s");
    }
}
