//! Time of the DHT: the wall clock of this node, with a correction if most members have another time.
//!
//! Records and providers carry signed times, so two nodes accept each other's only if their times agree. Each message of
//! the DHT has the time of its sender. While the time of a peer differs from this node's, the node polls its
//! *witnesses*, a sample of the members, for their wall clocks.
//!
//! # Invariants
//!
//! 1. The correction grows only as far as a majority of the witnesses and this node together are ahead, or behind. This
//!    node votes for its own clock, and a silent witness for nothing. So one member alone never moves the time of
//!    another away from that node's own clock.
//! 2. The witnesses are the members that come first in an order which only this node knows. No member can make itself a
//!    witness, and a repeated poll asks the same ones.
//! 3. Only replies to the current poll are votes, so no vote is older than [`POLL_TIMEOUT`]. A vote is the wall clock of
//!    the witness without its correction, so corrections do not add up.
//! 4. While all times agree and the wall clock does not jump, the node sends nothing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use macula_core::backoff::exponential_delay;
use macula_core::identity::NodeId;
use macula_core::machine::Machine;

use super::time::ClockReading;
use crate::dht::key::{KademliaId, RealmId};
use crate::dht::wire::SenderTime;

/// Maximum number of witnesses.
const WITNESSES_MAX: usize = 8;

/// Maximum number of remembered peers whose clocks differ.
const DIFFERING_MAX: usize = 64;

/// Time limit of a poll.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// Minimum time between two polls. It doubles with each poll that leaves a difference.
const POLL_DELAY_MIN: Duration = Duration::from_secs(1);

/// Maximum time between two polls while a difference lasts.
const POLL_DELAY_MAX: Duration = Duration::from_mins(10);

/// Difference between two votes that the duration of their polls can explain, in milliseconds.
const PRECISION_MS: u64 = 10_000;

/// Input of a [`MeshClock`].
#[derive(Debug, Clone, Copy)]
pub(crate) enum Input {
    /// Reading of this node's wall clock, since the Unix epoch.
    WallClock(Duration),
    /// A peer has sent its time. `poll` is the number of the poll that the message replies to.
    PeerTime { node: NodeId, time: SenderTime, poll: Option<u32> },
    /// A node of this realm has become a member.
    MemberAdded(NodeId),
    /// A node has left the mesh, or belongs to another realm.
    Gone(NodeId),
    /// The last connection to a peer has ended.
    Disconnected(NodeId),
}

/// Output of a [`MeshClock`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Output {
    /// Request the time of a node.
    Ask { node: NodeId, poll: u32 },
    /// Send this node's time to all connected peers, so that they end their warnings about its clock.
    Announce,
}

/// Clock that is off by more than `dht.skew_max`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WrongClock {
    /// Owner of the clock; none for this node.
    pub(crate) peer: Option<NodeId>,
    /// Lead of the clock over the time of this node's DHT, in milliseconds. Negative for a clock that is behind.
    pub(crate) ahead_ms: i64,
    /// True if the owner corrects its time, so that records and providers work.
    pub(crate) is_corrected: bool,
}

/// Times of a peer, as leads over this node's wall clock in milliseconds.
#[derive(Debug, Clone, Copy)]
struct PeerClock {
    /// Wall clock of the peer.
    clock_ms: i64,
    /// Time of the peer's DHT.
    time_ms: i64,
}

/// Poll in progress.
#[derive(Debug)]
struct ClockPoll {
    number: u32,
    deadline: Instant,
    /// Witnesses that have not replied.
    silent: BTreeSet<NodeId>,
    /// Leads of the wall clocks over this node's, in ascending order. One vote is this node's own.
    votes_ms: Vec<i64>,
}

impl ClockPoll {
    /// Returns the correction nearest to `preferred_ms` that no majority finds too small or too large.
    fn agreed_ms(&self, preferred_ms: i64) -> i64 {
        // A majority is one vote more than half, so this is the index of its last vote.
        let last_of_majority = (self.votes_ms.len() + self.silent.len()) / 2;
        let at_least = self.votes_ms.iter().rev().nth(last_of_majority);
        let at_most = self.votes_ms.get(last_of_majority);
        match (at_least, at_most) {
            (Some(at_least), Some(at_most)) => preferred_ms.clamp(*at_least, *at_most),
            _ => preferred_ms,
        }
    }
}

/// Time of the DHT. See the [module](self).
#[derive(derive_more::Debug)]
pub(crate) struct MeshClock {
    skew_max_ms: u64,
    /// Difference from which a time is corrected. Two nodes that are within it of the majority agree with each other.
    tolerance_ms: u64,
    /// Secret that orders the members.
    #[debug(skip)]
    salt: [u8; 32],
    realm: RealmId,
    /// Members, in the secret order.
    #[debug(skip)]
    members: BTreeSet<(KademliaId, NodeId)>,
    /// Last reading of this node's clocks.
    own: ClockReading,
    correction_ms: i64,
    /// True from a jump of the wall clock until the end of the next poll. The correction undoes the jump meanwhile.
    is_provisional: bool,
    differing: BTreeMap<NodeId, PeerClock>,
    poll: Option<ClockPoll>,
    /// Number of polls so far.
    polls: u32,
    /// Beginning of the last poll.
    polled_at: Option<Instant>,
    /// Number of polls since the last change of a clock or a witness.
    repetitions: u32,
    next_poll_at: Option<Instant>,
    out: VecDeque<Output>,
}

impl MeshClock {
    /// Creates a clock without a correction. `salt` is a secret of this node.
    pub(crate) fn new(
        own: ClockReading,
        skew_max: Duration,
        realm: RealmId,
        salt: [u8; 32],
    ) -> Self {
        let skew_max_ms = macula_core::clock::millis(skew_max);
        Self {
            skew_max_ms,
            tolerance_ms: (skew_max_ms / 2).max(PRECISION_MS),
            salt,
            realm,
            members: BTreeSet::new(),
            own,
            correction_ms: 0,
            is_provisional: false,
            differing: BTreeMap::new(),
            poll: None,
            polls: 0,
            polled_at: None,
            repetitions: 0,
            next_poll_at: None,
            out: VecDeque::new(),
        }
    }

    /// Returns the time of the DHT at a reading of the wall clock.
    pub(crate) fn time(&self, wall_clock: Duration) -> SenderTime {
        let correction = Duration::from_millis(self.correction_ms.unsigned_abs());
        let since_epoch = if self.correction_ms < 0 {
            wall_clock.saturating_sub(correction)
        } else {
            wall_clock.saturating_add(correction)
        };
        SenderTime { since_epoch, correction_ms: self.correction_ms }
    }

    /// Returns the clocks that are off by more than `dht.skew_max`, this node's first.
    pub(crate) fn wrong_clocks(&self) -> Vec<WrongClock> {
        let ahead_ms = self.correction_ms.saturating_neg();
        let own = WrongClock { peer: None, ahead_ms, is_corrected: true };
        let peers = self.differing.iter().map(|(node, peer)| {
            let is_corrected = peer.time_ms.abs_diff(self.correction_ms) <= self.skew_max_ms;
            let lead_ms = if is_corrected { peer.clock_ms } else { peer.time_ms };
            let ahead_ms = lead_ms.saturating_sub(self.correction_ms);
            WrongClock { peer: Some(*node), ahead_ms, is_corrected }
        });

        let clocks = std::iter::once(own).chain(peers);
        clocks.filter(|clock| clock.ahead_ms.unsigned_abs() > self.skew_max_ms).collect()
    }

    /// Returns true if there are members, and none of them accepts this node's time.
    pub(crate) fn is_isolated(&self) -> bool {
        let refuses = |(_, node): &(KademliaId, NodeId)| {
            let peer = self.differing.get(node);
            peer.is_some_and(|peer| peer.time_ms.abs_diff(self.correction_ms) > self.skew_max_ms)
        };
        !self.members.is_empty() && self.members.iter().all(refuses)
    }

    /// Forgets the clocks of unknown nodes.
    pub(crate) fn retain(&mut self, is_known: &dyn Fn(NodeId) -> bool) {
        self.differing.retain(|node, _| is_known(*node));
    }

    fn ranked(&self, node: NodeId) -> (KademliaId, NodeId) {
        let name = [self.salt.as_slice(), node.as_bytes()].concat();
        (KademliaId::of_name(self.realm, "witness", &name), node)
    }

    fn witnesses(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.members.iter().take(WITNESSES_MAX).map(|(_, node)| *node)
    }

    /// Returns the peers whose time differs from this node's.
    fn dissenters(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.differing.iter().filter(|(_, peer)| self.dissents(**peer)).map(|(node, _)| *node)
    }

    const fn dissents(&self, peer: PeerClock) -> bool {
        peer.time_ms.abs_diff(self.correction_ms) > self.tolerance_ms
    }

    /// Returns the lead of a time over this node's wall clock, in milliseconds.
    fn lead_ms(&self, now: Instant, since_epoch: Duration) -> i64 {
        let signed = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
        let own = self.own.since_epoch + now.saturating_duration_since(self.own.now);
        signed(since_epoch) - signed(own)
    }

    fn on_wall_clock(&mut self, now: Instant, since_epoch: Duration) {
        let jump_ms = self.lead_ms(now, since_epoch);
        self.own = ClockReading { now, since_epoch };
        if jump_ms.unsigned_abs() <= self.tolerance_ms {
            return;
        }

        if !self.wrong_clocks().is_empty() {
            self.out.push_back(Output::Announce);
        }
        for peer in self.differing.values_mut() {
            peer.clock_ms = peer.clock_ms.saturating_sub(jump_ms);
            peer.time_ms = peer.time_ms.saturating_sub(jump_ms);
        }

        // The jump may be a mistake, and a DHT whose time goes back drops its providers. So the time goes on as before
        // until a poll has ended. Fewer than two witnesses cannot outvote the new clock.
        self.is_provisional = self.members.len() >= 2;
        self.correction_ms =
            if self.is_provisional { self.correction_ms.saturating_sub(jump_ms) } else { 0 };

        // The votes so far are relative to the old clock.
        self.poll = None;
        self.poll_soon(now);
    }

    fn on_peer_time(&mut self, now: Instant, node: NodeId, time: SenderTime, poll: Option<u32>) {
        let time_ms = self.lead_ms(now, time.since_epoch);
        let peer = PeerClock { clock_ms: time_ms.saturating_sub(time.correction_ms), time_ms };
        self.remember(now, node, peer);

        let is_current =
            |current: &&mut ClockPoll| poll == Some(current.number) && now < current.deadline;
        let Some(current) = self.poll.as_mut().filter(is_current) else { return };
        if !current.silent.remove(&node) {
            return;
        }
        current.votes_ms.push(peer.clock_ms);
        current.votes_ms.sort_unstable();

        if current.silent.is_empty() {
            self.end_poll(now);
        } else {
            // A majority need not wait for the others.
            let agreed_ms = current.agreed_ms(self.correction_ms);
            self.correct(now, agreed_ms);
        }
    }

    /// Records the clock of a peer if that differs, and polls if the peer has a new time.
    fn remember(&mut self, now: Instant, node: NodeId, peer: PeerClock) {
        let before = self.differing.remove(&node);
        let differs = |lead_ms: i64| {
            lead_ms.abs_diff(self.correction_ms) > self.skew_max_ms.min(self.tolerance_ms)
        };
        if !differs(peer.clock_ms) && !differs(peer.time_ms) {
            return;
        }

        // A peer that has corrected its time causes only a warning, so it yields to one that causes polls.
        if self.differing.len() >= DIFFERING_MAX {
            let harmless = self.differing.iter().find(|(_, other)| !self.dissents(**other));
            let Some((&harmless, _)) = harmless else { return };
            self.differing.remove(&harmless);
        }
        self.differing.insert(node, peer);

        let is_new =
            before.is_none_or(|before| before.time_ms.abs_diff(peer.time_ms) > PRECISION_MS);
        let is_polling = self.poll.is_some() || self.next_poll_at.is_some();
        if self.dissents(peer) && (is_new || !is_polling) {
            self.poll_soon(now);
        }
    }

    fn set_member(&mut self, now: Instant, node: NodeId, is_member: bool) {
        let was_witness = self.witnesses().any(|witness| witness == node);
        let ranked = self.ranked(node);
        if is_member {
            self.members.insert(ranked);
        } else {
            self.members.remove(&ranked);
            self.differing.remove(&node);
        }

        let is_witness = self.witnesses().any(|witness| witness == node);
        if is_witness != was_witness && self.dissenters().next().is_some() {
            self.poll_soon(now);
        }
    }

    /// Schedules a poll for the earliest time that the rate limit allows.
    fn poll_soon(&mut self, now: Instant) {
        self.repetitions = 0;
        self.next_poll_at = Some(self.polled_at.map_or(now, |at| now.max(at + POLL_DELAY_MIN)));
    }

    fn start_poll(&mut self, now: Instant) {
        self.next_poll_at = None;
        self.polled_at = Some(now);
        self.polls = self.polls.wrapping_add(1);

        // The reply of a dissenter shows whether its time still differs. Only a witness has a vote.
        let silent: BTreeSet<NodeId> = self.witnesses().collect();
        let asked: BTreeSet<NodeId> = self.witnesses().chain(self.dissenters()).collect();
        let number = self.polls;
        self.out.extend(asked.into_iter().map(|node| Output::Ask { node, poll: number }));
        self.poll =
            Some(ClockPoll { number, deadline: now + POLL_TIMEOUT, silent, votes_ms: vec![0] });
    }

    fn end_poll(&mut self, now: Instant) {
        let Some(poll) = self.poll.take() else { return };

        // A correction stays while no majority contradicts it, so a node keeps its time when its witnesses leave.
        let has_witnesses = poll.votes_ms.len() + poll.silent.len() > 1;
        if std::mem::take(&mut self.is_provisional) {
            self.correct(now, poll.agreed_ms(0));
        } else if has_witnesses {
            self.correct(now, poll.agreed_ms(self.correction_ms));
        }

        if self.next_poll_at.is_none() && self.dissenters().next().is_some() {
            self.repetitions = self.repetitions.saturating_add(1);
            let delay = exponential_delay(POLL_DELAY_MIN, POLL_DELAY_MAX, self.repetitions);
            self.next_poll_at = Some(now + delay);
        }
    }

    fn correct(&mut self, now: Instant, agreed_ms: i64) {
        let correction_ms =
            if agreed_ms.unsigned_abs() > self.tolerance_ms { agreed_ms } else { 0 };
        if correction_ms.abs_diff(self.correction_ms) <= PRECISION_MS {
            // A clock that is right again needs no correction, however small.
            if correction_ms == 0 {
                self.correction_ms = 0;
            }
            return;
        }

        self.correction_ms = correction_ms;
        // The next poll tells the peers the new time, and compares theirs with it.
        self.poll_soon(now);
    }
}

impl Machine for MeshClock {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        match input {
            Input::WallClock(since_epoch) => self.on_wall_clock(now, since_epoch),
            Input::PeerTime { node, time, poll } => self.on_peer_time(now, node, time, poll),
            Input::MemberAdded(node) => self.set_member(now, node, true),
            Input::Gone(node) => self.set_member(now, node, false),
            // No poll asks a peer that has corrected its time, so the warning about it would never end.
            Input::Disconnected(node) => {
                if self.differing.get(&node).is_some_and(|peer| !self.dissents(*peer)) {
                    self.differing.remove(&node);
                }
            }
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        if self.poll.as_ref().is_some_and(|poll| poll.deadline <= now) {
            self.end_poll(now);
        }
        if self.poll.is_none() && self.next_poll_at.is_some_and(|at| at <= now) {
            self.start_poll(now);
        }
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        match &self.poll {
            Some(poll) => Some((poll.deadline, "end of a poll of clocks")),
            None => self.next_poll_at.map(|at| (at, "poll of clocks")),
        }
    }
}

#[cfg(test)]
mod tests;
