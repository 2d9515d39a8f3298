//! Supervision subtree of the infrastructure tier.
//!
//! ```text
//! infrastructure    rest_for_one    in the order of dependencies
//! ├─ transport      one_for_one
//! │  └─ endpoint                    accepts and dials
//! ├─ pool           one_for_one
//! │  └─ policy                      decides about connections
//! ├─ services       one_for_one     services of the mesh
//! │  ├─ membership                  tracks the members
//! │  ├─ revocations                 exchanges revocation lists with peers
//! │  ├─ certificates                renews the node's certificate; upkeep of an issuer
//! │  ├─ dht                         finds nodes, records and providers
//! │  ├─ names                       announces the actors and procedures that are served
//! │  ├─ handlers    one_for_one     the owner of all running handlers
//! │  ├─ topics                      announces the subscriptions
//! │  ├─ pubsub                      publishes and subscribes
//! │  ├─ relay                       reserves at relays, and relays for others if configured
//! │  ├─ nat                         replaces relayed connections with direct ones
//! │  └─ bootstrap                   finds the mesh
//! ├─ peers          dynamic         an actor for each live connection
//! └─ telemetry      one_for_one     runs on while its siblings restart
//! ```

mod services;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use macula_core::counters::Counters;
use macula_core::driver::Wake;
use macula_core::identity::NodeId;
use macula_core::path::InvalidId;
use macula_core::random::SeededRng;
use macula_core::settings::{InvalidValue, Settings as _};
use macula_core::supervision::{
    ChildSpec, ChildSpecInternals as _, Handle, HandlerTasks, Strategy, Supervisor,
    SupervisorHandle, SupervisorInternals as _, Worker,
};
use macula_infra_calls::names::Resolver;
use macula_infra_calls::remote::metrics::CallMetrics;
use macula_infra_calls::remote::{self, CallContext, RemoteService, ServiceRegistry};
use macula_infra_calls::rpc::{self, Rpc, RpcInternals as _, StreamService};
use macula_infra_discovery::bootstrap;
use macula_infra_discovery::dht::key::RealmId;
use macula_infra_discovery::dht::validation::{RecordPolicy, Validators, space};
use macula_infra_discovery::dht::{self, Dht, DhtInternals as _, DhtService};
use macula_infra_discovery::membership::update::MemberRole;
use macula_infra_discovery::membership::{
    self, Membership, MembershipInternals as _, MembershipService,
};
use macula_infra_enrolment::{
    self as enrolment, Enrolment, EnrolmentFiles, EnrolmentParts, EnrolmentService,
};
use macula_infra_nat::nat::{self, Nat, NatInternals as _, NatService};
use macula_infra_nat::relay::{self, Relay, RelayInternals as _, RelayService};
use macula_infra_peers::access::{self, Authorizer, AuthorizerInternals as _};
use macula_infra_peers::link::ProtocolHandlers;
use macula_infra_peers::pool::{self, AddressBook, Pool};
use macula_infra_pubsub::{self as pubsub, PubSub, PubSubInternals as _, PubSubService};
use macula_infra_transport::contact::Contact;
use macula_infra_transport::memory::MemoryBudget;
use macula_infra_transport::overlay::Overlay;
use macula_infra_transport::tls::Credentials;
use macula_infra_transport::{
    self as transport, EndpointActor, EndpointFailed, EndpointParts, EndpointSlot,
    EndpointStartError, LocalNode, Sockets, TunnelConfig,
};

use services::MeshServices;

use crate::frames::PortFrameService;
use crate::mesh::Mesh;

/// Maximum number of restarts that each supervisor of the infrastructure allows in [`PERIOD`].
const INTENSITY: u32 = 10;

/// The period of [`INTENSITY`].
const PERIOD: Duration = Duration::from_secs(60);

/// Maximum number of live connections of a node.
pub const PEERS_MAX: usize = 100_000;

/// Reason why the infrastructure cannot be built. Nothing was started.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The sockets cannot be created, or the transport's configuration is invalid.
    #[error(transparent)]
    Transport(#[from] EndpointStartError),
    /// The pool's configuration is invalid.
    #[error("pool: {0}")]
    Pool(InvalidValue),
    /// The bootstrap's configuration is invalid.
    #[error("mesh: {0}")]
    Bootstrap(InvalidValue),
    /// The membership's configuration is invalid.
    #[error("membership: {0}")]
    Membership(InvalidValue),
    /// The relay's configuration is invalid.
    #[error("relay: {0}")]
    Relay(InvalidValue),
    /// The configuration of NAT traversal is invalid.
    #[error("nat: {0}")]
    Nat(InvalidValue),
    /// The configuration of the enrolment is invalid.
    #[error("enrolment: {0}")]
    Enrolment(InvalidValue),
    /// The configuration of pub/sub is invalid.
    #[error("pubsub: {0}")]
    PubSub(InvalidValue),
    /// The DHT's configuration is invalid, or the limits for its records are.
    #[error("dht: {0}")]
    Dht(InvalidValue),
    /// The access rules are invalid.
    #[error("access: {0}")]
    Access(InvalidValue),
    /// An id in the supervision tree is invalid. Never returned for the built-in ones.
    #[error(transparent)]
    InvalidId(#[from] InvalidId),
}

/// Configuration of the infrastructure.
#[derive(Debug)]
pub struct Config {
    /// Certificates and trust of the node.
    pub credentials: Credentials,
    /// Incarnation of the node, which has to grow with each start of its process.
    pub incarnation: u64,
    /// Counters of the node that grow across restarts.
    pub counters: Counters,
    /// The endpoint's configuration.
    pub transport: transport::Config,
    /// The pool's configuration.
    pub pool: pool::Config,
    /// Addresses of other nodes.
    pub book: AddressBook,
    /// Sockets to use. `None` makes the node bind its own.
    pub sockets: Option<Sockets>,
    /// Seed that replays the node's RNG, and with simulated sockets that of the QUIC stack.
    pub seed: Option<u64>,
    /// Settings for finding other nodes, and for being found.
    pub discovery: Discovery,
    /// Access rules.
    pub access: access::RuleSet,
    /// Realm that the node claims to belong to, if that is not the one whose names it uses.
    #[cfg(test)]
    pub(crate) claims: Option<String>,
    /// Exporters of telemetry: children of `telemetry`.
    pub telemetry: Vec<ChildSpec>,
}

macula_core::settings! {
    /// Settings for finding other nodes, and for being found.
    #[derive(Debug, Clone)]
    pub struct Discovery {
        /// The realm, whose name goes into all keys.
        pub realm: String = "default".to_owned();
        /// Name of the node, which other nodes get.
        pub name: Option<Arc<str>> = None;
        /// Role of the node in the mesh.
        pub role: MemberRole = MemberRole::Server;
        /// Addresses at which others can dial the node, if it does not listen on these.
        pub advertise: Vec<SocketAddr> = Vec::new();
        /// Configuration of the bootstrap, which finds the mesh.
        pub bootstrap: bootstrap::Config = bootstrap::Config::default();
        /// The membership's configuration.
        pub membership: membership::config::Config = membership::config::Config::default();
        /// The DHT's configuration.
        pub dht: dht::proto::node::Config = dht::proto::node::Config::default();
        /// Configuration for using relays, and for being one.
        pub relay: relay::Config = relay::Config::default();
        /// The settings of pub/sub.
        pub pubsub: pubsub::Config = pubsub::Config::default();
        /// Limits of the records that the DHT accepts. All nodes of the mesh need the same.
        pub limits: dht::validation::Limits = dht::validation::Limits::default();
        /// Routing table of an earlier incarnation.
        pub saved: dht::proto::table::RoutingSnapshot = dht::proto::table::RoutingSnapshot::default();
    }
}

impl Config {
    /// Creates the default configuration of a node with these credentials.
    #[must_use]
    pub fn new(credentials: Credentials, incarnation: u64) -> Self {
        Self {
            credentials,
            incarnation,
            counters: Counters::in_memory(),
            transport: transport::Config::default(),
            pool: pool::Config::default(),
            book: AddressBook::default(),
            sockets: None,
            seed: None,
            discovery: Discovery::default(),
            access: access::RuleSet::default(),
            #[cfg(test)]
            claims: None,
            telemetry: Vec::new(),
        }
    }
}

/// Handles to the parts of the tier. They are valid before the start and across restarts.
#[derive(Debug, Clone)]
pub struct Infrastructure {
    /// The mesh.
    pub mesh: Mesh,
    /// The actor that accepts and dials.
    pub endpoint: Handle<EndpointFailed>,
    /// The actor that decides about connections.
    pub policy: Handle<Wake>,
    /// The actor that tracks the members of the mesh.
    pub membership: Handle<Wake>,
    /// The actor of the distributed hash table.
    pub dht: Handle<Wake>,
    /// The actor that publishes and subscribes.
    pub pubsub: Handle<Wake>,
    /// Actor that keeps relay reservations and grants them to others, if the node does either.
    pub relay: Option<Handle<Wake>>,
    /// Listener and dialler.
    pub transport: SupervisorHandle,
    /// Connections and their lanes.
    pub pool: SupervisorHandle,
    /// Services of the mesh.
    pub services: SupervisorHandle,
    /// Actors of the live connections, one for each and at most [`PEERS_MAX`].
    pub peers: SupervisorHandle,
    /// Exporters of metrics and traces.
    pub telemetry: SupervisorHandle,
}

/// Builds the child `infrastructure` for a root supervisor, and the handles to its parts. The
/// sockets are bound here, so that an address in use is reported before anything runs.
///
/// # Errors
///
/// [`Error`]; nothing was started.
pub fn spec(config: Config) -> Result<(ChildSpec, Infrastructure), Error> {
    spec_with(config, nat::Config::default())
}

/// Builds the child like [`spec`], with settings of NAT traversal.
///
/// # Errors
///
/// As [`spec`].
pub fn spec_with(config: Config, nat: nat::Config) -> Result<(ChildSpec, Infrastructure), Error> {
    spec_with_options(config, ServiceOptions { nat, ..ServiceOptions::default() })
}

/// Settings of the services that [`Config`] has no fields for.
#[derive(Debug, Default)]
#[doc(hidden)]
pub struct ServiceOptions {
    /// Settings of NAT traversal.
    pub nat: nat::Config,
    /// Settings of enrolment and renewal.
    pub enrolment: enrolment::Config,
    /// Files that the enrolment writes.
    pub enrolment_files: EnrolmentFiles,
}

/// Builds the child like [`spec`], with further settings.
///
/// # Errors
///
/// As [`spec`].
#[doc(hidden)]
pub fn spec_with_options(
    mut config: Config,
    options: ServiceOptions,
) -> Result<(ChildSpec, Infrastructure), Error> {
    options.nat.check().map_err(Error::Nat)?;
    options.enrolment.check_ranges().map_err(Error::Enrolment)?;
    config.transport.check().map_err(EndpointStartError::from)?;
    config.pool.check().map_err(Error::Pool)?;
    config.discovery.bootstrap.check().map_err(Error::Bootstrap)?;
    config.discovery.membership.check().map_err(Error::Membership)?;
    config.discovery.relay.check().map_err(Error::Relay)?;
    config.discovery.pubsub.check().map_err(Error::PubSub)?;
    config.discovery.dht.check().map_err(Error::Dht)?;
    config.access.check().map_err(Error::Access)?;
    config.discovery.limits.check().map_err(Error::Dht)?;

    let exporters = std::mem::take(&mut config.telemetry);
    let (peers, peers_handle) =
        with_restart_limits(Supervisor::dynamic("peers", PEERS_MAX)?).split();
    let (mesh, endpoint, policy, services) = build(config, options, &peers_handle)?;

    let (endpoint, endpoint_handle) = endpoint.split();
    let policy_handle = mesh.calling.policy.clone();
    let (transport, transport_handle) =
        with_restart_limits(Supervisor::new("transport")?).child(endpoint).split();
    let (pool, pool_handle) = with_restart_limits(Supervisor::new("pool")?).child(policy).split();
    let MeshServices { services, membership, dht, pubsub, relay } = services;
    let (services, services_handle) = services.split();
    // The admin socket has only stable handles, and has to report the restarts of the network.
    let telemetry = with_restart_limits(Supervisor::new("telemetry")?).independent();
    let (telemetry, telemetry_handle) =
        exporters.into_iter().fold(telemetry, Supervisor::child).split();

    let infrastructure = with_restart_limits(Supervisor::new("infrastructure")?)
        .strategy(Strategy::RestForOne)
        .child(transport)
        .child(pool)
        .child(services)
        .child(peers)
        .child(telemetry);

    let handles = Infrastructure {
        mesh,
        endpoint: endpoint_handle,
        policy: policy_handle,
        membership,
        dht,
        pubsub,
        relay,
        transport: transport_handle,
        pool: pool_handle,
        services: services_handle,
        peers: peers_handle,
        telemetry: telemetry_handle,
    };
    Ok((infrastructure.into(), handles))
}

/// Builds the mesh of a node, its endpoint, the policy of its pool, and its services.
fn build(
    config: Config,
    options: ServiceOptions,
    peers: &SupervisorHandle,
) -> Result<(Mesh, Worker<EndpointActor>, ChildSpec, MeshServices), Error> {
    let Config { credentials, incarnation, counters, book, seed, mut discovery, .. } = config;
    let node = credentials.node();
    let transport = config.transport;
    let sockets = Arc::new(config.sockets.map_or_else(|| Sockets::bind(&transport), Ok)?);
    let realm = *RealmId::named(&discovery.realm).as_bytes();
    let access = Authorizer::new(credentials.clone(), realm, config.access);

    // The configured role is read first, because a node without an address becomes a client below.
    let is_bootstrap = discovery.role == MemberRole::Bootstrap;
    let listens = !sockets.listening().is_empty() || !discovery.advertise.is_empty();
    if !listens {
        discovery.role = MemberRole::Client;
    }
    let is_relayed = discovery.relay.reservations_wanted(listens) > 0;
    let own = own_contact(node, &discovery, &sockets, is_relayed);

    let dht = dht_handle(&credentials, &own, &discovery, &book, &access);
    let served = ServiceRegistry::new(access.clone(), dht.quota().clone());
    if is_bootstrap {
        served.close();
    }

    let subscriptions = Arc::new(dht.in_space(space::SUB));
    let (handlers, tasks) = HandlerTasks::new("handlers", rpc::TASKS_MAX)?;
    let drain = served.drain_signal().clone();
    let host = pubsub::SubscriberHost { tasks: tasks.clone(), drain, quota: dht.quota().clone() };
    let pubsub = PubSub::new(node, realm, access.clone(), subscriptions, discovery.pubsub, host);

    let overlay = attach_networks(node, &sockets, &discovery.relay, &options.nat, is_relayed);
    let relay = Relay::new(overlay, dht.clone(), access.clone(), discovery.relay, listens);
    book.set_own(&[sockets.listening(), own.addresses.clone()].concat());
    let known = saved_contacts(&discovery, &book);
    let membership = Membership::new(credentials.clone(), known, &discovery.membership);
    dht.wait_for_mesh(membership.is_known());
    let named = membership.clone();
    dht.set_member_names(move || named.names());
    let nat = Nat::new(relay.clone(), membership.clone(), sockets.reach_other_machines());
    let enrolment = enrolment_handle(&credentials, &membership, &discovery, &options);

    let handles = ServiceHandles { served, membership, dht, pubsub, relay, nat, enrolment };
    let services = handles.protocols(access, book.clone());
    let services = services.with_memory(memory_budget(&transport)).with_realm(realm);

    let slot = EndpointSlot::default();
    let limits = transport.connection_limits();
    let endpoint = slot.clone();
    let peers = peers.clone();
    let parts = pool::ConnectionPoolParts { node, limits, services, book, endpoint, peers };
    let pool = Pool::new(parts);
    handles.connect(&pool);

    #[cfg(test)]
    let realm = config.claims.map_or(realm, |name| *RealmId::named(&name).as_bytes());
    let listen = listening(&discovery, &sockets, &own, is_relayed);
    let adopter = pool.clone();
    let endpoint = transport::worker(EndpointParts {
        config: transport,
        sockets: Arc::clone(&sockets),
        me: LocalNode { credentials: credentials.clone(), incarnation, listen, realm, seed },
        current: slot,
        sink: Arc::new(move |connection, gone| adopter.adopt(connection, gone)),
    })?;

    let entropy = move || seed.map_or_else(SeededRng::from_process, SeededRng::from_seed);
    let (policy, handle) = pool::worker(pool.clone(), config.pool, entropy)?.split();
    let calling = call_context(pool, handles.served.clone(), handle, handles.membership.clone());
    let mesh = handles.into_mesh(credentials, sockets, calling, tasks, entropy());

    let mut services =
        services::build(&mesh, own, options.nat, (incarnation, counters), discovery, entropy)?;
    services.services = services.services.child(handlers.on_program_runtime());
    Ok((mesh, endpoint, policy, services))
}

/// Handles of the services that exist before the pool, because the pool passes frames to them.
struct ServiceHandles {
    served: ServiceRegistry,
    membership: Membership,
    dht: Dht,
    pubsub: PubSub,
    relay: Relay,
    nat: Nat,
    enrolment: Enrolment,
}

impl ServiceHandles {
    fn protocols(&self, access: Authorizer, book: AddressBook) -> ProtocolHandlers {
        ProtocolHandlers::default()
            .with(Arc::new(RemoteService(self.served.clone())))
            .with(Arc::new(StreamService(self.served.clone())))
            .with(Arc::new(PortFrameService(self.served.clone())))
            .with(Arc::new(MembershipService(self.membership.clone())))
            .with(Arc::new(PubSubService(self.pubsub.clone())))
            .with(Arc::new(RelayService(self.relay.clone())))
            .with(Arc::new(NatService(self.nat.clone())))
            .with(Arc::new(EnrolmentService(self.enrolment.clone())))
            .with(Arc::new(DhtService { dht: self.dht.clone(), book, access }))
    }

    fn connect(&self, pool: &Pool) {
        self.relay.connect(pool.clone());
        self.enrolment.connect(pool.clone());
    }

    fn into_mesh(
        self,
        credentials: Credentials,
        sockets: Arc<Sockets>,
        calling: CallContext,
        tasks: HandlerTasks,
        entropy: SeededRng,
    ) -> Mesh {
        let Self { membership, dht, pubsub, relay, nat, enrolment, .. } = self;
        let names = Resolver::new(calling.clone(), dht.clone(), membership.clone(), entropy);
        let rpc = Rpc::new(names.clone(), tasks);
        Mesh {
            calling,
            credentials,
            sockets,
            membership,
            dht,
            names,
            nat,
            relay,
            rpc,
            pubsub,
            enrolment,
        }
    }
}

/// Returns the enrolment of a node, after its saved revocation lists are in effect.
fn enrolment_handle(
    credentials: &Credentials,
    membership: &Membership,
    discovery: &Discovery,
    options: &ServiceOptions,
) -> Enrolment {
    enrolment::SavedLists::read(options.enrolment_files.lists.as_deref()).restore(credentials);
    Enrolment::new(EnrolmentParts {
        credentials: credentials.clone(),
        membership: membership.clone(),
        bootstrap: discovery.bootstrap.clone(),
        mesh_realm: discovery.realm.clone(),
        config: options.enrolment,
        files: options.enrolment_files.clone(),
    })
}

fn call_context(
    pool: Pool,
    served: ServiceRegistry,
    policy: Handle<Wake>,
    membership: Membership,
) -> CallContext {
    let metrics = CallMetrics::new(remote::metrics::CALLS, remote::metrics::CALL_DURATION);
    CallContext { pool, served, policy, membership, metrics: Arc::new(metrics) }
}

/// Connects the sockets to the overlay and to TCP, as far as the node uses them. Returns the overlay.
fn attach_networks(
    node: NodeId,
    sockets: &Sockets,
    relay: &relay::Config,
    nat: &nat::Config,
    is_relayed: bool,
) -> Overlay {
    let overlay = Overlay::new(node);
    let is_remote = sockets.reach_other_machines();
    if relay.is_on() {
        // A node with peers on other machines may find later that it needs relays.
        sockets.attach(overlay.clone(), is_relayed || is_remote);
    }

    if nat.tcp && is_remote {
        sockets.enable_tunnels(TunnelConfig {
            accepts: relay.gives.serve,
            ports: nat.tcp_ports.clone(),
        });
    }
    overlay
}

/// Returns the memory budget for data of other nodes.
fn memory_budget(config: &transport::Config) -> MemoryBudget {
    let transport::Config { node_memory_mib_max, memory_mib_max, body_len_max, .. } = *config;
    MemoryBudget::new(node_memory_mib_max, memory_mib_max, body_len_max)
}

fn dht_handle(
    credentials: &Credentials,
    own: &Contact,
    discovery: &Discovery,
    book: &AddressBook,
    access: &Authorizer,
) -> Dht {
    let realm = RealmId::named(&discovery.realm);
    let validators = Validators::default().with_access(Arc::new(access.clone()));
    let rules = RecordPolicy { realm, limits: discovery.limits, validators };
    let saved = discovery.saved.clone();
    let timeout = discovery.dht.query_timeout;
    let dht = Dht::new(credentials.clone(), own.clone(), rules, saved, book.clone(), timeout);

    let limits = &discovery.dht;
    dht.quota().set_max(limits.published.count_max.min(limits.providers.node_count_max));
    dht
}

/// Returns contacts of nodes from before the restart, which help to find the mesh again.
fn saved_contacts(discovery: &Discovery, book: &AddressBook) -> Vec<Contact> {
    let saved = discovery.saved.entries.iter().map(|entry| entry.contact.clone());
    let saved: Vec<Contact> = saved.take(membership::proto::SEEDS_MAX).collect();
    for contact in &saved {
        book.add_seed(contact.node, &contact.addresses);
    }
    saved
}

/// Returns the contact of this node for others. It has the advertised addresses, or else those on
/// which the node listens, and its relayed address, if any.
fn own_contact(
    node: NodeId,
    discovery: &Discovery,
    sockets: &Sockets,
    is_relayed: bool,
) -> Contact {
    let mut addresses = discovery.advertise.clone();
    if addresses.is_empty() {
        let listening = sockets.listening().into_iter();
        addresses.extend(listening.filter(|address| !address.ip().is_unspecified()));
    }
    let relayed = is_relayed.then(|| Overlay::address_of(node));
    Contact::new(node, addresses.into_iter().chain(relayed))
}

/// Returns the addresses for dialling this node, as its peers get them.
fn listening(
    discovery: &Discovery,
    sockets: &Sockets,
    own: &Contact,
    is_relayed: bool,
) -> Vec<SocketAddr> {
    // A client has no addresses, so that no peer takes it for a node that stores records.
    let is_client = discovery.role == MemberRole::Client;
    let mut listen = if is_client { Vec::new() } else { sockets.listening() };

    // A node that reaches other machines learns its addresses from its peers, and announces those.
    let stays_without_address =
        own.without_relayed().addresses.is_empty() && !sockets.reach_other_machines();
    if stays_without_address && !listen.is_empty() {
        tracing::warn!(
            ?listen,
            "this node announces no address, so only connected nodes can reach it: set `mesh.advertise`"
        );
    }

    if is_relayed {
        listen.push(Overlay::address_of(own.node));
    }
    listen
}

/// Sets the restart strategy and limits that all supervisors share.
fn with_restart_limits(supervisor: Supervisor) -> Supervisor {
    supervisor.strategy(Strategy::OneForOne).intensity(INTENSITY, PERIOD)
}

#[cfg(test)]
mod tests;
