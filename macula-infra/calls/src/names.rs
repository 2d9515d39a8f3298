//! Names of served actors and of procedures, anywhere in the mesh.
//!
//! Each name that a node serves is published in the directory for as long as it is served.
//! [`Resolver`] finds the nodes that serve a name, and caches them for half a minute. Procedures in
//! use are refreshed every second, and actors before they expire. A call that the known nodes do not
//! take repeats the lookup. Calls of actors and of procedures share `caller`, with the load balancer and the circuit
//! breakers of `proto`.

pub mod actor;
mod caller;
mod description;
mod error;
mod found;
mod handle;
#[doc(hidden)]
pub mod metrics;
mod proto;
#[expect(clippy::module_name_repetitions, reason = "programs import the types without the module")]
pub mod service;

pub(crate) use caller::{CallPolicy, CallTarget, NamedCall};
pub(crate) use description::Description;
pub use error::{LocateError, NODES_MAX};
pub use handle::NamedHandle;
pub use proto::balance::Balance;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use macula_core::clock::{Clock as _, TokioClock, format_duration};
use macula_core::identity::NodeId;
use macula_core::network::{AnnouncedProvider, NameStoreError};
use macula_core::random::SeededRng;
use macula_infra_discovery::dht::find_providers;
use macula_infra_discovery::dht::{ACTOR, Dht, DhtInternals as _, PROCEDURE};
use macula_infra_discovery::membership::Membership;
use macula_infra_discovery::registration::RegisteredNames;
use macula_infra_peers::link::ConnectionGuard;
use parking_lot::Mutex;

use crate::remote::{
    CallContext, CallError, DEFAULT_TIMEOUT, OutboundCall, Remote, Unavailability, as_procedure,
    is_peer_draining,
};
use caller::{ProviderSearch, ProviderShortage, candidate};
use found::{CachedNodes, FoundNodes, Freshness, LookupWait, NameLookup, ResolverCache};
use proto::load_balancer::{CallCandidates, LoadBalancer};

/// Maximum age of a result on which all callers should agree.
const RECENT: Duration = Duration::from_millis(1_500);

/// Maximum time for which a new provider waits for the publication of its name.
const PUBLICATION_WAIT_MAX: Duration = Duration::from_secs(3);

/// Time after a wait in vain in which further providers do not wait, unless the directory responds again.
const STALL_DURATION: Duration = Duration::from_secs(30);

/// Finds the nodes that serve a name. Clones share the cache.
#[derive(derive_more::Debug, Clone)]
#[debug("Resolver {{ node: {:?}, .. }}", self.0.calling.node())]
pub struct Resolver(Arc<Shared>);

struct Shared {
    announced: RegisteredNames,
    balancer: Mutex<LoadBalancer>,
    calling: CallContext,
    directory: Dht,
    membership: Membership,
    found: Mutex<ResolverCache>,
    /// Last name for whose publication a provider has waited in vain, and the end of that wait.
    stalled: Mutex<Option<(Arc<str>, Instant)>>,
}

impl Resolver {
    /// Creates the resolver of a node.
    pub fn new(
        calling: CallContext,
        directory: Dht,
        membership: Membership,
        rng: SeededRng,
    ) -> Self {
        let served = calling.served.clone();
        let current = move || served.names();
        let served = calling.served.clone();
        let metadata = move |name: &str| served.metadata(name).unwrap_or_default();
        let publisher = Arc::new(directory.clone());
        let announced = RegisteredNames::new(
            publisher,
            directory_name,
            metrics::UNANNOUNCED,
            current,
            metadata,
        );
        calling.served.listen(announced.listener());

        Self(Arc::new(Shared {
            announced,
            balancer: Mutex::new(LoadBalancer::new(calling.node(), rng)),
            calling,
            directory,
            membership,
            found: Mutex::new(ResolverCache::new(TokioClock.now())),
            stalled: Mutex::default(),
        }))
    }

    /// Returns the names of this node that are published in the directory.
    pub fn announced_names(&self) -> &RegisteredNames {
        &self.0.announced
    }

    /// Returns the dependencies of callers.
    pub fn calling(&self) -> &CallContext {
        &self.0.calling
    }

    /// Waits until the directory has all names that this node serves now, for ever if it never
    /// does.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, nothing happens.
    pub async fn announced(&self) {
        self.0.announced.announced().await;
    }

    /// Waits briefly until the directory has a name of this node. A program that serves many names waits only once for
    /// a directory that does not respond.
    pub async fn wait_for_publication(&self, name: Arc<str>) {
        let Shared { announced, stalled, .. } = &*self.0;
        let is_stalled = stalled.lock().as_ref().is_some_and(|(name, since)| {
            TokioClock.now() < *since + STALL_DURATION && announced.is_unannounced(name)
        });
        if is_stalled {
            return;
        }

        let published = announced.announced_name(&name);
        if tokio::time::timeout(PUBLICATION_WAIT_MAX, published).await.is_err() {
            *stalled.lock() = Some((name, TokioClock.now()));
        }
    }

    /// Returns a node that serves an actor under a name: this one if it does, or else preferably a
    /// member of the mesh.
    ///
    /// # Errors
    ///
    /// [`LocateError`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, other callers that wait for the same name continue the search.
    pub async fn locate(&self, name: &str) -> Result<Remote, LocateError> {
        self.located(name).await.map(|node| self.remote(node))
    }

    fn located<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<NodeId, LocateError>> {
        // Boxed, so that programs do not compile it again.
        Box::pin(async move {
            if self.0.calling.served.metadata(name).is_some() {
                return Ok(self.0.calling.node());
            }

            let now = TokioClock.now();
            let mut search = ProviderSearch::new(self, name, now, now + DEFAULT_TIMEOUT);
            let (mut providers, _) = self.listed(name, Freshness::Within(RECENT)).await;
            while providers.is_empty() && search.again(ProviderShortage::Missing).await.is_some() {
                (providers, _) = self.listed(name, Freshness::Within(RECENT)).await;
            }

            let none = || search.failure().unwrap_or_else(|| LocateError::Nobody(name.to_owned()));
            let nodes = providers.iter().map(|provider| provider.node);
            nodes.min_by_key(|node| self.preference(*node)).ok_or_else(none)
        })
    }

    /// Returns the rank of a node, by which [`Balance::First`] selects: this node, members, others.
    fn preference(&self, node: NodeId) -> (bool, bool) {
        (node != self.0.calling.node(), !self.0.membership.is_member(node))
    }

    /// Returns the providers of a name in the order of their ids, and the reason why there may be more.
    pub(crate) fn known_providers<'a>(
        &'a self,
        name: &'a str,
    ) -> BoxFuture<'a, (Vec<AnnouncedProvider>, Option<LocateError>)> {
        // Boxed, so that programs do not compile it again.
        Box::pin(async move {
            let began = TokioClock.now();
            let (providers, lookup_error) = self.listed(name, Freshness::Within(RECENT)).await;

            // The cached result may be older than the providers, so only a new lookup shows that
            // there are none.
            let has_other = providers.iter().any(|provider| provider.node != self.0.calling.node());
            if providers.is_empty() || (lookup_error.is_some() && !has_other) {
                return self.listed(name, Freshness::Since(began)).await;
            }
            (providers, lookup_error)
        })
    }

    /// Returns the error for a name without providers, if a node whose time differs from this node's may serve it.
    pub(crate) fn clock_failure(&self) -> Option<LocateError> {
        let conflict = self.0.directory.clock_conflict()?;
        Some(NameStoreError::Unavailable(format!("no provider was found, but {conflict}")).into())
    }

    /// Returns true if this node knows that the mesh has no other node that could be a provider.
    pub(crate) fn is_alone(&self) -> bool {
        let membership = &self.0.membership;
        let is_known = *membership.is_known().borrow();
        is_known && membership.peers().borrow().is_empty()
    }

    /// Returns the providers that the directory lists and that have not left, and the reason why there may be more.
    async fn listed(
        &self,
        name: &str,
        needed: Freshness,
    ) -> (Vec<AnnouncedProvider>, Option<LocateError>) {
        let began = TokioClock.now();
        let (known, wait) = self.cached(began, name, needed);
        let FoundNodes { nodes, checked_at, lookup_error } = match wait {
            Some(wait) => wait_for_lookup(wait, None).await.unwrap_or(known),
            None => known,
        };

        let is_outdated = checked_at.is_none_or(|at| at + RECENT < began);
        let (nodes, lookup_error) = match lookup_error {
            _ if is_outdated => (&*nodes, Some(slow_directory())),
            // The cache keeps the nodes of an earlier lookup, which the directory no longer lists.
            Some(LocateError::Nobody(_)) => (&[][..], None),
            lookup_error => (&*nodes, lookup_error),
        };

        let mut providers = self.with_own(name, nodes);
        providers.retain(|provider| !self.has_gone(provider.node));
        (providers, lookup_error)
    }

    /// Returns other providers of a name and this node, if it is one, in the order of their ids.
    fn with_own(&self, name: &str, others: &[AnnouncedProvider]) -> Vec<AnnouncedProvider> {
        let own = self.0.calling.served.metadata(name);
        let own = own.map(|metadata| AnnouncedProvider { node: self.0.calling.node(), metadata });
        let mut providers: Vec<_> = others.iter().cloned().chain(own).collect();
        providers.sort_by_key(|provider| provider.node);
        providers
    }

    /// Returns the same nodes as [`with_own`](Self::with_own), as the candidates of a call.
    fn candidates(&self, name: &str, others: &[AnnouncedProvider]) -> CallCandidates {
        let own = self.0.calling.served.metadata(name);
        let own = own.map(|metadata| candidate(self.0.calling.node(), &metadata));
        let others = others.iter().map(|other| candidate(other.node, &other.metadata));
        let mut candidates: CallCandidates = others.chain(own).collect();
        candidates.sort_unstable_by_key(|candidate| candidate.node);
        candidates
    }

    /// Returns the other nodes that are known to serve a name, without waiting for a lookup.
    pub fn cached_providers(&self, name: &str) -> Arc<[AnnouncedProvider]> {
        let (known, _wait) = self.cached(TokioClock.now(), name, Freshness::Within(found::TTL));
        known.nodes
    }

    /// Reads the cache, and starts the lookup that it demands.
    fn cached(
        &self,
        now: Instant,
        name: &str,
        needed: Freshness,
    ) -> (FoundNodes, Option<LookupWait>) {
        let CachedNodes { known, start, wait } = self.0.found.lock().get(now, name, needed);
        if let Some(lookup) = start {
            drop(tokio::spawn(self.clone().find(lookup)));
        }
        (known, wait)
    }

    /// Searches the directory for other nodes that serve a name. The directory limits the time.
    async fn find(self, lookup: NameLookup) {
        if lookup.begins_at > TokioClock.now() {
            tokio::time::sleep_until(lookup.begins_at.into()).await;
        }

        // This node may be among them, and a further one shows that the list is incomplete.
        let name = directory_name(&lookup.name);
        let (mut found, failure) = find_providers(&self.0.directory, &name, NODES_MAX + 2).await;
        found.retain(|provider| provider.node != self.0.calling.node());
        if let Some(error) = &failure {
            tracing::debug!(name, %error, "failed to look up a name");
        }

        self.0.found.lock().finish(&lookup, found, failure);
    }

    /// Sends a request to one node, of `left` that can be tried.
    pub(crate) async fn call_node(
        &self,
        node: NodeId,
        left: usize,
        target: &CallTarget,
        body: &Bytes,
    ) -> Result<Bytes, CallError> {
        let invalidate = |error: &CallError| self.invalidate_on(&target.name, node, error);
        let guard = self.connected(node, left, target).await.inspect_err(invalidate)?;

        let now = TokioClock.now();
        let timeout = target.deadline.saturating_duration_since(now);
        let mut call = OutboundCall::new(&self.0.calling, node, &target.name, timeout);
        call.headers = target.headers.clone();
        call.exchange(now, guard, body).await.inspect_err(invalidate)
    }

    /// Connects to a node that may serve a name, of `left` that can be tried. Each gets an equal
    /// share of the remaining time. Returns `None` for this node.
    pub(crate) async fn connected(
        &self,
        node: NodeId,
        left: usize,
        target: &CallTarget,
    ) -> Result<Option<ConnectionGuard>, CallError> {
        let calling = &self.0.calling;
        if node == calling.node() {
            return Ok(None);
        }

        let connected = match calling.pool.try_acquire(node) {
            Some(connected) => connected,
            // Boxed, since most calls find a connection.
            None => Box::pin(self.dial(node, left, target.deadline)).await?,
        };

        calling.served.may_serve(connected.link().peer(), &target.name)?;
        if is_peer_draining(connected.link()) {
            return Err(CallError::Unavailable(Unavailability::NotServed(target.name.to_string())));
        }
        Ok(Some(connected))
    }

    async fn dial(
        &self,
        node: NodeId,
        left: usize,
        deadline: Instant,
    ) -> Result<ConnectionGuard, CallError> {
        let parts = u32::try_from(left.max(1)).unwrap_or(u32::MAX);
        let timeout = deadline.saturating_duration_since(TokioClock.now()) / parts;
        tokio::time::timeout(timeout, self.0.calling.link(node)).await.unwrap_or_else(|_elapsed| {
            let reason =
                format!("no connection to {} within {}", node.short(), format_duration(timeout));
            Err(CallError::Unavailable(Unavailability::Unreachable(reason)))
        })
    }

    /// Removes a node from the cached nodes of a name if its error proves that it does not serve
    /// the name.
    pub(crate) fn invalidate_on(&self, name: &str, node: NodeId, error: &CallError) {
        if let CallError::Unavailable(reason) = error
            && invalidates_cache(reason)
        {
            ::metrics::counter!(metrics::FORGOTTEN).increment(1);
            self.0.found.lock().forget(name, node);
        }
    }

    /// Removes a node that has left the mesh from the cache and from the load balancer.
    /// A node that has restarted stays in the cache.
    pub fn gone(&self, node: NodeId, has_restarted: bool) {
        self.0.balancer.lock().gone(node);
        if !has_restarted {
            self.0.found.lock().gone(node);
        }
    }

    /// Returns true if a node has left the mesh and not returned.
    pub(crate) fn has_gone(&self, node: NodeId) -> bool {
        self.0.calling.pool.is_gone(node)
    }

    pub(crate) fn remote(&self, node: NodeId) -> Remote {
        self.0.calling.remote(node)
    }
}

/// Waits for the result of a lookup, at most until `deadline`.
async fn wait_for_lookup(wait: LookupWait, deadline: Option<Instant>) -> Option<FoundNodes> {
    let LookupWait { mut result, until } = wait;
    let found = async { result.wait_for(Option::is_some).await.ok()?.clone() };
    match until.into_iter().chain(deadline).min() {
        Some(until) => tokio::time::timeout_at(until.into(), found).await.ok()?,
        None => found.await,
    }
}

/// Returns the directory name of a name.
fn directory_name(name: &str) -> String {
    match as_procedure(name) {
        Some(procedure) => format!("{PROCEDURE}{procedure}"),
        None => format!("{ACTOR}{name}"),
    }
}

/// Returns the error of a lookup that has not ended in time.
fn slow_directory() -> LocateError {
    NameStoreError::Unavailable("no response in time".into()).into()
}

/// Returns true if another node may be tried after this error.
const fn allows_failover(reason: &Unavailability) -> bool {
    invalidates_cache(reason)
        || matches!(reason, Unavailability::Absent(_) | Unavailability::NotFound(_))
}

/// Returns true if a node with this error does not serve the name, as far as is known.
const fn invalidates_cache(reason: &Unavailability) -> bool {
    matches!(
        reason,
        Unavailability::NotServed(_)
            | Unavailability::NoAddress
            | Unavailability::Unentitled(_)
            | Unavailability::Unreachable(_)
            | Unavailability::BackingOff { .. }
    )
}
