//! Reported nodes that do not count as members, because nothing proves yet that they are.
//!
//! This node requests the records of a few of them at a time, and so dials them. The number grows
//! with each response and halves with each failure, down to one. Further failures lead to pauses. So
//! a node learns many members of an earlier release within seconds, and contacts hardly any node that
//! does not exist. Nodes from members whose reports were true come first.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use macula_core::backoff::exponential_delay;
use macula_core::identity::NodeId;
use macula_infra_transport::contact::Contact;

/// Part of the list that one member can take.
const REPORTER_SHARE: usize = 8;

/// Number of concurrent requests, at the beginning and at most.
const REQUESTS_INITIAL: usize = 4;
pub(super) const REQUESTS_MAX: usize = 16;

/// Time in which a node has to respond, with the time to connect to it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Minimum and maximum pause after a failure.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Member that has reported nodes.
#[derive(Debug, Default)]
struct Reporter {
    /// Nodes without a request so far, in the order of the reports.
    nodes: BTreeMap<u64, Contact>,
    /// Number of its nodes that did not respond, halved for each one that did.
    failures: u32,
}

/// Reported nodes, up to a bound.
#[derive(Debug)]
pub(super) struct Unverified {
    /// Reporter and number of each node without a request so far.
    waiting: BTreeMap<NodeId, (NodeId, u64)>,
    reporters: BTreeMap<NodeId, Reporter>,
    /// Nodes with a pending request, with their reporters and deadlines.
    requested: BTreeMap<NodeId, (NodeId, Instant)>,
    requests_max: usize,
    /// Number of consecutive failures, and end of the pause after the last one.
    failures: u32,
    paused_until: Option<Instant>,
    next_number: u64,
}

impl Default for Unverified {
    fn default() -> Self {
        Self {
            waiting: BTreeMap::new(),
            reporters: BTreeMap::new(),
            requested: BTreeMap::new(),
            requests_max: REQUESTS_INITIAL,
            failures: 0,
            paused_until: None,
            next_number: 0,
        }
    }
}

impl Unverified {
    pub(super) fn len(&self) -> usize {
        self.waiting.len() + self.requested.len()
    }

    /// Adds a reported node. Returns false if there are too many. Once the list is full, the member
    /// with the most nodes on it loses its latest one.
    pub(super) fn add(&mut self, reporter: NodeId, contact: &Contact, max: usize) -> bool {
        let node = contact.node;
        if self.waiting.contains_key(&node) || self.requested.contains_key(&node) {
            return true;
        }

        let reported = self.reporters.get(&reporter).map_or(0, |reporter| reporter.nodes.len());
        if reported >= max / REPORTER_SHARE {
            return false;
        }
        let is_full = self.waiting.len() >= max;
        if is_full && !self.evict(reported) {
            return false;
        }
        if self.reporters.len() >= max && !self.reporters.contains_key(&reporter) {
            self.reporters.retain(|_, reporter| !reporter.nodes.is_empty());
        }

        self.next_number += 1;
        self.waiting.insert(node, (reporter, self.next_number));
        let nodes = &mut self.reporters.entry(reporter).or_default().nodes;
        nodes.insert(self.next_number, contact.clone());
        true
    }

    /// Removes a node of the member with the most nodes, if these are more than `reported`.
    fn evict(&mut self, reported: usize) -> bool {
        let greatest = self.reporters.values_mut().max_by_key(|reporter| reporter.nodes.len());
        let removed = greatest.filter(|reporter| reporter.nodes.len() > reported + 1);
        let removed = removed.and_then(|reporter| reporter.nodes.pop_last());
        removed.is_some_and(|(_, contact)| self.waiting.remove(&contact.node).is_some())
    }

    /// Forgets the failures of reporters that are no members, unless their nodes still wait.
    pub(super) fn retain_reporters(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.reporters.retain(|node, reporter| is_member(*node) || !reporter.nodes.is_empty());
    }

    /// Returns the node of the next request.
    pub(super) fn next(&mut self, now: Instant) -> Option<Contact> {
        let is_paused = self.paused_until.is_some_and(|until| now < until);
        if is_paused || self.waiting.is_empty() || self.requested.len() >= self.requests_max {
            return None;
        }

        let reporters =
            self.reporters.iter_mut().filter(|(_, reporter)| !reporter.nodes.is_empty());
        let (id, reporter) = reporters.min_by_key(|(_, reporter)| reporter.failures)?;
        let (_, contact) = reporter.nodes.pop_first()?;
        self.waiting.remove(&contact.node);
        self.requested.insert(contact.node, (*id, now + RESPONSE_TIMEOUT));
        Some(contact)
    }

    /// Removes a node that has become a member, or that needs no check any more.
    pub(super) fn remove(&mut self, node: NodeId) {
        if let Some((reporter, number)) = self.waiting.remove(&node)
            && let Some(reporter) = self.reporters.get_mut(&reporter)
        {
            reporter.nodes.remove(&number);
        }

        // The node has proved to exist, which counts as a response to its request.
        if let Some((reporter, _)) = self.requested.remove(&node) {
            self.requests_max = (self.requests_max + 1).min(REQUESTS_MAX);
            self.failures = 0;
            self.paused_until = None;
            if let Some(reporter) = self.reporters.get_mut(&reporter) {
                reporter.failures /= 2;
            }
        }
    }

    /// Removes a node that a request has not reached. Returns false without a pending request.
    pub(super) fn on_failure(&mut self, now: Instant, node: NodeId) -> bool {
        let Some((reporter, _)) = self.requested.remove(&node) else { return false };
        self.requests_max = (self.requests_max / 2).max(1);
        self.failures = self.failures.saturating_add(1);
        self.paused_until = Some(now + exponential_delay(PAUSE_MIN, PAUSE_MAX, self.failures));
        if let Some(reporter) = self.reporters.get_mut(&reporter) {
            reporter.failures = reporter.failures.saturating_add(1);
        }
        true
    }

    /// Removes the nodes that have not responded in time.
    pub(super) fn expire(&mut self, now: Instant) {
        let overdue = self.requested.iter().filter(|(_, (_, until))| *until <= now);
        let overdue: Vec<NodeId> = overdue.map(|(node, _)| *node).collect();
        for node in overdue {
            self.on_failure(now, node);
        }
    }
}
