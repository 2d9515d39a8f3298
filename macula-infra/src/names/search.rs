//! Lookups of one call, which are repeated while the known providers do not take its request.

use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::network::AnnouncedProvider;

use super::error::LocateError;
use super::found::{Freshness, TTL};
use super::proto::balance::Balance;
use super::{RECENT, Resolver, slow_directory};
use crate::remote::{CallError, Interruption, Unavailability};

/// Time from its first repeated lookup for which a call waits for a name that has just been served to reach the
/// directory.
const PUBLICATION_WITHIN: Duration = Duration::from_millis(200);

/// Maximum age of the providers of a call that they have refused or failed. Overload thus causes few lookups.
const REFUSED_AGE_MAX: Duration = Duration::from_millis(500);

/// Reason why a call needs further providers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProviderShortage {
    /// No provider is known, or the known ones are gone.
    Missing,
    /// The providers cannot decode the request.
    Unsupported,
    /// The providers are overloaded, or fail.
    Failing,
}

impl ProviderShortage {
    /// Returns the shortage after the error of a call so far.
    pub(super) const fn after(error: Option<&CallError>) -> Self {
        match error {
            Some(CallError::Unavailable(Unavailability::CircuitOpen { .. })) => Self::Failing,
            None
            | Some(
                CallError::Unavailable(_) | CallError::Interrupted(Interruption::ConnectionLost(_)),
            ) => Self::Missing,
            Some(CallError::Unsupported(_)) => Self::Unsupported,
            Some(_) => Self::Failing,
        }
    }
}

/// Search of one call for the nodes that serve a name.
#[derive(Debug)]
pub(super) struct ProviderSearch<'a> {
    names: &'a Resolver,
    name: &'a str,
    /// Earliest beginning of the next lookup that can tell the call anything new.
    since: Instant,
    /// End of all waits. The rest of the call's time is for its request.
    until: Instant,
    /// Beginning of a lookup that finds all names that were served before the call.
    published_at: Option<Instant>,
    /// Outcome of the last repeated lookup. `None` before the first one has ended.
    outcome: Option<Result<(), LocateError>>,
    is_over: bool,
    /// True while the call knows only this node, and has not read the cache.
    is_local: bool,
}

impl<'a> ProviderSearch<'a> {
    pub(super) fn new(names: &'a Resolver, name: &'a str, deadline: Instant) -> Self {
        let since = TokioClock.now();
        let until = deadline - deadline.saturating_duration_since(since) / 8;
        Self {
            names,
            name,
            since,
            until,
            published_at: None,
            outcome: None,
            is_over: false,
            is_local: false,
        }
    }

    /// Returns the providers for the first attempt.
    ///
    /// A draining node is its own provider only if it knows no other.
    pub(super) async fn first(&mut self, balance: &Balance) -> Vec<AnnouncedProvider> {
        let is_draining = self.names.calling().served.is_draining();
        if *balance == Balance::First && !is_draining {
            // A node that serves the name itself needs no directory, unless it does not take the request.
            let own = self.names.with_own(self.name, &[]);
            if !own.is_empty() {
                self.is_local = true;
                return own;
            }
        }
        // All callers should have the same providers for a key.
        self.known(matches!(balance, Balance::Sticky(_))).await
    }

    /// Returns the providers of the cache, which is first renewed if it is too old.
    async fn known(&self, is_recent: bool) -> Vec<AnnouncedProvider> {
        let needed = Freshness::Within(if is_recent { RECENT } else { TTL });
        let mut found = self.names.lookup(self.name, needed, Some(self.until)).await;
        if is_recent && found.checked_at.is_none() {
            // The directory is slow, and this node would choose itself without a result.
            let needed = Freshness::Since(self.since);
            found = self.names.lookup(self.name, needed, Some(self.until)).await;
        }
        let mut providers = self.names.with_own(self.name, &found.nodes);
        if providers.len() > 1 && self.names.calling().served.is_draining() {
            providers.retain(|provider| provider.node != self.names.calling().node());
        }
        providers
    }

    /// Looks up the providers again. Returns `None` if no further lookup can help the call.
    pub(super) async fn again(
        &mut self,
        shortage: ProviderShortage,
    ) -> Option<Vec<AnnouncedProvider>> {
        if std::mem::take(&mut self.is_local) {
            return Some(self.known(false).await);
        }
        if self.is_over || TokioClock.now() >= self.until {
            return None;
        }
        let needed = match shortage {
            ProviderShortage::Missing | ProviderShortage::Unsupported => {
                Freshness::Since(self.since)
            }
            ProviderShortage::Failing => Freshness::Within(REFUSED_AGE_MAX),
        };
        let found = self.names.lookup(self.name, needed, Some(self.until)).await;
        let published_at =
            *self.published_at.get_or_insert_with(|| TokioClock.now() + PUBLICATION_WITHIN);
        match found.checked_at.filter(|began| *began >= self.since) {
            Some(began) => {
                self.is_over = shortage != ProviderShortage::Missing || began >= published_at;
                self.since = began + Duration::from_nanos(1);
                let error = found
                    .lookup_error
                    .filter(|lookup_error| matches!(lookup_error, LocateError::Directory(_)));
                self.outcome = Some(error.map_or(Ok(()), Err));
            }
            None => self.is_over = true,
        }
        Some(self.names.with_own(self.name, &found.nodes))
    }

    /// Returns true if the call has repeated its lookup.
    pub(super) const fn is_repeated(&self) -> bool {
        self.published_at.is_some()
    }

    /// Returns the error of a call that has found no provider: `none` if the directory has none.
    pub(super) fn unavailable(&self, none: Unavailability) -> CallError {
        let failure = self.failure().map(|error| Unavailability::NotFound(error.to_string()));
        CallError::Unavailable(failure.unwrap_or(none))
    }

    /// Returns the reason why the search could not find out whether the name has providers.
    pub(super) fn failure(&self) -> Option<LocateError> {
        self.outcome.clone().map_or_else(|| Some(slow_directory()), Result::err)
    }
}
