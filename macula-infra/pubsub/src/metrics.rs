//! Names of the pub/sub metrics.

use super::message::DeliveryReport;
use macula_core::metrics::gauge_value;

macula_core::metrics! {
    /// Copies of messages that ended, by outcome: delivered, expired, or the reason of the drop.
    pub(super) Counter COPIES = "macula_pubsub_copies_total";
    /// Size of the payloads that this node published.
    pub(super) Histogram PAYLOAD = "macula_pubsub_payload_bytes";
    /// Copies of messages that have not ended yet.
    pub(super) Gauge PENDING = "macula_pubsub_pending_copies";
    /// Subscriptions of this node.
    pub(super) Gauge SUBSCRIPTIONS = "macula_pubsub_subscriptions";
    /// Sessions with other nodes, by end: publisher or subscriber.
    pub(super) Gauge SESSIONS = "macula_pubsub_sessions";
    /// Bytes of messages that are stored for later subscribers.
    pub(super) Gauge ARCHIVE_BYTES = "macula_pubsub_kept_bytes";
    /// Messages of other nodes that were refused, by reason.
    pub(super) Counter REFUSED = "macula_pubsub_refused_total";
    /// Prefixes of subscriptions that are not yet in the DHT.
    pub(super) Gauge UNANNOUNCED = "macula_pubsub_unannounced";
}

/// Records the number of pending deliveries of this node.
pub fn record(report: &DeliveryReport) {
    ::metrics::gauge!(PENDING)
        .set(gauge_value(usize::try_from(report.pending()).unwrap_or(usize::MAX)));
}
