//! Membership of a large audience: each node has a few neighbours, which together connect all
//! nodes.
//!
//! The protocol is `HyParView` (Leitão, Pereira and Rodrigues, DSN 2007). Each node has a small
//! *active* view of neighbours, which is symmetric, and a larger *passive* view of other nodes. A
//! new node joins through one node, which notifies its neighbours. They forward the join on random
//! walks, and the node at the end of each adds the new one to its neighbours. A lost neighbour is
//! replaced by a node of the passive view, which shuffles keep up to date.
//!
//! Beyond the paper, each node now and then adds a random new neighbour, even if its active view is
//! full. So no small group of nodes can remain connected only among themselves.
//!
//! Neighbours send a heartbeat every second. A neighbour that stays silent for a while is lost. A
//! node that receives a heartbeat from a node outside its active view adds the sender, or
//! disconnects it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_core::random::SeededRng;

use super::message::HyParViewMessage;

/// Maximum number of neighbours.
pub(crate) const ACTIVE_MAX: usize = 5;

/// Number of neighbours below which a node looks for more.
const ACTIVE_MIN: usize = 4;

/// Maximum size of the passive view.
const PASSIVE_MAX: usize = 30;

/// Length of the random walk of a join.
const JOIN_WALK: u8 = 6;

/// Remaining steps at which a node adds a joining node to its passive view.
const PASSIVE_WALK: u8 = 3;

/// Length of the random walk of a shuffle.
const SHUFFLE_WALK: u8 = 4;

/// Maximum number of nodes in a shuffle.
const SHUFFLE_MAX: usize = 8;

/// Interval of shuffles, in heartbeats.
const SHUFFLE_INTERVAL: u64 = 5;

/// Interval of adding a random new neighbour, in heartbeats.
const REWIRE_INTERVAL: u64 = 8;

/// Time without messages after which a neighbour is lost.
const IDLE_TIMEOUT: Duration = Duration::from_millis(4_500);

/// Timeout of a neighbour request.
const NEIGHBOUR_TIMEOUT: Duration = Duration::from_millis(900);

/// Takes a random node out of a list.
pub(super) fn take_random(entropy: &mut SeededRng, nodes: &mut Vec<NodeId>) -> Option<NodeId> {
    let len = u64::try_from(nodes.len()).unwrap_or(u64::MAX);
    let index = usize::try_from(entropy.gen_range(len)).ok()?;
    (index < nodes.len()).then(|| nodes.swap_remove(index))
}

/// The two views of a node.
///
/// The views have no node in common, and neither has the node itself. They have at most
/// [`ACTIVE_MAX`] and [`PASSIVE_MAX`] nodes.
#[derive(Debug)]
pub(super) struct HyParViewState {
    local: NodeId,
    /// Neighbours, and the time of the last message of each.
    active: BTreeMap<NodeId, Instant>,
    passive: BTreeSet<NodeId>,
    /// Recipient of the pending neighbour request, and its deadline.
    pending_request: Option<(NodeId, Instant)>,
    /// Nodes to join through if no others are known.
    contacts: Vec<NodeId>,
    /// Number of heartbeats.
    heartbeats: u64,
    entropy: SeededRng,
    pub(super) out: VecDeque<(NodeId, HyParViewMessage)>,
    /// Nodes that are new neighbours, or no longer neighbours.
    pub(super) changes: VecDeque<(NodeId, bool)>,
}

impl HyParViewState {
    pub(super) fn new(local: NodeId, mut entropy: SeededRng) -> Self {
        Self {
            // Nodes that start together shuffle at different times.
            heartbeats: entropy.gen_range(REWIRE_INTERVAL * SHUFFLE_INTERVAL),
            local,
            active: BTreeMap::new(),
            passive: BTreeSet::new(),
            pending_request: None,
            contacts: Vec::new(),
            entropy,
            out: VecDeque::new(),
            changes: VecDeque::new(),
        }
    }

    pub(super) fn active(&self) -> impl Iterator<Item = NodeId> {
        self.active.keys().copied()
    }

    pub(super) fn is_active(&self, node: NodeId) -> bool {
        self.active.contains_key(&node)
    }

    /// Joins the audience through some of its members.
    pub(super) fn join(&mut self, contacts: Vec<NodeId>) {
        self.contacts = contacts;
        self.contacts.retain(|contact| *contact != self.local);
        self.send_join();
    }

    fn send_join(&mut self) {
        if let Some(contact) = take_random(&mut self.entropy, &mut self.contacts.clone()) {
            self.send(contact, HyParViewMessage::Join);
        }
    }

    fn send(&mut self, to: NodeId, message: HyParViewMessage) {
        self.out.push_back((to, message));
    }

    /// Returns a random neighbour other than `except`.
    fn pick_active(&mut self, except: NodeId) -> Option<NodeId> {
        let mut others = self.active().filter(|node| *node != except).collect();
        take_random(&mut self.entropy, &mut others)
    }

    /// Records the time of a neighbour's message.
    pub(super) fn record_activity(&mut self, now: Instant, from: NodeId) {
        if let Some(last) = self.active.get_mut(&from) {
            *last = now;
        }
    }

    /// Processes a heartbeat, whose sender regards this node as its neighbour.
    pub(super) fn receive_heartbeat(&mut self, now: Instant, from: NodeId) {
        if self.is_active(from) || self.active.len() < ACTIVE_MAX {
            self.add(now, from);
        } else {
            self.send(from, HyParViewMessage::Disconnect);
        }
    }

    /// Adds a neighbour, or records the time of its message.
    fn add(&mut self, now: Instant, node: NodeId) {
        if node == self.local {
            return;
        }
        self.passive.remove(&node);
        if self.active.insert(node, now).is_some() {
            return;
        }

        self.changes.push_back((node, true));
        if self.active.len() > ACTIVE_MAX
            && let Some(other) = self.pick_active(node)
        {
            self.send(other, HyParViewMessage::Disconnect);
            self.remove(other);
            self.add_passive(other);
        }
    }

    /// Removes a neighbour.
    pub(super) fn remove(&mut self, node: NodeId) {
        if self.active.remove(&node).is_some() {
            self.changes.push_back((node, false));
        }
    }

    /// Adds a node to the passive view.
    fn add_passive(&mut self, node: NodeId) {
        if node == self.local || self.is_active(node) {
            return;
        }

        self.passive.insert(node);
        while self.passive.len() > PASSIVE_MAX {
            let other = take_random(&mut self.entropy, &mut self.passive.iter().copied().collect());
            if let Some(other) = other {
                self.passive.remove(&other);
            }
        }
    }

    pub(super) fn receive(&mut self, now: Instant, from: NodeId, message: HyParViewMessage) {
        self.record_activity(now, from);
        match message {
            HyParViewMessage::Join => {
                self.add(now, from);
                self.send(from, HyParViewMessage::Accept);
                let others: Vec<NodeId> = self.active().filter(|node| *node != from).collect();
                for other in others {
                    self.send(other, HyParViewMessage::ForwardJoin { node: from, walk: JOIN_WALK });
                }
            }
            HyParViewMessage::ForwardJoin { node, walk } => {
                match self.next_step(from, node, walk) {
                    Some(next) => {
                        if walk == PASSIVE_WALK {
                            self.add_passive(node);
                        }
                        self.send(next, HyParViewMessage::ForwardJoin { node, walk: walk - 1 });
                    }
                    None if node != self.local && !self.is_active(node) => {
                        self.add(now, node);
                        self.send(node, HyParViewMessage::Neighbour { urgent: true });
                    }
                    None => {}
                }
            }
            HyParViewMessage::Neighbour { urgent } => {
                if urgent || self.active.len() < ACTIVE_MAX {
                    self.add(now, from);
                    self.send(from, HyParViewMessage::Accept);
                } else {
                    self.add_passive(from);
                    self.send(from, HyParViewMessage::Refuse);
                }
            }
            HyParViewMessage::Accept => {
                self.pending_request.take_if(|(node, _)| *node == from);
                self.add(now, from);
            }
            HyParViewMessage::Refuse => {
                self.pending_request.take_if(|(node, _)| *node == from);
            }
            HyParViewMessage::Disconnect => {
                self.remove(from);
                self.add_passive(from);
            }
            HyParViewMessage::Shuffle { node, walk, known } => {
                if let Some(next) = self.next_step(from, node, walk) {
                    self.send(next, HyParViewMessage::Shuffle { node, walk: walk - 1, known });
                } else {
                    let sample = self.sample(node);
                    self.send(node, HyParViewMessage::ShuffleReply { known: sample });
                    known.into_iter().chain([node]).for_each(|node| self.add_passive(node));
                }
            }
            HyParViewMessage::ShuffleReply { known } => {
                known.into_iter().for_each(|node| self.add_passive(node));
            }
        }
    }

    /// Returns the next node of a random walk for `node`, or `None` at its end.
    fn next_step(&mut self, from: NodeId, node: NodeId, walk: u8) -> Option<NodeId> {
        let next = if walk > 0 { self.pick_active(from) } else { None };
        next.filter(|next| *next != node)
    }

    /// Returns some nodes of both views.
    fn sample(&mut self, except: NodeId) -> Vec<NodeId> {
        let all = self.active().chain(self.passive.iter().copied());
        let mut all: Vec<NodeId> = all.filter(|node| *node != except).collect();
        std::iter::from_fn(|| take_random(&mut self.entropy, &mut all)).take(SHUFFLE_MAX).collect()
    }

    /// Runs the periodic work of a heartbeat: removes silent neighbours, and looks for others.
    pub(super) fn heartbeat(&mut self, now: Instant) {
        self.heartbeats += 1;

        let is_silent = |last: &Instant| now.saturating_duration_since(*last) > IDLE_TIMEOUT;
        let silent = self.active.iter().filter(|(_, last)| is_silent(last));
        let silent: Vec<NodeId> = silent.map(|(node, _)| *node).collect();
        silent.into_iter().for_each(|node| self.remove(node));

        // A node that has not responded in time is no candidate any more.
        if let Some((node, _)) = self.pending_request.filter(|(_, until)| *until <= now) {
            self.pending_request = None;
            self.passive.remove(&node);
        }

        if self.active.len() < ACTIVE_MIN && self.pending_request.is_none() {
            match take_random(&mut self.entropy, &mut self.passive.iter().copied().collect()) {
                Some(node) => {
                    self.pending_request = Some((node, now + NEIGHBOUR_TIMEOUT));
                    let urgent = self.active.is_empty();
                    self.send(node, HyParViewMessage::Neighbour { urgent });
                }
                None if self.active.is_empty() => self.send_join(),
                None => {}
            }
        }

        // An urgent request is not refused, so it also connects groups whose views are full.
        if self.heartbeats.is_multiple_of(REWIRE_INTERVAL) {
            let others = self.contacts.iter().chain(&self.passive).copied();
            let mut others = others.filter(|node| !self.is_active(*node)).collect();
            if let Some(node) = take_random(&mut self.entropy, &mut others) {
                self.send(node, HyParViewMessage::Neighbour { urgent: true });
            }
        }

        if self.heartbeats.is_multiple_of(SHUFFLE_INTERVAL)
            && let Some(next) = self.pick_active(self.local)
        {
            let known = self.sample(next);
            let node = self.local;
            self.send(next, HyParViewMessage::Shuffle { node, walk: SHUFFLE_WALK, known });
        }
    }
}

#[cfg(test)]
mod tests;
