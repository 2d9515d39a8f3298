//! Construction of the three tiers, and their connections to each other.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use macula_core::counters::Counters;
use macula_core::features::FeatureSet;
use macula_core::identity::NodeId;
use macula_core::network::PartPath;
use macula_core::random::SeededRng;
use macula_core::supervision::{
    Backoff, ChildSpec, ChildSpecInternals as _, Supervisor, SupervisorHandle,
    SupervisorInternals as _,
};
use macula_infra::enrolment::EnrolmentFiles;
use macula_infra::membership::MembershipInternals as _;
use macula_infra::membership::update::MemberRole;
use macula_infra::mesh::{Mesh, MeshInternals as _};
use macula_infra::stack::{Infrastructure, ServiceOptions};
use macula_platform::crdt::state::Kinds;
use macula_platform::entity::{EntityRuntime, EntityRuntimeInternals as _};
use macula_platform::tier::Platform;
use macula_platform::{consensus, crdt};

use super::error::Error;
use super::issuer_records::IssuerRecords;
use super::{entities, voter};
use crate::config::Config;
use crate::identity::NODE_CERTIFICATE;

/// Port for Raft messages between the members of the cluster. Access rules use the same name.
const RAFT: &str = "macula/raft";

/// The port of the key-value service.
const KV: &str = "macula/kv";

/// Port for cluster administration: changes of the voters and the leader.
const CHANGE: &str = "macula/raft/change";

/// Port at which a founder asks a client for the voters that it knows.
const KNOWN_VOTERS: &str = "macula/raft/known";

/// Port for replicas of the same CRDT buckets.
const CRDT: &str = "macula/crdt";

/// Id of the workload tier.
pub(super) const WORKLOAD: &str = "workload";

/// Id of the supervisor of the workers of job queues.
pub(crate) const JOB_WORKERS: &str = "macula-workers";

/// Maximum number of children of the workload tier.
pub const WORKLOADS_MAX: usize = 1_000_000;

/// Immediate restarts in [`WORKLOAD_PERIOD`] of a workload without a back-off of its own.
const WORKLOAD_INTENSITY: u32 = 5;

/// The period of [`WORKLOAD_INTENSITY`].
const WORKLOAD_PERIOD: Duration = Duration::from_secs(10);

/// Delay of further restarts: long enough to cost nothing, and short enough that a workload recovers soon after its
/// dependency.
pub(crate) const WORKLOAD_BACKOFF: Backoff =
    Backoff::exponential(Duration::from_secs(1), Duration::from_secs(30));

pub(super) struct TierTree {
    pub(super) root: Supervisor,
    pub(super) infrastructure: Infrastructure,
    pub(super) platform: Platform,
    pub(super) entities: EntityRuntime,
    /// Seed of the workers of job queues.
    pub(super) job_seed: u64,
    pub(super) workload: SupervisorHandle,
}

/// Builds the tree of a node, with these children in its workload tier. A bootstrap node has only the infrastructure
/// tier.
pub(super) fn tree(
    config: &Config,
    infrastructure: macula_infra::stack::Config,
    kinds: Kinds,
    workloads: Vec<ChildSpec>,
) -> Result<TierTree, Error> {
    let is_bootstrap = infrastructure.discovery.role == MemberRole::Bootstrap;
    if is_bootstrap && !workloads.is_empty() {
        return Err(Error::Workloads(workloads.len()));
    }

    let mut rng = infrastructure.seed.map_or_else(SeededRng::from_process, SeededRng::from_seed);
    let incarnation = infrastructure.incarnation;
    let counters = infrastructure.counters.clone();
    let contacts = voter::contacts(config, &infrastructure.discovery.saved);
    let (infrastructure_spec, infrastructure) =
        macula_infra::stack::spec_with_options(infrastructure, service_options(config))?;
    let mesh = &infrastructure.mesh;
    mesh.membership().set_features(FeatureSet::ALL.without(&config.runtime.held_features));

    let parts = consensus_parts(config, mesh, contacts, incarnation, counters, rng.next_u64());
    let mut consensus = config.consensus();
    let mut settings = config.crdt();
    if is_bootstrap {
        // A bootstrap node is a client of the voters, and stores nothing. The platform is built only for its handles:
        // the root below does not get that tier.
        consensus =
            consensus::Config { role: consensus::ClusterRole::Client, folder: None, ..consensus };
        settings = crdt::ReplicationConfig::default();
    }

    let origin = crdt::tree::ReplicaOrigin {
        node: mesh.node(),
        new_life: incarnation,
        seed: rng.next_u64(),
    };
    let wiring = crdt::tree::ReplicationTransport {
        call: Arc::new(mesh.port_client(CRDT)),
        near: mesh.membership().peers(),
        knows_mesh: mesh.membership().is_known(),
    };
    let types = crdt::tree::ReplicatorParts { settings, kinds, origin, wiring };
    let (platform_spec, platform) = macula_platform::tier::spec(&consensus, parts, types)?;
    mesh.enrolment().connect_store(Arc::new(IssuerRecords::new(&platform.consensus.kv)));
    let access = mesh.access().clone();
    platform.types.set_denials(move |node, bucket| {
        access.denies_part(node, CRDT, PartPath::One(bucket.as_bytes()))
    });

    let entities =
        entities::runtime(&config.entities, mesh, &platform.consensus.kv, rng.next_u64())?;
    if !is_bootstrap {
        entities::serve(mesh, &entities)?;
        if let Some(path) = config.entity_trials_file() {
            entities.record_trials_in(path);
        }
        if let Some(path) = config.bucket_members_file() {
            platform.types.remember_members_in(path);
        }
        mesh.serve_port(CRDT, Arc::clone(&platform.types.service))?.keep();
        mesh.serve_port(KNOWN_VOTERS, platform.consensus.known_voters_service())?.keep();
    }

    if let Some(voter) = &platform.consensus.voter {
        let services = &voter.services;
        mesh.serve_port(RAFT, Arc::clone(&services.raft))?.keep();
        mesh.serve_port(KV, Arc::clone(&services.kv))?.keep();
        mesh.serve_port(CHANGE, Arc::clone(&services.change))?.keep();
    }

    // The limit of the order applies to a restart of the tier. A stop of the node sets one from the time that it has left.
    let workload = Supervisor::dynamic(WORKLOAD, WORKLOADS_MAX)?
        .restart_dynamic_children()
        .stop_in_order(config.node.shutdown / 3)
        .intensity(WORKLOAD_INTENSITY, WORKLOAD_PERIOD)
        .backoff(WORKLOAD_BACKOFF)
        .intensity_per_child();
    let workload = workloads.into_iter().fold(workload, Supervisor::child);
    let (workload_spec, workload) = workload.split();
    let workload_spec = workload_spec.on_program_runtime();

    let root =
        Supervisor::new("root")?.intensity(10, Duration::from_secs(60)).child(infrastructure_spec);
    let root = if is_bootstrap { root } else { root.child(platform_spec).child(workload_spec) };
    Ok(TierTree { root, infrastructure, platform, entities, job_seed: rng.next_u64(), workload })
}

fn service_options(config: &Config) -> ServiceOptions {
    let certificate = config.tls.directory.as_ref().map(|folder| folder.join(NODE_CERTIFICATE));
    let enrolment_files = EnrolmentFiles { certificate, lists: config.revocations_file() };
    ServiceOptions { nat: config.nat.clone(), enrolment: config.enrolment, enrolment_files }
}

/// Returns the dependencies of consensus on the mesh.
fn consensus_parts(
    config: &Config,
    mesh: &Mesh,
    contacts: BTreeSet<NodeId>,
    incarnation: u64,
    counters: Counters,
    seed: u64,
) -> consensus::RaftKvParts {
    consensus::RaftKvParts {
        node: mesh.node(),
        mesh: consensus::MeshView {
            members: mesh.membership().peers(),
            is_known: mesh.membership().is_known(),
            contacts,
        },
        formation: config.formation,
        store_size: config.store_size,
        has_seeds: !config.mesh.bootstrap.seeds.is_empty() || !config.peers.is_empty(),
        raft: Arc::new(mesh.port_client(RAFT)),
        // An idle watch waits long at one voter, and has to notice that it has lost the link.
        kv: Arc::new(mesh.port_client(KV).failing_on_silence(config.transport.keep_alive)),
        change: Arc::new(mesh.port_client(CHANGE)),
        known_voters: Arc::new(mesh.port_client(KNOWN_VOTERS)),
        directory: mesh.directory(),
        new_life: incarnation,
        counters,
        seed,
        drain: mesh.drain_signal().clone(),
    }
}
