//! State of the state machine, the dispatch of its inputs, and the composition of its messages.
//!
//! # Invariants
//!
//! - A node is in at most one of `members` and `departed`, and this node is in neither.
//! - `probe_list` has exactly the members. `checksums` covers the current record versions of the
//!   members and of this node, so each change of a record toggles the old and the new version.
//! - A member has a suspicion exactly if its status is suspect. Only a newer record of the member,
//!   or its departure, ends the suspicion.
//! - `probed` has the targets of `probes`, so a node has at most one probe.
//! - `wanted` is empty between inputs.
//! - `stage` only advances. In `Departed`, no timer is set and all inputs are ignored.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::deadlines::TimerQueue;
use macula_core::identity::NodeId;
use macula_core::machine::Machine;
use macula_core::random::SeededRng;
use macula_infra_transport::contact::Contact;

use super::super::config::Config;
use super::super::event::{DepartureKind, Event};
use super::super::update::{
    MemberRole, MemberStatus, NodeRecord, RecordVersion, SignedNodeRecord, Update,
};
use super::super::wire::Seal;
use super::api::{
    ASK_NODES_MAX, GossipBody, Input, MembershipViolation, Message, Output, UPDATES_MAX,
};
use super::broadcasts::BroadcastQueue;
use super::first_view::FirstView;
use super::health::{Awareness, Postponement, StallDetector};
use super::probe_list::ProbeList;
use super::probing::{ConnectionTraffic, Heartbeat};
use super::table::{Departed, MemberEntry, ViewChecksums};
use super::unverified::Unverified;
use crate::round_trip::RttEstimator;

/// Minimum interval between pushes. Updates in between are sent together.
const PUSH_INTERVAL: Duration = Duration::from_millis(50);

/// Minimum interval between notices to a departed sender that it is considered down.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(1);

/// Initial identity of a state machine's node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalNodeInfo {
    /// Node id and addresses.
    pub contact: Contact,
    /// Incarnation: greater than any before, also after a crash.
    pub stamp: RecordVersion,
    /// Role of the node.
    pub role: MemberRole,
}

/// Stage of the state machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// Not joined: the node only receives.
    Idle,
    /// Joined: the node probes and is probed.
    Active,
    /// Leaving, with the number of further announcements.
    Leaving(u32),
    /// Departed: the node sends nothing.
    Departed,
}

/// Action that is due at a deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// The next probe.
    Tick,
    /// Response to a probe.
    Probe(u64),
    /// Response to a ping for another node.
    IndirectPing(u64),
    /// End of the time in which a suspect can refute.
    Suspicion(NodeId),
    /// The next check of the traffic of members that do not respond.
    Traffic,
    /// Acknowledgement of a ping of the transport.
    Heartbeat(NodeId),
    /// Push of updates.
    Push,
    /// The next comparison of views.
    Sync,
    /// The next ping of a departed member.
    Reconnect,
    /// The next attempt to join.
    Join,
    /// Refutation of an accusation.
    Refute,
    /// The next announcement of the departure.
    Leave,
}

impl Timer {
    const fn reason(self) -> &'static str {
        match self {
            Self::Tick => "probe",
            Self::Probe(_) => "answer",
            Self::IndirectPing(_) => "indirect answer",
            Self::Suspicion(_) => "suspicion",
            Self::Traffic => "traffic",
            Self::Heartbeat(_) => "heartbeat",
            Self::Push => "push",
            Self::Sync => "sync",
            Self::Reconnect => "reconnect",
            Self::Join => "join",
            Self::Refute => "refute",
            Self::Leave => "leave",
        }
    }
}

/// Probe in progress.
#[derive(Debug)]
pub(super) struct MemberProbe {
    pub(super) target: NodeId,
    /// Version of the target's record. A newer one shows that the target is alive.
    pub(super) version: RecordVersion,
    pub(super) sent_at: Instant,
    /// Other members that were requested to ping the target; none before that.
    pub(super) relays: Option<Vec<NodeId>>,
    /// Relays that have reported a missing response so far.
    pub(super) nacks: Vec<NodeId>,
    /// Wait of the current stage for the recovery of this node.
    pub(super) postponement: Postponement,
}

impl MemberProbe {
    /// Returns true if a node was requested to ping the target.
    pub(super) fn is_relay(&self, node: NodeId) -> bool {
        self.relays.as_ref().is_some_and(|relays| relays.contains(&node))
    }
}

/// Ping on behalf of another node, in progress.
#[derive(Debug)]
pub(super) struct IndirectPing {
    pub(super) requester: NodeId,
    /// Number of the requester's ping.
    pub(super) nonce: u64,
    pub(super) target: NodeId,
}

/// Counters, and current sizes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    /// Started probes.
    pub probes: u64,
    /// Probes that needed pings by others.
    pub indirect: u64,
    /// Probes without a response.
    pub failed: u64,
    /// Suspicions after failed probes of this node.
    pub suspicions: u64,
    /// Refuted suspicions of other nodes.
    pub cleared: u64,
    /// Refutations by this node.
    pub refutations: u64,
    /// Nodes that were rejected because there were too many.
    pub refused: u64,
    /// Current number of members, without this node.
    pub members: usize,
    /// Current number of reported nodes that do not count as members yet.
    pub unverified: usize,
    /// Current number of suspects among the members.
    pub suspects: usize,
    /// Current number of departed members that are remembered.
    pub departed: usize,
    /// Current number of updates that are still piggybacked.
    pub broadcasts: usize,
    /// Local health of the node: 0 is good, 8 is the worst.
    pub health: u32,
}

/// The membership of one node. See the [module](super) for its parts.
#[derive(Debug)]
pub struct Swim {
    pub(super) config: Config,
    pub(super) entropy: SeededRng,
    pub(super) signer: Box<dyn Seal>,
    /// Record of this node.
    pub(super) local: Arc<SignedNodeRecord>,
    pub(super) stage: Stage,
    pub(super) members: BTreeMap<NodeId, MemberEntry>,
    pub(super) departed: Departed,
    pub(super) unverified: Unverified,
    pub(super) probe_list: ProbeList,
    pub(super) checksums: ViewChecksums,
    pub(super) broadcasts: BroadcastQueue,
    pub(super) probes: BTreeMap<u64, MemberProbe>,
    /// Targets of the current probes.
    pub(super) probed: BTreeSet<NodeId>,
    pub(super) indirect_pings: BTreeMap<u64, IndirectPing>,
    /// Members whose traffic is checked, until they respond or depart.
    pub(super) watched: BTreeSet<NodeId>,
    pub(super) heartbeats: BTreeMap<NodeId, Heartbeat>,
    pub(super) health: Awareness,
    pub(super) stalls: StallDetector,
    pub(super) round_trip: RttEstimator,
    pub(super) pushed_at: Option<Instant>,
    pub(super) refuted_at: Option<Instant>,
    /// Greatest version that a refutation has to exceed, also if it is delayed.
    pub(super) refuted: RecordVersion,
    /// Accusers that wait for the next refutation.
    pub(super) accusers: Vec<NodeId>,
    /// Latest reported incarnation of another process with this node's key.
    pub(super) superseded: u64,
    /// Time of the last change to a new incarnation because of a later one.
    pub(super) exceeded_at: Option<Instant>,
    pub(super) seeds: Vec<Contact>,
    pub(super) join_attempts: u32,
    pub(super) first_view: FirstView,
    /// True if most received updates are new only to this node.
    pub(super) is_newcomer: bool,
    /// True if the last exchanges of views brought updates to either side.
    pub(super) views_differed: bool,
    /// Number of differing views since the last one that brought anything new to this node.
    pub(super) fruitless_syncs: u32,
    pub(super) synced_at: Option<Instant>,
    /// Nodes whose records to request from the sender of the current message.
    pub(super) wanted: Vec<NodeId>,
    pub(super) timers: TimerQueue<Timer>,
    pub(super) out: VecDeque<Output>,
    pub(super) stats: Stats,
}

impl Swim {
    /// Creates the membership of a node that knows no other node.
    #[must_use]
    pub fn new(
        identity: LocalNodeInfo,
        signer: Box<dyn Seal>,
        config: Config,
        entropy: SeededRng,
    ) -> Self {
        let LocalNodeInfo { contact, stamp, role } = identity;
        let local = signer.seal(NodeRecord { contact, stamp, role, leaving: false });
        let mut checksums = ViewChecksums::default();
        checksums.toggle(local.node(), stamp);
        Self {
            config,
            entropy,
            signer,
            stage: Stage::Idle,
            members: BTreeMap::new(),
            departed: Departed::default(),
            unverified: Unverified::default(),
            probe_list: ProbeList::new(local.node()),
            local: Arc::new(local),
            checksums,
            broadcasts: BroadcastQueue::default(),
            probes: BTreeMap::new(),
            probed: BTreeSet::new(),
            indirect_pings: BTreeMap::new(),
            watched: BTreeSet::new(),
            heartbeats: BTreeMap::new(),
            health: Awareness::default(),
            stalls: StallDetector::default(),
            round_trip: RttEstimator::default(),
            pushed_at: None,
            refuted_at: None,
            refuted: stamp,
            accusers: Vec::new(),
            superseded: stamp.incarnation(),
            exceeded_at: None,
            seeds: Vec::new(),
            join_attempts: 0,
            first_view: FirstView::default(),
            is_newcomer: false,
            views_differed: false,
            fruitless_syncs: 0,
            synced_at: None,
            wanted: Vec::new(),
            timers: TimerQueue::new(),
            out: VecDeque::new(),
            stats: Stats::default(),
        }
    }

    /// Returns the record of this node.
    #[must_use]
    pub const fn local_record(&self) -> &Arc<SignedNodeRecord> {
        &self.local
    }

    /// Returns the record of a node, also of this one and of departed ones.
    #[must_use]
    pub fn record(&self, node: NodeId) -> Option<&Arc<SignedNodeRecord>> {
        if node == self.local.node() {
            return Some(&self.local);
        }
        let member = self.members.get(&node).map(|member| &member.state);
        let state = member.or_else(|| Some(&self.departed.get(&node)?.state));
        state.map(|state| &state.seen)
    }

    /// Returns the record and status of a member; none for this node and for departed ones.
    #[must_use]
    pub fn member(&self, node: NodeId) -> Option<(&Arc<SignedNodeRecord>, MemberStatus)> {
        self.members.get(&node).map(|member| (&member.state.seen, member.state.status))
    }

    /// Returns the members without this node, in the order of their ids. Suspects are among them.
    pub fn members(&self) -> impl Iterator<Item = (&NodeRecord, MemberStatus)> {
        self.members.values().map(|member| (member.state.seen.presence(), member.state.status))
    }

    /// Returns the departed members that are remembered, in no particular order.
    pub fn departed(&self) -> impl Iterator<Item = (&NodeRecord, MemberStatus)> {
        self.departed.iter().map(|gone| (gone.state.seen.presence(), gone.state.status))
    }

    /// Returns the number of departed members that are remembered.
    #[must_use]
    pub fn departed_len(&self) -> usize {
        self.departed.len()
    }

    /// Returns the smoothed round-trip time of probes; none before the first response.
    #[must_use]
    pub fn probe_round_trip(&self) -> Option<Duration> {
        self.round_trip.mean()
    }

    /// Returns the statistics.
    #[must_use]
    pub fn stats(&self) -> Stats {
        Stats {
            members: self.members.len(),
            unverified: self.unverified.len(),
            suspects: self.members.values().filter(|member| member.suspicion.is_some()).count(),
            departed: self.departed.len(),
            broadcasts: self.broadcasts.len(),
            health: self.health.score(),
            ..self.stats
        }
    }

    fn receive(&mut self, now: Instant, from: NodeId, message: Message) {
        if from == self.local.node() {
            return;
        }
        let Message { updates, body } = message;
        if updates.len() > UPDATES_MAX {
            return self.report(from, MembershipViolation::TooMany);
        }

        for update in updates {
            self.merge(now, from, update);
        }

        let is_ping = matches!(body, GossipBody::Ping { .. });
        // An unknown sender is asked for its record, but not after a response or an `Ask`: two nodes could
        // otherwise ask each other without end.
        let needs_sender = matches!(
            body,
            GossipBody::Ping { .. }
                | GossipBody::PingReq { .. }
                | GossipBody::Gossip
                | GossipBody::Digest { .. }
        );
        match body {
            GossipBody::Ping { nonce } => self.send(from, GossipBody::Ack { nonce }),
            GossipBody::Ack { nonce } if self.first_view.on_ack(nonce) => {}
            GossipBody::Ack { nonce } => self.on_ack(now, from, nonce),
            GossipBody::PingReq { nonce, target, wait } => {
                self.ping_for(now, from, nonce, target, wait);
            }
            GossipBody::Nack { nonce } => self.on_nack(from, nonce),
            GossipBody::Gossip => {}
            GossipBody::Digest { sums } => self.compare_views(from, &sums),
            GossipBody::Page(page) => self.read_page(now, from, &page),
            GossipBody::Ask { nodes } => self.send_records(from, &nodes),
            GossipBody::Tell { updates } => self.receive_records(now, from, updates),
        }

        self.end_indirect_probe(from);
        // The response to a ping already carries the accusation against its receiver.
        if !is_ping {
            self.notify_departed(now, from);
        }
        self.respond_to_accusers();

        let mut wanted = std::mem::take(&mut self.wanted);
        if needs_sender && self.record(from).is_none() && !wanted.contains(&from) {
            wanted.push(from);
        }
        self.request_records(from, wanted);

        self.check_unverified(now);
        self.update_first_view(now);
    }

    /// Reports a protocol violation.
    pub(super) fn report(&mut self, peer: NodeId, reason: MembershipViolation) {
        self.out.push_back(Output::Misbehaved { peer, reason });
    }

    pub(super) fn emit(&mut self, event: Event) {
        self.out.push_back(Output::Event(event));
    }

    /// Sets a timer after a delay that varies by a fifth in both directions.
    pub(super) fn set_jittered(&mut self, timer: Timer, now: Instant, delay: Duration) {
        let delay = delay.mul_f64(0.8 + 0.4 * self.entropy.gen_f64());
        self.timers.set(timer, now + delay);
    }

    /// Sets a timer after a random part of an interval, so that nodes that start together spread.
    pub(super) fn set_randomized(&mut self, timer: Timer, now: Instant, interval: Duration) {
        self.timers.set(timer, now + interval.mul_f64(self.entropy.gen_f64()));
    }
}

/// Composition of messages, and push of updates.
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

impl Machine for Swim {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        if self.stage == Stage::Departed {
            return;
        }
        match input {
            Input::Join { seeds } => self.join(now, seeds),
            Input::SetFounder => self.set_founder(),
            Input::Message { from, message } => self.receive(now, from, message),
            Input::Undelivered { to } => self.on_undelivered(now, to),
            Input::Disconnected { node } => self.on_disconnected(now, node),
            Input::Connected { node } => self.on_connected(now, node),
            Input::Traffic { node, incarnation, received_at, round_trip, is_relayed } => {
                let traffic = ConnectionTraffic { received_at, round_trip, is_relayed };
                self.on_traffic(now, node, incarnation, traffic);
            }
            Input::Revoked { node } => self.forget_revoked(now, node),
            Input::ChangeRecord { addresses, role } => self.change_record(now, addresses, role),
            Input::Reconfigure(config) => self.reconfigure(now, config),
            Input::Leave => self.leave(now),
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        if let Some((deadline, _)) = self.timers.next() {
            self.stalls.observe(now, deadline);
        }

        while let Some(timer) = self.timers.due(now) {
            if let Some(later) = self.postpone_accusation(now, timer) {
                self.timers.set(timer, later);
                continue;
            }

            match timer {
                Timer::Tick => self.probe_next(now),
                Timer::Probe(nonce) => self.probe_due(now, nonce),
                Timer::IndirectPing(nonce) => self.indirect_ping_due(nonce),
                Timer::Suspicion(node) => {
                    self.remove_member(now, node, self.local.node(), DepartureKind::Crashed);
                }
                Timer::Traffic => self.check_traffic(now),
                Timer::Heartbeat(node) => self.heartbeat_due(node),
                Timer::Push => self.push(now),
                Timer::Sync => self.sync(now),
                Timer::Reconnect => self.reconnect(now),
                Timer::Join => self.try_join(now),
                Timer::Refute => self.refute(now),
                Timer::Leave => self.announce_departure(now),
            }
        }
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.timers.next().map(|(at, timer)| (at, timer.reason()))
    }
}
