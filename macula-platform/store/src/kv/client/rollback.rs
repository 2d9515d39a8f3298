//! Detection of a cluster whose voters were all rolled back in place.
//!
//! The voters cannot tell that from a power failure, but a client that has kept running can. Each revision that it has seen was
//! committed. So a write or a linearizable read that begins afterwards has at least that revision, unless the cluster has lost it.

use macula_core::conditions::{ConditionGuard, ConditionSet};
use macula_platform_raft::types::MemberId;
use parking_lot::Mutex;

use crate::kv::command::Revision;

const REMEDY: &str = "revisions and fencing tokens may repeat, so stop the voters, and recover the cluster from one of them. Then restart this node";

/// Revision of one cluster.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClusterRevision {
    pub(super) cluster: MemberId,
    pub(super) revision: Revision,
}

/// Latest revision that a client has seen.
#[derive(Debug, Default)]
pub(super) struct RollbackDetector(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    latest: Option<ClusterRevision>,
    has_warned: bool,
    /// Lasts as long as the client, because no later revision brings the lost writes back.
    _finding: Option<ConditionGuard>,
}

impl RollbackDetector {
    pub(super) fn latest(&self) -> Option<ClusterRevision> {
        self.0.lock().latest
    }

    pub(super) fn record(&self, seen: ClusterRevision) {
        let latest = &mut self.0.lock().latest;
        if !latest.is_some_and(|latest| latest.is_after(seen)) {
            *latest = Some(seen);
        }
    }

    /// Warns once if the `current` revision of a cluster is below one that was seen `before` the request began.
    pub(super) fn check(
        &self,
        before: ClusterRevision,
        current: ClusterRevision,
        conditions: Option<&ConditionSet>,
    ) {
        if !before.is_after(current) {
            return;
        }
        let mut state = self.0.lock();
        if state.has_warned {
            return;
        }

        let reason = format!(
            "the cluster has lost acknowledged writes: it is at revision {}, and this node has seen revision {}. Its voters were rolled back to earlier files",
            current.revision, before.revision
        );
        tracing::error!(reason, remedy = REMEDY, "detected a rollback of the cluster");
        let finding = conditions.map(|conditions| conditions.degrade("consensus", reason, REMEDY));
        *state = State { latest: state.latest, has_warned: true, _finding: finding };
    }
}

impl ClusterRevision {
    fn is_after(self, other: Self) -> bool {
        self.cluster == other.cluster && self.revision > other.revision
    }
}
