//! Registry of the actors and procedures that a node serves.

use std::any::Any;
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use dashmap::DashMap;
use dashmap::mapref::entry::Entry;
use futures_util::future::BoxFuture;
use macula_core::identity::NodeId;
use macula_core::path::{InvalidId, Path};
use macula_core::stopping::{DrainSignal, DrainSignalInternals as _};
use macula_core::supervision::{Availability, ExitReason, Handle, SendError};
use macula_core::topic::{InvalidTopic, Topic};
use macula_core::wire::{Limits, from_body};
use macula_infra_discovery::registration::{ProviderPermit, ProviderQuota, RegistrationChange};
use macula_infra_peers::access::{
    Action, Authorizer, AuthorizerInternals as _, Forbidden, Principal, ProtectedResource,
};
use macula_infra_transport::PeerHandle;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::context::ServiceState;
use super::error::{CallError, CallRefusal, Unavailability};
use super::reply::{InboundCall, OpenCallCounter, OpenCallGuard, ReplyTo};

/// Reason why an actor cannot be served under a name. Nothing changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ServeError {
    /// The name is not a valid path.
    #[error("{name:?} is not a valid service name: {source}")]
    InvalidName {
        /// Returns the name.
        name: String,
        /// Reason why the name is invalid.
        source: InvalidId,
    },
    /// The name of the procedure is not valid.
    #[error(transparent)]
    InvalidTopic(#[from] InvalidTopic),
    /// Another actor is served under the name.
    #[error("this node already serves {0:?}: drop the earlier registration first")]
    Taken(String),
    /// The node is a bootstrap node, which serves no actors.
    #[error("a bootstrap node serves no actors and procedures: set `mesh.role` to \"server\"")]
    Bootstrap,
    /// The metadata is too long.
    #[error("the metadata has {len} bytes, and must have at most {max}")]
    MetadataTooLong {
        /// Length in bytes.
        len: usize,
        /// Maximum length in bytes.
        max: usize,
    },
    /// The access rules do not allow this node to serve the name.
    #[error("forbidden: {0}")]
    Forbidden(String),
    /// The node has as many names, subscribed prefixes and other providers as it can publish in the directory.
    #[error(
        "this node cannot publish further names: end some names or subscriptions, or raise `dht.published.count_max` and, on all nodes, `dht.providers.node_count_max`"
    )]
    Full,
}

/// First character of the names of procedures. No actor has such a name, so one table holds both.
const PROCEDURE: char = '!';

/// Returns the name under which a procedure is served.
pub(crate) fn procedure(topic: &Topic) -> Arc<str> {
    [PROCEDURE.encode_utf8(&mut [0; 4]), topic.as_str()].concat().into()
}

/// Returns the procedure of a name, if the name is that of a procedure.
pub(crate) fn as_procedure(name: &str) -> Option<&str> {
    name.strip_prefix(PROCEDURE)
}

/// First character of the names of ports, and of no other names.
const PORT: char = '~';

/// Returns the name under which a port is served.
pub fn port(name: &str) -> Arc<str> {
    format!("{PORT}{name}").into()
}

/// Returns true if the name is that of a port.
pub(super) fn is_port(name: &str) -> bool {
    name.starts_with(PORT)
}

/// Returns true if the name is published in the directory. Ports are not, because their callers
/// know the node.
fn is_announced(name: &str) -> bool {
    !is_port(name)
}

/// Returns the resource of a name in the access rules.
fn resource(name: &str) -> ProtectedResource<'_> {
    let path = name.strip_prefix(PORT).unwrap_or(name);
    as_procedure(name).map_or(ProtectedResource::Path(path), ProtectedResource::Dotted)
}

fn forbidden(reason: Forbidden) -> CallError {
    CallError::Refused(CallRefusal::Forbidden(reason.to_string()))
}

fn not_served(name: &str) -> CallError {
    CallError::Unavailable(Unavailability::NotServed(name.to_owned()))
}

/// Encoded inbound request.
#[expect(missing_debug_implementations, reason = "only the crates of this tier use it")]
pub struct InboundRequest {
    /// State of the call, which takes the response.
    pub call: Arc<InboundCall>,
    body: Bytes,
    limits: Limits,
}

impl InboundRequest {
    /// Returns the call, and drops the encoded body.
    pub(crate) fn into_call(self) -> Arc<InboundCall> {
        self.call
    }

    pub(super) const fn new(call: Arc<InboundCall>, body: Bytes, len_max: usize) -> Self {
        Self { call, body, limits: Limits::for_body(len_max) }
    }

    /// Decodes the request.
    ///
    /// # Errors
    ///
    /// [`CallError::Unsupported`] if the request is not of this type.
    pub fn decode<Q: DeserializeOwned>(&self) -> Result<Q, CallError> {
        let request = from_body(&self.body, &self.limits);
        request.map_err(|error| CallError::Unsupported(format!("malformed request: {error}")))
    }

    /// Makes the message of an actor, with the reply to this request.
    pub(crate) fn into_message<Q, R: Serialize + Send + 'static, M>(
        self,
        decode: impl FnOnce(&Self) -> Result<Q, CallError>,
        message: impl FnOnce(Q, ReplyTo<R>) -> M,
    ) -> Result<M, CallError> {
        let body = decode(&self)?;
        if self.call.is_over() {
            return Err(self.call.timed_out());
        }
        Ok(message(body, ReplyTo::remote(self.call)))
    }
}

/// Handler of the requests for one name.
pub trait CallHandler: Any + Send + Sync {
    /// Handles a request without waiting.
    fn on_request(&self, request: InboundRequest);

    /// Returns the availability and the incarnation of the actor, if it can be monitored.
    fn availability(&self) -> (Availability, u64) {
        (Availability::Gone, 0)
    }

    /// Returns true while accepted requests may wait in a mailbox without being counted as open calls.
    fn has_queued_casts(&self) -> bool {
        false
    }

    /// Waits until an incarnation has ended.
    fn ended(&self, _incarnation: u64) -> BoxFuture<'static, Option<ExitReason>> {
        Box::pin(std::future::ready(None))
    }
}

/// Returns the request handler for an actor. `message` converts a request into the actor's own
/// message.
pub fn actor<M, Q, R>(
    handle: &Handle<M>,
    message: impl Fn(Q, ReplyTo<R>) -> M + Send + Sync + 'static,
) -> Arc<dyn CallHandler>
where
    M: ractor::Message,
    Q: DeserializeOwned + Send + 'static,
    R: Serialize + Send + 'static,
{
    converting_actor(handle, move |request| request.into_message(InboundRequest::decode, &message))
}

/// Returns the handler for an actor whose messages a function makes of the requests.
pub(crate) fn converting_actor<M: ractor::Message>(
    handle: &Handle<M>,
    to_message: impl Fn(InboundRequest) -> Result<M, CallError> + Send + Sync + 'static,
) -> Arc<dyn CallHandler> {
    Arc::new(ActorCallHandler {
        handle: handle.clone(),
        takes_casts: AtomicBool::new(false),
        to_message: Box::new(to_message),
    })
}

struct ActorCallHandler<M> {
    handle: Handle<M>,
    /// True once a request has become a message without its [`ReplyTo`].
    takes_casts: AtomicBool,
    to_message: Box<dyn Fn(InboundRequest) -> Result<M, CallError> + Send + Sync>,
}

impl<M: ractor::Message> CallHandler for ActorCallHandler<M> {
    fn on_request(&self, request: InboundRequest) {
        let call = Arc::clone(&request.call);
        // User code runs here while the connection is read, and other requests wait for that.
        let result = catch_unwind(AssertUnwindSafe(|| {
            let message = match (self.to_message)(request) {
                Ok(message) => message,
                Err(error) => return call.refuse(&error),
            };

            // A `ReplyTo` holds the only other reference to the call. Without one, the message will
            // wait in the mailbox while no call is open.
            let is_cast = Arc::strong_count(&call) == 1;
            if is_cast {
                self.takes_casts.store(true, Ordering::SeqCst);
            }

            let Err(error) = self.handle.cast(message) else { return call.accepted() };
            let refusal = match &error {
                SendError::Full { capacity, .. } => queue_full(*capacity),
                SendError::Unavailable { presence, .. } => absent(*presence),
                _ => CallError::Unavailable(Unavailability::Absent(error.to_string())),
            };
            // Reported before the message is dropped. The drop would report that a handler dropped
            // the request.
            call.refuse(&refusal);
        }));

        if result.is_err() {
            call.refuse(&CallError::RemotePanic);
        }
    }

    fn availability(&self) -> (Availability, u64) {
        (self.handle.presence(), self.handle.incarnation())
    }

    fn has_queued_casts(&self) -> bool {
        self.takes_casts.load(Ordering::SeqCst) && self.handle.stats().waiting > 0
    }

    fn ended(&self, incarnation: u64) -> BoxFuture<'static, Option<ExitReason>> {
        let handle = self.handle.clone();
        Box::pin(async move { handle.wait_exit(incarnation).await })
    }
}

pub(crate) fn queue_full(capacity: usize) -> CallError {
    let reason = format!("the actor's queue of {capacity} messages is full");
    CallError::Refused(CallRefusal::Overloaded(reason))
}

pub(crate) fn absent(presence: Availability) -> CallError {
    let reason = match presence {
        Availability::Unborn => "not started yet",
        Availability::Up => "queue full",
        Availability::Restarting => "being restarted",
        Availability::Down => "not running",
        Availability::Gone => "removed from its supervisor",
    };
    CallError::Unavailable(Unavailability::Absent(reason.to_owned()))
}

/// Entry of one served name.
struct ServiceEntry {
    handler: Arc<dyn CallHandler>,
    /// Metadata in the directory.
    metadata: Bytes,
    /// Number of calls.
    calls: AtomicU64,
    state: Arc<ServiceState>,
    /// `None` for a port, which is not published.
    _permit: Option<ProviderPermit>,
}

/// A name that this node serves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServedName {
    /// The name of the actor or procedure.
    pub name: String,
    /// True for a procedure, false for an actor.
    pub is_procedure: bool,
    /// Calls since the name is served.
    pub calls: u64,
}

/// Names that a node serves, and the rules for calling them. Clones share the same table.
#[derive(derive_more::Debug, Clone)]
#[debug("ServiceRegistry {{ names: {:?} }}", self.0.entries.len())]
pub struct ServiceRegistry(Arc<ServiceTable>);

struct ServiceTable {
    access: Authorizer,
    entries: DashMap<Arc<str>, ServiceEntry>,
    quota: ProviderQuota,
    /// True if this node serves nothing.
    is_closed: AtomicBool,
    /// Actors and procedures take no new calls during a drain.
    drain: DrainSignal,
    /// Open calls of actors and procedures.
    open: OpenCallCounter,
    /// Number of calls of other nodes that were refused for lack of capacity.
    overloaded: AtomicU64,
    /// Callback for changes of the served names.
    listener: OnceLock<Box<dyn Fn(RegistrationChange) + Send + Sync>>,
}

impl ServiceTable {
    fn notify(&self, change: RegistrationChange) {
        let (RegistrationChange::Served(name) | RegistrationChange::Ended(name)) = &change;
        if let Some(listener) = self.listener.get()
            && is_announced(name)
        {
            listener(change);
        }
    }
}

/// Registration of a served name, until it is dropped or [kept](Self::keep).
#[derive(Debug)]
#[must_use = "the name is withdrawn when this is dropped; call `keep` to serve it permanently"]
pub struct ServiceRegistration {
    name: Arc<str>,
    table: Weak<ServiceTable>,
}

impl ServiceRegistration {
    /// Returns the name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Serves the name for as long as the node runs.
    pub fn keep(mut self) {
        self.table = Weak::new();
    }
}

impl Drop for ServiceRegistration {
    fn drop(&mut self) {
        if let Some(table) = self.table.upgrade() {
            // Changes of one name are reported in order, while its entry is locked.
            table.entries.remove_if(&self.name, |name, _| {
                table.notify(RegistrationChange::Ended(Arc::clone(name)));
                true
            });
        }
    }
}

impl ServiceRegistry {
    /// Creates an empty registry.
    pub fn new(access: Authorizer, quota: ProviderQuota) -> Self {
        Self(Arc::new(ServiceTable {
            access,
            entries: DashMap::new(),
            quota,
            is_closed: AtomicBool::new(false),
            drain: DrainSignal::default(),
            open: OpenCallCounter::default(),
            overloaded: AtomicU64::new(0),
            listener: OnceLock::new(),
        }))
    }

    /// Removes all names. A handler may hold this registry, and both would outlive their node.
    pub fn clear(&self) {
        for name in self.sorted_names() {
            self.0.entries.remove(&name);
        }
    }

    /// Returns all names. The order of the table differs between runs.
    fn sorted_names(&self) -> BTreeSet<Arc<str>> {
        self.0.entries.iter().map(|entry| Arc::clone(entry.key())).collect()
    }

    /// Returns the access control of the node.
    pub fn access(&self) -> &Authorizer {
        &self.0.access
    }

    /// Checks whether a peer may call the given name.
    ///
    /// # Errors
    ///
    /// [`CallRefusal::Forbidden`].
    pub(crate) fn authorize_call(&self, peer: &PeerHandle, name: &str) -> Result<(), CallError> {
        let access = &self.0.access;
        access.authorize(Principal::peer(peer), Action::Call, resource(name)).map_err(forbidden)
    }

    /// Adds to the audit that a node has used up its memory here, unless the audit had an entry about it lately.
    pub(super) fn report_overload(&self, node: NodeId, name: &str, reason: &str) {
        self.0.access.report(node, Action::Call, resource(name), reason);
    }

    /// Checks whether this node may call the given name.
    ///
    /// # Errors
    ///
    /// [`CallRefusal::Forbidden`].
    pub(crate) fn authorize_own_call(&self, name: &str) -> Result<(), CallError> {
        self.0.access.authorize_self(Action::Call, resource(name)).map_err(forbidden)
    }

    /// Checks whether a peer may serve a name.
    ///
    /// # Errors
    ///
    /// [`Unavailability::Unentitled`].
    pub(crate) fn may_serve(&self, peer: &PeerHandle, name: &str) -> Result<(), CallError> {
        let may = self.0.access.authorize(Principal::peer(peer), Action::Advertise, resource(name));
        may.map_err(|reason| CallError::Unavailable(Unavailability::Unentitled(reason.to_string())))
    }

    /// Sets the callback for each name that is served or withdrawn from now on. Only the first
    /// callback is used.
    pub(crate) fn listen(&self, listener: impl Fn(RegistrationChange) + Send + Sync + 'static) {
        drop(self.0.listener.set(Box::new(listener)));
    }

    /// Refuses to serve any name from now on, since this is a bootstrap node.
    pub fn close(&self) {
        self.0.is_closed.store(true, Ordering::Relaxed);
    }

    /// Returns the metadata of a served name in the directory. `None` if the name is not served.
    pub(crate) fn metadata(&self, name: &str) -> Option<Bytes> {
        self.0.entries.get(name).map(|entry| entry.metadata.clone())
    }

    /// Begins or cancels a drain: withdraws the names from the directory, or publishes them again.
    pub(super) fn set_draining(&self, is_draining: bool) {
        if self.0.drain.set_draining(is_draining) {
            let change =
                if is_draining { RegistrationChange::Ended } else { RegistrationChange::Served };
            // Changes of one name are reported in order, while its entry is locked.
            for entry in self.sorted_names().iter().filter_map(|name| self.0.entries.get(name)) {
                self.0.notify(change(Arc::clone(entry.key())));
            }
        }
    }

    /// Returns the handlers of all actors and procedures.
    pub(super) fn handlers(&self) -> Vec<Arc<dyn CallHandler>> {
        let announced = self.sorted_names().into_iter().filter(|name| is_announced(name));
        announced.filter_map(|name| self.handler(&name).ok()).collect()
    }

    /// Counts an open call until the returned value is dropped.
    pub(super) fn count_open(&self) -> OpenCallGuard {
        self.0.open.open()
    }

    /// Returns true while actors and procedures take no new calls.
    pub fn is_draining(&self) -> bool {
        self.0.drain.is_draining()
    }

    /// Returns the signal of the drain of this node.
    pub fn drain_signal(&self) -> &DrainSignal {
        &self.0.drain
    }

    /// Returns the number of open calls and streams of actors and procedures.
    pub fn open_calls(&self) -> u64 {
        u64::try_from(self.0.open.count()).unwrap_or(u64::MAX)
    }

    /// Counts the failure of another node's call, if a lack of capacity is its reason.
    pub(super) fn count_overload(&self, error: &CallError) {
        if matches!(error, CallError::Refused(CallRefusal::Overloaded(_) | CallRefusal::Busy(_))) {
            self.0.overloaded.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns the number of calls that were refused for lack of capacity.
    pub fn overloaded_calls(&self) -> u64 {
        self.0.overloaded.load(Ordering::Relaxed)
    }

    /// Returns the names that are published in the directory.
    pub(crate) fn names(&self) -> BTreeSet<Arc<str>> {
        if self.is_draining() {
            return BTreeSet::new();
        }
        let names = self.0.entries.iter().map(|entry| Arc::clone(entry.key()));
        names.filter(|name| is_announced(name)).collect()
    }

    /// Returns the names of actors and procedures, with the number of their calls.
    pub fn counted(&self) -> Vec<ServedName> {
        let announced = self.0.entries.iter().filter(|entry| is_announced(entry.key()));
        let mut names: Vec<ServedName> = announced
            .map(|entry| ServedName {
                name: as_procedure(entry.key()).unwrap_or(entry.key()).to_owned(),
                is_procedure: as_procedure(entry.key()).is_some(),
                calls: entry.calls.load(Ordering::Relaxed),
            })
            .collect();
        names.sort_by(|a, b| (&a.name, a.is_procedure).cmp(&(&b.name, b.is_procedure)));
        names
    }

    /// Serves an actor under a name. Other nodes send requests `Q` and get responses `R`. `message`
    /// converts a request into the actor's own message.
    ///
    /// # Errors
    ///
    /// [`ServeError`]; nothing changed.
    pub fn serve<M, Q, R>(
        &self,
        name: &str,
        handle: &Handle<M>,
        message: impl Fn(Q, ReplyTo<R>) -> M + Send + Sync + 'static,
    ) -> Result<ServiceRegistration, ServeError>
    where
        M: ractor::Message,
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
    {
        self.serve_actor(name, actor(handle, message))
    }

    /// Serves the handler of an actor, if the name is valid.
    ///
    /// # Errors
    ///
    /// [`ServeError`].
    pub fn serve_actor(
        &self,
        name: &str,
        handler: Arc<dyn CallHandler>,
    ) -> Result<ServiceRegistration, ServeError> {
        let invalid = |source| ServeError::InvalidName { name: name.to_owned(), source };
        if name.is_empty() {
            return Err(invalid(InvalidId::Empty));
        }
        Path::parse(name).map_err(invalid)?;
        self.put(name.into(), handler, Bytes::new())
    }

    /// Serves a handler under a valid name.
    ///
    /// # Errors
    ///
    /// [`ServeError`]; nothing changed.
    pub fn put(
        &self,
        name: Arc<str>,
        handler: Arc<dyn CallHandler>,
        metadata: Bytes,
    ) -> Result<ServiceRegistration, ServeError> {
        if self.0.is_closed.load(Ordering::Relaxed) {
            return Err(ServeError::Bootstrap);
        }

        // Every node has ports, whatever it may do, and advertises none of them. The rules for calls protect them.
        if is_announced(&name) {
            let may = self.0.access.authorize_self(Action::Advertise, resource(&name));
            may.map_err(|reason| ServeError::Forbidden(reason.to_string()))?;
        }

        match self.0.entries.entry(Arc::clone(&name)) {
            Entry::Occupied(_) => return Err(ServeError::Taken(name.to_string())),
            Entry::Vacant(vacant) => {
                let permit = if is_announced(&name) {
                    Some(self.0.quota.take().ok_or(ServeError::Full)?)
                } else {
                    None
                };
                let state = Arc::new(ServiceState {
                    drain: self.0.drain.clone(),
                    makes_calls: AtomicBool::new(false),
                });
                let entry = ServiceEntry {
                    handler,
                    metadata,
                    calls: AtomicU64::new(0),
                    state,
                    _permit: permit,
                };

                // Changes of one name are reported in order, while its entry is locked.
                let _locked = vacant.insert(entry);
                if !self.is_draining() {
                    self.0.notify(RegistrationChange::Served(Arc::clone(&name)));
                }
            }
        }
        Ok(ServiceRegistration { name, table: Arc::downgrade(&self.0) })
    }

    /// Returns the handler of a name.
    ///
    /// # Errors
    ///
    /// [`Unavailability::NotServed`].
    #[doc(hidden)]
    pub fn handler(&self, name: &str) -> Result<Arc<dyn CallHandler>, CallError> {
        let entry = self.0.entries.get(name);
        entry.map(|entry| Arc::clone(&entry.handler)).ok_or_else(|| not_served(name))
    }

    /// Counts a call or a stream as open, and returns its handler. A draining node takes only its own calls, which
    /// the work that it finishes may need.
    ///
    /// # Errors
    ///
    /// [`Unavailability::NotServed`]. Callers then go on to another provider.
    pub(crate) fn admit(
        &self,
        name: &str,
        call: &InboundCall,
    ) -> Result<Arc<dyn CallHandler>, CallError> {
        let entry = self.0.entries.get(name).ok_or_else(|| not_served(name))?;
        if is_announced(name) {
            // Counted first, so that a drain that begins now waits for the call.
            call.count(self.count_open(), Arc::clone(&entry.state));
            if self.is_draining() && call.peer().is_some() {
                return Err(not_served(name));
            }
        }

        entry.calls.fetch_add(1, Ordering::Relaxed);
        Ok(Arc::clone(&entry.handler))
    }

    /// Passes a request to the handler of a name.
    pub(super) fn dispatch(&self, name: &str, request: InboundRequest) {
        match self.admit(name, &request.call) {
            Ok(handler) => handler.on_request(request),
            Err(error) => request.call.refuse(&error),
        }
    }

    /// Returns the incarnation to monitor, and a future that waits for its end.
    ///
    /// # Errors
    ///
    /// [`CallError::Unavailable`] if nothing is served under the name, or the actor is not running.
    pub fn watch(
        &self,
        name: &str,
        incarnation: Option<u64>,
    ) -> Result<(u64, BoxFuture<'static, Option<ExitReason>>), CallError> {
        let handler = self.handler(name)?;
        let (presence, current) = handler.availability();
        match incarnation {
            Some(incarnation) => Ok((incarnation, handler.ended(incarnation))),
            None if presence == Availability::Up => Ok((current, handler.ended(current))),
            None => Err(absent(presence)),
        }
    }
}
