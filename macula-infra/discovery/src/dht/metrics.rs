//! Metrics of the DHT.

use std::time::Duration;

use super::proto::node::Stats;
use macula_core::metrics::gauge_value;

macula_core::metrics! {
    /// Entries of the routing table.
    pub(super) Gauge ENTRIES = "macula_dht_table_entries";
    /// Records that are stored for other nodes.
    pub(super) Gauge RECORDS = "macula_dht_records";
    /// Operations that this node started, by command and outcome.
    pub(super) Counter COMMANDS = "macula_dht_commands_total";
    /// Duration of operations, by command.
    pub(super) Histogram COMMAND_DURATION = "macula_dht_command_duration_seconds";
    /// Records and providers that were refused, by side and reason.
    pub(super) Counter REFUSED = "macula_dht_refused_total";
    /// Violations of the protocol by peers, by offence.
    pub(super) Counter MISBEHAVED = "macula_dht_misbehaved_total";
    /// Entries of the routing table that have not answered lately.
    pub(super) Gauge QUESTIONABLE = "macula_dht_table_questionable_entries";
    /// Buckets of the routing table that have entries.
    pub(super) Gauge BUCKETS = "macula_dht_table_buckets";
    /// Size of the records that are stored for other nodes.
    pub(super) Gauge RECORD_BYTES = "macula_dht_record_bytes";
    /// Provider records that are stored for other nodes.
    pub(super) Gauge PROVIDERS = "macula_dht_providers";
    /// Records and providers that this node publishes.
    pub(super) Gauge PUBLISHED = "macula_dht_published";
    /// Records and providers that the stores of this node refused or evicted at a limit.
    pub(super) Counter CROWDED_OUT = "macula_dht_crowded_out_total";
    /// Lookups in progress.
    pub(super) Gauge SEARCHES = "macula_dht_lookups_active";
    /// Estimated number of nodes of the mesh; 0 if unknown.
    pub(super) Gauge POPULATION = "macula_dht_estimated_nodes";
    /// Operations that were answered from the cache.
    pub(super) Counter CACHE_HITS = "macula_dht_cache_hits_total";
    /// Requests of other nodes that were answered.
    pub(super) Counter SERVED = "macula_dht_requests_served_total";
    /// Requests of other nodes that were refused by rate limits.
    pub(super) Counter LIMITED = "macula_dht_requests_limited_total";
    /// Records that were copied to nodes that lacked them.
    pub(super) Counter REPAIRED = "macula_dht_records_repaired_total";
}

/// Counts an operation that has ended.
pub(super) fn ended(command: &'static str, took: Duration, is_answered: bool) {
    let outcome = if is_answered { "answered" } else { "failed" };
    ::metrics::histogram!(COMMAND_DURATION, "command" => command).record(took);
    ::metrics::counter!(COMMANDS, "command" => command, "outcome" => outcome).increment(1);
}

/// Records the state of this node's part of the table.
pub fn record(stats: &Stats) {
    let gauges = [
        (QUESTIONABLE, stats.table.questionable),
        (BUCKETS, stats.table.buckets),
        (RECORD_BYTES, stats.record_bytes),
        (PROVIDERS, stats.providers),
        (PUBLISHED, stats.published),
        (SEARCHES, stats.searches),
    ];
    for (name, value) in gauges {
        ::metrics::gauge!(name).set(gauge_value(value));
    }
    ::metrics::gauge!(POPULATION).set(stats.population.unwrap_or(0.0));
    let counters = [
        (CACHE_HITS, stats.hits),
        (SERVED, stats.served),
        (LIMITED, stats.limited),
        (REPAIRED, stats.repaired),
        (CROWDED_OUT, stats.crowded_out),
    ];
    for (name, value) in counters {
        ::metrics::counter!(name).absolute(value);
    }
}
