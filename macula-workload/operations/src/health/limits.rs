//! Findings about limits and overload. A condition counts only after it has lasted for some seconds.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_infra::access::AuthorizerInternals as _;
use macula_infra::dht::DhtInternals as _;
use macula_infra::mesh::MeshInternals as _;
use macula_infra::pubsub::DropReason;
use macula_infra::relay;
use macula_platform::crdt::{Crdts, CrdtsInternals as _};

use super::check::HealthCheck;
use super::finding::NodeFinding;
use super::kind::FindingKind as Kind;
use super::store;
use crate::os;

/// Interval of the samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// Number of the latest samples that count.
const SAMPLES: u32 = 5;

/// Number of these samples with new refusals from which they are a finding.
const REFUSING_SAMPLES_MIN: u32 = 3;

/// Time for which entries that the DHT has refused or evicted are a finding. Their nodes send them again only after
/// minutes, so the refusals need not repeat in a few samples.
const DHT_EVICTION_WINDOW: Duration = Duration::from_secs(300);

/// Maximum number of members that a finding names.
const NAMED_MAX: usize = 5;

/// Reason for a node that finds neither the names nor the voters of its peers.
const OTHER_REALM: &str = "all connected nodes use the names of another realm";

/// Settings that the samples are compared with, and the parts of the node that only they read.
#[derive(Debug, Clone)]
pub struct NodeLimits {
    /// True if the node expects other members.
    pub has_seeds: bool,
    /// Value of `transport.admission.connections_max`.
    pub connections_max: usize,
    /// Settings in `[relay]`.
    pub relay: relay::Config,
    /// Holder of the buckets.
    pub crdts: Crdts,
    /// Value of `crdt.buckets_max`.
    pub buckets_max: usize,
    /// Number of clients that the admin interfaces have refused at a limit.
    pub admin_refusals: Arc<AtomicU64>,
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

/// Latest growth of a counter.
#[derive(Debug, Default)]
struct LastGrowth {
    count: u64,
    at: Option<Instant>,
}

impl LastGrowth {
    /// Adds a sample, and returns true if the counter has grown within [`DHT_EVICTION_WINDOW`].
    fn is_recent(&mut self, now: Instant, count: u64) -> bool {
        if count > std::mem::replace(&mut self.count, count) {
            self.at = Some(now);
        }
        self.at.is_some_and(|at| now.saturating_duration_since(at) < DHT_EVICTION_WINDOW)
    }
}

/// Reports the lasting conditions, until the future is dropped.
pub(super) async fn watch(check: HealthCheck, limits: NodeLimits) {
    let mut histories: BTreeMap<&str, SampleHistory> = BTreeMap::new();
    let mut crowded_out = LastGrowth::default();
    loop {
        let mut findings = Vec::new();
        if crowded_out.is_recent(TokioClock.now(), check.mesh.dht().stats().crowded_out) {
            let reason =
                "the node has refused or evicted records or providers at a limit of its DHT store";
            findings.push(NodeFinding::new(Kind::DhtLimit, reason));
        }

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

        let is_in_other_realm = limits.has_seeds && has_only_foreign_peers(&check);
        if histories.entry(OTHER_REALM).or_default().lasts(is_in_other_realm) {
            let remedy = "give mesh.realm the same value on all nodes, or start the other nodes of this realm".to_owned();
            findings.push(NodeFinding { remedy, ..NodeFinding::new(Kind::NoPeers, OTHER_REALM) });
        }

        findings.extend(limits.crdts.disk_failure().map(|error| {
            let remedy = "check the disk, and restart the node. If the file is damaged, first move crdt.folder away: the node then gets only the data that other members have";
            NodeFinding::degraded("crdt", format!("durable buckets are not available: {error}"), remedy)
        }));
        findings.extend(unreachable(&check));
        findings.extend(check.mesh.dht().wrong_clocks().into_iter().map(|clock| NodeFinding {
            remedy: clock.remedy,
            ..NodeFinding::new(Kind::ClockSkew, clock.reason)
        }));
        findings.extend(check.consensus.voter.iter().flat_map(store::near_limits));

        check.reported.set("limits", findings);
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}

fn has_only_foreign_peers(HealthCheck { mesh, .. }: &HealthCheck) -> bool {
    let links = mesh.links();
    !links.is_empty() && !links.iter().any(|link| mesh.access().is_of_this_realm(link.peer()))
}

/// Returns the finding about members to which the node has failed to connect.
fn unreachable(check: &HealthCheck) -> Option<NodeFinding> {
    let nodes = check.mesh.nat().unreachable();
    let names = check.mesh.membership().names();

    let name = |node: &NodeId| names.get(node).map_or_else(|| node.short(), ToString::to_string);
    let reason = format!("the node cannot connect to {}", short_list(nodes.iter().map(name)));
    (!nodes.is_empty()).then(|| NodeFinding::new(Kind::MembersUnreachable, reason))
}

/// Lists the first [`NAMED_MAX`] names, and counts the others.
fn short_list(names: impl ExactSizeIterator<Item = String>) -> String {
    let others = names.len().saturating_sub(NAMED_MAX);
    let named = names.take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    if others == 0 { named } else { format!("{named} and {others} more") }
}

/// Returns the states that are a finding if they last, each with whether it holds now.
fn states(check: &HealthCheck, limits: &NodeLimits) -> [(Kind, &'static str, bool); 9] {
    let mesh = &check.mesh;
    let relay_limits = &limits.relay.gives;
    let is_alone = mesh.membership().peers().borrow().is_empty();
    let relayed = mesh.relay().carried();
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
            relayed.reservations >= relay_limits.reservations_max
                || relayed.circuits >= relay_limits.circuits_max,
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
            Kind::MemberLimit,
            "the node has membership.members_max members, and takes no further one",
            mesh.membership().is_full(),
        ),
        (
            Kind::DhtLimit,
            "the node publishes dht.published.count_max providers or records, and no further one",
            mesh.dht().stats().is_publishing_full,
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

/// Returns true if the process uses nine tenths of its open files.
fn has_few_files_left() -> bool {
    let Some(limit) = os::process::open_files_max() else { return false };
    os::open_files().unwrap_or(0) >= limit - limit / 10
}

#[cfg(test)]
mod tests {
    use macula_core::clock::{Clock as _, TokioClock};

    use super::{DHT_EVICTION_WINDOW, LastGrowth, SampleHistory, short_list};

    #[test]
    fn one_eviction_is_a_finding_for_some_minutes() {
        let (mut growth, now) = (LastGrowth::default(), TokioClock.now());
        assert!(!growth.is_recent(now, 0));
        assert!(growth.is_recent(now, 1) && growth.is_recent(now + DHT_EVICTION_WINDOW / 2, 1));
        assert!(!growth.is_recent(now + DHT_EVICTION_WINDOW, 1));
    }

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

    #[test]
    fn finding_names_five_members_and_counts_the_others() {
        let list = |count: usize| short_list((0..count).map(|number| number.to_string()));
        assert_eq!(list(5), "0, 1, 2, 3, 4");
        assert_eq!(list(7), "0, 1, 2, 3, 4 and 2 more");
    }
}
