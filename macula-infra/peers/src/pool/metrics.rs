//! The metrics of the connection pool.

use super::proto::Stats;

macula_core::metrics! {
    /// Connections to other nodes.
    pub(super) Gauge CONNECTIONS = "macula_pool_connections";
    /// Dials in progress.
    pub(super) Gauge DIALLING = "macula_pool_dials_active";
    /// Callers that wait for capacity in the pool.
    pub(super) Gauge WAITING = "macula_pool_waiting_callers";
    /// Peers whose connections have failed more often than not lately.
    pub(super) Gauge UNHEALTHY = "macula_pool_unhealthy_peers";
    /// Nodes that are remembered, by table.
    Gauge REMEMBERED = "macula_remembered_nodes";
    /// Addresses that were dialled, by outcome.
    pub(super) Counter DIALS = "macula_pool_dials_total";
    /// Connections that peers dialled.
    pub(super) Counter ACCEPTED = "macula_pool_accepted_total";
    /// Requests for a connection, by outcome.
    pub(super) Counter REQUESTS = "macula_pool_requests_total";
    /// Connections that the pool closed or lost, by reason.
    pub(super) Counter CLOSED = "macula_pool_closed_total";
}

/// Records the size of a table that has an entry for each node.
pub fn remembered(table: &'static str, nodes: usize) {
    ::metrics::gauge!(REMEMBERED, "table" => table).set(macula_core::metrics::gauge_value(nodes));
}

/// Records the statistics of the pool.
pub fn record(stats: &Stats) {
    let gauges = [
        (CONNECTIONS, stats.live),
        (DIALLING, stats.dialling),
        (WAITING, stats.waiting),
        (UNHEALTHY, stats.unhealthy),
    ];
    for (name, value) in gauges {
        ::metrics::gauge!(name).set(macula_core::metrics::gauge_value(value));
    }
    ::metrics::counter!(ACCEPTED).absolute(stats.accepted);
    let counters = [
        (DIALS, "outcome", "connected", stats.dials.saturating_sub(stats.dial_failures)),
        (DIALS, "outcome", "failed", stats.dial_failures),
        (REQUESTS, "outcome", "granted", stats.granted),
        (REQUESTS, "outcome", "pool_full", stats.denied_full),
        (REQUESTS, "outcome", "denied", stats.denied.saturating_sub(stats.denied_full)),
        (CLOSED, "reason", "evicted", stats.evicted),
        (CLOSED, "reason", "idle", stats.idle),
        (CLOSED, "reason", "lifetime", stats.aged),
        (CLOSED, "reason", "duplicate", stats.duplicates),
        (CLOSED, "reason", "upgraded", stats.upgraded),
        (CLOSED, "reason", "restarted_peer", stats.stale),
        (CLOSED, "reason", "overloaded", stats.overloaded),
        (CLOSED, "reason", "too_many_of_peer", stats.surplus),
        (CLOSED, "reason", "lost", stats.lost),
    ];
    for (name, label, value, count) in counters {
        ::metrics::counter!(name, label => value).absolute(count);
    }
}
