//! Handle to the membership, which lists the members and reports their changes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use dashmap::DashMap;
use macula_core::conditions::ConditionSet;
use macula_core::features::FeatureSet;
use macula_core::identity::NodeId;
use macula_core::wire::Limits as BodyLimits;
use macula_infra_peers::actor_inbox::ActorSender;
use macula_infra_peers::pool::metrics::remembered;
use macula_infra_transport::contact::Contact;
use macula_infra_transport::tls::{CertificateChain, Credentials};
use parking_lot::Mutex;
use tokio::sync::{broadcast, watch};
use tokio_util::sync::CancellationToken;

use super::config::Config;
use super::departures::DepartureWaiters;
use super::event::Event;
use super::limits::{GossipRejection, Limits, RejectedMessages};
use super::metrics;
use super::proof::{Receiver, Sender};
use super::proto::{Input, SEEDS_MAX};
use super::update::{MemberRole, MemberState, MemberStatus, RecordVersion, SignedNodeRecord};
use super::wire::{MESSAGE_LEN_MAX, RELEASE, decode_for};

/// Maximum number of queued events for one subscriber.
const EVENTS_MAX: usize = 1_024;

/// Maximum duration of the departure announcement.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// A member, as its node sees itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Node id and addresses.
    pub contact: Contact,
    /// Name of the node.
    pub name: Option<Arc<str>>,
    /// Incarnation of the node.
    #[doc(alias = "incarnation")]
    pub life: u64,
    /// Role of the node.
    pub role: MemberRole,
    /// Status of the node.
    pub status: MemberStatus,
}

/// Handle to the membership of one node in the mesh. Clones share it.
///
/// ```no_run
/// # async fn example(membership: macula_infra_discovery::membership::Membership) -> Result<(), Box<dyn std::error::Error>> {
/// for member in membership.members() {
///     println!("{} is {:?}", member.contact.node, member.status);
/// }
/// let mut events = membership.events();
/// println!("{:?}", events.recv().await?);
/// # Ok(())
/// # }
/// ```
#[derive(derive_more::Debug, Clone)]
#[debug("Membership {{ members: {:?} }}", self.0.members.len())]
pub struct Membership(pub(super) Arc<Shared>);

/// State that outlives the incarnations of the actor.
pub(super) struct Shared {
    pub(super) actor: ActorSender<Input>,
    /// Trust that decides which reported nodes count.
    pub(super) credentials: Credentials,
    pub(super) events: broadcast::Sender<Event>,
    /// Record and status of each member: for readers, and so that no record is verified twice.
    pub(super) members: DashMap<NodeId, MemberState>,
    members_max: usize,
    /// Names of this node, of members, and of some departed ones.
    pub(super) names: DashMap<NodeId, Arc<str>>,
    /// Members that run workloads.
    pub(super) peers: watch::Sender<BTreeSet<NodeId>>,
    /// Last version of this node's record.
    pub(super) version: Mutex<RecordVersion>,
    /// Features that this node announces.
    pub(super) features: Mutex<FeatureSet>,
    pub(super) seeds: Mutex<Vec<Contact>>,
    /// Addresses and role that this node announces, once the actor is created.
    pub(super) own: Mutex<Option<OwnAnnouncement>>,
    pub(super) departures: DepartureWaiters,
    limits: Mutex<Limits>,
    /// True once this node has announced its departure.
    pub(super) departed: watch::Sender<bool>,
    /// True if this node has no other node as a seed.
    pub(super) is_founder: AtomicBool,
    /// True once this node knows the members.
    pub(super) is_known: watch::Sender<bool>,
}

/// Addresses and role that this node announces.
pub(super) struct OwnAnnouncement {
    pub(super) addresses: Vec<SocketAddr>,
    pub(super) role: MemberRole,
}

impl Membership {
    /// Subscribes to changes of members from now on. A slow subscriber learns how many events it
    /// has missed.
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<Event> {
        self.0.events.subscribe()
    }

    /// Returns the members that have not departed, without this node, in the order of their ids.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        let member = |(record, status): (Arc<SignedNodeRecord>, MemberStatus)| Member {
            contact: record.presence().contact.clone(),
            name: record.name().cloned(),
            life: record.stamp().incarnation(),
            role: record.presence().role,
            status,
        };
        self.records().into_values().map(member).collect()
    }

    /// Returns the record and status of each member.
    pub(super) fn records(&self) -> BTreeMap<NodeId, (Arc<SignedNodeRecord>, MemberStatus)> {
        self.0
            .members
            .iter()
            .map(|entry| (*entry.key(), (Arc::clone(&entry.seen), entry.status)))
            .collect()
    }

    /// Returns the names of this node, of the members, and of some departed ones. Two nodes may use
    /// one name.
    #[doc(hidden)]
    pub fn names(&self) -> BTreeMap<NodeId, Arc<str>> {
        self.0.names.iter().map(|entry| (*entry.key(), Arc::clone(entry.value()))).collect()
    }

    /// Returns the version of Macula that a member or this node runs, such as `0.2.0`.
    ///
    /// Members gossip their versions, so no connection to the member is needed. `None` for a node that is no member,
    /// or whose version is invalid.
    #[must_use]
    pub fn version_of(&self, node: NodeId) -> Option<Arc<str>> {
        if node == self.0.credentials.node() {
            return Some(Arc::from(RELEASE));
        }
        self.0.members.get(&node).and_then(|entry| entry.seen.release().cloned())
    }

    /// Stores the current name of a node.
    pub(super) fn set_name(&self, node: NodeId, name: Option<&Arc<str>>) {
        match name {
            Some(name) => drop(self.0.names.insert(node, Arc::clone(name))),
            None => drop(self.0.names.remove(&node)),
        }
    }

    /// Forgets the names and the rates of unknown nodes.
    pub(super) fn retain_nodes(&self, is_known: &dyn Fn(NodeId) -> bool) {
        self.0.names.retain(|node, _| is_known(*node));
        remembered("names", self.0.names.len());
        remembered("membership_rates", self.0.limits.lock().retain(is_known));
    }

    /// Returns true if this node has `membership.members_max` members, and takes no further ones.
    /// [`members`](Self::members) may then lack nodes of the mesh.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.0.members.len() >= self.0.members_max
    }

    /// Subscribes to the set of members that run workloads, without this node.
    #[doc(hidden)]
    pub fn peers(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.0.peers.subscribe()
    }

    /// Returns a receiver that becomes true once this node knows the members.
    ///
    /// A node that has just started does not know them until a member has sent its view. A node
    /// that has no other node as a seed is the first member.
    #[doc(hidden)]
    pub fn is_known(&self) -> watch::Receiver<bool> {
        self.0.is_known.subscribe()
    }

    /// Reports that no other node is configured as a seed.
    pub(crate) fn set_founder(&self) {
        if !self.0.is_founder.swap(true, Ordering::Relaxed) {
            self.0.actor.send_unbounded(Input::SetFounder);
        }
    }

    pub(crate) fn conditions(&self) -> &ConditionSet {
        self.0.credentials.conditions()
    }

    /// Returns true if a node is a member that has not departed.
    #[must_use]
    pub fn is_member(&self, node: NodeId) -> bool {
        self.0.members.contains_key(&node)
    }

    /// Joins the mesh of these members. Attempts are repeated until one succeeds.
    pub fn join(&self, seeds: Vec<Contact>) {
        let mut known = self.0.seeds.lock();
        let replaces = |seed: &Contact, old: &Contact| {
            seed.node == old.node || (!old.addresses.is_empty() && seed.addresses == old.addresses)
        };
        known.retain(|old| !seeds.iter().any(|seed| replaces(seed, old)));
        known.splice(0..0, seeds);
        known.truncate(SEEDS_MAX);
        let seeds = known.clone();
        drop(known);

        self.0.actor.send_unbounded(Input::Join { seeds });
    }

    /// Announces the departure of this node, so that other nodes need not detect it. Use it at the
    /// end of a node: this incarnation does not return.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the announcement continues.
    pub async fn leave(&self) {
        let mut departed = self.0.departed.subscribe();
        self.0.actor.send_unbounded(Input::Leave);
        // The sender exists as long as this handle.
        let announced = departed.wait_for(|departed| *departed);
        drop(tokio::time::timeout(LEAVE_TIMEOUT, announced).await);
    }

    /// Returns the numbers of rejected messages.
    #[doc(hidden)]
    pub fn refused(&self) -> RejectedMessages {
        self.0.limits.lock().rejected()
    }

    /// Receives a message. Rejects and counts it if its sender exceeds the rate limit, or if it is
    /// invalid.
    pub(super) fn receive(
        &self,
        now: Instant,
        sender: Sender<'_>,
        body: &[u8],
    ) -> Result<(), GossipRejection> {
        let from = sender.node;
        let receiver = Receiver { membership: self, sender };
        let admitted = self.0.limits.lock().admit(now, from, body.len());

        let limits = BodyLimits::for_body(MESSAGE_LEN_MAX);
        let received = admitted.and_then(|()| Ok(decode_for(&receiver, body, &limits)?));
        let message = received.inspect_err(|rejection| {
            let reason = self.0.limits.lock().count(rejection);
            ::metrics::counter!(metrics::REFUSED, "reason" => reason).increment(1);
        })?;

        self.0.actor.send(Input::Message { from, message });
        Ok(())
    }
}

/// Methods of [`Membership`] for Macula's own crates.
#[doc(hidden)]
pub trait MembershipInternals {
    /// Creates the membership of a node that joins through `seeds`.
    fn new(credentials: Credentials, seeds: Vec<Contact>, config: &Config) -> Self;

    /// Returns true for a member of release 0.1.0.
    fn runs_first_release(&self, node: NodeId) -> bool;

    /// Returns the features that a member or this node announces. `None` for a node that is no member.
    fn features_of(&self, node: NodeId) -> Option<FeatureSet>;

    /// Sets the features that this node announces from its start on.
    fn set_features(&self, features: FeatureSet);

    /// Returns the contact of a member.
    fn contact(&self, node: NodeId) -> Option<Contact>;

    /// Returns the certificates of the members, as far as their records carry them.
    fn certificates(&self) -> BTreeMap<NodeId, CertificateChain>;

    /// Changes the addresses that this node announces.
    fn set_addresses(&self, addresses: Vec<SocketAddr>);

    /// Returns the addresses that this node announces.
    fn own_addresses(&self) -> Vec<SocketAddr>;

    /// Returns a token that is cancelled once this incarnation of a node, or a later one, has
    /// departed.
    fn departure(&self, node: NodeId, incarnation: u64) -> Arc<CancellationToken>;
}

impl MembershipInternals for Membership {
    fn new(credentials: Credentials, seeds: Vec<Contact>, config: &Config) -> Self {
        Self(Arc::new(Shared {
            actor: ActorSender::default(),
            credentials,
            events: broadcast::Sender::new(EVENTS_MAX),
            members: DashMap::new(),
            members_max: config.members_max,
            names: DashMap::new(),
            peers: watch::Sender::default(),
            version: Mutex::default(),
            features: Mutex::new(FeatureSet::ALL),
            seeds: Mutex::new(seeds),
            own: Mutex::default(),
            departures: DepartureWaiters::default(),
            limits: Mutex::new(Limits::new(config)),
            departed: watch::Sender::default(),
            is_founder: AtomicBool::new(false),
            is_known: watch::Sender::default(),
        }))
    }

    fn runs_first_release(&self, node: NodeId) -> bool {
        self.version_of(node).as_deref() == Some(super::legacy::FIRST_RELEASE)
    }

    fn features_of(&self, node: NodeId) -> Option<FeatureSet> {
        if node == self.0.credentials.node() {
            return Some(*self.0.features.lock());
        }
        self.0.members.get(&node).map(|entry| entry.seen.features())
    }

    fn set_features(&self, features: FeatureSet) {
        *self.0.features.lock() = features;
    }

    fn contact(&self, node: NodeId) -> Option<Contact> {
        self.0.members.get(&node).map(|entry| entry.seen.presence().contact.clone())
    }

    fn certificates(&self) -> BTreeMap<NodeId, CertificateChain> {
        let members = self.0.members.iter();
        members
            .filter_map(|entry| Some((*entry.key(), Arc::clone(entry.seen.certificate()?))))
            .collect()
    }

    fn set_addresses(&self, addresses: Vec<SocketAddr>) {
        // The lock is held until the change is sent, so the actor gets changes in their order.
        let mut own = self.0.own.lock();
        if let Some(own) = own.as_mut()
            && own.addresses != addresses
        {
            own.addresses.clone_from(&addresses);
            self.0.actor.send_unbounded(Input::ChangeRecord { addresses, role: own.role });
        }
    }

    fn own_addresses(&self) -> Vec<SocketAddr> {
        self.0.own.lock().as_ref().map(|own| own.addresses.clone()).unwrap_or_default()
    }

    fn departure(&self, node: NodeId, incarnation: u64) -> Arc<CancellationToken> {
        self.0.departures.of(node, incarnation)
    }
}

#[cfg(test)]
mod tests;
