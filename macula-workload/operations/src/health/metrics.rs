//! Metrics of a node's health.

use std::time::Duration;

use macula_platform::jobs::QueueStatus;

use super::finding::Health;
use super::kind::FindingKind;

macula_core::metrics! {
    /// 1 while the node has a finding, by kind and by whether the kind affects readiness.
    Gauge FINDING = "macula_node_finding";
    /// End of a certificate's validity in seconds since the Unix epoch, by certificate: node, realm or admin.
    Gauge CERTIFICATE_EXPIRY = "macula_certificate_expiry_timestamp_seconds";
    /// Free space on a disk of the node, by folder: data, consensus or crdt.
    Gauge DISK_FREE = "macula_disk_free_bytes";
    /// Jobs in the queues that this node owns, by queue and state (`ready`, `running`, `delayed`, `blocked`, `dead`).
    Gauge QUEUE_JOBS = "macula_job_queue_jobs";
    /// Time for which the next ready job has waited for a worker, by queue.
    Gauge QUEUE_BACKLOG = "macula_job_queue_backlog_seconds";
    /// Longest time for which a due job has waited for earlier jobs with its key, by queue.
    Gauge QUEUE_BLOCKED = "macula_job_queue_blocked_seconds";
    /// Delayed jobs, by queue and reason (`scheduled`, `retrying`).
    Gauge QUEUE_DELAYED = "macula_job_queue_delayed_jobs";
    /// Size of all jobs and dead letters, by queue.
    Gauge QUEUE_BYTES = "macula_job_queue_bytes";
    /// Size beyond which jobs are refused, by queue.
    Gauge QUEUE_LIMIT = "macula_job_queue_limit_bytes";
    /// 1 during a pause, by queue.
    Gauge QUEUE_PAUSED = "macula_job_queue_paused";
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

#[expect(clippy::cast_precision_loss, reason = "metrics are approximate")]
pub(super) fn record_queue(name: &str, queue: &QueueStatus, backlog_s: u64, blocked_s: u64) {
    let jobs = |state| ::metrics::gauge!(QUEUE_JOBS, "queue" => name.to_owned(), "state" => state);
    jobs("ready").set(queue.ready as f64);
    jobs("running").set(queue.running as f64);
    jobs("delayed").set(queue.delayed as f64);
    jobs("blocked").set(queue.blocked as f64);
    jobs("dead").set(queue.dead as f64);

    // These counts have a metric of their own, so that the sum over the states has each job once.
    for (reason, count) in [("scheduled", queue.scheduled), ("retrying", queue.retrying)] {
        if count.is_some() || queue.delayed == 0 {
            ::metrics::gauge!(QUEUE_DELAYED, "queue" => name.to_owned(), "reason" => reason)
                .set(count.unwrap_or(0) as f64);
        }
    }

    ::metrics::gauge!(QUEUE_BLOCKED, "queue" => name.to_owned()).set(blocked_s as f64);
    ::metrics::gauge!(QUEUE_BACKLOG, "queue" => name.to_owned()).set(backlog_s as f64);
    ::metrics::gauge!(QUEUE_BYTES, "queue" => name.to_owned()).set(queue.bytes as f64);
    ::metrics::gauge!(QUEUE_LIMIT, "queue" => name.to_owned()).set(queue.bytes_max as f64);
    ::metrics::gauge!(QUEUE_PAUSED, "queue" => name.to_owned()).set(u8::from(queue.is_paused));
}

#[cfg(test)]
mod tests {
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::{QueueStatus, record_queue};

    #[test]
    fn queue_gauges_omit_a_count_of_delayed_jobs_that_is_unknown() {
        let mut queue = QueueStatus::default();
        queue.delayed = 3;
        queue.retrying = Some(1);

        let recorder = PrometheusBuilder::new().build_recorder();
        ::metrics::with_local_recorder(&recorder, || record_queue("mail", &queue, 0, 0));
        let text = recorder.handle().render();
        assert!(text.contains("\"retrying\"") && !text.contains("\"scheduled\""), "{text}");
    }
}
