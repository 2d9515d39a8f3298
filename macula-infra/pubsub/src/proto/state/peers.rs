//! Nodes that connect, leave, crash and return.

use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_core::topic::Pattern;

use super::super::ids::SessionId;
use super::super::message::{PREFIXES_MAX, SessionMessage};
use super::super::sender::SessionState;
use super::{PubSubState, Timer};

/// Maximum number of remembered connected nodes.
const CONNECTED_MAX: usize = 65_536;

/// Maximum number of removed nodes whose subscriptions are remembered.
pub(crate) const REMOVED_MAX: usize = 1_024;

/// Maximum number of remembered departed nodes. The directory names a departed node for some
/// minutes.
pub(crate) const DEPARTED_MAX: usize = 4_096;

/// Maximum number of crashed nodes whose subscriptions are remembered.
pub(crate) const CRASHED_MAX: usize = 256;

/// Maximum number of remembered patterns of each crashed node.
const CRASHED_PATTERNS_MAX: usize = 1_024;

/// Time for which the subscriptions of a crashed node are remembered: until its announcements
/// expire.
const CRASHED_TTL: Duration = Duration::from_secs(300);

/// Time after which a node that has not come back is removed from all tables. Its announcements
/// have long expired.
const FORGET_AFTER: Duration = Duration::from_secs(3_600);

/// Subscriptions that a crashed node had, or may have had.
#[derive(Debug)]
pub(super) struct CrashedSubscriber {
    /// Time until which they count.
    pub(super) until: Instant,
    /// Patterns that the node has sent; `None` if it has never responded.
    pub(super) patterns: Option<Vec<Pattern>>,
    /// Prefixes that the node has announced, and whose patterns it has not sent.
    pub(super) unanswered: Vec<Arc<str>>,
}

impl PubSubState {
    /// Processes a new connection, and notifies the node of the subscriptions here.
    pub(super) fn on_connected(&mut self, now: Instant, node: NodeId) {
        if self.connected.len() < CONNECTED_MAX || self.connected.contains_key(&node) {
            *self.connected.entry(node).or_default() += 1;
        }
        self.departed.remove(&node);
        self.crashed.remove(&node);
        self.announce_to(node);

        // A pending hello to the node is sent at once.
        if self.senders.get(&node).is_some_and(|sender| sender.state == SessionState::Handshaking) {
            self.timers.set(Timer::Retry(node), now);
        }
    }

    /// Notifies a node of the retained values and the subscriptions here.
    fn announce_to(&mut self, node: NodeId) {
        self.announce_replica(node);
        let prefixes = self.subscribers.prefixes(PREFIXES_MAX);
        if !prefixes.is_empty() && !self.receivers.contains_key(&node) {
            self.send(node, SessionId::NONE, SessionMessage::NewPrefixes { prefixes });
        }
    }

    /// Processes the loss of a connection. The session continues over another one.
    pub(super) fn on_disconnected(&mut self, now: Instant, node: NodeId) {
        if let Some(count) = self.connected.get_mut(&node) {
            *count -= 1;
            if *count == 0 {
                self.connected.remove(&node);
                self.replicas.remove(node);
            }
        }

        if let Some(sender) = self.senders.get_mut(&node)
            && sender.state == SessionState::Open
        {
            sender.restart_handshake(now);
            self.timers.set(Timer::Retry(node), now);
        }
    }

    /// Removes a node that is gone from the mesh, with its subscriptions.
    ///
    /// Its connections count until they end. After a quick restart, the new incarnation is connected
    /// before the previous one is reported as gone.
    pub(super) fn on_gone(&mut self, now: Instant, node: NodeId) {
        let prefixes = self.topics.prefixes_of(node);
        self.on_departed(now, node, false);
        self.replicas.remove(node);
        self.remember_crashed(now, node);

        self.drop_sender(now, node);
        self.topics.remove_node(node);

        if !prefixes.is_empty() {
            self.removed.insert(node, prefixes);
            if self.removed.len() > REMOVED_MAX {
                self.removed.pop_first();
            }
        }
        self.drop_receiver(now, node);
    }

    /// Requests the interests of a node that is a member again. The node may have restarted before
    /// its previous incarnation was known to be dead. Messages that it has sent since then were
    /// discarded with that incarnation.
    pub(super) fn on_returned(&mut self, now: Instant, node: NodeId) {
        self.departed.remove(&node);
        self.crashed.remove(&node);
        for prefix in self.removed.remove(&node).unwrap_or_default() {
            self.add_nodes(now, &prefix, vec![node]);
        }
        if self.connected.contains_key(&node) {
            self.announce_to(node);
        }
        self.check_searches(now);
    }

    /// Restarts all sessions as a later incarnation. Subscribers discard messages of an earlier
    /// incarnation than the latest they know.
    pub(super) fn on_later_incarnation(&mut self, now: Instant, incarnation: u64) {
        self.incarnation.node = self.incarnation.node.max(incarnation);
        self.broadcasts.incarnation = self.incarnation;
        let nodes: Vec<NodeId> = self.senders.keys().copied().collect();
        nodes.into_iter().for_each(|node| self.restart_session(now, node, None));
    }

    /// Remembers the interests of a node that has not left gracefully. While its announcements may
    /// exist, its subscriptions are not known to be over.
    fn remember_crashed(&mut self, now: Instant, node: NodeId) {
        let Some(sender) = self.senders.get(&node) else { return };
        if self.has_left(node) || self.crashed.len() >= CRASHED_MAX {
            return;
        }

        let patterns = sender.subscriber.is_some().then(|| sender.patterns(CRASHED_PATTERNS_MAX));
        let announced = self.topics.prefixes_of(node).into_iter();
        let unanswered =
            announced.filter(|prefix| !sender.has_answered(std::slice::from_ref(prefix)));
        let unanswered = unanswered.take(CRASHED_PATTERNS_MAX).collect();
        self.crashed
            .insert(node, CrashedSubscriber { until: now + CRASHED_TTL, patterns, unanswered });
    }

    /// Records the departure of a node, and whether it was graceful.
    pub(super) fn on_departed(&mut self, now: Instant, node: NodeId, has_left: bool) {
        if has_left {
            self.on_publisher_left(node);
            self.take_over_jobs(node);
        }

        self.forget_later(now, node);
        *self.departed.entry(node).or_default() |= has_left;
        if self.departed.len() > DEPARTED_MAX {
            self.departed.pop_first();
        }
    }

    /// Returns `true` if a node has left the mesh gracefully.
    pub(super) fn has_left(&self, node: NodeId) -> bool {
        self.departed.get(&node).is_some_and(|has_left| *has_left)
    }

    /// Schedules the removal of a node from all tables, in case it does not come back.
    pub(super) fn forget_later(&mut self, now: Instant, node: NodeId) {
        self.timers.set(Timer::Forget(node), now + FORGET_AFTER);
    }

    /// Removes all that is remembered of a node besides its sessions.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.departed.remove(&node);
        self.crashed.remove(&node);
        self.removed.remove(&node);
        self.absent.remove(&node);
        if !self.receivers.contains_key(&node) {
            self.known_publishers.remove(&node);
            self.subscribers.forget_publisher(node);
        }
    }

    /// Notifies connected nodes of prefixes that have their first subscription.
    pub(super) fn announce_prefixes(&mut self) {
        let prefixes: Vec<_> = std::mem::take(&mut self.deferred.prefixes).into_iter().collect();
        for prefixes in prefixes.chunks(PREFIXES_MAX) {
            // Publishers that have requested a prefix get the interests themselves.
            let is_unaware = |node: &&NodeId| {
                self.receivers.get(node).is_none_or(|receiver| {
                    prefixes.iter().any(|prefix| !receiver.is_requested(prefix))
                })
            };
            let unaware: Vec<NodeId> = self.connected.keys().filter(is_unaware).copied().collect();
            for node in unaware {
                let prefixes = prefixes.to_vec();
                self.send(node, SessionId::NONE, SessionMessage::NewPrefixes { prefixes });
            }
        }
    }
}
