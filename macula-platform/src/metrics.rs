//! The metrics of this tier.

use macula_core::metrics::Metric;

use macula_platform_crdt as crdt;
use macula_platform_entity as entity;
use macula_platform_raft as raft;
use macula_platform_store::{election, kv};

/// Returns the declarations of all metrics of this tier.
pub fn all() -> impl Iterator<Item = &'static Metric> {
    let subsystems = [
        crdt::metrics::METRICS,
        election::metrics::METRICS,
        entity::metrics::METRICS,
        macula_platform_jobs::metrics::METRICS,
        kv::metrics::METRICS,
        raft::metrics::METRICS,
    ];
    subsystems.into_iter().flatten()
}
