//! Findings about limits and overload. A condition counts only after it has lasted for some seconds.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use macula_infra::pubsub::DropReason;
use macula_infra::relay;
use macula_platform::crdt::Crdts;
use rustix::process::{Resource, getrlimit};

use super::check::HealthCheck;
use super::finding::NodeFinding;
use super::kind::FindingKind as Kind;
use super::store;

/// Interval of the samples.
const SAMPLE_EVERY: Duration = Duration::from_secs(2);

/// Number of the latest samples that count.
const SAMPLES: u32 = 5;

/// Number of these samples with new refusals from which they are a finding.
const REFUSING_SAMPLES_MIN: u32 = 3;

/// Settings that the samples are compared with, and the parts of the node that only they read.
#[derive(Debug, Clone)]
pub(crate) struct NodeLimits {
    pub(crate) has_seeds: bool,
    pub(crate) connections_max: usize,
    pub(crate) relay: relay::Config,
    pub(crate) crdts: Crdts,
    pub(crate) buckets_max: usize,
    /// Number of clients that the admin interfaces have refused at a limit.
    pub(crate) admin_refusals: Arc<AtomicU64>,
}

/// Latest samples of one condition.
#[derive(Debug, Default)]
struct SampleHistory {
    /// A bit for each sample, the latest one lowest.
    bits: u32,
    /// Value of the counter at the latest sample.
    count: u64,
}

impl SampleHistory {
    /// Adds a sample, and returns the number of the latest ones in which the condition held.
    fn add(&mut self, holds: bool) -> u32 {
        self.bits = (self.bits << 1 | u32::from(holds)) & ((1 << SAMPLES) - 1);
        self.bits.count_ones()
    }

    /// Adds a sample of a state, and returns true if the state has lasted.
    fn lasts(&mut self, holds: bool) -> bool {
        self.add(holds) == SAMPLES
    }

    /// Adds a sample of a counter, and returns true if the counter keeps growing.
    fn grows(&mut self, count: u64) -> bool {
        let has_grown = count > std::mem::replace(&mut self.count, count);
        self.add(has_grown) >= REFUSING_SAMPLES_MIN
    }
}

/// Reports the lasting conditions, until the future is dropped.
pub(super) async fn watch(check: HealthCheck, limits: NodeLimits) {
    let mut histories: BTreeMap<&str, SampleHistory> = BTreeMap::new();
    loop {
        let mut findings = Vec::new();
        for (kind, reason, holds) in states(&check, &limits) {
            if histories.entry(reason).or_default().lasts(holds) {
                findings.push(NodeFinding::new(kind, reason));
            }
        }
        for (kind, reason, count) in refusals(&check, &limits) {
            if histories.entry(reason).or_default().grows(count) {
                findings.push(NodeFinding::new(kind, reason));
            }
        }
        let clocks = check.mesh.dht().clock_warnings().into_iter();
        findings.extend(clocks.map(|warning| NodeFinding::new(Kind::ClockSkew, warning)));
        findings.extend(check.consensus.voter.iter().flat_map(store::near_limits));
        check.reported.set("limits", findings);
        tokio::time::sleep(SAMPLE_EVERY).await;
    }
}

/// Returns the states that are a finding if they last, each with whether it holds now.
fn states(check: &HealthCheck, limits: &NodeLimits) -> [(Kind, &'static str, bool); 7] {
    let (mesh, gives) = (&check.mesh, &limits.relay.gives);
    let (is_alone, carried) =
        (mesh.membership().peers().borrow().is_empty(), mesh.relay().carried());
    let needs_relay = mesh.listening().is_empty() && limits.relay.uses != relay::ClientMode::Never;
    [
        (Kind::NoPeers, "the node has seeds, but no other member", limits.has_seeds && is_alone),
        (
            Kind::OpenFilesLimit,
            "the process uses nine tenths of its open files",
            has_few_files_left(),
        ),
        (
            Kind::ConnectionLimit,
            "the node has transport.admission.connections_max connections",
            mesh.pool_stats().live >= limits.connections_max,
        ),
        (
            Kind::RelayLimit,
            "this relay has its maximum number of reservations or relayed connections",
            carried.reservations >= gives.reservations_max
                || carried.circuits >= gives.circuits_max,
        ),
        (
            Kind::NoRelay,
            "the node has neither a listen address nor a relay",
            needs_relay && !is_alone && mesh.relay().places().is_empty(),
        ),
        (
            Kind::NamesUnannounced,
            "other nodes cannot find some names or subscriptions of this node",
            !is_alone && mesh.unannounced() > 0,
        ),
        (
            Kind::BucketLimit,
            "the node holds crdt.buckets_max buckets, and opens no further one",
            limits.crdts.buckets().len() >= limits.buckets_max,
        ),
    ]
}

/// Returns the counters of refusals, which are a finding if they keep growing.
fn refusals(check: &HealthCheck, limits: &NodeLimits) -> [(Kind, &'static str, u64); 4] {
    let mesh = &check.mesh;
    let dropped = mesh.pubsub().delivery_report_of_all().dropped;
    [
        (
            Kind::ConnectionLimit,
            "calls fail because the connection pool is full",
            mesh.pool_stats().denied_full,
        ),
        (
            Kind::CallsOverloaded,
            "the node refuses calls of other nodes as overloaded",
            mesh.overloaded_calls(),
        ),
        (
            Kind::MessagesDropped,
            "slow subscribers lose messages that this node publishes",
            dropped.get(&DropReason::SlowSubscriber).copied().unwrap_or(0),
        ),
        (
            Kind::AdminLimit,
            "the admin interfaces refuse requests or streams at a limit",
            limits.admin_refusals.load(Ordering::Relaxed),
        ),
    ]
}

/// Returns true if the process uses nine tenths of its open files. Only Linux reports their number.
fn has_few_files_left() -> bool {
    let Some(limit) = getrlimit(Resource::Nofile).current else { return false };
    let open = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
    u64::try_from(open).unwrap_or(u64::MAX) >= limit - limit / 10
}

#[cfg(test)]
mod tests {
    use super::SampleHistory;

    #[test]
    fn state_is_a_finding_only_while_it_lasts() {
        let mut history = SampleHistory::default();
        let found = [1, 1, 0, 1, 1, 1, 1, 1, 1, 0].map(|holds| u8::from(history.lasts(holds == 1)));
        assert_eq!(found, [0, 0, 0, 0, 0, 0, 0, 1, 1, 0]);
    }

    #[test]
    fn refusals_are_a_finding_if_they_repeat_and_not_after_one_burst() {
        let mut history = SampleHistory::default();
        let counts = [900, 900, 900, 900, 900, 901, 902, 902, 903, 903, 903];
        let found = counts.map(|count| u8::from(history.grows(count)));
        assert_eq!(found, [0, 0, 0, 0, 0, 0, 0, 0, 1, 1, 0]);
    }
}
