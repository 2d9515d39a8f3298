//! Decides when the node's own upkeep may dial a member that has departed, without I/O.
//!
//! A member that was switched off dials the mesh itself when it returns. So dials of departed members only serve to
//! heal a partition, and it is enough that one side makes them. At least one side of any partition has lost half of the
//! mesh or more, and counts as *cut off*. A member that only relays lead to needs no dial at all: it dials its seeds and
//! relays, and the side with those relays is dialled like any other.
//!
//! | the member has | this node is cut off | this node is not |
//! |---|---|---|
//! | a direct address | each request is dialled | backoff |
//! | none | backoff | no dial |
//!
//! The dials with a backoff heal the remaining cases, such as a smaller side that cannot dial the larger one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;

/// Maximum backoff. Below it, the backoff is as long as the member has been absent.
const BACKOFF_MAX: Duration = Duration::from_hours(1);

/// Best way to dial a departed member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DialRoute {
    Direct,
    Relayed,
}

#[derive(Debug)]
struct Absence {
    since: Instant,
    /// End of the backoff.
    retry_at: Instant,
}

/// Departed members, and the size of the mesh.
#[derive(Debug, Default)]
pub(super) struct Reconnection {
    absences: BTreeMap<NodeId, Absence>,
    /// Number of members, with this node.
    members: usize,
    /// Greatest number of members so far. If the mesh has shrunk on purpose, the error only costs dials.
    members_peak: usize,
}

impl Reconnection {
    /// Sets the members that have departed.
    pub(super) fn set_departed(&mut self, now: Instant, departed: &BTreeSet<NodeId>) {
        self.absences.retain(|node, _| departed.contains(node));
        for node in departed {
            self.absences.entry(*node).or_insert(Absence { since: now, retry_at: now });
        }
    }

    /// Sets the number of members, with this node.
    pub(super) fn set_members(&mut self, members: usize) {
        self.members = members;
        self.members_peak = self.members_peak.max(members);
    }

    /// Returns true if a node may be dialled now, and counts that dial.
    pub(super) fn admit(&mut self, now: Instant, node: NodeId, route: DialRoute) -> bool {
        let is_cut_off = self.members * 2 <= self.members_peak;
        let Some(absence) = self.absences.get_mut(&node) else { return true };

        match (route, is_cut_off) {
            (DialRoute::Direct, true) => true,
            (DialRoute::Relayed, false) => false,
            _ if now < absence.retry_at => false,
            _ => {
                let backoff = now.saturating_duration_since(absence.since).min(BACKOFF_MAX);
                absence.retry_at = now + backoff;
                true
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use macula_core::clock::{Clock as _, TokioClock};
    use macula_infra_transport::harness::node_id;

    use super::{BTreeSet, DialRoute, Duration, Reconnection};

    /// Requests a dial every ten seconds for four hours. Returns the seconds at which one was admitted.
    fn dials(members_left: usize, route: DialRoute) -> Vec<u64> {
        let (start, node) = (TokioClock.now(), node_id(1));
        let mut reconnection = Reconnection::default();
        reconnection.set_members(10);
        reconnection.set_members(members_left);
        reconnection.set_departed(start, &BTreeSet::from([node]));

        let seconds = (10..=14_400).step_by(10);
        seconds
            .filter(|at| reconnection.admit(start + Duration::from_secs(*at), node, route))
            .collect()
    }

    #[test]
    fn only_side_that_has_lost_half_of_mesh_keeps_dialling() {
        let backoff = [10, 20, 40, 80, 160, 320, 640, 1_280, 2_560, 5_120, 8_720, 12_320];
        assert_eq!(dials(5, DialRoute::Direct).len(), 1_440);
        assert_eq!(dials(5, DialRoute::Relayed), backoff);
        assert_eq!(dials(6, DialRoute::Direct), backoff);
        assert_eq!(dials(6, DialRoute::Relayed).len(), 0);
    }

    #[test]
    fn member_that_has_returned_is_dialled_at_once() {
        let (now, node) = (TokioClock.now(), node_id(1));
        let mut reconnection = Reconnection::default();
        reconnection.set_members(10);
        reconnection.set_departed(now, &BTreeSet::from([node]));
        assert!(!reconnection.admit(now, node, DialRoute::Relayed));
        reconnection.set_departed(now, &BTreeSet::new());
        assert!(reconnection.admit(now, node, DialRoute::Relayed));
    }
}
