//! Metrics of NAT traversal.

use macula_core::metrics::gauge_value;

use super::status::{NatKind, PathKind};

macula_core::metrics! {
    /// Attempts to replace a relayed connection by hole punching, by outcome: `direct`, or the reason of the failure.
    pub(super) Counter ATTEMPTS = "macula_nat_attempts_total";
    /// Datagrams that this node has sent for hole punching and for checks.
    pub(super) Counter PROBES = "macula_nat_probes_total";
    /// Connections that were left because their path carried no data.
    pub(super) Counter STALLED = "macula_nat_stalled_paths_total";
    /// Changes of this node's addresses, and resumptions after a suspend.
    pub(super) Counter CHANGES = "macula_nat_network_changes_total";
    /// Connected peers, by the kind of their path.
    pub(super) Gauge PATHS = "macula_nat_paths";
    /// 1 for the kind of this node's NAT, and 0 for the other kinds.
    pub(super) Gauge KIND = "macula_nat_kind";
}

/// Records the kind of the node's NAT, and the paths to its peers.
pub fn record(nat: NatKind, paths: &[PathKind]) {
    for kind in NatKind::ALL {
        ::metrics::gauge!(KIND, "kind" => kind.name()).set(u8::from(kind == nat));
    }
    for kind in PathKind::ALL {
        let count = paths.iter().filter(|path| **path == kind).count();
        ::metrics::gauge!(PATHS, "path" => kind.name()).set(gauge_value(count));
    }
}
