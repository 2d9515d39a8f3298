//! Background tasks that observe a node's disks, limits and voters, and log its findings.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::task::JoinSet;

use super::check::HealthCheck;
use super::disk::{self, WatchedFolder};
use super::finding::Health;
use super::kind::FindingKind;
use super::limits::{self, NodeLimits};
use super::store;

/// Kinds that are part of each start and stop, or that their subsystem logs itself.
const NOT_LOGGED: [FindingKind; 9] = [
    FindingKind::Starting,
    FindingKind::Draining,
    FindingKind::CertificateExpiring,
    FindingKind::ReloadFailed,
    FindingKind::RestartRequired,
    FindingKind::SubsystemDegraded,
    FindingKind::WorkloadFailing,
    FindingKind::AdminEndpointDown,
    FindingKind::ClockSkew,
];

/// Starts the tasks. The node polls the voters only if `sync_interval`, that of its membership, is given.
pub fn monitor(
    tasks: &mut JoinSet<()>,
    check: &HealthCheck,
    folders: Vec<WatchedFolder>,
    limits: NodeLimits,
    sync_interval: Option<Duration>,
) {
    tasks.spawn(disk::watch(folders, check.reported.clone(), disk::write_page).boxed());
    tasks.spawn(limits::watch(check.clone(), limits).boxed());
    if let Some(sync_interval) = sync_interval {
        tasks.spawn(store::watch_voters(check.clone(), sync_interval).boxed());
    }

    let check = check.clone();
    let mut log = FindingLog::default();
    tasks.spawn(async move { check.periodically(|health| log.update(health)).await }.boxed());
}

/// Log of the findings that begin and end. A finding is logged when two checks in a row have it.
#[derive(Debug, Default)]
struct FindingLog {
    previous: BTreeSet<FindingKind>,
    logged: BTreeSet<FindingKind>,
}

impl FindingLog {
    fn update(&mut self, health: &Health) {
        let findings =
            health.findings().iter().filter(|finding| !NOT_LOGGED.contains(&finding.kind));
        let current: BTreeSet<FindingKind> = findings.clone().map(|finding| finding.kind).collect();

        for finding in findings {
            if self.previous.contains(&finding.kind) && self.logged.insert(finding.kind) {
                let state = if finding.kind.affects_readiness() { "not ready: " } else { "" };
                let reason = &finding.reason;
                let remedy = &finding.remedy;
                tracing::warn!(finding = finding.kind.name(), "{state}{reason}: {remedy}");
            }
        }

        for ended in self.logged.difference(&current) {
            tracing::info!(finding = ended.name(), ready = health.is_ready(), "finding has ended");
        }
        self.logged.retain(|kind| current.contains(kind));
        self.previous = current;
    }
}
