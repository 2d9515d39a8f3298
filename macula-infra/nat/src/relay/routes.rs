//! Selects the relays through which datagrams go to each node, without I/O.
//!
//! A node responds through the relay over which a datagram arrived. A node may be silent for a
//! while although datagrams are sent to it. Further ones then go through all relays that may lead
//! to it, until a datagram arrives from the node. QUIC ignores duplicate datagrams. Meanwhile the
//! node's own record is read again. So any number of relays may fail together, as long as one is
//! left.
//!
//! A datagram from a relay is attributed to a node before QUIC has verified it. So a relay can
//! claim to forward datagrams of any node. As long as a node's own record names relays, this claim
//! alone does not select another relay. If a datagram arrives from a node before its record was
//! read, the record is read. A relay that the node names itself can always withhold datagrams; the
//! node then names others.
//!
//! Relays that may lead to a node are those in its record, and those at which this node has a
//! reservation. Both nodes may use the same relay.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;

#[cfg(any(test, feature = "turmoil"))]
use super::bug::ForwardingDefect;

/// Maximum silence of a node to which datagrams are sent, before other relays are tried.
const SILENCE_MAX: Duration = Duration::from_millis(700);

/// Time for which a relay that does not lead to a node is avoided.
const AVOID_DURATION: Duration = Duration::from_secs(5);

/// Minimum interval between look-ups of a node's record.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum interval between look-ups that only check whether the record names the relay in use.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of known relays of one node.
pub(super) const RELAYS_MAX: usize = 8;

/// Maximum number of relays through which one datagram is sent.
const FANOUT_MAX: usize = 4;

/// Maximum number of stored nodes. The least recently used ones are removed first.
const NODES_MAX: usize = 16_384;

/// Time without traffic after which a node may be removed.
const IDLE_MAX: Duration = Duration::from_secs(300);

/// Route of a datagram.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RelayRoute {
    /// Relays to send the datagram to. Each gets it.
    pub over: Vec<NodeId>,
    /// True if the node's record should be read.
    pub asks: bool,
    /// True if no relay of the node is known, so that the datagram should also wait for the record.
    pub waits: bool,
}

#[derive(Debug)]
struct KnownRelay {
    node: NodeId,
    avoided_until: Option<Instant>,
    /// True if the node's own record names this relay.
    is_named: bool,
}

impl KnownRelay {
    const fn new(node: NodeId, is_named: bool) -> Self {
        Self { node, avoided_until: None, is_named }
    }

    fn is_usable(&self, now: Instant) -> bool {
        self.avoided_until.is_none_or(|until| until <= now)
    }
}

#[derive(Debug)]
struct NodeRoutes {
    /// The first is in use.
    relays: Vec<KnownRelay>,
    /// Time of the first datagram to the node since the last one from it.
    silent_since: Option<Instant>,
    /// Time of the last look-up of its record.
    looked_up_at: Option<Instant>,
    used: Instant,
}

impl NodeRoutes {
    /// Avoids a relay for a while.
    fn avoid(&mut self, now: Instant, over: NodeId) {
        let avoided_until = Some(now + AVOID_DURATION);
        if let Some(relay) = self.relays.iter_mut().find(|relay| relay.node == over) {
            relay.avoided_until = avoided_until;
        } else if self.relays.len() < RELAYS_MAX {
            self.relays.push(KnownRelay { avoided_until, ..KnownRelay::new(over, false) });
        }
    }

    /// Returns true if the node's own record names any relays.
    fn names_any(&self) -> bool {
        self.relays.iter().any(|relay| relay.is_named)
    }

    fn first(&self) -> Option<NodeId> {
        self.relays.first().map(|relay| relay.node)
    }
}

/// Use of the routes to a node. Uses are ordered by their time.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RouteUse {
    at: Instant,
    node: NodeId,
}

/// Relays that lead to each node.
#[derive(Debug, Default)]
pub struct RouteTable {
    nodes: BTreeMap<NodeId, NodeRoutes>,
    /// A use of each node, the oldest first. To keep datagrams cheap, only an eviction replaces it by the latest use.
    by_use: BTreeSet<RouteUse>,
    #[cfg(any(test, feature = "turmoil"))]
    bug: Option<ForwardingDefect>,
}

impl RouteTable {
    /// Plants a bug.
    #[cfg(any(test, feature = "turmoil"))]
    pub const fn plant(&mut self, bug: Option<ForwardingDefect>) {
        self.bug = bug;
    }

    /// Returns the route of a datagram to a node now. `reserved` are the relays at which this node has
    /// a reservation.
    pub fn way(&mut self, now: Instant, node: NodeId, reserved: &BTreeSet<NodeId>) -> RelayRoute {
        let keeps_dead_relay = planted!(self.bug, ForwardingDefect::StaysWithTheDead);
        let known = self.routes(now, node);
        known.used = now;

        let has_elapsed = |since: Instant| now.saturating_duration_since(since) >= SILENCE_MAX;
        let is_silent = known.silent_since.is_some_and(has_elapsed) && !keeps_dead_relay;
        let usable = known.relays.iter().filter(|relay| relay.is_usable(now) || keeps_dead_relay);
        let mut over: Vec<NodeId> = usable.map(|relay| relay.node).collect();
        if is_silent || over.is_empty() {
            let others = reserved
                .iter()
                .filter(|own| known.relays.iter().all(|relay| relay.node != **own))
                .copied();
            let others: Vec<NodeId> = others.take(FANOUT_MAX).collect();
            // Use some relays of both kinds: a relay may forward datagrams in one direction only.
            over.truncate(FANOUT_MAX - others.len().min(FANOUT_MAX / 2));
            over.extend(others);
            over.truncate(FANOUT_MAX);
        } else {
            over.truncate(1);
        }

        let has_usable_relay = known.relays.iter().any(|relay| relay.is_usable(now));
        let needs_relay = is_silent || !has_usable_relay;
        let interval = if needs_relay { LOOKUP_INTERVAL } else { RECHECK_INTERVAL };
        let is_recent = |at: Instant| now.saturating_duration_since(at) < interval;
        let asks =
            (needs_relay || !known.names_any()) && !known.looked_up_at.is_some_and(is_recent);
        if asks {
            known.looked_up_at = Some(now);
        }

        if !over.is_empty() {
            known.silent_since.get_or_insert(now);
        }
        RelayRoute { over, asks, waits: known.relays.is_empty() }
    }

    /// Returns the relay through which datagrams to a node are sent.
    #[must_use]
    pub fn over(&self, node: NodeId) -> Option<NodeId> {
        self.nodes.get(&node)?.first()
    }

    /// Records a datagram from a node through a relay. Responses take the same path, unless the record
    /// of the node names other relays.
    pub fn on_received(&mut self, now: Instant, node: NodeId, over: NodeId) {
        let known = self.routes(now, node);
        known.used = now;
        known.silent_since = None;

        let names_any = known.names_any();
        let position = known.relays.iter().position(|relay| relay.node == over);
        let relay = position.and_then(|position| known.relays.get_mut(position));
        // The datagram is not verified yet, so it selects no relay that the node's own record leaves out.
        if names_any && !relay.as_ref().is_some_and(|relay| relay.is_named) {
            return;
        }

        if let Some(relay) = relay {
            relay.avoided_until = None;
        }
        match position {
            Some(position) => known.relays.swap(0, position),
            None => known.relays.insert(0, KnownRelay::new(over, false)),
        }
        known.relays.truncate(RELAYS_MAX);
    }

    /// Sets the relays that the current record of a node names.
    pub fn resolved(&mut self, now: Instant, node: NodeId, relays: &[NodeId]) {
        let known = self.routes(now, node);
        known.relays.retain(|relay| relays.contains(&relay.node));
        for relay in relays.iter().take(RELAYS_MAX) {
            match known.relays.iter_mut().find(|other| other.node == *relay) {
                Some(other) => *other = KnownRelay::new(*relay, true),
                None => known.relays.push(KnownRelay::new(*relay, true)),
            }
        }
    }

    /// Avoids a relay that did not forward a datagram to a node.
    pub fn refused(&mut self, now: Instant, node: NodeId, over: NodeId) {
        if let Some(known) = self.nodes.get_mut(&node) {
            known.avoid(now, over);
        }
    }

    /// Avoids a relay that this node does not reach any more.
    pub fn lost(&mut self, now: Instant, relay: NodeId) {
        for known in self.nodes.values_mut() {
            if known.first() == Some(relay) {
                known.avoid(now, relay);
            }
        }
    }

    /// Returns true if a relay may lead to a node, as far as is known.
    #[must_use]
    pub fn leads(&self, relay: NodeId, node: NodeId) -> bool {
        let known = self.nodes.get(&node);
        known.is_some_and(|known| known.relays.iter().any(|other| other.node == relay))
    }

    /// Removes the routes to nodes that are unknown and idle. Returns the number of the remaining nodes.
    pub fn retain(&mut self, now: Instant, is_known: &dyn Fn(NodeId) -> bool) -> usize {
        self.nodes.retain(|node, known| {
            is_known(*node) || now.saturating_duration_since(known.used) < IDLE_MAX
        });
        self.by_use.retain(|used| self.nodes.contains_key(&used.node));
        self.nodes.len()
    }

    /// Returns true if routes to a node are stored.
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node)
    }

    /// Returns true if a relay is in use for any node.
    #[must_use]
    pub fn uses(&self, relay: NodeId) -> bool {
        self.nodes.values().any(|known| known.first() == Some(relay))
    }

    /// Returns the routes of a node, which are created if there are none. The least recently used ones
    /// are removed if there are too many.
    fn routes(&mut self, now: Instant, node: NodeId) -> &mut NodeRoutes {
        if self.nodes.len() >= NODES_MAX && !self.nodes.contains_key(&node) {
            self.evict(now);
        }
        self.nodes.entry(node).or_insert_with(|| {
            self.by_use.insert(RouteUse { at: now, node });
            NodeRoutes { relays: Vec::new(), silent_since: None, looked_up_at: None, used: now }
        })
    }

    /// Removes the least recently used node of a full table, and all idle ones.
    ///
    /// Each datagram of a relay can name a new node, so this visits only the oldest entries.
    fn evict(&mut self, now: Instant) {
        while let Some(&RouteUse { at, node }) = self.by_use.first() {
            let may_be_idle = now.saturating_duration_since(at) >= IDLE_MAX;
            if self.nodes.len() < NODES_MAX && !may_be_idle {
                return;
            }

            self.by_use.pop_first();
            let used = self.nodes.get(&node).map_or(at, |known| known.used);
            if used > at {
                self.by_use.insert(RouteUse { at: used, node });
            } else {
                self.nodes.remove(&node);
            }
        }
    }
}

#[cfg(test)]
mod tests;
