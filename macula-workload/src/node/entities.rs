//! Connection of entities to the mesh and to their stores.

use std::sync::Arc;

use macula_infra::mesh::{Mesh, MeshInternals as _};
use macula_infra::remote::{Context, TRACEPARENT};
use macula_infra::trace;
use macula_platform::entity::{
    EntityRuntime, EntityRuntimeInternals as _, EntityRuntimeParts, EntityService, EntityStores,
};
use macula_platform::jobs::{JobTelemetry, Jobs, JobsInternals as _, QueueKind};
use macula_platform::kv::Kv;

use super::entity_topics::QueueingPublisher;
use super::error::Error;
use super::runtime::RuntimeLease;
use crate::config::{EntitiesSection, NodeSection};

/// Port of the hosts of entities.
const PORT: &str = "macula/entity";

/// Returns the runtime of a node. `client` is a random number.
pub(super) fn runtime(
    config: &EntitiesSection,
    mesh: &Mesh,
    kv: &Kv,
    client: u64,
) -> Result<EntityRuntime, Error> {
    Ok(EntityRuntime::new(EntityRuntimeParts {
        node: mesh.node(),
        config: config.settings,
        kv: kv.clone(),
        stores: stores(config, kv)?,
        port: Arc::new(mesh.port_client(PORT)),
        publisher: Arc::new(QueueingPublisher::new(mesh.pubsub().clone())),
        system: Arc::new(QueueKind::new(client)),
        drain: mesh.drain_signal().clone(),
        client,
    }))
}

pub(super) fn serve(mesh: &Mesh, runtime: &EntityRuntime) -> Result<(), Error> {
    mesh.serve_port(PORT, Arc::new(EntityService(runtime.clone())))?.keep();
    Ok(())
}

/// Keeps the code of the program and the workers of queues off the threads of the node. Returns the queues.
pub(super) fn connect_runtimes(
    entities: &EntityRuntime,
    mesh: &Mesh,
    lease: Option<&RuntimeLease>,
    job_seed: u64,
) -> Jobs {
    if let Some(lease) = lease {
        entities.set_program_runtime(lease.program().clone());
    }

    let _entered = lease.map(|lease| lease.jobs().enter());
    Jobs::new(entities.clone(), mesh.drain_signal().clone(), job_seed)
}

/// Lets options name this node as their source, and jobs continue the traces of their producers.
pub(super) fn connect_telemetry(jobs: &Jobs, mesh: &Mesh, name: &str) {
    let has_name = name != NodeSection::default().name;
    jobs.set_telemetry(JobTelemetry {
        node: if has_name { name.to_owned() } else { mesh.node().to_string() },
        id: mesh.node(),
        outgoing: |span| {
            let call = Context::current();
            trace::outgoing(span, call.as_ref().and_then(|call| call.headers().get(TRACEPARENT)))
        },
        continues: |span, parent| {
            trace::continues(span, Some(parent));
            span.record("trace", trace::id(parent));
        },
    });
}

fn stores(config: &EntitiesSection, kv: &Kv) -> Result<EntityStores, Error> {
    let mut stores = EntityStores::new(kv);
    if let Some(store) = config.open_postgres().map_err(Error::EntityStore)? {
        stores = stores.with("postgres", store);
    }
    if let Some(store) = config.open_next_postgres().map_err(Error::EntityStore)? {
        stores = stores.with_next("postgres", store);
    }
    Ok(stores)
}

/// Closes the runtime when it is dropped: the handlers of its kinds refer to it.
pub(super) struct Closer(pub(super) EntityRuntime);

impl Drop for Closer {
    fn drop(&mut self) {
        self.0.close();
    }
}
