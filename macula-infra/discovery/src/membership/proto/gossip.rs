//! Composes messages, and pushes updates.

use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_infra_transport::contact::Contact;

use super::super::update::Update;
use super::api::{ASK_NODES_MAX, GossipBody, Message, Output, UPDATES_MAX};
use super::swim::{Stage, Swim, Timer};

/// Minimum interval between pushes. Updates in between are sent together.
const PUSH_INTERVAL: Duration = Duration::from_millis(50);

/// Minimum interval between notices to a departed sender that it is considered down.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(1);

impl Swim {
    /// Sends a message to a node that knows this one, or will request its record.
    pub(super) fn send(&mut self, to: NodeId, body: GossipBody) {
        self.send_to(self.contact(to), false, body);
    }

    /// Sends a message with the record of this node.
    pub(super) fn send_with_record(&mut self, to: NodeId, body: GossipBody) {
        self.send_to(self.contact(to), true, body);
    }

    fn contact(&self, node: NodeId) -> Contact {
        let known = self.record(node).map(|record| record.presence().contact.clone());
        known.unwrap_or_else(|| Contact::new(node, []))
    }

    pub(super) fn send_to(&mut self, to: Contact, with_record: bool, body: GossipBody) {
        // Lifeguard's buddy system: the accused node is the first to be notified.
        let accusation = self.accusation(to.node).map(Update::Claim);
        let mut updates: Vec<Update> = accusation.into_iter().collect();
        if with_record || self.departed.get(&to.node).is_some() {
            updates.push(Update::Presence(Arc::clone(&self.local)));
        }

        // Each update is sent lambda times the logarithm of the number of nodes.
        let limit = self.config.transmit_factor * ((self.members.len() + 1).ilog2() + 1);
        // A burst of responses to one node must not use up the transmissions of a push that is due.
        let reserved = if self.timers.get(Timer::Push).is_some() { self.push_len() } else { 0 };
        updates.extend(self.broadcasts.take(UPDATES_MAX - updates.len(), limit, reserved));
        self.out.push_back(Output::Send { to, message: Message { updates, body } });
    }

    /// Requests the records of other nodes from a node.
    pub(super) fn request_records(&mut self, from: NodeId, mut nodes: Vec<NodeId>) {
        if !nodes.is_empty() {
            nodes.truncate(ASK_NODES_MAX);
            self.send(from, GossipBody::Ask { nodes });
        }
    }

    /// Notifies a sender that it is considered down, so that it can refute.
    pub(super) fn notify_departed(&mut self, now: Instant, sender: NodeId) {
        let Some(gone) = self.departed.get_mut(&sender) else { return };
        let is_notified = gone.notified_at.is_some_and(|at| now < at + NOTIFY_INTERVAL);
        if gone.accusation().is_some() && !is_notified {
            gone.notified_at = Some(now);
            self.send(sender, GossipBody::Gossip);
        }
    }

    /// Gossips an update to all members.
    pub(super) fn broadcast(&mut self, now: Instant, update: Update) {
        self.broadcasts.add(update);
        self.schedule_push(now);
    }

    fn schedule_push(&mut self, now: Instant) {
        if self.stage != Stage::Idle && self.timers.get(Timer::Push).is_none() {
            let soonest = self.pushed_at.map_or(now, |at| (at + PUSH_INTERVAL).max(now));
            self.timers.set(Timer::Push, soonest);
        }
    }

    pub(super) fn push(&mut self, now: Instant) {
        self.pushed_at = Some(now);
        let fanout = self.config.push_fanout;
        for node in self.probe_list.pick(fanout, None, &mut self.entropy) {
            self.send(node, GossipBody::Gossip);
        }
        if self.broadcasts.is_fresh(self.push_len()) {
            self.schedule_push(now);
        }
    }

    /// Returns the number of messages of one push.
    fn push_len(&self) -> u32 {
        u32::try_from(self.config.push_fanout.min(self.members.len())).unwrap_or(u32::MAX)
    }
}
