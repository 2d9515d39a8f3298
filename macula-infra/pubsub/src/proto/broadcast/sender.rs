//! Broadcast at its publisher's node: the members of the tree, and their acknowledgements.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Instant;

use bytes::Bytes;
use macula_core::identity::{Keypair, NodeId};
use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;
use macula_core::topic::Topic;

use super::super::super::message::{DeliveryOutcome, DeliveryReport, PAYLOAD_LEN_MAX, Qos};
use super::super::ids::PublisherIncarnation;
use super::hyparview::take_random;
use super::message::{CONTACTS_MAX, TreeId, TreeInvite, UndeliveredCounts};
use super::plumtree::{self, Plumtree, STORED_LEN_MAX};
use super::signature::{Leaf, sign};

/// Maximum number of messages that a member has not acknowledged. The tree stores more.
pub(super) const WINDOW: u64 = 512;

/// Maximum length of the messages that a member has not acknowledged: 2 MiB. The last one may
/// exceed it. Within this limit the tree stores all of them.
pub(crate) const WINDOW_LEN: usize = STORED_LEN_MAX - 2 * PAYLOAD_LEN_MAX;

/// Number of members below which the publisher is a contact of each new one. The publisher becomes
/// a neighbour of these, and sends them the messages. With a thousand, it would send to all of
/// them.
const CONTACT_OF_MAX: usize = 64;

/// Publisher's state of a tree member.
#[derive(Debug, Clone, Copy)]
pub(super) struct TreeMember {
    /// First message for the member.
    from: u64,
    /// Last acknowledged message.
    pub(super) acked: u64,
    /// Undelivered messages since the first one, by reason.
    failed: UndeliveredCounts,
    /// Number of messages lost in restarts of the member's pub/sub, of which it must be notified.
    pub(super) lost: u64,
    /// Set if the member has responded since its last invitation.
    has_responded: bool,
}

impl TreeMember {
    /// Creates a member that gets the messages after `published`.
    fn after(published: u64) -> Self {
        Self {
            from: published + 1,
            acked: published,
            failed: UndeliveredCounts::default(),
            lost: 0,
            has_responded: false,
        }
    }

    /// Restarts the member after a message.
    pub(super) fn restart_after(&mut self, published: u64) {
        *self = Self { lost: self.lost, ..Self::after(published) };
    }

    /// Processes an acknowledgement, and returns the outcomes that are new. `from` is the first
    /// message for this member.
    pub(super) fn acknowledge(
        &mut self,
        from: u64,
        upto: u64,
        failed: UndeliveredCounts,
    ) -> DeliveryReport {
        let mut report = DeliveryReport::default();
        if from != self.from {
            // The acknowledgement belongs to an earlier invitation.
            return report;
        }

        self.has_responded = true;
        self.lost = 0;
        let Some(mut ended) = upto.checked_sub(self.acked) else { return report };

        // The member sends totals, so their growth is new. The remaining messages were delivered.
        for ((outcome, total), (_, before)) in
            failed.outcomes().into_iter().zip(self.failed.outcomes())
        {
            let count = total.saturating_sub(before).min(ended);
            ended -= count;
            report.ended(outcome, count);
        }
        report.ended(DeliveryOutcome::Delivered, ended);

        self.acked = upto;
        self.failed = failed;
        report
    }
}

/// A broadcast, at its publisher's node.
#[derive(Debug)]
pub(crate) struct BroadcastSender {
    pub(super) id: TreeId,
    pub(super) topic: Topic,
    pub(super) tree: Plumtree,
    pub(super) members: BTreeMap<NodeId, TreeMember>,
    /// Subscribers that take no part, because this node may not publish the topic there.
    pub(super) declined: BTreeSet<NodeId>,
    /// Subscribers that have reached their maximum number of trees, and get the messages directly.
    pub(super) direct: BTreeSet<NodeId>,
    pub(super) published: u64,
    /// Published messages that are not in the tree yet. They will be signed together.
    pub(super) unsigned: Vec<(Bytes, Option<Instant>)>,
    /// Total published length in bytes, after each of the last messages.
    lens: VecDeque<u64>,
    /// Length of the stored messages in bytes, as last counted.
    pub(super) stored_len: usize,
}

impl BroadcastSender {
    pub(super) fn new(id: TreeId, topic: Topic, tree: Plumtree) -> Self {
        Self {
            id,
            topic,
            tree,
            members: BTreeMap::new(),
            declined: BTreeSet::new(),
            direct: BTreeSet::new(),
            published: 0,
            unsigned: Vec::new(),
            lens: VecDeque::from([0]),
            stored_len: 0,
        }
    }

    pub(crate) fn has_member(&self, node: NodeId) -> bool {
        self.members.contains_key(&node)
    }

    /// Returns `true` if a subscriber's node gets messages directly in spite of the broadcast.
    pub(crate) fn is_direct(&self, node: NodeId) -> bool {
        self.direct.contains(&node)
    }

    /// Returns `true` if another message may be published. With at-least-once QoS all members must
    /// be within the window, otherwise one of them.
    pub(super) fn has_capacity(&self) -> bool {
        let is_near = |member: &TreeMember| {
            let behind = self.published - member.acked;
            behind < WINDOW && self.len_of_last(behind) < WINDOW_LEN
        };
        match self.id.flow().qos() {
            Qos::AtLeastOnce => self.members.values().all(is_near),
            Qos::AtMostOnce => self.members.is_empty() || self.members.values().any(is_near),
        }
    }

    /// Returns the last message that all members have acknowledged.
    pub(super) fn acked(&self) -> u64 {
        self.members.values().map(|member| member.acked).min().unwrap_or(self.published)
    }

    /// Returns the total length of the last `count` messages.
    fn len_of_last(&self, count: u64) -> usize {
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        let before = self.lens.len().checked_sub(count.saturating_add(1));
        let before = before.and_then(|index| self.lens.get(index));
        let all = self.lens.back().zip(before).map(|(all, before)| all - before);
        all.and_then(|len| usize::try_from(len).ok()).unwrap_or(usize::MAX)
    }

    /// Adds a message to the next batch.
    pub(super) fn publish(&mut self, payload: Bytes, until: Option<Instant>) {
        self.published += 1;

        let all = self.lens.back().copied().unwrap_or_default();
        self.lens.push_back(all.saturating_add(u64::try_from(payload.len()).unwrap_or(u64::MAX)));
        if u64::try_from(self.lens.len()).is_ok_and(|len| len > WINDOW + 1) {
            self.lens.pop_front();
        }

        self.unsigned.push((payload, until));
    }

    /// Signs the batch, and hands it to the tree.
    pub(super) fn sign(&mut self, now: Instant, key: &Keypair) {
        let batch = std::mem::take(&mut self.unsigned);
        let before = self.published - u64::try_from(batch.len()).unwrap_or_default();
        let leaf = |((payload, until), sequence): (&(Bytes, Option<Instant>), u64)| {
            Leaf::new(sequence, until.is_some(), payload)
        };
        let leaves: Vec<Leaf> = batch.iter().zip(before + 1..).map(leaf).collect();

        for ((payload, until), proof) in batch.into_iter().zip(sign(key, self.id, &leaves)) {
            self.tree.handle(now, plumtree::Input::Publish { payload, until, proof });
        }
    }

    /// Updates the members to the subscribers of the topic. Returns the former and the new members.
    pub(super) fn update_members(
        &mut self,
        subscribers: &BTreeSet<NodeId>,
    ) -> (Vec<NodeId>, Vec<NodeId>) {
        let former = self.members.keys().filter(|node| !subscribers.contains(node));
        let former = former.copied().collect();

        // A node that subscribes again is invited again.
        self.declined.retain(|node| subscribers.contains(node));
        self.direct.retain(|node| subscribers.contains(node));
        let mut new = Vec::new();
        for node in subscribers {
            let stays_outside = self.declined.contains(node) || self.direct.contains(node);
            if !self.members.contains_key(node) && !stays_outside {
                self.members.insert(*node, TreeMember::after(self.published));
                new.push(*node);
            }
        }
        (former, new)
    }

    /// Returns the members that have not responded to their invitation.
    pub(super) fn silent_members(&self) -> Vec<NodeId> {
        let silent = self.members.iter().filter(|(_, member)| !member.has_responded);
        silent.map(|(node, _)| *node).collect()
    }

    /// Creates the invitation of a member.
    pub(super) fn invite(
        &self,
        node: NodeId,
        incarnation: PublisherIncarnation,
        entropy: &mut SeededRng,
    ) -> Option<TreeInvite> {
        let TreeMember { from, lost, .. } = *self.members.get(&node)?;

        let others = self.members.iter();
        let others = others.filter(|(other, member)| member.has_responded && **other != node);
        let mut others: Vec<NodeId> = others.map(|(other, _)| *other).collect();
        let mut contacts = Vec::new();
        if others.len() < CONTACT_OF_MAX {
            contacts.push(self.id.publisher);
        }
        while contacts.len() < CONTACTS_MAX
            && let Some(other) = take_random(entropy, &mut others)
        {
            contacts.push(other);
        }

        Some(TreeInvite {
            number: self.id.number,
            incarnation,
            topic: self.topic.clone(),
            from,
            lost,
            contacts,
            is_forbidden: false,
        })
    }
}
