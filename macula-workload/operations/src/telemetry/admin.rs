//! Metrics of the admin socket and the admin endpoint.

use macula_core::metrics::gauge_value;

macula_core::metrics! {
    /// Open connections of the admin endpoint.
    Gauge CONNECTIONS = "macula_admin_connections";
    /// Idle connections that the admin endpoint closed at its limit.
    Counter EVICTED = "macula_admin_evicted_connections_total";
    /// Open streams of events, by interface: http or socket.
    Gauge STREAMS = "macula_admin_streams";
    /// Clients that were refused, by limit: connections, requests or streams.
    Counter REFUSED = "macula_admin_refused_total";
}

pub(crate) fn record_connections(count: usize) {
    metrics::gauge!(CONNECTIONS).set(gauge_value(count));
}

pub(crate) fn count_eviction() {
    metrics::counter!(EVICTED).increment(1);
}

pub(crate) fn record_streams(interface: &'static str, count: usize) {
    metrics::gauge!(STREAMS, "interface" => interface).set(gauge_value(count));
}

pub(crate) fn count_refusal(limit: &'static str) {
    metrics::counter!(REFUSED, "limit" => limit).increment(1);
}
