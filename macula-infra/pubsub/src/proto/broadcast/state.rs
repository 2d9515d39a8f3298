//! Broadcasts of a node: its own, and those of other nodes of which it is a member.

mod membership;
mod publishing;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Instant;

use macula_core::deadlines::TimerQueue;
use macula_core::fair_shares::FairShares;
use macula_core::identity::{Keypair, NodeId};
use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;

use super::super::super::message::DeliveryReport;
use super::super::api::{Output, PubSubIdentity};
use super::super::ids::{FlowId, PublisherIncarnation, SessionId, TopicId};
use super::super::message::SessionMessage;
use super::super::stored::StoredMessage;
use super::super::subscribers::Subscribers;
use super::message::{PlumtreeMessage, TreeId};
use super::plumtree::Plumtree;
use super::receiver::BroadcastReceiver;
use super::sender::BroadcastSender;

/// Maximum number of broadcasts of a node, and of memberships in those of others. One publisher leaves an eighth of
/// the memberships to the others.
pub(crate) const TREES_MAX: usize = 1_024;

/// Maximum length of the messages of all broadcasts of a node, its own and others': 256 MiB. Beyond
/// it, each broadcast accepts one message at a time.
const TREES_LEN_MAX: usize = 256 << 20;

/// Delivery of a topic's messages to subscribers outside of queue groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TopicDeliveryMode {
    /// To each of them.
    Direct,
    /// By broadcast.
    Broadcast,
    /// By broadcast, once it has capacity or the direct messages have arrived.
    Waiting,
}

/// Key of a broadcast of this node. Each flow of a topic has a broadcast of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BroadcastKey {
    pub(crate) topic: TopicId,
    pub(crate) flow: FlowId,
}

/// Message from a tree member, or from a node that claims to be one.
#[derive(Debug)]
pub(crate) struct ReceivedTreeMessage {
    pub(crate) from: NodeId,
    pub(crate) tree: TreeId,
    pub(crate) message: PlumtreeMessage,
    /// Set if the sender may not be a member.
    pub(crate) is_forbidden: bool,
}

/// Output of the broadcasts.
#[derive(Debug)]
pub(crate) enum BroadcastOutput {
    /// Output for the actor.
    Actor(Output),
    /// Outcomes of a topic's messages. Capacity may have become free.
    Report(TopicId, DeliveryReport),
    /// Message for a node that gets messages directly. The delivery is counted already.
    Direct(NodeId, StoredMessage),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// Timeout of a tree.
    Tree(TreeId),
    /// Next invitation of members that have not responded.
    Invite(BroadcastKey),
    /// Next search for expired messages.
    Expire,
}

/// The broadcasts of a node.
#[derive(Debug)]
pub(crate) struct Broadcasts {
    local: NodeId,
    key: Keypair,
    /// Incarnation as which this node publishes.
    pub(crate) incarnation: PublisherIncarnation,
    /// Maximum number of subscribers' nodes for direct delivery.
    direct_max: usize,
    entropy: SeededRng,
    /// Broadcasts of this node.
    senders: BTreeMap<BroadcastKey, BroadcastSender>,
    /// Broadcasts of this node by their number.
    numbers: BTreeMap<u64, BroadcastKey>,
    /// Broadcasts of this node with unsigned messages.
    unsigned: BTreeSet<BroadcastKey>,
    /// Broadcasts of other nodes.
    receivers: BTreeMap<TreeId, BroadcastReceiver>,
    /// Number of these broadcasts of each publisher.
    shares: FairShares<NodeId>,
    /// Broadcasts of other nodes whose messages wait for capacity.
    stalled: BTreeSet<TreeId>,
    /// Length of all messages, in bytes.
    len: usize,
    timers: TimerQueue<Timer>,
    out: VecDeque<BroadcastOutput>,
}

impl Broadcasts {
    pub(crate) fn new(identity: &PubSubIdentity, entropy: SeededRng) -> Self {
        Self {
            local: identity.node,
            key: identity.key.clone(),
            incarnation: identity.incarnation,
            direct_max: identity.config.direct_max,
            entropy,
            senders: BTreeMap::new(),
            numbers: BTreeMap::new(),
            unsigned: BTreeSet::new(),
            receivers: BTreeMap::new(),
            shares: FairShares::new(TREES_MAX),
            stalled: BTreeSet::new(),
            len: 0,
            timers: TimerQueue::default(),
            out: VecDeque::new(),
        }
    }

    /// Returns the broadcast of a topic's messages of one flow.
    pub(crate) fn get(&self, topic: TopicId, flow: FlowId) -> Option<&BroadcastSender> {
        self.senders.get(&BroadcastKey { topic, flow })
    }

    fn emit(&mut self, output: Output) {
        self.out.push_back(BroadcastOutput::Actor(output));
    }

    fn send(&mut self, to: NodeId, message: SessionMessage) {
        self.emit(Output::Send { to, session: SessionId::NONE, message });
    }

    /// Returns the key of a tree, if it is a broadcast of this node.
    fn own_key(&self, id: TreeId) -> Option<BroadcastKey> {
        if id.publisher != self.local {
            return None;
        }
        self.numbers.get(&id.number).copied()
    }

    fn tree(&mut self, id: TreeId) -> Option<&mut Plumtree> {
        if id.publisher == self.local {
            let sender = self.numbers.get(&id.number).and_then(|key| self.senders.get_mut(key));
            return sender.map(|sender| &mut sender.tree);
        }
        self.receivers.get_mut(&id).map(|receiver| &mut receiver.tree)
    }

    /// Records the new length of one broadcast in the total, and sets the timer of its tree.
    fn update(
        &mut self,
        id: TreeId,
        len_before: usize,
        len: usize,
        due: Option<(Instant, &'static str)>,
    ) {
        self.len = self.len - len_before + len;
        match due {
            Some((at, _reason)) => self.timers.set(Timer::Tree(id), at),
            None => self.timers.clear(Timer::Tree(id)),
        }
    }

    /// Carries out the outputs of a tree.
    fn drive(&mut self, now: Instant, id: TreeId, subscribers: &mut Subscribers) {
        match self.own_key(id) {
            Some(key) => self.drive_sender(key),
            None => self.drive_receiver(now, id, subscribers),
        }
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant, subscribers: &mut Subscribers) {
        while let Some(timer) = self.timers.due(now) {
            match timer {
                Timer::Tree(id) => {
                    if let Some(tree) = self.tree(id) {
                        tree.handle_timeout(now);
                        self.drive(now, id, subscribers);
                    }
                }
                Timer::Invite(key) => self.invite_silent(now, key),
                Timer::Expire => self.retry(now, subscribers),
            }
        }
    }

    pub(crate) fn poll_output(&mut self) -> Option<BroadcastOutput> {
        self.out.pop_front()
    }

    /// Returns the time of the next timeout.
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        self.timers.next().map(|(at, _)| at)
    }
}

/// State for tests.
#[cfg(test)]
impl Broadcasts {
    /// Returns the length of all messages, as counted now and as tracked.
    pub(crate) fn lens(&self) -> (usize, usize) {
        let own = self.senders.values().map(|sender| sender.tree.stored_len());
        let others = self.receivers.values();
        let others = others.map(|receiver| receiver.tree.stored_len() + receiver.waiting_len);
        (own.chain(others).sum(), self.len)
    }

    /// Returns the broadcasts of other nodes.
    pub(crate) fn memberships(&self) -> Vec<TreeId> {
        self.receivers.keys().copied().collect()
    }

    /// Returns the number of messages that were sent in the node's own broadcasts.
    pub(crate) fn sent_payloads(&self) -> u64 {
        self.senders.values().map(|sender| sender.tree.sent_payloads).sum()
    }
}

#[cfg(test)]
mod tests;
