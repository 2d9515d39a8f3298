//! Start of a cluster by one member: a new one, or one with the data of a survivor.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::{CommittedLeaderId, Membership, Snapshot};

use super::ConsensusNode;
use crate::bootstrap::Beginning;
use crate::error::ProposeError;
use crate::machine::{ReplicatedState, write_state};
use crate::types::{LogId, MemberId, SnapshotMeta, StoredMembership, Vote};

impl<R: ReplicatedState> ConsensusNode<R> {
    /// Returns true if the member has been in a cluster, or is about to return to one.
    #[must_use]
    pub fn has_begun(&self) -> bool {
        self.network.log.last().is_some() || self.group().is_some()
    }

    /// Founds a cluster of this member alone, unless it has been in one or is about to return to one.
    ///
    /// # Errors
    ///
    /// [`ProposeError::Failed`].
    pub async fn found_at(&self, at: Beginning) -> Result<(), ProposeError> {
        if self.has_begun() {
            return Ok(());
        }
        self.set_cluster_id(self.id()).await?;
        self.begin(R::default(), 0, at).await
    }

    /// Returns the index and the term of the last entry; none if there is no entry.
    #[must_use]
    pub fn last_entry(&self) -> Option<(u64, u64)> {
        self.network.log.last().map(|last| (last.index, last.leader_id.term))
    }

    /// Returns the time since this member had contact with a leader, or led with a quorum; none if
    /// neither happened since its start.
    #[must_use]
    pub fn heard_ago(&self) -> Option<Duration> {
        let contact_at = self.driver.elector().heard_at();
        let contact_at = contact_at.max(self.quorum_contact_at(self.now()))?;
        Some(self.now().saturating_duration_since(contact_at))
    }

    /// Creates a cluster of this member alone, with all its data: its state, and each entry of its
    /// log, committed or not. Members of the earlier cluster are refused from then on.
    ///
    /// # Errors
    ///
    /// [`ProposeError::Failed`]. The call can be repeated.
    pub async fn recover(&self, at: Beginning, group: MemberId) -> Result<(), ProposeError> {
        self.check_disk()?;
        self.set_cluster_id(group).await?;
        let state = self.machine.state_with_uncommitted(&self.network.log).await;
        self.begin(state.map_err(ProposeError::failed)?, self.term() + 1, at).await?;
        self.restored.complete();
        Ok(())
    }

    /// Installs a state as if from a leader of this term, and starts an election.
    async fn begin(&self, mut state: R, term: u64, at: Beginning) -> Result<(), ProposeError> {
        state.begin(at);
        let snapshots = self.machine.snapshots().clone();
        let reader =
            macula_core::threads::spawn_blocking(move || write_state(&state, &snapshots)).await;
        let reader = reader.map_err(ProposeError::failed)?.map_err(ProposeError::failed)?;

        // The default id belongs to no member, so no leader has this vote.
        let no_member = MemberId::default();
        let last = Some(LogId::new(CommittedLeaderId::new(term, no_member), at.index));
        let alone = Membership::new(vec![BTreeSet::from([self.id()])], ());
        let meta = SnapshotMeta {
            last_log_id: last,
            last_membership: StoredMembership::new(last, alone),
            snapshot_id: reader.id(),
        };

        let vote = Vote::new_committed(term, no_member);
        let snapshot = Box::new(reader);
        let taken = self.raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await;
        if taken.map_err(ProposeError::failed)?.vote != vote {
            return Err(ProposeError::failed("another leader was elected meanwhile; try again"));
        }

        self.raft.trigger().elect().await.map_err(ProposeError::failed)
    }
}
