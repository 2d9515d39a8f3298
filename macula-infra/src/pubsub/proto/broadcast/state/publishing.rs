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
use super::{BroadcastOutput, Broadcasts, TREES_LEN_MAX, TREES_MAX, Timer, TopicDeliveryMode};

/// Interval of inviting tree members that have not responded.
const INVITE_EVERY: Duration = Duration::from_secs(1);

impl Broadcasts {
    /// Returns how a topic's messages are delivered, and starts a broadcast if the topic has too
    /// many subscribers for direct delivery. A broadcast starts once all direct messages have
    /// arrived, which preserves the order. `is_sending` tells whether some are on their way.
    pub(crate) fn mode(
        &mut self,
        now: Instant,
        (id, flow): (TopicId, FlowId),
        topic: &TopicState,
        is_sending: impl FnOnce() -> bool,
    ) -> TopicDeliveryMode {
        let subscribers = &topic.recipients.plain;
        if self.senders.is_empty() && subscribers.len() <= self.direct_max {
            return TopicDeliveryMode::Direct;
        }
        if !self.senders.contains_key(&(id, flow)) {
            let others = subscribers.iter().filter(|(node, _)| *node != self.local).count();
            let is_broadcast = self.senders.keys().any(|(topic, _)| *topic == id);
            if (others <= self.direct_max && !is_broadcast) || self.senders.len() >= TREES_MAX {
                return TopicDeliveryMode::Direct;
            }
            if is_sending() {
                return TopicDeliveryMode::Waiting;
            }
            self.start(now, (id, flow), topic);
        }
        // Beyond the limit of all broadcasts, only one without messages in flight has capacity.
        let has_capacity = self.senders.get(&(id, flow)).is_some_and(|sender| {
            let is_idle = sender.acked() == sender.published;
            (self.len < TREES_LEN_MAX || is_idle) && sender.has_capacity()
        });
        if has_capacity { TopicDeliveryMode::Broadcast } else { TopicDeliveryMode::Waiting }
    }

    fn start(&mut self, now: Instant, (topic_id, flow): (TopicId, FlowId), topic: &TopicState) {
        let id = TreeId::new(self.local, self.entropy.next_u64(), flow);
        let mut tree = Plumtree::new(self.local, id.origin(), self.entropy.split());
        tree.handle(now, plumtree::Input::Join(Vec::new()));
        let sender = BroadcastSender::new(id, topic.name.clone(), tree);
        self.senders.insert((topic_id, flow), sender);
        self.numbers.insert(id.number, (topic_id, flow));
        self.emit(Output::Tree { id, topic: Some(topic.name.clone()) });
        self.timers.set(Timer::Invite(topic_id, flow), now + INVITE_EVERY);
        self.update_members(now, topic_id, topic);
        self.drive_sender((topic_id, flow));
    }

    /// Broadcasts a message, and returns the number of its deliveries.
    pub(crate) fn publish(&mut self, now: Instant, stored: &StoredMessage) -> u64 {
        let of = (stored.topic_id, stored.flow());
        let Some(sender) = self.senders.get_mut(&of) else { return 0 };
        let mut payload = BytesMut::with_capacity(stored.payload.len() + 8);
        payload.put_u64(stored.sequence);
        payload.extend_from_slice(&stored.payload);
        sender.publish(payload.freeze(), stored.until);
        let members = u64::try_from(sender.members.len()).unwrap_or(u64::MAX);
        let is_full = sender.unsigned.len() >= BATCH_MAX;
        self.unsigned.insert(of);
        if is_full {
            self.sign(now, of);
        }
        members
    }

    /// Signs and sends the messages that were published in this turn.
    pub(crate) fn sign_all(&mut self, now: Instant) {
        while let Some(of) = self.unsigned.first().copied() {
            self.sign(now, of);
        }
    }

    fn sign(&mut self, now: Instant, of: (TopicId, FlowId)) {
        self.unsigned.remove(&of);
        if let Some(sender) = self.senders.get_mut(&of) {
            sender.sign(now, &self.key);
            self.drive_sender(of);
        }
    }

    /// Updates the tree members of a topic: invites new subscribers, and removes former ones.
    pub(crate) fn update_members(&mut self, now: Instant, id: TopicId, topic: &TopicState) {
        for flow in FlowId::all() {
            let Some(sender) = self.senders.get_mut(&(id, flow)) else { continue };
            let subscribers = topic.recipients.plain.iter().map(|(node, _)| *node);
            let subscribers = subscribers.filter(|node| *node != self.local).collect();
            let (former, new) = sender.update_members(&subscribers);
            for node in former {
                self.remove_member(now, (id, flow), node, DropReason::Unsubscribed);
            }
            for node in new {
                self.invite((id, flow), node);
            }
        }
    }

    fn invite(&mut self, of: (TopicId, FlowId), node: NodeId) {
        let sender = self.senders.get(&of);
        let invite =
            sender.and_then(|sender| sender.invite(node, self.incarnation, &mut self.entropy));
        if let Some(invite) = invite {
            self.send(node, SessionMessage::TreeInvite(invite));
        }
    }

    /// Removes a tree member. Messages that it has not acknowledged count as dropped.
    fn remove_member(
        &mut self,
        now: Instant,
        of: (TopicId, FlowId),
        node: NodeId,
        why: DropReason,
    ) {
        let Some(sender) = self.senders.get_mut(&of) else { return };
        let Some(member) = sender.members.remove(&node) else { return };
        sender.tree.handle(now, plumtree::Input::Gone(node));
        let mut report = DeliveryReport::default();
        report.ended(DeliveryOutcome::Dropped(why), sender.published - member.acked);
        let tree = sender.id;
        self.send(node, SessionMessage::TreeLeave { tree });
        self.out.push_back(BroadcastOutput::Report(of.0, report));
        self.drive_sender(of);
    }

    /// Returns the numbers of messages that a node has not acknowledged, by topic.
    pub(crate) fn unacknowledged(&self, node: NodeId) -> impl Iterator<Item = (TopicId, u64)> {
        self.senders.iter().filter_map(move |((topic, _), sender)| {
            let member = sender.members.get(&node)?;
            Some((*topic, sender.published - member.acked + member.lost))
        })
    }

    /// Removes a node that is lost or has restarted from all broadcasts.
    pub(crate) fn remove_node(&mut self, now: Instant, node: NodeId) {
        for of in self.senders.keys().copied().collect::<Vec<_>>() {
            self.remove_member(now, of, node, DropReason::NodeLost);
        }
    }

    /// Invites a node whose actor has restarted to all its broadcasts again.
    pub(crate) fn restart_node(&mut self, node: NodeId) {
        for of in self.senders.keys().copied().collect::<Vec<_>>() {
            self.restart_member(of, node);
        }
    }

    /// Invites a member again that has lost its state. It gets unacknowledged at-least-once
    /// messages again. Other messages may have been delivered, so it gets only new ones.
    pub(super) fn restart_member(&mut self, of: (TopicId, FlowId), node: NodeId) {
        let Some(sender) = self.senders.get_mut(&of) else { return };
        let Some(member) = sender.members.get_mut(&node) else { return };
        let unknown = sender.published - member.acked;
        match of.1.qos() {
            Qos::AtLeastOnce => member.restart_after(member.acked),
            Qos::AtMostOnce => {
                member.restart_after(sender.published);
                member.lost += unknown;
                let mut report = DeliveryReport::default();
                report.ended(DeliveryOutcome::Dropped(DropReason::NodeLost), unknown);
                self.out.push_back(BroadcastOutput::Report(of.0, report));
            }
        }
        self.invite(of, node);
    }

    /// Ends the broadcasts of a closed topic.
    pub(crate) fn close(&mut self, now: Instant, topic: TopicId) {
        for flow in FlowId::all() {
            let of = (topic, flow);
            let Some(sender) = self.senders.get(&of) else { continue };
            for node in sender.members.keys().copied().collect::<Vec<_>>() {
                self.remove_member(now, of, node, DropReason::Unsubscribed);
            }
            let Some(BroadcastSender { id, stored_len, .. }) = self.senders.remove(&of) else {
                continue;
            };
            self.len -= stored_len;
            self.numbers.remove(&id.number);
            self.emit(Output::Tree { id, topic: None });
            self.timers.clear(Timer::Invite(topic, flow));
            self.timers.clear(Timer::Tree(id));
        }
    }

    /// Processes the refusal of an invitation.
    pub(crate) fn declined(&mut self, now: Instant, from: NodeId, id: TreeId, why: TreeDecline) {
        let of = self.numbers.get(&id.number).filter(|_| id.publisher == self.local).copied();
        let Some(of) = of else { return };
        let Some(sender) = self.senders.get_mut(&of) else { return };
        if !sender.has_member(from) {
            return;
        }
        match why {
            TreeDecline::Forbidden => {
                sender.declined.insert(from);
                self.remove_member(now, of, from, DropReason::Forbidden);
            }
            TreeDecline::Full => self.send_directly(now, of, from),
        }
    }

    /// Switches a node that cannot join another tree to direct delivery, including the messages
    /// since its invitation.
    fn send_directly(&mut self, now: Instant, of: (TopicId, FlowId), node: NodeId) {
        let Some(sender) = self.senders.get_mut(&of) else { return };
        let Some(member) = sender.members.remove(&node) else { return };
        sender.direct.insert(node);
        sender.tree.handle(now, plumtree::Input::Gone(node));
        let mut report = DeliveryReport::default();
        for place in member.acked + 1..=sender.published {
            let stored = sender.tree.stored(place);
            if stored.as_ref().is_some_and(|(_, until)| until.is_some_and(|until| until <= now)) {
                report.ended(DeliveryOutcome::Expired, 1);
                continue;
            }
            let read = stored.and_then(|(mut payload, until)| {
                Some((payload.try_get_u64().ok()?, payload, until))
            });
            let Some((sequence, payload, until)) = read else {
                report.ended(DeliveryOutcome::Dropped(DropReason::OutOfReach), 1);
                continue;
            };
            let stored = StoredMessage {
                topic_id: of.0,
                topic: sender.topic.clone(),
                payload,
                sequence,
                qos: of.1.qos(),
                priority: of.1.priority(),
                until,
                at: now,
                version: None,
                trace: None,
            };
            self.out.push_back(BroadcastOutput::Direct(node, stored));
        }
        self.out.push_back(BroadcastOutput::Report(of.0, report));
        self.drive_sender(of);
    }

    /// Invites members again that have not responded.
    pub(super) fn invite_silent(&mut self, now: Instant, of: (TopicId, FlowId)) {
        let Some(sender) = self.senders.get(&of) else { return };
        self.timers.set(Timer::Invite(of.0, of.1), now + INVITE_EVERY);
        for node in sender.silent_members() {
            self.invite(of, node);
        }
    }

    /// Carries out the outputs of a tree of this node.
    pub(super) fn drive_sender(&mut self, of: (TopicId, FlowId)) {
        let Some(sender) = self.senders.get_mut(&of) else { return };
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
                        self.out.push_back(BroadcastOutput::Report(of.0, report));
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
        let (id, due) = (sender.id, sender.tree.poll_timeout());
        let len = sender.tree.stored_len();
        let before = std::mem::replace(&mut sender.stored_len, len);
        self.update(id, (before, len), due);
    }
}
