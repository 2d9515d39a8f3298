//! Cache of the nodes that serve a name, and the schedule of their lookups. The resolver executes the lookups.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::backoff::exponential_delay;
use macula_core::identity::NodeId;
use macula_core::network::{AnnouncedProvider, NameStoreError};
use macula_core::rate_limit::{TokenBucket, TokenRate};
use tokio::sync::watch;

use super::error::{LocateError, NODES_MAX};
use crate::remote::as_procedure;

/// Time to live of a result.
pub(super) const TTL: Duration = Duration::from_secs(30);

/// Age of its last lookup at which any name in use is refreshed.
const REFRESH_AFTER: Duration = Duration::from_secs(20);

/// Age of its last lookup at which a procedure in use is refreshed, as far as [`FOLLOW_RATE`] allows.
const FOLLOW_AFTER: Duration = Duration::from_secs(1);

/// Rate of the refreshes after [`FOLLOW_AFTER`], over all procedures. Each one asks about 20 nodes.
const FOLLOW_RATE: TokenRate = TokenRate { per_s: 32, burst: 32 };

/// Minimum time between two lookups of a name. Each repetition doubles it.
const PAUSE_INITIAL: Duration = Duration::from_millis(50);

/// Maximum of that time. A name without providers thus costs fewer than three lookups a second.
const PAUSE_MAX: Duration = Duration::from_millis(400);

/// Duration of a lookup after which callers go on with an older result, if that can serve them.
const SLOW_AFTER: Duration = Duration::from_secs(1);

/// Maximum number of cached names. A further one replaces the name with the oldest lookup.
const NAMES_MAX: usize = 4_096;

/// Result that a caller needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Freshness {
    /// A result of at most this age, or an older one while the directory is slow.
    Within(Duration),
    /// The result of a lookup that began at this time or later.
    Since(Instant),
}

/// Other nodes that serve a name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct FoundNodes {
    /// Nodes of the last lookup that found any. They stay until they prove wrong or expire, so that a
    /// failure of the directory fails no call.
    pub(super) nodes: Arc<[AnnouncedProvider]>,
    /// Beginning of the last lookup that has ended.
    pub(super) checked_at: Option<Instant>,
    /// Reason why that lookup did not give a complete list of nodes.
    pub(super) lookup_error: Option<LocateError>,
}

/// Receiver of the result of a lookup.
type FoundReceiver = watch::Receiver<Option<FoundNodes>>;

/// Wait of a caller for a lookup.
#[derive(Debug)]
pub(super) struct LookupWait {
    pub(super) result: FoundReceiver,
    /// Time at which the caller continues with the known nodes. `None` if these cannot serve it.
    pub(super) until: Option<Instant>,
}

/// Lookup that the resolver has to execute, and to [finish](ResolverCache::finish).
#[derive(Debug)]
pub(super) struct NameLookup {
    pub(super) name: Arc<str>,
    pub(super) begins_at: Instant,
    result: watch::Sender<Option<FoundNodes>>,
}

/// Response of the cache.
#[derive(Debug)]
pub(super) struct CachedNodes {
    /// Nodes that are known now.
    pub(super) known: FoundNodes,
    /// Lookup to start.
    pub(super) start: Option<NameLookup>,
    /// Lookup to wait for if the known result is too old.
    pub(super) wait: Option<LookupWait>,
}

#[derive(Debug)]
struct CachedName {
    found: FoundNodes,
    /// Beginning of the lookup that found the nodes.
    found_at: Instant,
    /// Beginning and result of the newest lookup, which may not have begun yet.
    latest: Option<(Instant, FoundReceiver)>,
    /// Time since which a lookup has always been in progress.
    busy_since: Option<Instant>,
    /// Number of lookups in a row that followed each other within [`FOLLOW_AFTER`].
    repetitions: u32,
}

/// Cached results, by name.
#[derive(Debug)]
pub(super) struct ResolverCache {
    names: BTreeMap<Arc<str>, CachedName>,
    follow_budget: TokenBucket,
    swept_at: Instant,
}

impl ResolverCache {
    pub(super) fn new(now: Instant) -> Self {
        let follow_budget = TokenBucket::full(now, FOLLOW_RATE);
        Self { names: BTreeMap::new(), follow_budget, swept_at: now }
    }

    /// Returns the known nodes of a name, and schedules a lookup if one is needed or due. Callers share lookups.
    pub(super) fn get(&mut self, now: Instant, name: &str, needed: Freshness) -> CachedNodes {
        self.sweep(now);
        if let Some(entry) = self.names.get_mut(name) {
            return entry.get(now, name, needed, &mut self.follow_budget);
        }

        if self.names.len() >= NAMES_MAX
            && let Some((oldest, _)) = self.names.iter().min_by_key(|(_, entry)| entry.latest_at())
        {
            let oldest = Arc::clone(oldest);
            self.names.remove(&oldest);
        }
        let entry = self.names.entry(name.into()).or_insert_with(|| CachedName::new(now));
        entry.get(now, name, needed, &mut self.follow_budget)
    }

    /// Stores the result of a lookup, and passes it to the callers that wait. After a `failure`, nodes may be missing.
    pub(super) fn finish(
        &mut self,
        lookup: &NameLookup,
        nodes: Vec<AnnouncedProvider>,
        failure: Option<NameStoreError>,
    ) {
        // The name may have been removed meanwhile.
        let mut removed = CachedName::new(lookup.begins_at);
        let entry = self.names.get_mut(&lookup.name).unwrap_or(&mut removed);
        entry.store(lookup, nodes, failure);
        lookup.result.send_replace(Some(entry.found.clone()));
    }

    /// Removes a node that does not serve a name.
    pub(super) fn forget(&mut self, name: &str, node: NodeId) {
        if let Some(entry) = self.names.get_mut(name) {
            entry.forget(node);
        }
    }

    /// Removes a node that has left the mesh.
    pub(super) fn gone(&mut self, node: NodeId) {
        for entry in self.names.values_mut() {
            entry.forget(node);
        }
    }

    /// Removes the names that are no longer in use.
    fn sweep(&mut self, now: Instant) {
        if now >= self.swept_at + TTL {
            self.swept_at = now;
            self.names.retain(|_, entry| entry.latest_at().is_some_and(|at| now < at + TTL));
        }
    }
}

impl CachedName {
    fn new(now: Instant) -> Self {
        let found = FoundNodes::default();
        Self { found, found_at: now, latest: None, busy_since: None, repetitions: 0 }
    }

    fn latest_at(&self) -> Option<Instant> {
        self.latest.as_ref().map(|(at, _)| *at)
    }

    fn get(
        &mut self,
        now: Instant,
        name: &str,
        needed: Freshness,
        follow_budget: &mut TokenBucket,
    ) -> CachedNodes {
        if now >= self.found_at + TTL && !self.found.nodes.is_empty() {
            self.found.nodes = Arc::default();
        }

        let suffices = |began: Instant| match needed {
            Freshness::Within(age_max) => now.saturating_duration_since(began) < age_max,
            Freshness::Since(since) => began >= since,
        };
        let is_due = self.latest_at().is_none_or(|began| {
            let age = now.saturating_duration_since(began);
            let may_follow =
                age >= FOLLOW_AFTER && self.busy_since.is_none() && as_procedure(name).is_some();
            // The budget comes last, so that only a refresh without another reason takes a token.
            !suffices(began)
                || age >= REFRESH_AFTER
                || (may_follow && follow_budget.take(now, FOLLOW_RATE, 1).is_ok())
        });
        let start = is_due.then(|| self.schedule(now, name));

        let is_enough = self.found.checked_at.is_some_and(suffices);
        let wait = match &self.latest {
            Some((_, result)) if !is_enough => {
                let until = match needed {
                    Freshness::Within(_) => Some(self.busy_since.unwrap_or(now) + SLOW_AFTER),
                    Freshness::Since(_) => None,
                };
                Some(LookupWait { result: result.clone(), until })
            }
            _ => None,
        };

        CachedNodes { known: self.found.clone(), start, wait }
    }

    fn schedule(&mut self, now: Instant, name: &str) -> NameLookup {
        let last = self.latest_at().filter(|last| now < *last + FOLLOW_AFTER);
        self.repetitions = if last.is_some() { self.repetitions.saturating_add(1) } else { 0 };
        let pause = exponential_delay(PAUSE_INITIAL, PAUSE_MAX, self.repetitions);
        let begins_at = last.map_or(now, |last| now.max(last + pause));

        let (result, receiver) = watch::channel(None);
        self.latest = Some((begins_at, receiver));
        self.busy_since.get_or_insert(begins_at);
        NameLookup { name: name.into(), begins_at, result }
    }

    fn store(
        &mut self,
        lookup: &NameLookup,
        mut nodes: Vec<AnnouncedProvider>,
        failure: Option<NameStoreError>,
    ) {
        let began = lookup.begins_at;
        if self.latest_at() == Some(began) {
            self.busy_since = None;
        }

        // Lookups of one name can overlap, and a later one may have ended first.
        if self.found.checked_at.is_some_and(|checked_at| checked_at > began) {
            return;
        }
        self.found.checked_at = Some(began);

        let name = || as_procedure(&lookup.name).unwrap_or(&lookup.name).to_owned();
        let is_partial = failure.is_some();
        self.found.lookup_error = match failure {
            Some(error) => Some(error.into()),
            None if nodes.is_empty() => Some(LocateError::Nobody(name())),
            None => (nodes.len() > NODES_MAX).then(|| LocateError::TooMany(name())),
        };

        if nodes.is_empty() {
            return;
        }
        if is_partial {
            // A lookup that has failed in part does not show that the known nodes are gone.
            for known in self.found.nodes.iter() {
                if nodes.iter().all(|found| found.node != known.node) {
                    nodes.push(known.clone());
                }
            }
        }
        nodes.truncate(NODES_MAX);
        self.found.nodes = nodes.into();
        self.found_at = began;
    }

    fn forget(&mut self, node: NodeId) {
        let nodes = &mut self.found.nodes;
        if nodes.iter().any(|provider| provider.node == node) {
            *nodes = nodes.iter().filter(|provider| provider.node != node).cloned().collect();
        }
    }
}

#[cfg(any(test, feature = "harness"))]
mod harness;
#[cfg(test)]
mod tests;
