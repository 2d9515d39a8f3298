//! Liveness of connected neighbours by the packets of the transport, which cost a third of a probe.
//!
//! With each tick the node checks when the last packet of each neighbour has arrived. A neighbour that was silent for a
//! round of probes gets a ping of the transport. Both sides see its two packets, so one ping serves both. A neighbour
//! that falls silent after steady traffic is pinged at once. A probe follows only if the ping is not acknowledged.
//!
//! Probes also carry the updates. So they continue as long as there are any.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;

use super::api::Output;
use super::swim::{Swim, Timer};

/// Number of ticks in a row with new packets from which the traffic of a neighbour is steady.
const STEADY_TICKS: u8 = 2;

/// Traffic of a neighbour.
#[derive(Debug, Default)]
pub(super) struct Heartbeat {
    /// Arrival of the last reported packet.
    received_at: Option<Instant>,
    /// True from a tick until the report that it has requested.
    is_requested: bool,
    /// Number of ticks in a row with new packets.
    steady: u8,
    /// Deadline of the acknowledgement of a ping.
    ping_deadline: Option<Instant>,
}

impl Swim {
    /// Returns true if the traffic of a member makes its probe unnecessary.
    pub(super) fn has_heartbeat(&self, node: NodeId) -> bool {
        let is_reported =
            |heartbeat: &Heartbeat| heartbeat.received_at.is_some() && !heartbeat.is_requested;
        self.broadcasts.len() == 0
            && self.health.score() == 0
            && self.heartbeats.get(&node).is_some_and(is_reported)
    }

    /// Requests the traffic of all neighbours.
    pub(super) fn check_heartbeats(&mut self) {
        let nodes: BTreeSet<NodeId> = self.probe_list.neighbours().iter().copied().collect();
        self.heartbeats.retain(|node, _| nodes.contains(node));
        for node in &nodes {
            self.heartbeats.entry(*node).or_default().is_requested = true;
        }
        if !nodes.is_empty() {
            self.out.push_back(Output::CheckTraffic { nodes });
        }
    }

    /// Handles the traffic of a member, if that is a neighbour.
    pub(super) fn on_neighbour_traffic(
        &mut self,
        now: Instant,
        node: NodeId,
        received_at: Instant,
        round_trip: Duration,
    ) {
        let silence_max = self.silence_max();
        let timeout = self.response_timeout(node);
        let Some(heartbeat) = self.heartbeats.get_mut(&node) else { return };
        let is_tick = std::mem::take(&mut heartbeat.is_requested);
        let is_new = heartbeat.received_at.is_none_or(|last| last < received_at);
        if is_new {
            heartbeat.received_at = Some(received_at);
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

            let is_overdue = now.saturating_duration_since(received_at) >= silence_max;
            if was_steady || is_overdue {
                heartbeat.ping_deadline = Some(now + timeout);
                self.timers.set(Timer::Heartbeat(node), now + timeout);
                self.out.push_back(Output::PingTransport { node });
            }
        }
    }

    /// Requests the traffic of a neighbour whose acknowledgement is due.
    pub(super) fn heartbeat_due(&mut self, node: NodeId) {
        self.out.push_back(Output::CheckTraffic { nodes: BTreeSet::from([node]) });
    }

    /// Returns the silence after which the next tick pings a neighbour, so that each is heard once in a round.
    fn silence_max(&self) -> Duration {
        let others = u32::try_from(self.heartbeats.len().saturating_sub(1)).unwrap_or(u32::MAX);
        self.config.probe_interval.saturating_mul(others)
    }
}
