//! The metrics of this tier.

use macula_core::metrics::Metric;

use crate::{crdt, election, entity, kv, raft};

/// Returns the declarations of all metrics of this tier.
pub fn all() -> impl Iterator<Item = &'static Metric> {
    let subsystems = [
        crdt::metrics::METRICS,
        election::metrics::METRICS,
        entity::metrics::METRICS,
        kv::metrics::METRICS,
        raft::metrics::METRICS,
    ];
    subsystems.into_iter().flatten()
}
