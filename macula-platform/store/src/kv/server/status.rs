//! Status of a voter, as it reports it to other nodes.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use macula_core::identity::NodeId;
use macula_platform_raft::ConsensusNode;
use tokio::sync::watch;

use super::StoreServer;
use crate::kv::state::State;
use crate::kv::validate::millis;
use crate::kv::wire::{ClusterMemberStatus, LostVoter, VoterReport};

/// Plans of a voter's node, which its log does not show.
#[derive(Debug, Default)]
pub(super) struct VoterIntent {
    expected_voters: AtomicUsize,
    is_draining: AtomicBool,
}

impl StoreServer {
    /// Sets the number of voters that a cluster without data needs before it accepts requests.
    pub(crate) fn expect_voters(&self, count: usize) {
        self.0.intent.expected_voters.store(count, Ordering::Relaxed);
    }

    /// Sets the members of the mesh, whose changes may bring another cluster.
    pub(crate) fn watch_mesh(&self, members: &watch::Receiver<BTreeSet<NodeId>>) {
        self.0.mesh_members.get_or_init(|| members.clone());
    }

    /// Sets whether the node prepares for its stop, and returns the previous value.
    pub fn set_draining(&self, is_draining: bool) -> bool {
        self.0.intent.is_draining.swap(is_draining, Ordering::Relaxed)
    }

    /// Returns true if voters of another cluster were found in the realm.
    #[must_use]
    pub fn knows_other_cluster(&self) -> bool {
        !self.0.foreign_voters.lock().is_empty()
    }

    /// Returns a message if the member's cluster has no data, and lacks some of the expected voters.
    pub(crate) fn awaited_voters(&self, member: &ConsensusNode<State>) -> Option<String> {
        let expected = self.0.intent.expected_voters.load(Ordering::Relaxed);
        if expected <= 1 || !member.state().is_unused() || member.group().is_none() {
            return None;
        }
        let count = member.members().voters.len();
        (count < expected).then(|| format!("{count} of {expected} expected voters have joined"))
    }

    /// Returns the report of the member, or `None` while it does not run.
    pub(in crate::kv) fn own_report(&self) -> Option<VoterReport> {
        self.0.slot.member().map(|member| self.report(&member))
    }

    pub(crate) fn report(&self, member: &ConsensusNode<State>) -> VoterReport {
        let is_fit = !member.is_restoring() && !member.is_behind() && member.disk_full().is_none();
        VoterReport {
            status: self.status_of(member),
            is_current: is_fit && member.leader_in_contact().is_some(),
            is_draining: self.0.intent.is_draining.load(Ordering::Relaxed),
            expected_voters: self.0.intent.expected_voters.load(Ordering::Relaxed),
            is_forming: self.awaited_voters(member).is_some(),
            quota: Some(self.quota().min(self.volume_limit(member).len_max)),
            volume: member.volume_limit(),
            is_legacy: false,
        }
    }

    pub(super) fn status_of(&self, member: &ConsensusNode<State>) -> ClusterMemberStatus {
        let revision = member.state().revision();
        let (last_index, last_term) = member.last_entry().unzip();
        let lost = |(member, silent)| LostVoter { member, silent_ms: millis(silent) };
        ClusterMemberStatus {
            member: member.id(),
            group: member.group(),
            strangers: self.0.foreign_voters.lock().clone(),
            leader: member.leader(),
            term: member.term(),
            members: member.members(),
            last_term,
            last_index,
            applied: *member.applied().borrow(),
            revision,
            snapshot: member.snapshot_index(),
            is_in_touch: member.is_healthy(),
            lost_voters: member.lost_voters().map(|voters| voters.into_iter().map(lost).collect()),
        }
    }
}
