//! Metrics of a node's health.

use std::time::Duration;

use super::finding::Health;
use super::kind::FindingKind;

macula_core::metrics! {
    /// 1 while the node has a finding, by kind and by whether the kind affects readiness.
    Gauge FINDING = "macula_node_finding";
    /// End of a certificate's validity in seconds since the Unix epoch, by certificate: node, realm or admin.
    Gauge CERTIFICATE_EXPIRY = "macula_certificate_expiry_timestamp_seconds";
    /// Free space on a disk of the node, by folder: data, consensus or crdt.
    Gauge DISK_FREE = "macula_disk_free_bytes";
}

pub(super) fn record_findings(health: &Health) {
    for kind in FindingKind::ALL {
        let is_found = health.findings().iter().any(|finding| finding.kind == *kind);
        let affects = if kind.affects_readiness() { "true" } else { "false" };
        ::metrics::gauge!(FINDING, "kind" => kind.name(), "affects_readiness" => affects)
            .set(u8::from(is_found));
    }
}

pub(super) fn record_expiry(certificate: &'static str, until: Duration) {
    ::metrics::gauge!(CERTIFICATE_EXPIRY, "certificate" => certificate).set(until.as_secs_f64());
}

#[expect(clippy::cast_precision_loss, reason = "metrics are approximate")]
pub(super) fn record_free_space(folder: &'static str, free_bytes: u64) {
    ::metrics::gauge!(DISK_FREE, "folder" => folder).set(free_bytes as f64);
}
