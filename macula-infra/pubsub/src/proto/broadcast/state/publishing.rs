//! Broadcasts of this node.

use std::time::{Duration, Instant};

use bytes::{Buf as _, BufMut as _, BytesMut};
use macula_core::identity::NodeId;
use macula_core::machine::Machine as _;

use super::super::super::super::message::{DeliveryOutcome, DeliveryReport, DropReason, Qos};
use super::super::super::api::Output;
use super::super::super::ids::{FlowId, SessionId, TopicId};
use super::super::super::message::SessionMessage;
use super::super::super::stored::StoredMessage;
use super::super::super::topics::TopicState;
use super::super::message::{TreeDecline, TreeId};
use super::super::plumtree::{self, Plumtree};
use super::super::sender::BroadcastSender;
use super::super::signature::BATCH_MAX;
use super::{
    BroadcastKey, BroadcastOutput, Broadcasts, TREES_LEN_MAX, TREES_MAX, Timer, TopicDeliveryMode,
};

/// Interval of inviting tree members that have not responded.
const INVITE_INTERVAL: Duration = Duration::from_secs(1);

impl Broadcasts {
    /// Returns how a topic's messages are delivered, and starts a broadcast if the topic has too
    /// many subscribers for direct delivery. A broadcast starts once all direct messages have
    /// arrived, which preserves the order. `is_sending` tells whether some are on their way.
    pub(crate) fn mode(
        &mut self,
        now: Instant,
        key: BroadcastKey,
        topic: &TopicState,
        is_sending: impl FnOnce() -> bool,
    ) -> TopicDeliveryMode {
        let subscribers = &topic.recipients.plain;
        if self.senders.is_empty() && subscribers.len() <= self.direct_max {
            return TopicDeliveryMode::Direct;
        }

        if !self.senders.contains_key(&key) {
            let others = subscribers.iter().filter(|(node, _)| *node != self.local).count();
            // Once a topic has a broadcast, its other flows get one too.
            let is_broadcast = self.senders.keys().any(|other| other.topic == key.topic);
            let needs_tree = others > self.direct_max || is_broadcast;
            if !needs_tree || self.senders.len() >= TREES_MAX {
                return TopicDeliveryMode::Direct;
            }
            if is_sending() {
                return TopicDeliveryMode::Waiting;
            }
            self.start(now, key, topic);
        }

        // Beyond the limit of all broadcasts, only one without messages in flight has capacity.
        let has_capacity = self.senders.get(&key).is_some_and(|sender| {
            let is_idle = sender.acked() == sender.published;
            (self.len < TREES_LEN_MAX || is_idle) && sender.has_capacity()
        });
        if has_capacity { TopicDeliveryMode::Broadcast } else { TopicDeliveryMode::Waiting }
    }

    fn start(&mut self, now: Instant, key: BroadcastKey, topic: &TopicState) {
        let id = TreeId::new(self.local, self.entropy.next_u64(), key.flow);
        let mut tree = Plumtree::new(self.local, id.origin(), self.entropy.split());
        tree.handle(now, plumtree::Input::Join(Vec::new()));

        let sender = BroadcastSender::new(id, topic.name.clone(), tree);
        self.senders.insert(key, sender);
        self.numbers.insert(id.number, key);
        self.emit(Output::Tree { id, topic: Some(topic.name.clone()) });
        self.timers.set(Timer::Invite(key), now + INVITE_INTERVAL);

        self.update_members(now, key.topic, topic);
        self.drive_sender(key);
    }

    /// Broadcasts a message, and returns the number of its deliveries.
    pub(crate) fn publish(&mut self, now: Instant, stored: &StoredMessage) -> u64 {
        let key = BroadcastKey { topic: stored.topic_id, flow: stored.flow() };
        let Some(sender) = self.senders.get_mut(&key) else { return 0 };

        // The tree has numbers of its own, so the publisher's sequence number precedes the payload.
        let mut payload = BytesMut::with_capacity(stored.payload.len() + 8);
        payload.put_u64(stored.sequence);
        payload.extend_from_slice(&stored.payload);
        sender.publish(payload.freeze(), stored.until);

        let members = u64::try_from(sender.members.len()).unwrap_or(u64::MAX);
        let is_full = sender.unsigned.len() >= BATCH_MAX;
        self.unsigned.insert(key);
        if is_full {
            self.sign(now, key);
        }
        members
    }

    /// Signs and sends the messages that were published in this turn.
    pub(crate) fn sign_all(&mut self, now: Instant) {
        while let Some(key) = self.unsigned.first().copied() {
            self.sign(now, key);
        }
    }

    fn sign(&mut self, now: Instant, key: BroadcastKey) {
        self.unsigned.remove(&key);
        if let Some(sender) = self.senders.get_mut(&key) {
            sender.sign(now, &self.key);
            self.drive_sender(key);
        }
    }

    /// Updates the tree members of a topic: invites new subscribers, and removes former ones.
    pub(crate) fn update_members(&mut self, now: Instant, id: TopicId, topic: &TopicState) {
        for flow in FlowId::all() {
            let key = BroadcastKey { topic: id, flow };
            let Some(sender) = self.senders.get_mut(&key) else { continue };
            let subscribers = topic.recipients.plain.iter().map(|(node, _)| *node);
            let subscribers = subscribers.filter(|node| *node != self.local).collect();
            let (former, new) = sender.update_members(&subscribers);

            for node in former {
                self.remove_member(now, key, node, DropReason::Unsubscribed);
            }
            for node in new {
                self.invite(key, node);
            }
        }
    }

    fn invite(&mut self, key: BroadcastKey, node: NodeId) {
        let sender = self.senders.get(&key);
        let invite =
            sender.and_then(|sender| sender.invite(node, self.incarnation, &mut self.entropy));
        if let Some(invite) = invite {
            self.send(node, SessionMessage::TreeInvite(invite));
        }
    }

    /// Removes a tree member. Messages that it has not acknowledged count as dropped.
    fn remove_member(&mut self, now: Instant, key: BroadcastKey, node: NodeId, reason: DropReason) {
        let Some(sender) = self.senders.get_mut(&key) else { return };
        let Some(member) = sender.members.remove(&node) else { return };
        sender.tree.handle(now, plumtree::Input::Gone(node));

        let mut report = DeliveryReport::default();
        report.ended(DeliveryOutcome::Dropped(reason), sender.published - member.acked);
        let tree = sender.id;
        self.send(node, SessionMessage::TreeLeave { tree });
        self.out.push_back(BroadcastOutput::Report(key.topic, report));
        self.drive_sender(key);
    }

    /// Returns the numbers of messages that a node has not acknowledged, by topic.
    pub(crate) fn unacknowledged(&self, node: NodeId) -> impl Iterator<Item = (TopicId, u64)> {
        self.senders.iter().filter_map(move |(key, sender)| {
            let member = sender.members.get(&node)?;
            Some((key.topic, sender.published - member.acked + member.lost))
        })
    }

    /// Removes a node that is lost or has restarted from all broadcasts.
    pub(crate) fn remove_node(&mut self, now: Instant, node: NodeId) {
        for key in self.senders.keys().copied().collect::<Vec<_>>() {
            self.remove_member(now, key, node, DropReason::NodeLost);
        }
    }

    /// Invites a node whose actor has restarted to all its broadcasts again.
    pub(crate) fn restart_node(&mut self, node: NodeId) {
        for key in self.senders.keys().copied().collect::<Vec<_>>() {
            self.restart_member(key, node);
        }
    }

    /// Invites a member again that has lost its state. It gets unacknowledged at-least-once
    /// messages again. Other messages may have been delivered, so it gets only new ones.
    pub(super) fn restart_member(&mut self, key: BroadcastKey, node: NodeId) {
        let Some(sender) = self.senders.get_mut(&key) else { return };
        let Some(member) = sender.members.get_mut(&node) else { return };

        let unknown = sender.published - member.acked;
        match key.flow.qos() {
            Qos::AtLeastOnce => member.restart_after(member.acked),
            Qos::AtMostOnce => {
                member.restart_after(sender.published);
                member.lost += unknown;
                let mut report = DeliveryReport::default();
                report.ended(DeliveryOutcome::Dropped(DropReason::NodeLost), unknown);
                self.out.push_back(BroadcastOutput::Report(key.topic, report));
            }
        }

        self.invite(key, node);
    }

    /// Ends the broadcasts of a closed topic.
    pub(crate) fn close(&mut self, now: Instant, topic: TopicId) {
        for flow in FlowId::all() {
            let key = BroadcastKey { topic, flow };
            let Some(sender) = self.senders.get(&key) else { continue };
            for node in sender.members.keys().copied().collect::<Vec<_>>() {
                self.remove_member(now, key, node, DropReason::Unsubscribed);
            }

            let Some(BroadcastSender { id, stored_len, .. }) = self.senders.remove(&key) else {
                continue;
            };
            self.len -= stored_len;
            self.numbers.remove(&id.number);
            self.emit(Output::Tree { id, topic: None });
            self.timers.clear(Timer::Invite(key));
            self.timers.clear(Timer::Tree(id));
        }
    }

    /// Processes the refusal of an invitation.
    pub(crate) fn on_decline(
        &mut self,
        now: Instant,
        from: NodeId,
        id: TreeId,
        reason: TreeDecline,
    ) {
        let Some(key) = self.own_key(id) else { return };
        let Some(sender) = self.senders.get_mut(&key) else { return };
        if !sender.has_member(from) {
            return;
        }

        match reason {
            TreeDecline::Forbidden => {
                sender.declined.insert(from);
                self.remove_member(now, key, from, DropReason::Forbidden);
            }
            TreeDecline::Full => self.send_directly(now, key, from),
        }
    }

    /// Switches a node that cannot join another tree to direct delivery, including the messages
    /// since its invitation.
    fn send_directly(&mut self, now: Instant, key: BroadcastKey, node: NodeId) {
        let Some(sender) = self.senders.get_mut(&key) else { return };
        let Some(member) = sender.members.remove(&node) else { return };
        sender.direct.insert(node);
        sender.tree.handle(now, plumtree::Input::Gone(node));

        let mut report = DeliveryReport::default();
        for position in member.acked + 1..=sender.published {
            let Some((mut payload, until)) = sender.tree.stored(position) else {
                report.ended(DeliveryOutcome::Dropped(DropReason::OutOfReach), 1);
                continue;
            };
            if until.is_some_and(|until| until <= now) {
                report.ended(DeliveryOutcome::Expired, 1);
                continue;
            }
            let Ok(sequence) = payload.try_get_u64() else {
                report.ended(DeliveryOutcome::Dropped(DropReason::OutOfReach), 1);
                continue;
            };

            let stored = StoredMessage {
                topic_id: key.topic,
                topic: sender.topic.clone(),
                payload,
                sequence,
                qos: key.flow.qos(),
                priority: key.flow.priority(),
                until,
                at: now,
                version: None,
                trace: None,
            };
            self.out.push_back(BroadcastOutput::Direct(node, stored));
        }

        self.out.push_back(BroadcastOutput::Report(key.topic, report));
        self.drive_sender(key);
    }

    /// Invites members again that have not responded.
    pub(super) fn invite_silent(&mut self, now: Instant, key: BroadcastKey) {
        let Some(sender) = self.senders.get(&key) else { return };
        self.timers.set(Timer::Invite(key), now + INVITE_INTERVAL);
        for node in sender.silent_members() {
            self.invite(key, node);
        }
    }

    /// Carries out the outputs of a tree of this node.
    pub(super) fn drive_sender(&mut self, key: BroadcastKey) {
        let Some(sender) = self.senders.get_mut(&key) else { return };
        while let Some(output) = sender.tree.poll_output() {
            match output {
                plumtree::Output::Send { to, message } => {
                    let message = SessionMessage::to_member(sender.id, message);
                    let output = Output::Send { to, session: SessionId::NONE, message };
                    self.out.push_back(BroadcastOutput::Actor(output));
                }
                plumtree::Output::Acked { by, from, upto, failed } => {
                    let Some(member) = sender.members.get_mut(&by) else { continue };
                    let report = member.acknowledge(from, upto, failed);
                    if report != DeliveryReport::default() {
                        self.out.push_back(BroadcastOutput::Report(key.topic, report));
                    }
                }
                // A publisher receives nothing in its own tree.
                plumtree::Output::Deliver { .. } | plumtree::Output::Gap { .. } => {}
            }
        }

        if self.len >= TREES_LEN_MAX {
            // The other messages may be needed by a member.
            sender.tree.forget(sender.acked());
        }

        let id = sender.id;
        let due = sender.tree.poll_timeout();
        let len = sender.tree.stored_len();
        let before = std::mem::replace(&mut sender.stored_len, len);
        self.update(id, before, len, due);
    }
}
