//! Traffic of members that do not respond in time: a member whose packets arrive is alive.
//!
//! On a busy link, pings and refutations wait behind other data for seconds, while packets arrive all the time.

use std::time::{Duration, Instant};

use macula_core::identity::NodeId;

use super::api::Output;
use super::swim::{Swim, Timer};

/// Interval of the checks, unless `timeout_min` is shorter. The second half of a probe has at least one.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

impl Swim {
    /// Checks the traffic of a member as long as it is probed or suspected.
    pub(super) fn watch_traffic(&mut self, now: Instant, node: NodeId) {
        self.watched.insert(node);
        if self.timers.get(Timer::Traffic).is_none() {
            self.schedule_traffic_check(now);
        }
    }

    fn schedule_traffic_check(&mut self, now: Instant) {
        self.timers.set(Timer::Traffic, now + CHECK_INTERVAL.min(self.config.timeout_min));
    }

    pub(super) fn check_traffic(&mut self, now: Instant) {
        self.watched.retain(|node| {
            let member = self.members.get(node);
            member.is_some_and(|member| member.suspicion.is_some() || self.probed.contains(node))
        });
        if !self.watched.is_empty() {
            self.out.push_back(Output::CheckTraffic { nodes: self.watched.clone() });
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
        received_at: Instant,
        round_trip: Duration,
    ) {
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
        self.on_neighbour_traffic(now, node, received_at, round_trip);
    }
}
