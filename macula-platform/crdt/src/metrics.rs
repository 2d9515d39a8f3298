//! Metrics of replicated types. All but the last two have the label `bucket`.

use macula_core::metrics::real;

use super::codec::count;
use super::replication::Stats;

macula_core::metrics! {
    /// Keys, by bucket.
    pub(super) Gauge KEYS = "macula_crdt_keys";
    /// Approximate size of the keys, by bucket.
    pub(super) Gauge WEIGHT = "macula_crdt_weight_bytes";
    /// Ranges of the causal context, by bucket: one for each replica if nothing is missing.
    pub(super) Gauge SPANS = "macula_crdt_context_spans";
    /// Approximate size of own changes that wait for acknowledgements, by bucket.
    pub(super) Gauge BUFFERED = "macula_crdt_buffered_bytes";
    /// Members, by bucket.
    pub(super) Gauge MEMBERS = "macula_crdt_members";
    /// Other members that are reachable, by bucket.
    pub(super) Gauge IN_TOUCH = "macula_crdt_members_in_touch";
    /// Garbage collections of departed replicas, by bucket.
    pub(super) Gauge EPOCH = "macula_crdt_collections";
    /// Changes, by bucket and outcome: written here, joined from others, refused, or tidied.
    pub(super) Counter CHANGES = "macula_crdt_changes_total";
    /// Comparisons with other members, by bucket and outcome.
    pub(super) Counter COMPARISONS = "macula_crdt_comparisons_total";
    /// States that were fetched by comparisons, by bucket.
    pub(super) Counter FETCHED = "macula_crdt_states_fetched_total";
    /// Messages that were dropped, by bucket and reason.
    pub(super) Counter DROPPED = "macula_crdt_messages_dropped_total";
    /// Times that this member started again because the others had evicted it, by bucket.
    pub(super) Counter RESYNCS = "macula_crdt_resyncs_total";
    /// Timestamps that were too far in the future, by bucket.
    pub(super) Counter SKEWED = "macula_crdt_stamps_skewed_total";
    /// Times that the wall clock was set back, by bucket.
    pub(super) Counter SET_BACK = "macula_crdt_clock_set_back_total";
    /// Buckets of this node.
    pub(super) Gauge BUCKETS = "macula_crdt_buckets";
    /// Frames that were lost before they were sent.
    pub(super) Counter LOST = "macula_crdt_frames_lost_total";
}

/// Updates the metrics that all buckets of a node share.
pub(super) fn report_node(buckets: usize, lost: u64) {
    ::metrics::gauge!(BUCKETS).set(gauge(buckets));
    ::metrics::counter!(LOST).absolute(lost);
}

/// Resets the gauges of a bucket that the node has left. The counters stay.
pub(super) fn forget(bucket: &str) {
    report_size(bucket, &Stats::default());
}

/// Updates the metrics of a bucket.
pub(super) fn report(bucket: &str, stats: &Stats) {
    report_size(bucket, stats);
    report_events(bucket, stats);
}

fn report_size(bucket: &str, stats: &Stats) {
    let gauges = [
        (KEYS, gauge(stats.keys)),
        (WEIGHT, gauge(stats.weight)),
        (SPANS, gauge(stats.spans)),
        (BUFFERED, gauge(stats.buffered)),
        (MEMBERS, gauge(stats.members)),
        (IN_TOUCH, gauge(stats.in_touch)),
        (EPOCH, real(stats.epoch)),
    ];
    for (name, value) in gauges {
        ::metrics::gauge!(name, "bucket" => bucket.to_owned()).set(value);
    }
}

fn report_events(bucket: &str, stats: &Stats) {
    let counters = [
        (CHANGES, "outcome", "written", stats.written),
        (CHANGES, "outcome", "joined", stats.joined),
        (CHANGES, "outcome", "refused", stats.refused),
        (CHANGES, "outcome", "tidied", stats.tidied),
        (COMPARISONS, "outcome", "done", stats.compared),
        (COMPARISONS, "outcome", "given_up", stats.given_up),
        (DROPPED, "why", "malformed", stats.malformed),
        (DROPPED, "why", "disk", stats.dropped),
    ];
    for (name, label, label_value, value) in counters {
        ::metrics::counter!(name, "bucket" => bucket.to_owned(), label => label_value)
            .absolute(value);
    }
    let counters = [
        (FETCHED, stats.fetched),
        (RESYNCS, stats.resyncs),
        (SKEWED, stats.skewed),
        (SET_BACK, stats.set_back),
    ];
    for (name, value) in counters {
        ::metrics::counter!(name, "bucket" => bucket.to_owned()).absolute(value);
    }
}

fn gauge(len: usize) -> f64 {
    real(count(len))
}
