//! Operations about the node itself: its health, settings, events and audit.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use macula_core::audit::{RequestOrigin, RequestedChange};
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::error_code::ErrorCode;
use macula_core::features::{Feature, Rollout};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::NodeReference;
use super::raft::{VoterSummary, voter_summary};
use crate::admin::context::NodeContext;
use crate::admin::dispatch::AdminCall;
use crate::admin::failure::RequestFailure;
use crate::admin::operation::{Handler, StreamHandler};
use crate::admin::stream::{EventSource, Resumption, StreamItem, StreamPosition};
use crate::health::{Health, NodeFinding};
use crate::setting::Setting;
use crate::telemetry::{self, EventLog, SequencedEvent};

/// Readiness of the node, with the reasons if not ready.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Status {}

/// Summary of a node.
#[derive(Serialize, JsonSchema)]
pub(crate) struct NodeStatus {
    node: String,
    version: &'static str,
    #[serde(flatten)]
    readiness: Readiness,
    up_s: u64,
    /// Number of other members of the mesh.
    members: usize,
    connections: usize,
    listening: Vec<SocketAddr>,
    /// Kind of NAT in front of the node.
    nat: &'static str,
    /// Addresses that peers see.
    observed: Vec<SocketAddr>,
    /// Address that a router maps to the node.
    mapped: Option<SocketAddr>,
    /// True if the node is a voter.
    votes: bool,
    /// Leader of the voters, as this voter knows it.
    leader: Option<NodeReference>,
    /// `null` if no voter is found.
    voters: Option<VoterSummary>,
    features: Vec<FeatureStatus>,
    /// URL of the admin endpoint.
    endpoint: Option<String>,
    /// Warnings about clocks that differ.
    clocks: Vec<String>,
}

/// Readiness of a node. The lists are missing for clients that may not read.
#[derive(Serialize, JsonSchema)]
pub(crate) struct Readiness {
    ready: bool,
    /// Conditions that keep the node from being ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    findings: Option<Vec<NodeFinding>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    warnings: Option<Vec<NodeFinding>>,
}

impl Readiness {
    pub(in crate::admin) fn new(health: &Health, has_details: bool) -> Self {
        Self {
            ready: health.is_ready(),
            findings: has_details.then(|| health.problems().cloned().collect()),
            warnings: has_details.then(|| health.warnings().cloned().collect()),
        }
    }
}

/// State of a feature that earlier releases lack.
#[derive(Serialize, JsonSchema)]
struct FeatureStatus {
    feature: &'static str,
    /// `active`, `held` or `waiting`.
    state: &'static str,
    waiting_for: Vec<NodeReference>,
}

impl Handler for Status {
    type Response = NodeStatus;

    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let NodeContext { mesh, consensus, health, endpoint, started_at, .. } = call.node;
        // The voters may take seconds, so the health is read after them.
        let voters = voter_summary(&consensus.kv).await;
        let readiness = Readiness::new(&health.now().await, true);
        let voter = consensus.voter.as_ref().map(|voter| &voter.service);
        let leader = voter.and_then(|voter| voter.leader()).and_then(|leader| leader.node().ok());
        let feature_status = |feature: &Feature| {
            let (state, nodes) = match consensus.kv.operator().rollout(*feature) {
                Rollout::Active => ("active", Vec::new()),
                Rollout::Held => ("held", Vec::new()),
                Rollout::Waiting(nodes) => ("waiting", nodes),
            };
            FeatureStatus {
                feature: feature.name(),
                state,
                waiting_for: nodes.into_iter().map(Into::into).collect(),
            }
        };
        let reachability = mesh.nat().reachability();
        Ok(NodeStatus {
            node: mesh.node().to_string(),
            version: env!("CARGO_PKG_VERSION"),
            readiness,
            up_s: TokioClock.now().saturating_duration_since(*started_at).as_secs(),
            members: mesh.membership().members().len(),
            connections: mesh.links().len(),
            listening: mesh.listening(),
            nat: reachability.nat.name(),
            observed: reachability.observed,
            mapped: reachability.mapped,
            votes: voter.is_some_and(|voter| voter.status().is_some()),
            leader: leader.map(Into::into),
            voters,
            features: Feature::ALL.iter().map(feature_status).collect(),
            endpoint: endpoint.url(),
            clocks: mesh.dht().clock_warnings(),
        })
    }
}

/// Keys of the configuration that are set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Config {}

#[derive(Serialize, JsonSchema)]
pub(crate) struct NodeSettings {
    settings: BTreeMap<String, Setting>,
}

impl Handler for Config {
    type Response = NodeSettings;

    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        Ok(NodeSettings { settings: call.node.settings.clone() })
    }
}

/// Metrics of the process, in the text format of Prometheus.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Metrics {}

#[derive(Serialize, JsonSchema)]
pub(crate) struct MetricsText {
    text: Option<String>,
}

impl Handler for Metrics {
    type Response = MetricsText;

    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        Ok(MetricsText { text: render_metrics(call.node).await })
    }
}

/// Returns the metrics of this process, unless the program records them elsewhere.
pub(in crate::admin) async fn render_metrics(node: &NodeContext) -> Option<String> {
    let tree = node.snapshot().await;
    node.limits.record();
    let is_ready = node.health.with_tree(tree.as_ref()).is_ready();
    telemetry::render(&node.mesh, tree.as_ref(), is_ready)
}

/// Change what the node logs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LogLevel {
    /// Levels, with or without modules, such as `info,macula_infra=debug`.
    pub filter: String,
}

impl Handler for LogLevel {
    type Response = Self;

    async fn handle(self, _call: &mut AdminCall<'_>) -> Result<Self, RequestFailure> {
        match telemetry::set_log_level(&self.filter) {
            Some(Ok(())) => Ok(self),
            Some(Err(reason)) => Err(RequestFailure::invalid(format!(
                "invalid log filter {:?}: {reason}",
                self.filter
            ))),
            None => Err(RequestFailure::new(
                ErrorCode::Unsupported,
                "the program of this node does not support changes of the log level: start its log with macula_workload::telemetry::start_log",
            )),
        }
    }
}

/// Events of the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeEvents {
    /// Number of the last event that the client has; by default the latest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<u64>,
}

/// Events of this node for one client.
pub(crate) struct NodeEventSource {
    log: EventLog,
    last: u64,
    waiting: VecDeque<SequencedEvent>,
}

impl StreamHandler for NodeEvents {
    type Begin = StreamPosition;
    type Source = NodeEventSource;

    async fn open(
        self,
        node: &NodeContext,
        resumption: &Resumption,
    ) -> Result<(StreamItem<Self::Begin>, Self::Source), RequestFailure> {
        let last = resumption.last_number()?.or(self.after).unwrap_or_else(|| node.events.last());
        let source = NodeEventSource { log: node.events.clone(), last, waiting: VecDeque::new() };
        Ok((StreamItem::event(&StreamPosition { after: last }).with_id(last), source))
    }
}

impl EventSource for NodeEventSource {
    type Event = SequencedEvent;

    async fn next_item(&mut self) -> Option<Result<StreamItem<Self::Event>, RequestFailure>> {
        loop {
            if let Some(event) = self.waiting.pop_front() {
                self.last = event.sequence;
                return Some(Ok(StreamItem::event(&event).with_id(event.sequence)));
            }
            self.waiting.extend(self.log.next_after(self.last).await);
        }
    }
}

/// The latest events of the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RecentEvents {}

#[derive(Serialize, JsonSchema)]
pub(crate) struct NodeEventList {
    events: Vec<SequencedEvent>,
}

impl Handler for RecentEvents {
    type Response = NodeEventList;

    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        Ok(NodeEventList { events: call.node.events.after(0) })
    }
}

/// Latest denied requests, and latest changes by operators and nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeAudit {}

#[derive(Serialize, JsonSchema)]
pub(crate) struct AuditPage {
    refused: Vec<AuditedDenial>,
    changes: Vec<AuditedChange>,
}

#[derive(Serialize, JsonSchema)]
struct AuditedDenial {
    /// Seconds since the Unix epoch.
    at_s: u64,
    node: Option<String>,
    action: &'static str,
    name: String,
    #[serde(rename = "why")]
    reason: String,
}

#[derive(Serialize, JsonSchema)]
struct AuditedChange {
    /// Seconds since the Unix epoch.
    at_s: u64,
    node: Option<String>,
    /// Client of an admin interface, if no node has requested the change.
    operator: Option<String>,
    action: &'static str,
    name: String,
    allowed: bool,
    #[serde(rename = "why")]
    reason: Option<String>,
}

impl Handler for NodeAudit {
    type Response = AuditPage;

    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let audit = call.node.mesh.access().audit();
        let refused = audit.recent().into_iter().map(|entry| AuditedDenial {
            at_s: entry.at.as_secs(),
            node: entry.node.map(|node| node.to_string()),
            action: entry.action,
            name: entry.name,
            reason: entry.why,
        });
        let changes = audit.changes().into_iter().map(|entry| {
            let RequestedChange { origin, action, name, refusal: reason } = entry.change;
            let (node, operator) = match origin {
                RequestOrigin::Node(node) => (Some(node.to_string()), None),
                RequestOrigin::Operator(operator) => (None, Some(operator)),
            };
            AuditedChange {
                at_s: entry.at.as_secs(),
                node,
                operator,
                action,
                name,
                allowed: reason.is_none(),
                reason,
            }
        });
        Ok(AuditPage { refused: refused.collect(), changes: changes.collect() })
    }
}
