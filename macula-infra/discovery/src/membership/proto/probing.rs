//! Detection of failures: pings, direct and through other members, and the packets of the transport.
//!
//! # Heartbeats
//!
//! Liveness of connected neighbours by the packets of the transport, which cost a third of a probe.
//!
//! With each tick the node checks when the last packet of each neighbour has arrived. A neighbour that was silent for a
//! round of probes gets a ping of the transport. Both sides see its two packets, so one ping serves both. A neighbour
//! that falls silent after steady traffic is pinged at once. A probe follows only if the ping is not acknowledged.
//!
//! Probes also carry the updates. So they continue as long as there are any.
//!
//! A ping through a relay costs several times as much, because the relay's connections acknowledge it too. But a member
//! that uses relays has a direct connection to each, which needs keep-alives anyway. So each node also watches the
//! *relay users* to which it is connected directly, and the neighbours behind the relay ping such a member rarely. They
//! probe the member as soon as they learn of a suspicion, and so confirm it. The rare pings find a member that has
//! failed together with its relays.
//!
//! # Traffic
//!
//! Traffic of members that do not respond in time: a member whose packets arrive is alive.
//!
//! On a busy link, pings and refutations wait behind other data for seconds, while packets arrive all the time.
//!
//! # Suspicion
//!
//! Suspicion of a silent member, until it refutes or is declared dead.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;

use super::super::event::{DepartureKind, event};
use super::super::update::{Accusation, MemberStatus, Update};
use super::api::{GossipBody, MembershipViolation, Output};
use super::health::Postponement;
use super::suspicion_timeout::{RefutationTimeouts, Suspicion};
use super::swim::{IndirectPing, MemberProbe, Stage, Swim, Timer};
use super::table::{DepartedMember, MemberEntry};

/// Assumed response time of nearly all pings, until one is measured.
const RTT_UNKNOWN: Duration = Duration::from_millis(300);

/// Maximum number of concurrent probes.
pub(super) const PROBES_MAX: usize = 64;

/// Maximum number of concurrent pings for other nodes.
const INDIRECT_PINGS_MAX: usize = 256;

/// Timeout of an indirect ping, in timeouts of a direct one: the path is twice as long.
const INDIRECT_TIMEOUTS: u32 = 2;

/// Minimum response timeout of a member, in round trips of its connection.
const ROUND_TRIPS: u32 = 2;

/// Maximum time that this node waits before it reports a missing response to the requester.
const NACK_WAIT_MAX: Duration = Duration::from_secs(10);

/// Number of ticks in a row with new packets from which the traffic of a neighbour is steady.
const STEADY_TICKS: u8 = 2;

/// Silence after which a directly connected relay user is pinged, in probe intervals: as for one of six neighbours.
const RELAY_USER_SILENCE_TICKS: u32 = 5;

/// Silence after which a relay user is pinged through a relay, in probe intervals. With the default settings, that is
/// less than the keep-alive interval of a relayed connection, at which both sides may send at once.
const RELAYED_SILENCE_TICKS: u32 = 30;

/// Interval of the traffic checks, unless `timeout_min` is shorter. The second half of a probe has at least one.
const TRAFFIC_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Minimum time that a suspect has to refute, in its response timeouts.
const REFUTE_ROUND_TRIPS: u32 = 4;

/// Stage of a probe in progress, with the number of its pings.
#[derive(Debug, Clone, Copy)]
enum MemberProbeStage {
    /// Only this node has pinged the target.
    Direct { nonce: u64 },
    /// Other members were requested to ping the target too.
    Indirect { nonce: u64 },
}

/// Report about one connection to a member.
#[derive(Debug, Clone, Copy)]
pub(super) struct ConnectionTraffic {
    /// Arrival of the last packet.
    pub(super) received_at: Instant,
    pub(super) round_trip: Duration,
    pub(super) is_relayed: bool,
}

/// Traffic of a neighbour, or of a directly connected relay user.
#[derive(Debug, Default)]
pub(super) struct Heartbeat {
    /// Arrival of the last reported packet.
    received_at: Option<Instant>,
    /// True if that packet has come through a relay.
    is_relayed: bool,
    /// True from a tick until the report that it has requested.
    is_requested: bool,
    /// Number of ticks in a row with new packets.
    steady: u8,
    /// Deadline of the acknowledgement of a ping.
    ping_deadline: Option<Instant>,
}

impl Swim {
    /// Returns the time within which nearly all direct responses of a member arrive.
    pub(super) fn response_timeout(&self, node: NodeId) -> Duration {
        let of_all = self.round_trip.upper_bound(4).unwrap_or(RTT_UNKNOWN);
        let own = self.members.get(&node).map_or(Duration::ZERO, |member| member.round_trip);
        let timeout = of_all.max(own.saturating_mul(ROUND_TRIPS));
        timeout.clamp(self.config.timeout_min, self.config.timeout_max)
    }

    /// Probes the next member, unless its traffic shows that it is alive.
    pub(super) fn probe_next(&mut self, now: Instant) {
        let wait = self.health.scale_timeout(self.config.probe_interval);
        self.timers.set(Timer::Tick, now + wait);

        let next = self.probe_list.next(&mut self.entropy);
        if let Some(target) = next.filter(|target| !self.has_heartbeat(*target)) {
            self.probe(now, target);
        }

        self.check_heartbeats();
        self.check_unverified(now);
    }

    /// Starts a probe, unless there are too many, or one of this member.
    pub(super) fn probe(&mut self, now: Instant, target: NodeId) {
        if self.stage != Stage::Active || self.probes.len() >= PROBES_MAX {
            return;
        }
        let Some(member) = self.members.get(&target) else { return };
        let version = member.state.seen.stamp();
        if !self.probed.insert(target) {
            return;
        }

        let nonce = self.entropy.next_u64();
        let probe = MemberProbe {
            target,
            version,
            sent_at: now,
            relays: None,
            nacks: Vec::new(),
            postponement: Postponement::default(),
        };
        self.probes.insert(nonce, probe);
        self.stats.probes += 1;

        let wait = self.health.scale_timeout(self.response_timeout(target));
        self.timers.set(Timer::Probe(nonce), now + wait);
        self.send(target, GossipBody::Ping { nonce });
    }

    pub(super) fn probe_due(&mut self, now: Instant, nonce: u64) {
        let Some(probe) = self.probes.get(&nonce) else { return };
        if probe.relays.is_none() {
            self.probe_indirectly(now, nonce, probe.target);
        } else {
            self.on_probe_failed(now, nonce);
        }
    }

    /// Requests others to ping a target that has not responded, and pings it once more.
    fn probe_indirectly(&mut self, now: Instant, nonce: u64, target: NodeId) {
        let relays = self.probe_list.pick(self.config.relays, Some(target), &mut self.entropy);
        self.stats.indirect += 1;
        let wait = self.health.scale_timeout(self.response_timeout(target));
        for relay in &relays {
            self.send(*relay, GossipBody::PingReq { nonce, target, wait });
        }

        if let Some(probe) = self.probes.get_mut(&nonce) {
            probe.relays = Some(relays);
            probe.postponement = Postponement::default();
        }
        self.timers.set(Timer::Probe(nonce), now + wait * INDIRECT_TIMEOUTS);
        self.watch_traffic(now, target);
        self.send(target, GossipBody::Ping { nonce });
    }

    fn on_probe_failed(&mut self, now: Instant, nonce: u64) {
        let Some(probe) = self.end_probe(nonce) else { return };
        let MemberProbe { target, version, relays, nacks, .. } = probe;
        self.stats.failed += 1;

        // If the others report no response either, this node is not at fault. A missing report
        // means that this node and the other cannot reach each other.
        let requested = relays.map_or(0, |relays| relays.len());
        self.health.degrade(if requested == 0 { 1 } else { requested.saturating_sub(nacks.len()) });

        // A target that has signed a newer record since the probe began is alive.
        let known = self.members.get(&target).map(|member| member.state.seen.stamp());
        if known == Some(version) {
            self.stats.suspicions += 1;
            self.suspect(now, target, self.local.node(), false);
        }
    }

    /// Returns the stage of the current probe of a node.
    fn probe_of(&self, node: NodeId) -> Option<MemberProbeStage> {
        if !self.probed.contains(&node) {
            return None;
        }
        let (&nonce, probe) = self.probes.iter().find(|(_, probe)| probe.target == node)?;
        Some(match probe.relays {
            None => MemberProbeStage::Direct { nonce },
            Some(_) => MemberProbeStage::Indirect { nonce },
        })
    }

    /// Ends an indirect probe when its target sends any message, because the target is alive. A
    /// probe may last long while this node's health is bad, and would not notice the message.
    pub(super) fn end_indirect_probe(&mut self, sender: NodeId) {
        if let Some(MemberProbeStage::Indirect { nonce }) = self.probe_of(sender) {
            self.end_probe(nonce);
        }
    }

    /// Ends an indirect probe whose target has sent a packet since the first ping. Otherwise the probe lasts
    /// at least as long as the round trip of the target requires.
    fn on_probe_traffic(&mut self, target: NodeId, received_at: Instant) {
        let Some(MemberProbeStage::Indirect { nonce }) = self.probe_of(target) else { return };
        let Some(sent_at) = self.probes.get(&nonce).map(|probe| probe.sent_at) else { return };

        let timer = Timer::Probe(nonce);
        let wait = self.response_timeout(target);
        let ends = sent_at + wait * (1 + INDIRECT_TIMEOUTS);
        if received_at > sent_at {
            self.end_probe(nonce);
        } else if self.timers.get(timer).is_some_and(|at| at < ends) {
            self.timers.set(timer, ends);
        }
    }

    fn end_probe(&mut self, nonce: u64) -> Option<MemberProbe> {
        let probe = self.probes.remove(&nonce)?;
        self.probed.remove(&probe.target);
        self.timers.clear(Timer::Probe(nonce));
        Some(probe)
    }

    pub(super) fn on_ack(&mut self, now: Instant, from: NodeId, nonce: u64) {
        // The response to a ping for another node goes to that node, with the number of its
        // request.
        if let Some(ping) = self.indirect_pings.get(&nonce) {
            if ping.target != from {
                return self.report(from, MembershipViolation::UnexpectedResponse);
            }
            let requester = ping.requester;
            let requested = ping.nonce;
            self.indirect_pings.remove(&nonce);
            self.timers.clear(Timer::IndirectPing(nonce));
            return self.send(requester, GossipBody::Ack { nonce: requested });
        }

        // Ignore late responses.
        let Some(probe) = self.probes.get(&nonce) else { return };
        if probe.target != from && !probe.is_relay(from) {
            return self.report(from, MembershipViolation::UnexpectedResponse);
        }

        // The second ping has the same number, so the round-trip time is unknown (Karn's algorithm).
        if probe.relays.is_none() {
            let sample = now.saturating_duration_since(probe.sent_at);
            self.round_trip.sample(sample);
            if let Some(member) = self.members.get_mut(&from) {
                // The value is from the last traffic check, which may be old. A faster ping replaces it.
                member.round_trip = member.round_trip.min(sample);
            }
        }

        self.end_probe(nonce);
        self.health.improve();
    }

    pub(super) fn on_nack(&mut self, from: NodeId, nonce: u64) {
        let Some(probe) = self.probes.get_mut(&nonce) else { return };
        if !probe.is_relay(from) {
            self.report(from, MembershipViolation::UnexpectedResponse);
        } else if !probe.nacks.contains(&from) {
            probe.nacks.push(from);
        }
    }

    /// Pings a target for another node. Without capacity this node sends no response, and the
    /// requester lacks a nack.
    pub(super) fn ping_for(
        &mut self,
        now: Instant,
        requester: NodeId,
        nonce: u64,
        target: NodeId,
        wait: Duration,
    ) {
        if target == self.local.node() || target == requester {
            return self.report(requester, MembershipViolation::PingReq);
        }
        if self.record(target).is_none() {
            return self.send(requester, GossipBody::Nack { nonce });
        }
        if self.indirect_pings.len() >= INDIRECT_PINGS_MAX {
            return;
        }

        let own = self.entropy.next_u64();
        self.indirect_pings.insert(own, IndirectPing { requester, nonce, target });
        self.timers.set(Timer::IndirectPing(own), now + wait.min(NACK_WAIT_MAX));
        self.send(target, GossipBody::Ping { nonce: own });
    }

    pub(super) fn indirect_ping_due(&mut self, nonce: u64) {
        if let Some(ping) = self.indirect_pings.remove(&nonce) {
            self.send(ping.requester, GossipBody::Nack { nonce: ping.nonce });
        }
    }

    /// Handles a lost connection or message: probes the member now, or through others if a probe is
    /// in progress.
    pub(super) fn on_disconnected(&mut self, now: Instant, node: NodeId) {
        match self.probe_of(node) {
            None => self.probe(now, node),
            Some(MemberProbeStage::Direct { nonce }) => self.probe_indirectly(now, nonce, node),
            Some(MemberProbeStage::Indirect { .. }) => {}
        }
    }

    /// Returns true if the traffic of a member makes its probe unnecessary.
    fn has_heartbeat(&self, node: NodeId) -> bool {
        let is_reported =
            |heartbeat: &Heartbeat| heartbeat.received_at.is_some() && !heartbeat.is_requested;
        self.broadcasts.len() == 0
            && self.health.score() == 0
            && self.heartbeats.get(&node).is_some_and(is_reported)
    }

    /// Requests the traffic of all neighbours, and of the directly connected relay users.
    fn check_heartbeats(&mut self) {
        let nodes: BTreeSet<NodeId> = self.probe_list.neighbours().iter().copied().collect();

        // A relay user without a report since the last tick is no longer connected directly.
        self.heartbeats.retain(|node, heartbeat| nodes.contains(node) || !heartbeat.is_requested);
        for node in &nodes {
            self.heartbeats.entry(*node).or_default();
        }
        for heartbeat in self.heartbeats.values_mut() {
            heartbeat.is_requested = true;
        }

        if !nodes.is_empty() {
            self.out.push_back(Output::CheckTraffic { nodes, is_periodic: true });
        }
    }

    /// Handles the traffic of a member, if that is a neighbour or a directly connected relay user.
    fn on_heartbeat_traffic(&mut self, now: Instant, node: NodeId, traffic: ConnectionTraffic) {
        let ConnectionTraffic { received_at, round_trip, is_relayed } = traffic;
        if !is_relayed && self.uses_relays(node) {
            self.heartbeats.entry(node).or_default();
        }

        let silence_max = self.silence_max(node);
        let timeout = self.response_timeout(node);
        let Some(heartbeat) = self.heartbeats.get_mut(&node) else { return };
        let is_tick = std::mem::take(&mut heartbeat.is_requested);
        let is_new = heartbeat.received_at.is_none_or(|last| last < received_at);
        if is_new {
            heartbeat.received_at = Some(received_at);
            heartbeat.is_relayed = is_relayed;
        }

        if let Some(deadline) = heartbeat.ping_deadline {
            // A ping is pending. Any new packet counts as its acknowledgement.
            if is_new || now >= deadline {
                heartbeat.ping_deadline = None;
                self.timers.clear(Timer::Heartbeat(node));
            }
            if is_new {
                self.round_trip.sample(round_trip);
            } else if now >= deadline {
                // The ping replaces the direct probe, so the probe becomes an indirect one at once.
                self.probe(now, node);
                self.on_disconnected(now, node);
            }
        } else if is_new {
            if is_tick {
                heartbeat.steady = heartbeat.steady.saturating_add(1);
            }
        } else if is_tick {
            let was_steady = heartbeat.steady >= STEADY_TICKS;
            heartbeat.steady = 0;

            // Another connection to the member may have had a later packet than the reported one.
            let heard_at = heartbeat.received_at.unwrap_or(received_at);
            let is_overdue = now.saturating_duration_since(heard_at) >= silence_max;
            if was_steady || is_overdue {
                heartbeat.ping_deadline = Some(now + timeout);
                self.timers.set(Timer::Heartbeat(node), now + timeout);
                self.out.push_back(Output::PingTransport { node });
            }
        }
    }

    /// Requests the traffic of a member whose acknowledgement is due.
    pub(super) fn heartbeat_due(&mut self, node: NodeId) {
        // A relay has many pings due at once, and each request goes through all connections.
        if let Some(Output::CheckTraffic { nodes, is_periodic: false }) = self.out.back_mut() {
            nodes.insert(node);
        } else {
            let nodes = BTreeSet::from([node]);
            self.out.push_back(Output::CheckTraffic { nodes, is_periodic: false });
        }
    }

    /// Returns the silence after which the next tick pings a member.
    fn silence_max(&self, node: NodeId) -> Duration {
        let is_relayed = self.heartbeats.get(&node).is_some_and(|heartbeat| heartbeat.is_relayed);

        let ticks = if is_relayed && self.uses_relays(node) {
            RELAYED_SILENCE_TICKS
        } else if self.probe_list.is_neighbour(node) {
            // Each neighbour is heard once in a round.
            let others = self.probe_list.neighbours().len().saturating_sub(1);
            u32::try_from(others).unwrap_or(u32::MAX)
        } else {
            RELAY_USER_SILENCE_TICKS
        };
        self.config.probe_interval.saturating_mul(ticks)
    }

    fn uses_relays(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(|member| member.state.uses_relays())
    }

    /// Checks the traffic of a member as long as it is probed or suspected.
    pub(super) fn watch_traffic(&mut self, now: Instant, node: NodeId) {
        self.watched.insert(node);
        if self.timers.get(Timer::Traffic).is_none() {
            self.schedule_traffic_check(now);
        }
    }

    fn schedule_traffic_check(&mut self, now: Instant) {
        self.timers.set(Timer::Traffic, now + TRAFFIC_CHECK_INTERVAL.min(self.config.timeout_min));
    }

    pub(super) fn check_traffic(&mut self, now: Instant) {
        self.watched.retain(|node| {
            let member = self.members.get(node);
            member.is_some_and(|member| member.suspicion.is_some() || self.probed.contains(node))
        });
        if !self.watched.is_empty() {
            let nodes = self.watched.clone();
            self.out.push_back(Output::CheckTraffic { nodes, is_periodic: false });
            self.schedule_traffic_check(now);
        }
    }

    /// Handles the traffic on a connection to a member. Only the member itself can end a suspicion, so its packets
    /// give it more time.
    pub(super) fn on_traffic(
        &mut self,
        now: Instant,
        node: NodeId,
        incarnation: u64,
        traffic: ConnectionTraffic,
    ) {
        let ConnectionTraffic { received_at, round_trip, .. } = traffic;
        let Some(member) = self.members.get_mut(&node) else { return };
        // A later process of the node does not keep the known incarnation alive.
        if incarnation > member.state.seen.stamp().incarnation() {
            return;
        }

        member.round_trip = round_trip;
        if let Some(suspicion) = &mut member.suspicion {
            suspicion.extend(received_at);
            self.set_suspicion_timer(now, node);
        }

        self.on_probe_traffic(node, received_at);
        self.on_heartbeat_traffic(now, node, traffic);
    }
}

/// Suspicion.
impl Swim {
    /// Returns a later time for a timer that would accuse a member, if responses may still be unread after a stall.
    pub(super) fn postpone_accusation(&mut self, now: Instant, timer: Timer) -> Option<Instant> {
        let postponement = match timer {
            Timer::Probe(nonce) => &mut self.probes.get_mut(&nonce)?.postponement,
            Timer::Suspicion(node) => {
                &mut self.members.get_mut(&node)?.suspicion.as_mut()?.postponement
            }
            _ => return None,
        };
        self.stalls.postpone(now, postponement)
    }

    /// Suspects a member, or adds an accuser to its suspicion.
    pub(super) fn suspect(&mut self, now: Instant, node: NodeId, accuser: NodeId, is_down: bool) {
        let timeouts = self.refutation_timeouts(node);
        let Some(member) = self.members.get_mut(&node) else { return };
        if let Some(suspicion) = &mut member.suspicion {
            if !suspicion.confirm(accuser, timeouts) {
                return;
            }
        } else {
            member.suspicion = Some(Box::new(Suspicion::new(now, accuser, is_down)));
            member.state.status = MemberStatus::Suspect;
            let incarnation = member.state.seen.stamp().incarnation();
            self.probe_list.set_suspected(node, true);
            self.emit(event!(Suspected, node, incarnation));
        }

        self.set_suspicion_timer(now, node);
        self.watch_traffic(now, node);
        self.broadcast_suspicion(now, node);
    }

    /// Restarts the timeout of a member that was suspect when an earlier state machine ended.
    pub(super) fn resume_suspicion(&mut self, now: Instant, node: NodeId) {
        let Some(member) = self.members.get_mut(&node) else { return };
        member.suspicion = Some(Box::new(Suspicion::new(now, self.local.node(), false)));
        member.state.status = MemberStatus::Suspect;
        self.probe_list.set_suspected(node, true);
        self.set_suspicion_timer(now, node);
        self.watch_traffic(now, node);
    }

    pub(super) fn broadcast_suspicion(&mut self, now: Instant, node: NodeId) {
        let member = self.members.get(&node);
        let accusation = member.and_then(|member| member.accusation(Suspicion::last_accuser));
        if let Some(accusation) = accusation {
            self.broadcast(now, Update::Claim(accusation));
        }
    }

    /// Returns the accusation against a node that this one considers suspect or down.
    pub(super) fn accusation(&self, node: NodeId) -> Option<Accusation> {
        match self.members.get(&node) {
            Some(member) => member.accusation(Suspicion::first_accuser),
            None => self.departed.get(&node)?.accusation(),
        }
    }

    pub(super) fn set_suspicion_timer(&mut self, now: Instant, node: NodeId) {
        let timeouts = self.refutation_timeouts(node);
        let suspicion = self.members.get(&node).and_then(|member| member.suspicion.as_ref());
        if let Some(suspicion) = suspicion {
            self.timers.set(Timer::Suspicion(node), suspicion.ends(timeouts).max(now));
        }
    }

    pub(super) fn refutation_timeouts(&self, node: NodeId) -> RefutationTimeouts {
        let min = self.config.suspicion_min.max(self.response_timeout(node) * REFUTE_ROUND_TRIPS);
        let max = self.config.suspicion_max.max(min);
        // Neither this node nor the suspect can confirm the suspicion.
        let others = self.members.len().saturating_sub(1);
        let confirmations = self.config.confirmations.min(others);
        RefutationTimeouts { min, max, confirmations }
    }

    /// Removes a member that has left or failed.
    pub(super) fn remove_member(
        &mut self,
        now: Instant,
        node: NodeId,
        accuser: NodeId,
        how: DepartureKind,
    ) {
        let Some(MemberEntry { mut state, .. }) = self.members.remove(&node) else { return };
        let stamp = state.seen.stamp();
        self.probe_list.remove(node, &mut self.entropy);
        self.timers.clear(Timer::Suspicion(node));
        self.checksums.toggle(node, stamp);

        if how == DepartureKind::Crashed {
            state.status = MemberStatus::Down;
        }
        let gone =
            DepartedMember { state, accuser, was_member: true, notified_at: None, since: now };
        let record = || Update::Presence(Arc::clone(&gone.state.seen));
        let update = gone.accusation().map_or_else(record, Update::Claim);

        self.store_departed(gone);
        self.emit(event!(Gone, node, stamp.incarnation(), how));
        self.broadcast(now, update);
    }
}
