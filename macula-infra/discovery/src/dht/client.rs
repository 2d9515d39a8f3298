//! Handle to the DHT of a node.

mod entry;

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock, deadline_after};
use macula_core::driver::InputQueue;
use macula_core::identity::NodeId;
use macula_core::machine::Machine as _;
use macula_infra_peers::actor_inbox::{ActorSender, TrySendError};
use macula_infra_peers::pool::AddressBook;
use macula_infra_transport::contact::Contact;
use macula_infra_transport::memory::MemoryPermit;
use macula_infra_transport::tls::Credentials;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot, watch};

use super::error::Error;
use super::key::KademliaId;
use super::peers::DhtPeers;
use super::proto::lookup;
use super::proto::mesh_clock::{self, MeshClock, WrongClock};
use super::proto::node::{
    Command, CommandId, DhtQueryError, DhtQueryResult, DhtStoreStatus, GetRecordOk, Input,
    PutRecordOk, Quorum, RecordRole, Stats,
};
use super::proto::records::RecordCondition;
use super::proto::requests::RequestId;
use super::proto::table::RoutingSnapshot;
use super::proto::time::ClockReading;
use super::provider::{self, DhtProviderRecord};
use super::publications::Publications;
use super::skew::ClockWarning;
use super::validation::{Oversized, Part, RecordPolicy, SignError, space};
use super::wire::{DhtRejectReason, SenderTime};
use super::{metrics, record};
use crate::registration::ProviderQuota;

pub use entry::{DhtEntry, DhtEntryInternals};

/// Maximum number of records, and of providers, that are remembered for the actor's next
/// incarnation, unless the configuration has another one.
const PUBLISHED_MAX: usize = 4_096;

/// Error message while the actor's queue is full. No part of the command was executed.
const FULL: &str = "the queue of the DHT is full";

/// Maximum time for which a node that stops hands over its entries.
const LEAVE_MAX: Duration = Duration::from_secs(5);

/// Function that returns the names of the members.
type MemberNames = Box<dyn Fn() -> BTreeMap<NodeId, Arc<str>> + Send + Sync>;

/// Handle to the DHT, and key space of its names as a name store. Clones share the DHT.
///
/// [`entry`](Self::entry) reads and writes the record and the providers of a name.
#[derive(derive_more::Debug, Clone)]
#[debug("Dht {{ own: {:?}, .. }}", self.shared.own)]
pub struct Dht {
    shared: Arc<Shared>,
    space: &'static str,
}

struct Shared {
    actor: ActorSender<Input>,
    /// Memory of the requests and replies in the actor's inbox, in their order.
    permits: Mutex<VecDeque<MemoryPermit>>,
    /// The node's key, and the wall clock by which it validates certificates.
    credentials: Credentials,
    rules: Arc<RecordPolicy>,
    /// Time by which the DHT judges records and providers. It outlives the incarnations of the actor.
    clock: Mutex<MeshClock>,
    /// Signal for the driver of the clock, which has a new time or a new deadline.
    clock_changed: Notify,
    names: OnceLock<MemberNames>,
    own: Contact,
    /// Address book that makes discovered providers callable.
    book: AddressBook,
    /// Default timeout of a command.
    timeout: Duration,
    /// True once this node knows the members of its mesh. Without a membership, no put waits for
    /// it.
    knows_mesh: OnceLock<watch::Receiver<bool>>,
    waiting: Mutex<BTreeMap<CommandId, oneshot::Sender<Result<DhtQueryResult, DhtQueryError>>>>,
    next_command: AtomicU64,
    /// Id after that of the last request. Each incarnation of the actor continues there, so that
    /// late responses to an earlier one are not mistaken for its own.
    next_request: AtomicU64,
    stats: Mutex<Stats>,
    saved: Mutex<RoutingSnapshot>,
    peers: Mutex<DhtPeers>,
    published: Mutex<Publications>,
    quota: ProviderQuota,
}

/// Methods for the actor and the sessions.
impl Dht {
    /// Returns the key space of the names as a name store.
    pub(super) const fn space(&self) -> &'static str {
        self.space
    }

    /// Returns a receiver that becomes true once this node knows its mesh, if the node has a membership.
    pub(super) fn knows_mesh(&self) -> Option<watch::Receiver<bool>> {
        self.shared.knows_mesh.get().cloned()
    }

    pub(super) fn peers(&self) -> &Mutex<DhtPeers> {
        &self.shared.peers
    }

    pub(super) fn publications(&self) -> &Mutex<Publications> {
        &self.shared.published
    }

    /// Sends the actor a request or a reply of a peer, and holds its memory until the actor has handled it.
    pub(super) fn receive(&self, input: Input, permit: MemoryPermit) {
        let mut permits = self.shared.permits.lock();
        if self.shared.actor.send(input) {
            permits.push_back(permit);
        }
    }

    /// Releases the memory of the inputs that have left the actor's inbox.
    pub(super) fn release_handled(&self, inbox: &InputQueue<Input>) {
        let mut permits = self.shared.permits.lock();
        // The inbox also has inputs without a permit. So a permit may be released late, but never
        // early.
        let handled = permits.len().saturating_sub(inbox.len());
        permits.drain(..handled);
    }

    /// Reports a connection to a peer that can be dialled.
    pub(super) fn connected(&self, contact: Contact, incarnation: u64) {
        let is_new = self.shared.peers.lock().set_incarnation(contact.node, incarnation);
        self.shared.actor.send(if is_new {
            Input::Restarted(contact)
        } else {
            Input::Connected(contact)
        });
    }

    /// Reports a new connection to a peer, which may use the names of another realm.
    pub(super) fn opened(&self, node: NodeId, is_foreign: bool) {
        self.shared.peers.lock().opened(node, is_foreign);
        if is_foreign {
            self.tell_clock(mesh_clock::Input::Gone(node));
            self.shared.actor.send(Input::Gone(node));
        }
    }

    /// Reports that a connection has ended.
    pub(super) fn closed(&self, node: NodeId) {
        let is_connected = self.shared.peers.lock().closed(node);
        if !is_connected {
            self.tell_clock(mesh_clock::Input::Disconnected(node));
        }
        self.shared.actor.send(Input::Lost { node, is_connected });
    }

    /// Fails the commands that are pending from the previous incarnation of the actor.
    pub(super) fn fail_waiters(&self) {
        drop(std::mem::take(&mut *self.shared.waiting.lock()));
    }

    /// Returns the inputs that republish everything after a restart of the actor.
    pub(super) fn published(&self) -> Vec<Input> {
        let deadline = TokioClock.now() + self.shared.timeout;
        let provide = |(provider, ttl)| {
            let command = Command::Provide { provider, ttl, quorum: Quorum::One };
            Input::Command { id: self.next(), command, deadline }
        };
        let published = self.shared.published.lock();
        published.providers().map(provide).chain(published.records().map(Input::Renew)).collect()
    }

    /// Writes to the audit log that a peer sent or requested data that does not belong here.
    pub(super) fn audit_refusal(&self, peer: NodeId, side: RecordRole, reason: &impl Display) {
        let action = match side {
            RecordRole::Replica | RecordRole::Reader => "store",
            RecordRole::Server => "find",
        };
        self.shared.credentials.audit_denial(Some(peer), action, "", &reason.to_string());
    }

    pub(super) fn sign(
        &self,
        provider: &DhtProviderRecord,
    ) -> Result<provider::SignedProviderEnvelope, SignError> {
        provider.sign(self.shared.credentials.keypair())
    }

    pub(super) fn on_request_sent(&self, RequestId(id): RequestId) {
        self.shared.next_request.store(id.saturating_add(1), Ordering::Relaxed);
    }

    pub(super) fn next_request(&self) -> RequestId {
        RequestId(self.shared.next_request.load(Ordering::Relaxed))
    }

    pub(super) fn complete(&self, id: CommandId, response: Result<DhtQueryResult, DhtQueryError>) {
        let waiter = self.shared.waiting.lock().remove(&id);
        if let Some(waiter) = waiter {
            // Fails only if the caller has stopped waiting.
            drop(waiter.send(response));
        }
    }

    pub(super) fn observe(&self, stats: Stats) {
        *self.shared.stats.lock() = stats;
    }

    pub(super) fn save(&self, snapshot: RoutingSnapshot) {
        *self.shared.saved.lock() = snapshot;
    }

    fn next(&self) -> CommandId {
        CommandId(self.shared.next_command.fetch_add(1, Ordering::Relaxed))
    }
}

/// Time of the DHT.
impl Dht {
    /// Returns the node's wall-clock time since the Unix epoch.
    pub(super) fn wall_clock(&self) -> Duration {
        self.shared.credentials.now()
    }

    /// Returns the time of the DHT, as its messages carry it.
    pub(super) fn time(&self) -> SenderTime {
        self.mesh_clock().time(self.wall_clock())
    }

    /// Returns the time of the DHT since the Unix epoch.
    pub(super) fn since_epoch(&self) -> Duration {
        self.time().since_epoch
    }

    /// Locks the clock, and gives it a reading of the wall clock. So no caller uses a correction from before a jump.
    pub(super) fn mesh_clock(&self) -> MutexGuard<'_, MeshClock> {
        let mut clock = self.shared.clock.lock();
        clock.handle(TokioClock.now(), mesh_clock::Input::WallClock(self.wall_clock()));
        clock
    }

    /// Passes an input to the clock, and wakes its driver if that has new work.
    pub(super) fn tell_clock(&self, input: mesh_clock::Input) {
        let mut clock = self.mesh_clock();
        let state = |clock: &MeshClock| (clock.time(Duration::ZERO), clock.poll_timeout());
        let before = state(&clock);
        clock.handle(TokioClock.now(), input);
        if state(&clock) != before {
            self.shared.clock_changed.notify_one();
        }
    }

    /// Waits until the driver of the clock has new work.
    pub(super) async fn clock_changed(&self) {
        self.shared.clock_changed.notified().await;
    }

    /// Returns the warnings about these clocks.
    pub(super) fn describe_clocks(&self, clocks: &[WrongClock]) -> Vec<ClockWarning> {
        if clocks.is_empty() {
            return Vec::new();
        }

        let names = self.shared.names.get().map(|names| names()).unwrap_or_default();
        let describe = |clock: &WrongClock| {
            let name = clock.peer.and_then(|peer| names.get(&peer));
            ClockWarning::new(*clock, name.map(AsRef::as_ref), self.shared.rules.limits.skew_max)
        };
        clocks.iter().map(describe).collect()
    }

    /// Replaces the result of a command by an error that names a clock, if that clock explains the result.
    fn blame_clock(
        &self,
        result: Result<DhtQueryResult, DhtQueryError>,
    ) -> Result<DhtQueryResult, Error> {
        let has_found_nothing = match &result {
            Ok(DhtQueryResult::Providers(found)) => found.providers.is_empty(),
            Err(DhtQueryError::NoReplica { .. } | DhtQueryError::Unanswered { .. }) => true,
            Ok(_) | Err(_) => false,
        };

        // While some members share this node's time, their responses show that nothing is there.
        if has_found_nothing
            && self.mesh_clock().is_isolated()
            && let Some(warning) = self.clock_conflict()
        {
            return Err(Error::ClockSkew(warning.to_string()));
        }
        Ok(result?)
    }
}

/// Commands and statistics. Earlier releases have documented the public methods.
#[doc(hidden)]
impl Dht {
    /// Returns a recent snapshot of the routing table, to save in a file.
    ///
    /// The contacts lack the closed ports of routers. A restarted node dials saved addresses at once, and such a dial
    /// can spoil hole punching for minutes.
    #[must_use]
    pub fn saved(&self) -> RoutingSnapshot {
        let mut snapshot = self.shared.saved.lock().clone();
        for entry in &mut snapshot.entries {
            let Contact { node, addresses } = &mut entry.contact;
            addresses.retain(|address| !self.shared.book.is_router(*node, *address));
        }
        snapshot
    }

    /// Returns the current statistics.
    #[must_use]
    pub fn stats(&self) -> Stats {
        *self.shared.stats.lock()
    }

    /// Returns the key of a name.
    #[must_use]
    pub fn key(&self, space: &str, name: &[u8]) -> KademliaId {
        KademliaId::of_name(self.shared.rules.realm, space, name)
    }

    /// Returns the key of a name, if the name and its key space are valid.
    ///
    /// # Errors
    ///
    /// [`Error::TooLong`] and [`Error::UnknownSpace`].
    pub fn checked_key(&self, space: &str, name: &[u8]) -> Result<KademliaId, Error> {
        let RecordPolicy { limits, validators, .. } = &*self.shared.rules;
        Oversized::check(Part::Space, space.len(), limits.space_len_max)
            .and_then(|()| Oversized::check(Part::Name, name.len(), limits.name_len_max))
            .map_err(Error::TooLong)?;
        if !validators.knows(space) {
            let known = validators.spaces().map(str::to_owned).collect();
            return Err(Error::UnknownSpace { space: space.to_owned(), known });
        }
        Ok(self.key(space, name))
    }

    /// Executes a command, and waits for its result for at most `timeout`.
    ///
    /// # Errors
    ///
    /// [`Error`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the command is abandoned. Steps that have begun may still
    /// complete.
    pub async fn ask(&self, timeout: Duration, command: Command) -> Result<DhtQueryResult, Error> {
        let label = label(&command);
        let began = TokioClock.now();
        let response = self.execute(began, timeout, command).await;
        let took = TokioClock.now().saturating_duration_since(began);
        metrics::ended(label, took, response.is_ok());
        response
    }

    async fn execute(
        &self,
        began: Instant,
        timeout: Duration,
        command: Command,
    ) -> Result<DhtQueryResult, Error> {
        let id = self.next();
        let deadline = deadline_after(began, timeout);
        let (sender, response) = oneshot::channel();
        self.shared.waiting.lock().insert(id, sender);
        let mut guard = DhtCommandGuard { dht: self, id, is_answered: false };

        let command = Input::Command { id, command, deadline };
        self.shared.actor.try_send(command).map_err(|error| match error {
            TrySendError::NoActor => Error::Restarting,
            TrySendError::Full => Error::Failed(DhtQueryError::Busy(FULL)),
        })?;

        let response = tokio::time::timeout_at(deadline.into(), response).await;
        guard.is_answered = matches!(response, Ok(Ok(_)));
        drop(guard);
        match response {
            Ok(Ok(response)) => self.blame_clock(response),
            Ok(Err(_ended)) => Err(Error::Restarting),
            Err(_elapsed) => Err(Error::TimedOut { within: timeout }),
        }
    }

    /// Returns a warning for each node whose wall clock is off by more than `dht.skew_max`.
    #[must_use]
    pub fn clock_warnings(&self) -> Vec<String> {
        self.wrong_clocks().iter().map(ToString::to_string).collect()
    }

    /// Returns the nodes that are closest to a key.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn lookup(&self, key: KademliaId) -> Result<lookup::DhtLookupOutcome, Error> {
        match self.ask(self.shared.timeout, Command::Lookup { key }).await? {
            DhtQueryResult::Nodes(outcome) => Ok(outcome),
            other => Err(unexpected(&other)),
        }
    }

    pub(crate) fn default_timeout(&self) -> Duration {
        self.shared.timeout
    }

    pub(crate) async fn put_record(
        &self,
        timeout: Duration,
        record: record::SignedRecordEnvelope,
        condition: RecordCondition,
        quorum: Quorum,
    ) -> Result<PutRecordOk, Error> {
        let command = Command::Put { record: record.clone(), condition, quorum };
        let stored = self.store(timeout, command).await?;
        if let Some(stored) = conflict(&stored) {
            return Err(Error::Conflict { stored });
        }

        // The actor has verified the record.
        if let Ok(verified) = record.revalidate(self.since_epoch(), None, &self.shared.rules) {
            self.shared.published.lock().add_record(self.since_epoch(), &verified);
        }
        Ok(stored)
    }

    async fn fetch(&self, timeout: Duration, command: Command) -> Result<GetRecordOk, Error> {
        match self.ask(timeout, command).await? {
            DhtQueryResult::Value(got) => Ok(got),
            other => Err(unexpected(&other)),
        }
    }

    async fn store(&self, timeout: Duration, command: Command) -> Result<PutRecordOk, Error> {
        match self.ask(timeout, command).await? {
            DhtQueryResult::Stored(stored) => Ok(stored),
            other => Err(unexpected(&other)),
        }
    }
}

/// Methods of [`Dht`] for Macula's own crates.
#[doc(hidden)]
pub trait DhtInternals {
    /// Creates the DHT of a node. `timeout` is the default timeout of a command.
    fn new(
        credentials: Credentials,
        own: Contact,
        rules: RecordPolicy,
        saved: RoutingSnapshot,
        book: AddressBook,
        timeout: Duration,
    ) -> Self;

    /// Returns the quota of the providers of this node.
    fn quota(&self) -> &ProviderQuota;

    /// Returns a handle whose names as a [name store](macula_core::network::NameStore) are those of
    /// another key space.
    fn in_space(&self, space: &'static str) -> Self;

    /// Makes puts with a quorum of most or all nodes wait until this node knows its mesh. A node
    /// that has just started would else count only itself.
    fn wait_for_mesh(&self, knows_mesh: watch::Receiver<bool>);

    /// Sets the source of the names by which warnings call the members.
    fn set_member_names(
        &self,
        names: impl Fn() -> BTreeMap<NodeId, Arc<str>> + Send + Sync + 'static,
    );

    /// Returns a warning for each node whose wall clock is off by more than `dht.skew_max`, this node first.
    fn wrong_clocks(&self) -> Vec<ClockWarning>;

    /// Returns the warning about a peer whose records and providers this node misses, because their times differ.
    fn clock_conflict(&self) -> Option<ClockWarning>;

    /// Describes the result of a write at one node. A refusal that a wrong clock explains names that clock.
    fn describe_status(&self, status: &DhtStoreStatus) -> String;

    /// Returns the sender of inputs to the actor.
    fn actor(&self) -> &ActorSender<Input>;

    /// Returns the limits and validators of records and providers.
    fn rules(&self) -> &Arc<RecordPolicy>;

    /// Reports members of the mesh that are new, or have new addresses.
    fn add_members(&self, contacts: Vec<Contact>);

    /// Reports that a peer has left the mesh.
    fn gone(&self, node: NodeId);

    /// Returns the first record found under a name, which may be outdated. The search does not wait for nodes that do
    /// not respond.
    ///
    /// # Errors
    ///
    /// [`Error`].
    fn get_any(
        &self,
        space: &str,
        name: &[u8],
    ) -> impl Future<Output = Result<GetRecordOk, Error>> + Send;

    /// Withdraws all providers of this node, and hands the stored entries to other nodes, for at most five
    /// seconds. The node provides nothing afterwards. Its orderly stop calls this.
    fn leave(&self) -> impl Future<Output = ()> + Send;
}

impl DhtInternals for Dht {
    fn new(
        credentials: Credentials,
        own: Contact,
        rules: RecordPolicy,
        saved: RoutingSnapshot,
        book: AddressBook,
        timeout: Duration,
    ) -> Self {
        let at = ClockReading { now: TokioClock.now(), since_epoch: credentials.now() };
        let salt = *credentials.keypair().derive_secret("macula witnesses of the clock");
        let shared = Arc::new(Shared {
            actor: ActorSender::default(),
            permits: Mutex::default(),
            credentials,
            clock: Mutex::new(MeshClock::new(at, rules.limits.skew_max, rules.realm, salt)),
            clock_changed: Notify::new(),
            names: OnceLock::new(),
            rules: Arc::new(rules),
            own,
            book,
            timeout,
            knows_mesh: OnceLock::new(),
            waiting: Mutex::default(),
            next_command: AtomicU64::new(1),
            next_request: AtomicU64::new(0),
            stats: Mutex::default(),
            saved: Mutex::new(saved),
            peers: Mutex::default(),
            published: Mutex::new(Publications::new(PUBLISHED_MAX)),
            quota: ProviderQuota::default(),
        });
        Self { shared, space: space::NAME }
    }

    fn quota(&self) -> &ProviderQuota {
        &self.shared.quota
    }

    fn in_space(&self, space: &'static str) -> Self {
        Self { shared: Arc::clone(&self.shared), space }
    }

    fn wait_for_mesh(&self, knows_mesh: watch::Receiver<bool>) {
        // A process has one membership.
        drop(self.shared.knows_mesh.set(knows_mesh));
    }

    fn set_member_names(
        &self,
        names: impl Fn() -> BTreeMap<NodeId, Arc<str>> + Send + Sync + 'static,
    ) {
        // A process has one membership.
        drop(self.shared.names.set(Box::new(names)));
    }

    fn wrong_clocks(&self) -> Vec<ClockWarning> {
        let clocks = self.mesh_clock().wrong_clocks();
        self.describe_clocks(&clocks)
    }

    fn clock_conflict(&self) -> Option<ClockWarning> {
        let clocks = self.mesh_clock().wrong_clocks();
        let conflict = clocks.into_iter().find(|clock| !clock.is_corrected)?;
        self.describe_clocks(&[conflict]).pop()
    }

    fn describe_status(&self, status: &DhtStoreStatus) -> String {
        use DhtRejectReason::{Expired, FromTheFuture, LivesTooLong};
        let is_of_time =
            matches!(status, DhtStoreStatus::Refused(Expired | FromTheFuture | LivesTooLong));
        if is_of_time && let Some(conflict) = self.clock_conflict() {
            return format!("{status}, and {conflict}");
        }
        status.to_string()
    }

    fn actor(&self) -> &ActorSender<Input> {
        &self.shared.actor
    }

    fn rules(&self) -> &Arc<RecordPolicy> {
        &self.shared.rules
    }

    fn add_members(&self, mut contacts: Vec<Contact>) {
        let mut peers = self.shared.peers.lock();
        contacts.retain(|contact| !peers.is_foreign(contact.node));
        contacts.iter().for_each(|contact| peers.remove_former(contact.node));
        drop(peers);

        for contact in &contacts {
            self.tell_clock(mesh_clock::Input::MemberAdded(contact.node));
        }
        self.shared.actor.send(Input::MembersAdded(contacts));
    }

    fn gone(&self, node: NodeId) {
        self.tell_clock(mesh_clock::Input::Gone(node));
        self.shared.actor.send(Input::Gone(node));
    }

    async fn get_any(&self, space: &str, name: &[u8]) -> Result<GetRecordOk, Error> {
        let key = self.checked_key(space, name)?;
        self.fetch(self.shared.timeout, Command::GetAny { key }).await
    }

    async fn leave(&self) {
        self.shared.published.lock().close();
        match self.ask(LEAVE_MAX, Command::Leave).await {
            Ok(DhtQueryResult::Left { unconfirmed: records @ 1.. }) => {
                tracing::warn!(
                    records,
                    "no other node confirmed some DHT records of this node: they may be lost"
                );
            }
            Err(error @ Error::TimedOut { .. }) => {
                tracing::warn!(%error, "the handover of DHT entries is incomplete: stop the next node later");
            }
            // An actor that does not run stores nothing.
            Ok(_) | Err(_) => {}
        }
    }
}

/// Reports a result of the wrong kind, which the state machine never returns.
fn unexpected(answer: &DhtQueryResult) -> Error {
    tracing::error!(?answer, "DHT response does not match its command");
    Error::Restarting
}

/// Returns the conflicting sequence number if a put missed its quorum because of one.
fn conflict(stored: &PutRecordOk) -> Option<u64> {
    if stored.is_reached() {
        return None;
    }
    stored.nodes.iter().find_map(|(_, status)| match status {
        DhtStoreStatus::Refused(DhtRejectReason::ConditionFailed { stored }) => {
            Some(stored.unwrap_or(0))
        }
        DhtStoreStatus::Refused(
            DhtRejectReason::Older { stored } | DhtRejectReason::Conflict { stored },
        ) => Some(*stored),
        _ => None,
    })
}

/// Returns the name of a command in metrics.
const fn label(command: &Command) -> &'static str {
    match command {
        Command::Lookup { .. } => "lookup",
        Command::Get { .. } | Command::GetAny { .. } => "get",
        Command::Put { .. } => "put",
        Command::Find { .. } => "find",
        Command::Provide { .. } => "provide",
        Command::Withdraw { .. } => "withdraw",
        Command::Leave => "leave",
    }
}

/// Guard that abandons a command when its caller stops waiting.
struct DhtCommandGuard<'a> {
    dht: &'a Dht,
    id: CommandId,
    is_answered: bool,
}

impl Drop for DhtCommandGuard<'_> {
    fn drop(&mut self) {
        if !self.is_answered && self.dht.shared.waiting.lock().remove(&self.id).is_some() {
            self.dht.shared.actor.send(Input::Forget { id: self.id });
        }
    }
}
