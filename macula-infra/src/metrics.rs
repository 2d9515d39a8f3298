//! Metrics of this tier.

use macula_core::metrics::Metric;
use macula_infra_calls::{names, remote, rpc};
use macula_infra_discovery::{dht, membership};
use macula_infra_nat::{nat, relay};
use macula_infra_peers::pool;
use macula_infra_pubsub as pubsub;
use macula_infra_transport::{self as transport, audit};

use crate::mesh::Mesh;

/// Returns the declarations of all metrics of this tier.
pub fn all() -> impl Iterator<Item = &'static Metric> {
    let subsystems = [
        audit::metrics::METRICS,
        dht::metrics::METRICS,
        macula_infra_enrolment::metrics::METRICS,
        membership::metrics::METRICS,
        names::metrics::METRICS,
        nat::metrics::METRICS,
        pool::metrics::METRICS,
        pubsub::metrics::METRICS,
        relay::metrics::METRICS,
        remote::metrics::METRICS,
        rpc::metrics::METRICS,
        transport::metrics::METRICS,
    ];
    subsystems.into_iter().flatten()
}

/// Records the metrics that are sampled from a node instead of counted. Call this before each
/// export.
pub fn record(mesh: &Mesh) {
    pool::metrics::record(&mesh.pool_stats());
    transport::metrics::record(mesh.links().iter().filter_map(|link| link.peer().round_trip()));
    let paths: Vec<_> = mesh.paths().values().map(|path| path.kind).collect();
    nat::metrics::record(mesh.nat().reachability().nat, &paths);
    dht::metrics::record(&mesh.dht().stats());
    pubsub::metrics::record(&mesh.pubsub().delivery_report_of_all());
}
