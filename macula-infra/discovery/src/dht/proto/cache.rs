//! Cache of recent results, including negative ones, and of the searches in progress.
//!
//! A caller that requests a key during a [search](CachedAnswer::Joined) for it waits for that search
//! and starts none. A result that proved wrong is [removed](Cache::forget). A search in progress at
//! that moment still serves its waiters, but its result is not cached. Callers that must see a very
//! recent put bypass the cache.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use macula_core::settings::{GIB, HOUR, InvalidValue, MIB, MINUTE, Settings as _, secs};

macula_core::settings! {
    /// Configuration of a cache.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct Config in "cache." {
        /// Time to live of a value.
        pub ttl: Duration = MINUTE, Duration::ZERO..=HOUR;
        /// Time to live of the result that no value exists.
        pub negative_ttl: Duration = secs(5), Duration::ZERO..=HOUR;
        /// Maximum number of results.
        pub count_max: usize = 4_096, 0..=1_000_000;
        /// Maximum total size of the results, in bytes.
        pub bytes_max: usize = 16 * MIB, 0..=GIB;
        /// Maximum number of concurrent searches.
        pub searches_max: usize = 4_096, 1..=65_536, internal;
        /// Maximum number of waiters for one search.
        pub waiters_max: usize = 256, 1..=65_536, internal;
        /// Time after which a search counts as lost, so that the next caller starts another.
        pub search_max: Duration = secs(30), secs(1)..=secs(600), internal;
    }
}

impl Config {
    /// Checks that the values are in range.
    ///
    /// # Errors
    ///
    /// [`InvalidValue`] for the first invalid value.
    pub fn check(&self) -> Result<(), InvalidValue> {
        self.check_ranges()
    }
}

/// Result of a cache lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub enum CachedAnswer<V> {
    /// Cached result; `None` if no value was found lately.
    Known(Option<V>),
    /// A search for the key is in progress: wait for it.
    Joined,
    /// No search is in progress: start one, and [report](Cache::complete_search) its result.
    Search,
    /// Too many searches are in progress, or too many callers wait for this one.
    Busy,
}

/// Result of a search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SearchOutcome<V> {
    /// A value was found.
    Value {
        /// The value.
        value: V,
        /// Approximate size in bytes.
        len: usize,
        /// Maximum time to live.
        ttl: Duration,
    },
    /// No value exists.
    Nothing,
    /// The search has failed, and nothing is known.
    Failed,
}

#[derive(Debug)]
struct CachedResult<V> {
    value: Option<V>,
    len: usize,
    until: Instant,
}

#[derive(Debug)]
struct SingleFlightSearch<W> {
    waiters: Vec<W>,
    started_at: Instant,
    /// True if the result must not be cached.
    forgotten: bool,
}

/// Cache of values `V` under keys `K`, with waiters `W` for the searches.
#[derive(Debug)]
pub struct Cache<K, V, W> {
    config: Config,
    results: BTreeMap<K, CachedResult<V>>,
    /// Expiry times with their keys, earliest first.
    order: BTreeSet<(Instant, K)>,
    bytes: usize,
    searches: BTreeMap<K, SingleFlightSearch<W>>,
}

impl<K: Clone + Ord, V: Clone, W> Cache<K, V, W> {
    /// Creates an empty cache.
    #[must_use]
    pub const fn new(config: Config) -> Self {
        Self {
            config,
            results: BTreeMap::new(),
            order: BTreeSet::new(),
            bytes: 0,
            searches: BTreeMap::new(),
        }
    }

    /// Returns the number of cached results.
    #[must_use]
    pub fn len(&self) -> usize {
        self.results.len()
    }

    /// Returns true if no result is cached.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.results.is_empty()
    }

    /// Returns the total size of the results, in bytes.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Looks up a key. Without a cached result, `waiter` waits for the search.
    pub fn get(&mut self, now: Instant, key: K, waiter: W) -> CachedAnswer<V> {
        self.handle_timeout(now);
        if let Some(result) = self.results.get(&key) {
            return CachedAnswer::Known(result.value.clone());
        }

        let is_full = self.searches.len() >= self.config.searches_max;
        match self.searches.entry(key) {
            Entry::Vacant(_) if is_full => CachedAnswer::Busy,
            Entry::Vacant(search) => {
                let waiters = vec![waiter];
                search.insert(SingleFlightSearch { waiters, started_at: now, forgotten: false });
                CachedAnswer::Search
            }
            Entry::Occupied(mut search) => {
                let search = search.get_mut();
                if search.waiters.len() >= self.config.waiters_max {
                    return CachedAnswer::Busy;
                }

                search.waiters.push(waiter);
                if now.saturating_duration_since(search.started_at) < self.config.search_max {
                    return CachedAnswer::Joined;
                }
                // The search counts as lost, so this caller starts another one for all waiters.
                search.started_at = now;
                CachedAnswer::Search
            }
        }
    }

    /// Ends a search. Returns its waiters in order of arrival.
    pub fn complete_search(&mut self, now: Instant, key: K, found: SearchOutcome<V>) -> Vec<W> {
        let search = self.searches.remove(&key);
        if !search.as_ref().is_some_and(|search| search.forgotten) {
            self.insert(now, key, found);
        }
        search.map_or_else(Vec::new, |search| search.waiters)
    }

    /// Adds the result of a search that bypassed the cache, or a value that this node has written.
    pub fn insert(&mut self, now: Instant, key: K, found: SearchOutcome<V>) {
        let (value, len, ttl) = match found {
            SearchOutcome::Value { value, len, ttl } => {
                (Some(value), len, ttl.min(self.config.ttl))
            }
            SearchOutcome::Nothing => (None, 0, self.config.negative_ttl),
            SearchOutcome::Failed => return,
        };

        self.remove(&key);
        if len > self.config.bytes_max || self.config.count_max == 0 || ttl.is_zero() {
            return;
        }

        while self.results.len() >= self.config.count_max
            || self.bytes + len > self.config.bytes_max
        {
            let Some((_, soonest)) = self.order.first().cloned() else { break };
            self.remove(&soonest);
        }

        let until = now + ttl;
        self.order.insert((until, key.clone()));
        self.bytes += len;
        self.results.insert(key, CachedResult { value, len, until });
    }

    /// Returns the cached value of a key, to change it in place.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.results.get_mut(key)?.value.as_mut()
    }

    /// Changes all values, and removes those for which `keep` returns false.
    pub fn retain(&mut self, mut keep: impl FnMut(&mut V) -> bool) {
        let wrong = |(key, result): (&K, &mut CachedResult<V>)| {
            result.value.as_mut().is_some_and(|value| !keep(value)).then(|| key.clone())
        };
        let removed: Vec<K> = self.results.iter_mut().filter_map(wrong).collect();
        removed.iter().for_each(|key| self.remove(key));
    }

    /// Removes the result of a key, and does not cache that of a search in progress.
    pub fn forget(&mut self, key: &K) {
        self.remove(key);
        if let Some(search) = self.searches.get_mut(key) {
            search.forgotten = true;
        }
    }

    fn remove(&mut self, key: &K) {
        if let Some(result) = self.results.remove(key) {
            self.order.remove(&(result.until, key.clone()));
            self.bytes = self.bytes.saturating_sub(result.len);
        }
    }

    /// Removes expired results.
    pub fn handle_timeout(&mut self, now: Instant) {
        while let Some((_, key)) = self.order.first().filter(|(until, _)| *until <= now).cloned() {
            self.remove(&key);
        }
    }

    /// Returns the time and reason of the next timeout.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.order.first().map(|(until, _)| (*until, "expire"))
    }
}

#[cfg(test)]
mod tests;
