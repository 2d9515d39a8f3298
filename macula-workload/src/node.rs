//! A node: its supervision tree of three tiers, and the handles of its subsystems.

mod actors;
mod builder;
mod compat;
mod entities;
mod entity_topics;
mod error;
mod hand_over;
#[cfg(feature = "test-util")]
pub(crate) mod harness;
mod issuer_records;
mod notices;
mod operation;
mod quarantine;
mod reload;
mod run;
mod runtime;
mod saved;
mod signals;
mod tasks;
#[cfg(test)]
mod tests;
mod tiers;
mod voter;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use macula_core::audit::ChangeRecorder;
use macula_core::clock::{Clock as _, TokioClock, millis};
use macula_core::counters::{Counters, INCARNATION};
use macula_core::identity::NodeId;
use macula_core::path::Path;
use macula_core::random::SeededRng;
use macula_core::stopping::DrainSignalInternals as _;
use macula_core::supervision::{
    ActorLoad, AdminError, BlockingDetector, ChildSpec, Event, ExitReason, Handle, RunningTree,
    StartedChild, Supervisable, Supervisor, SupervisorHandle, SupervisorInternals as _,
    TreeEnvironment, TreeNode, TreeOptions, Worker,
};
use macula_infra::access::Audit;
use macula_infra::membership::update::MemberRole;
use macula_infra::mesh::{Mesh, MeshInternals as _, RegisterBuilder, ShutdownGuard};
use macula_infra::names::service::{ActorService, ServiceClient};
use macula_infra::names::{LocateError, NamedHandle};
use macula_infra::pool::AddressBook;
use macula_infra::pubsub::PubSub;
use macula_infra::remote::{Remote, ReplyTo};
use macula_infra::rpc::Rpc;
use macula_infra::stack::{Discovery, Infrastructure};
use macula_infra::transport::tls::Credentials;
use macula_platform::consensus::Consensus;
use macula_platform::crdt::state::Kinds;
use macula_platform::crdt::{self, Crdts};
use macula_platform::election::Elections;
use macula_platform::entity::EntityRuntime;
use macula_platform::jobs::Jobs;
use macula_platform::kv::Kv;
use macula_platform::registers::Registers;
use macula_platform::singleton::Singleton;
use macula_platform::tier::Platform;
use macula_workload_operations::admin::gateways::NodeGateways;
use macula_workload_operations::admin::{self, http};
use macula_workload_operations::drain::NodeDrain;
use macula_workload_operations::health::{Health, HealthCheck};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Mutex, OnceCell, broadcast};
use tokio::task::JoinSet;

use crate::config::{self, Config};
use crate::identity::DEFAULT_REALM;

pub use builder::Builder;
#[doc(hidden)]
pub use builder::ignore_voter_files;
use error::BOOTSTRAP;
pub use error::{Error, RunError, SingletonError, StopError};
pub use macula_core::stopping::{DrainHold, DrainSignal};
#[doc(inline)]
pub use macula_workload_operations::drain::{CancelDrainError, Drained};
use macula_workload_operations::telemetry::history;
use operation::AdminInterfaces;
use quarantine::Quarantine;
use reload::{CertificateFiles, ReloadedTree, Reloader};
use runtime::{NodeRuntime, RuntimeLease};
use saved::{CountersSaver, RoutingTableSaver};
use signals::Hangups;
#[doc(hidden)]
pub use tiers::WORKLOADS_MAX;
pub(crate) use tiers::{JOB_WORKERS, WORKLOAD_BACKOFF};
use tiers::{TierTree, WORKLOAD, tree};
pub use voter::UnusedVoterFiles;

#[doc(hidden)]
#[expect(deprecated, reason = "programs may still use the released names")]
pub use self::compat::declared_tree;

impl Builder {
    /// Starts the node, and waits until all of its tree is up.
    ///
    /// # Errors
    ///
    /// [`Error`] if the configuration does not fit the tree, or a child does not start. The parts that had
    /// started are stopped again.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the parts that had started are stopped.
    pub async fn start(self) -> Result<Node, Error> {
        self.boxed_start().await
    }

    /// Starts the node on the current runtime, which is that of `lease` if the node has one.
    async fn started(self, lease: Option<Arc<RuntimeLease>>) -> Result<Node, Error> {
        let is_service = self.is_service();
        let Self { config, workloads, kinds, credentials, counters, simulation, .. } = self;
        let reader = self.reader.or(self.folder_reader);
        let detector = blocking_detector(simulation.is_some())?;
        let configured = Arc::new(config);
        let hangups = simulation.is_none().then(Hangups::from_now);

        let OpenIdentity { credentials, mut certificates, lock, quarantine } =
            open_identity(&configured, credentials, is_service)?;
        // After the lock: no other process uses the files.
        prepare_files(&configured, self.ignores_voter_files)?;
        let config = quarantine::restrict(quarantine.as_ref(), &configured);

        let counters = counters.unwrap_or_else(|| stored_counters(&config));
        let seed = simulation.as_ref().map(|simulation| simulation.seed);
        let incarnation = next_incarnation(simulation.as_ref(), &counters, &credentials);

        let admin = admin_interfaces(&config, simulation.is_some(), self.has_console);
        let infrastructure = macula_infra::stack::Config {
            telemetry: admin.workers(&config)?,
            discovery: discovery(&config)?,
            credentials,
            incarnation,
            counters: counters.clone(),
            transport: config.transport.clone(),
            pool: config.pool.clone(),
            book: address_book(&config),
            sockets: simulation.and_then(|simulation| simulation.sockets),
            seed,
            access: config.access.clone(),
        };

        let TierTree { root, infrastructure, platform, entities, job_seed, workload } =
            tree(&config, infrastructure, kinds, workloads)?;
        let mesh = &infrastructure.mesh;
        certificates.quarantine =
            quarantine.inspect(|it| it.begin(&configured, mesh, &platform, admin.reported()));
        connect_audit(&config, mesh.access().audit(), &platform);
        let jobs = entities::connect_runtimes(&entities, mesh, lease.as_deref(), job_seed);
        entities::connect_telemetry(&jobs, mesh, &config.node.name);
        let context = admin.connect(&config, mesh, &platform, &entities, &jobs);

        // A node that does not vote has less in its tree, and one configuration may be for both.
        let declared = ChildSpec::from(root.clone());
        let (overrides, awaited) = config.overrides_here(&declared, tree_spec)??;
        let options = TreeOptions { overrides, entropy: seed.map(SeededRng::from_seed) };
        let root = root.start_in(options, tree_environment(mesh, lease.as_deref())?).await?;

        let runtime = NodeRuntime::new(lease.as_ref());
        tokio::spawn(end(root.events(), NodeGuards::new(mesh, &entities, detector, lease)).boxed());

        AdminInterfaces::observe(&context, &root, &config);
        notices::start(&config, mesh.access(), awaited, || root.events());
        let table = config.table_file().map(|path| RoutingTableSaver::start(path, mesh.clone()));
        let tree = reloaded_tree(declared, &root, &context);
        let reloader = admin.reloader(mesh, &configured, reader, certificates, tree);
        // A simulated node has neither signals nor disks.
        let tasks = hangups
            .map(|hangups| admin.start_tasks(&reloader, hangups, &context, &counters, &runtime));
        let _counters = CountersSaver::start(counters);

        Ok(Node(Arc::new(RunningNode {
            drain_signal: mesh.drain_signal().for_program(),
            root,
            infrastructure,
            platform,
            entities,
            jobs,
            job_workers: OnceCell::new(),
            workload,
            config,
            reloader,
            gateways: context.gateways,
            health: context.health,
            drain: context.drain,
            admin,
            runtime,
            files: Mutex::new(Some(OpenFiles { tasks, table, _counters, _lock: lock })),
        })))
    }
}

fn admin_interfaces(config: &Config, is_simulated: bool, has_console: bool) -> AdminInterfaces {
    let mut admin = AdminInterfaces::new(config, TokioClock.now());
    // A simulated node has no threads for its files.
    if !is_simulated {
        admin.open_history(config);
    }
    if has_console {
        admin.provide_token(config);
    }
    admin
}

/// Starts the thread that finds blocking code. A simulation has virtual time, which that thread cannot follow.
fn blocking_detector(is_simulated: bool) -> Result<Option<BlockingDetector>, Error> {
    if is_simulated {
        return Ok(None);
    }
    BlockingDetector::start().map(Some).map_err(Error::Threads)
}

/// Returns the connection of the tree to the drain of its node, and to the runtime of the program.
fn tree_environment(mesh: &Mesh, lease: Option<&RuntimeLease>) -> Result<TreeEnvironment, Error> {
    Ok(TreeEnvironment {
        drain: mesh.drain_signal().clone(),
        workload: Some(Path::parse(WORKLOAD)?),
        program: lease.map(|lease| lease.program().clone()),
        services: Some(mesh.services()),
    })
}

/// Connects the audit to the platform tier, and to its files: its own, or else those of the history.
fn connect_audit(config: &Config, audit: &Audit, platform: &Platform) {
    let changes: Arc<dyn ChangeRecorder> = Arc::new(audit.clone());
    platform.report_changes_to(&changes);

    let len_max = u64::try_from(config.admin.audit_file_len_max).unwrap_or(u64::MAX);
    let own_folder = config.audit_folder().map(|folder| (folder, len_max));
    let in_history = config.history_folder().map(|folder| (folder, history::FILE_LEN_MAX));
    if let Some((folder, len_max)) = own_folder.or(in_history)
        && let Err(error) = audit.write_to(folder, len_max)
    {
        tracing::warn!(%error, "no audit files are written: the system starts no thread");
    }
}

/// Returns the settings by which the node discovers others and is discovered.
fn discovery(config: &Config) -> Result<Discovery, Error> {
    let realm = match &config.mesh.realm {
        Some(realm) => Some(realm.clone()),
        None => config.tls.realm_name()?,
    };
    Ok(Discovery {
        realm: realm.unwrap_or_else(|| DEFAULT_REALM.to_owned()),
        name: (config.node.name != config::NodeSection::default().name)
            .then(|| config.node.name.as_str().into()),
        role: config.mesh.role,
        advertise: config.mesh.advertise.clone(),
        bootstrap: config.mesh.bootstrap.clone(),
        membership: config.membership.clone(),
        dht: config.dht.node.clone(),
        limits: config.dht.limits,
        relay: config.relay,
        pubsub: config.pubsub,
        saved: saved::read(config.table_file().as_deref()),
    })
}

/// Resources that a node holds until its tree has ended.
struct NodeGuards {
    _mesh: ShutdownGuard,
    _entities: entities::Closer,
    _detector: Option<BlockingDetector>,
    _lease: Option<Arc<RuntimeLease>>,
}

impl NodeGuards {
    fn new(
        mesh: &Mesh,
        entities: &EntityRuntime,
        detector: Option<BlockingDetector>,
        lease: Option<Arc<RuntimeLease>>,
    ) -> Self {
        Self {
            _mesh: mesh.ending(),
            _entities: entities::Closer(entities.clone()),
            _detector: detector,
            _lease: lease,
        }
    }
}

/// Ends a node once its tree has ended, or the runtime in which it is.
async fn end(mut events: broadcast::Receiver<Event>, _guards: NodeGuards) {
    while !matches!(events.recv().await, Err(broadcast::error::RecvError::Closed)) {}
}

fn reloaded_tree(
    declared: ChildSpec,
    root: &RunningTree,
    context: &admin::NodeContext,
) -> ReloadedTree {
    let settings = Arc::clone(&context.settings);
    ReloadedTree { declared, of_any_node: tree_spec, running: root.observer(), settings }
}

/// Identity with which a node starts.
struct OpenIdentity {
    credentials: Credentials,
    certificates: CertificateFiles,
    /// Lock of the files, if the credentials are those of the configuration.
    lock: Option<crate::identity::Lock>,
    quarantine: Option<Quarantine>,
}

/// Returns the credentials that the program has given, or else those of the configuration.
///
/// Only a service starts with damaged files. A command that uses the identity for one request has nothing to do alone.
fn open_identity(
    config: &Config,
    credentials: Option<Credentials>,
    is_service: bool,
) -> Result<OpenIdentity, Error> {
    let certificates = CertificateFiles::new(config, credentials.is_some());
    if let Some(credentials) = credentials {
        return Ok(OpenIdentity { credentials, certificates, lock: None, quarantine: None });
    }

    let (credentials, quarantine) =
        if is_service { quarantine::open(config)? } else { (config.tls.credentials()?, None) };
    Ok(OpenIdentity { credentials, certificates, lock: config.tls.lock()?, quarantine })
}

/// Checks the files of a voter, and prepares the data folder.
fn prepare_files(config: &Config, ignores_voter_files: bool) -> Result<(), Error> {
    if !ignores_voter_files {
        voter::check_files(config)?;
    }
    operation::prepare_data_folder(config)
}

fn stored_counters(config: &Config) -> Counters {
    config.counters_file().map_or_else(Counters::in_memory, Counters::open)
}

/// Returns the configured addresses of nodes.
fn address_book(config: &Config) -> AddressBook {
    let book = AddressBook::default();
    book.set_former(config.table_file().as_deref().map(saved::own_addresses).unwrap_or_default());
    for (peer, addresses) in &config.peers {
        book.add(*peer, addresses.iter().copied());
    }
    book
}

/// Returns the incarnation of this start: greater than all earlier ones, even if the clock was set back.
fn next_incarnation(
    simulation: Option<&builder::Simulation>,
    counters: &Counters,
    credentials: &Credentials,
) -> u64 {
    if let Some(simulation) = simulation {
        return simulation.incarnation;
    }
    let now_ms = millis(credentials.now());
    counters.next(INCARNATION, now_ms)
}

/// Returns the tree that every node has, with an empty workload tier. Policies in the configuration name its paths.
#[doc(hidden)]
pub fn tree_spec() -> Result<ChildSpec, Error> {
    declared_tree_with(Vec::new())
}

/// Returns the tree that every node has, with these children in the workload tier.
#[doc(hidden)]
pub fn declared_tree_with(workloads: Vec<ChildSpec>) -> Result<ChildSpec, Error> {
    let mut config = Config::default();
    config.transport.listen = Vec::new();
    config.admin = config::AdminSection {
        socket: config::DataPath::At(admin::SOCKET.into()),
        listen: config::Listen::At(http::ADDRESS),
        ..config::AdminSection::default()
    };

    let infrastructure = macula_infra::stack::Config {
        telemetry: AdminInterfaces::new(&config, TokioClock.now()).workers(&config)?,
        transport: config.transport.clone(),
        ..macula_infra::stack::Config::new(crate::identity::ephemeral()?, 0)
    };
    tree(&config, infrastructure, Kinds::default(), workloads).map(|tree| tree.root.into())
}

/// Running node, until its [shutdown](Self::shutdown).
///
/// Clones are cheap and refer to the same node. A node whose clones are all dropped goes on running.
///
/// A program usually opens the folder that `macula init` has made, starts its work, and waits for Ctrl-C or SIGTERM:
///
/// ```no_run
/// use macula_workload::{Node, Result};
///
/// async fn poll() -> Result<()> {
///     std::future::pending().await
/// }
///
/// #[tokio::main]
/// async fn main() -> Result<()> {
///     let node = Node::open("mesh/one").await?;
///     node.spawn_task("poller", poll).await?;
///     Ok(node.run_until_signal().await?)
/// }
/// ```
///
/// The node is also the client of each subsystem. The [front page](crate) has an example of each.
///
/// ```
/// # use macula_workload::Node;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), macula_workload::Error> {
/// // A node without a folder has an identity of its own, and is the only one in its realm.
/// let node = Node::start().await?;
/// node.kv().put("colour", "red").await?;
///
/// let area = |(width, height): (u32, u32)| async move { Ok::<_, String>(width * height) };
/// node.rpc().serve("geometry.area", area).await?;
/// let area: u32 = node.rpc().request("geometry.area", &(6, 7)).await?;
/// assert_eq!(area, 42);
/// node.shutdown().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
#[doc(alias("ActorSystem", "silo"))]
pub struct Node(Arc<RunningNode>);

#[derive(Debug)]
struct RunningNode {
    /// Signal for the program, by which jobs and subscriptions know that a handler has seen a drain.
    drain_signal: DrainSignal,
    root: RunningTree,
    infrastructure: Infrastructure,
    platform: Platform,
    entities: EntityRuntime,
    jobs: Jobs,
    /// Supervisor of the workers of job queues, from the first one on.
    job_workers: OnceCell<SupervisorHandle>,
    workload: SupervisorHandle,
    /// Configuration with which the node has started.
    config: Arc<Config>,
    reloader: Arc<Reloader>,
    gateways: NodeGateways,
    health: HealthCheck,
    drain: NodeDrain,
    admin: AdminInterfaces,
    runtime: NodeRuntime,
    /// `None` once the node has stopped.
    files: Mutex<Option<OpenFiles>>,
}

/// Files that belong to a node while it runs. The lock goes last.
#[derive(Debug)]
struct OpenFiles {
    /// Tasks that observe the files and the health of the node.
    tasks: Option<JoinSet<()>>,
    table: Option<RoutingTableSaver>,
    _counters: CountersSaver,
    /// Afterwards the identity can be used again.
    _lock: Option<crate::identity::Lock>,
}

impl Node {
    /// Returns a builder for a node with options.
    #[must_use]
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Starts a node with the defaults.
    ///
    /// # Errors
    ///
    /// As [`Builder::start`].
    pub async fn start() -> Result<Self, Error> {
        Self::builder().start().await
    }

    /// Starts a worker in the workload tier, and returns its handle. The policy in
    /// `[supervision."workload/ID"]` of the configuration overrides the one in the code.
    ///
    /// A worker that fails again and again is delayed and disturbs no other: by its own back-off, or
    /// else, after five restarts in ten seconds, by one from 1 to 30 seconds. With an
    /// [intensity](Worker::intensity) of its own, it is given up instead.
    ///
    /// Workers stop in the reverse order of these calls, so a `post_stop` can use the earlier workers. With
    /// [`Worker::retry_first_start`], a failed start is retried, and is no error.
    ///
    /// # Errors
    ///
    /// [`AdminError`] if its id is taken, its policy is illegal, or its start fails; it is then not
    /// listed. A bootstrap node starts none.
    #[doc(alias("start_link", "actorOf"))]
    pub async fn spawn<A: Supervisable>(&self, worker: Worker<A>) -> Result<A::Handle, AdminError> {
        let (spec, handle) = worker.split();
        self.start_spec(spec).await?;
        Ok(handle)
    }

    /// Starts a supervisor in the workload tier, and returns its handle.
    ///
    /// # Errors
    ///
    /// As [`spawn`](Self::spawn); the children that had started are stopped again.
    pub async fn spawn_supervisor(
        &self,
        supervisor: Supervisor,
    ) -> Result<SupervisorHandle, AdminError> {
        let (spec, handle) = supervisor.split();
        self.start_spec(spec).await?;
        Ok(handle)
    }

    /// Starts any child in the workload tier: a partition or task supervisor, for instance.
    ///
    /// # Errors
    ///
    /// As [`spawn`](Self::spawn).
    pub async fn spawn_child(
        &self,
        child: impl Into<ChildSpec>,
    ) -> Result<StartedChild, AdminError> {
        self.start_spec(child.into()).await
    }

    fn start_spec(&self, child: ChildSpec) -> BoxFuture<'_, Result<StartedChild, AdminError>> {
        // Boxed, so that programs do not compile it again.
        Box::pin(async move {
            if self.0.config.mesh.role == MemberRole::Bootstrap {
                return Err(AdminError::Refused(BOOTSTRAP));
            }
            self.0.workload.start_child(child).await
        })
    }

    /// Returns the id of this node.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.0.infrastructure.mesh.node()
    }

    /// Returns the time of this node's wall clock, for dates that nodes exchange or store.
    ///
    /// In a simulated mesh (`test::LocalMesh`) the time is virtual, and tests can set the clock of a node.
    #[must_use]
    pub fn wall_clock(&self) -> SystemTime {
        UNIX_EPOCH + TokioClock.since_epoch()
    }

    /// Returns the parts of the infrastructure tier, for inspection and fault injection.
    #[doc(hidden)]
    pub fn infrastructure(&self) -> &Infrastructure {
        &self.0.infrastructure
    }

    /// Returns the list in which a gateway registers itself for the admin interfaces.
    #[doc(hidden)]
    pub fn gateways(&self) -> &NodeGateways {
        &self.0.gateways
    }

    /// Returns the network of this node: members, connections, access rules and the DHT.
    #[must_use]
    pub fn mesh(&self) -> &Mesh {
        &self.0.infrastructure.mesh
    }

    /// Returns a handle to the actors of another node.
    ///
    /// ```no_run
    /// # async fn example(node: macula_workload::Node, other: macula_workload::NodeId)
    /// # -> Result<(), macula_workload::remote::CallError> {
    /// let scoreboard = node.remote(other).handle::<String, u32>("workload/scoreboard");
    /// let points = scoreboard.call(&"ada".to_owned()).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn remote(&self, node: NodeId) -> Remote {
        self.0.infrastructure.mesh.remote(node)
    }

    /// Serves an actor of this node under a name, for as long as the node runs. Await the result to begin.
    ///
    /// Other nodes send requests `Q` to the [name](Self::named), and get responses `R`. `message` converts a request into the
    /// actor's own message.
    ///
    /// # Errors
    ///
    /// [`ServeError`](crate::remote::ServeError) if the name is not valid or is in use, or if this is a bootstrap node;
    /// nothing changed.
    #[doc(alias("register_name", "registry"))]
    pub fn register<M, Q, R>(
        &self,
        name: &str,
        handle: &Handle<M>,
        message: impl Fn(Q, ReplyTo<R>) -> M + Send + Sync + 'static,
    ) -> RegisterBuilder<'_>
    where
        M: ractor::Message,
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
    {
        self.mesh().register(name, handle, message)
    }

    /// Returns the node that serves an actor under a name: this one if it does.
    ///
    /// # Errors
    ///
    /// [`LocateError`] if no node serves it, or if the directory does not answer.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, nothing happens.
    pub async fn resolve(&self, name: &str) -> Result<Remote, LocateError> {
        self.0.infrastructure.mesh.resolve(name).await
    }

    /// Returns a typed handle to the actor with a name, on any node of the mesh.
    ///
    /// ```no_run
    /// # async fn example(node: macula_workload::Node) -> Result<(), macula_workload::remote::CallError> {
    /// let scoreboard = node.named::<String, u32>("workload/scoreboard");
    /// let points = scoreboard.call(&"ada".to_owned()).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    #[doc(alias = "whereis")]
    pub fn named<Q, R>(&self, name: &str) -> NamedHandle<Q, R> {
        self.0.infrastructure.mesh.named(name)
    }

    /// Begins to describe an actor that takes several types of request under a name.
    ///
    /// [`ActorService`] has an example.
    pub fn service<M: ractor::Message>(&self, name: &str) -> ActorService<M> {
        self.mesh().service(name)
    }

    /// Returns the client of the [service](Self::service) with a name, on any node of the mesh.
    #[must_use]
    pub fn client(&self, name: &str) -> ServiceClient {
        self.mesh().client(name)
    }

    /// Returns the client for procedures, with providers on any node.
    #[must_use]
    pub fn rpc(&self) -> &Rpc {
        self.0.infrastructure.mesh.rpc()
    }

    /// Returns the client for topics, with publishers and subscribers on any node.
    #[must_use]
    pub fn pubsub(&self) -> &PubSub {
        self.0.infrastructure.mesh.pubsub()
    }

    /// Returns the client of the last-writer-wins registers. A bootstrap node has none.
    ///
    /// An actor of the platform takes typed messages for the bucket `registers` of [`crdt`](Self::crdt). All nodes that use
    /// registers replicate that bucket.
    #[must_use]
    pub fn registers(&self) -> &Registers {
        &self.0.platform.registers
    }

    /// Returns the client of the replicated data types, which every node may write at any time. A bootstrap node has none.
    ///
    /// ```no_run
    /// # async fn example(node: macula_workload::Node) -> Result<(), macula_workload::crdt::Error> {
    /// let players = node.crdt().or_set::<String>("lobby/players");
    /// players.insert(&"ada".to_owned()).await?;
    /// assert!(players.contains(&"ada".to_owned()).await?);
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn crdt(&self) -> &Crdts {
        &self.0.platform.types.crdts
    }

    /// Returns the client of the key-value store, which the voters of the realm replicate.
    ///
    /// ```no_run
    /// # async fn example(node: macula_workload::Node) -> Result<(), macula_workload::kv::Error> {
    /// node.kv().put("config/limit", "10").await?;
    /// let limit = node.kv().get("config/limit").await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn kv(&self) -> &Kv {
        &self.0.platform.consensus.kv
    }

    /// Returns views of all entities for operators: their placement, and what is stored.
    ///
    /// [`spawn_entities`](Self::spawn_entities) hosts a kind, and [`entity`](Self::entity) calls one.
    #[must_use]
    pub fn entities(&self) -> &EntityRuntime {
        &self.0.entities
    }

    /// Returns the job queues of the cluster, for operators.
    ///
    /// [`spawn_queue`](Self::spawn_queue) runs the jobs of a queue, and [`enqueue`](Self::enqueue) adds one.
    #[must_use]
    pub fn jobs(&self) -> &Jobs {
        &self.0.jobs
    }

    pub(crate) fn health_check(&self) -> &HealthCheck {
        &self.0.health
    }

    pub(crate) fn job_workers(&self) -> &OnceCell<SupervisorHandle> {
        &self.0.job_workers
    }

    pub(crate) fn program_runtime(&self) -> tokio::runtime::Handle {
        self.0.runtime.program()
    }

    pub(crate) fn entity_version(&self) -> Option<&str> {
        self.0.config.entities.version.as_deref()
    }

    /// Returns the client of the elections, whose leaders get fencing tokens.
    #[must_use]
    pub fn elections(&self) -> &Elections {
        &self.0.platform.consensus.elections
    }

    /// Starts a singleton in the workload tier. Of all nodes that start it, only the elected leader runs its child.
    ///
    /// # Errors
    ///
    /// [`SingletonError`]; nothing was started.
    pub async fn spawn_singleton(
        &self,
        singleton: Singleton,
    ) -> Result<StartedChild, SingletonError> {
        Ok(self.start_spec(singleton.spec()?).await?)
    }

    /// Returns the actor that exchanges messages between replicas, for fault injection.
    #[doc(hidden)]
    pub fn replicator(&self) -> &crdt::Replicator {
        &self.0.platform.types
    }

    /// Returns the consensus handles of this node.
    #[doc(hidden)]
    pub fn consensus(&self) -> &Consensus {
        &self.0.platform.consensus
    }

    /// Returns the supervisor of the workload tier.
    #[must_use]
    pub fn workload(&self) -> &SupervisorHandle {
        &self.0.workload
    }

    /// Returns the supervisor at a path, such as `workload/rooms`.
    #[must_use]
    pub fn supervisor(&self, path: impl AsRef<str>) -> Option<SupervisorHandle> {
        self.0.root.supervisor(&Path::parse(path.as_ref()).ok()?)
    }

    /// Subscribes to the events of the supervision tree.
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<Event> {
        self.0.root.events()
    }

    /// Returns a snapshot of the supervision tree.
    pub async fn snapshot(&self) -> TreeNode {
        self.0.root.snapshot().await
    }

    /// Measures the rates of messages for a period, and returns the load of each actor with a mailbox.
    pub async fn actor_loads(&self, period: Duration) -> BTreeMap<Path, ActorLoad> {
        self.0.root.actor_loads(period).await
    }

    /// Returns the variant of the message that the child of a crash report was handling, without its content.
    ///
    /// Returns `None` for other [events](Self::events), for a failure outside of a handler, and after 1,024 further reports.
    #[must_use]
    pub fn message_variant(&self, event: &Event) -> Option<String> {
        self.0.root.observer().message_variant(event)
    }

    /// Returns whether the node is ready, and its findings. The check waits for no disk and no other node.
    ///
    /// Findings about disks, limits and other voters need a node with a folder or an admin interface.
    pub async fn health(&self) -> Health {
        self.0.health.now().await
    }

    /// Waits until the node ends by itself, for instance after a meltdown of its root.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the method can be called again.
    pub async fn wait(&self) -> ExitReason {
        self.0.root.wait().await
    }
}
