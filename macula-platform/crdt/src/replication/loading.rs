//! The first data of a replica that starts empty.
//!
//! Reads wait until the replica is *loaded*: it has compared its states with each reachable node that
//! holds the bucket. One member is not enough, since that one may be new too. After a short time
//! any member that had data is enough, so that a node that hangs does not stop reads.

use std::time::Instant;

use macula_core::settings::ms;

use super::consistency::LoadState;
use super::peer::HELLOS_MAX;
use super::replica::Replica;

/// Time for which a replica waits for all reachable nodes, in steps of anti-entropy.
const LOAD_WAIT_STEPS: u32 = 2;

impl Replica {
    /// Returns `true` if the replica has the data of the reachable members, or has its own from disk.
    #[must_use]
    pub const fn is_loaded(&self) -> bool {
        !matches!(self.loading, LoadState::Waiting(_))
    }

    /// Returns `true` once, if the replica serves reads without the data of any other member.
    pub fn take_isolation(&mut self) -> bool {
        let is_isolated = self.loading == LoadState::Isolated;
        if is_isolated {
            self.loading = LoadState::Loaded;
        }
        is_isolated
    }

    /// Returns the time from which one member with data is enough, if that is still to come.
    pub(super) fn load_deadline(&self, now: Instant) -> Option<Instant> {
        let LoadState::Waiting(until) = self.loading else { return None };
        until.filter(|until| *until > now)
    }

    /// Checks whether the replica is loaded by now.
    pub(super) fn update_loading(&mut self, now: Instant) {
        let LoadState::Waiting(until) = &mut self.loading else { return };
        let until = *until.get_or_insert(now + ms(self.config.step_ms) * LOAD_WAIT_STEPS);

        let is_settled = |node: &u64| {
            self.peers.get(node).is_some_and(|peer| {
                peer.has_synced || peer.lacks_bucket || (!peer.active && peer.hellos >= HELLOS_MAX)
            })
        };
        let has_synced = || self.peers.values().any(|peer| peer.has_synced);
        let has_data = || self.bucket.context().replicas().any(|writer| writer.node != self.node);

        if self.knows_mesh && self.reachable.iter().all(is_settled) {
            let is_isolated = !has_synced() && self.known_members().any(|node| node != self.node);
            self.loading = if is_isolated { LoadState::Isolated } else { LoadState::Loaded };
        } else if now >= until && has_synced() && has_data() {
            self.loading = LoadState::Loaded;
        }
    }
}
