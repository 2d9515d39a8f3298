//! Release of the vote of a node that stops in order, so that deploys by new identities keep the quorum.
//!
//! A node cannot know at its stop whether it returns. So its voter writes a key that allows the cluster to remove it
//! while enough voters remain. A voter that returns and finds its key joins again. An operator's removal deletes the key.

use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::NodeId;

use crate::kv::command::{Compare, Revision, Txn, TxnCondition, TxnOp};
use crate::kv::limits::{DEPARTED, DEPARTED_MAX, departed_key};
use crate::kv::state::{State, after_prefix};
use crate::kv::{Error, Kv};
use crate::raft::ConsensusNode;

/// Number of voters that remain if no number is expected. Fewer tolerate no failure.
const VOTERS_MIN: usize = 3;

/// Timeout of a request for a key. The other voters may be stopping too.
const KEY_WITHIN: Duration = Duration::from_secs(1);

/// Time limit of a stopping voter for its own removal. The leader removes the voter later otherwise.
const REMOVAL_WITHIN: Duration = Duration::from_secs(3);

/// Keys of the voters that have stopped in order, and the changes of the cluster that follow from them.
#[derive(Debug, Clone)]
pub(super) struct Departures {
    node: NodeId,
    kv: Kv,
    voters_min: usize,
}

impl Departures {
    /// `expected_voters` is the setting, or 0.
    pub(super) fn new(node: NodeId, kv: &Kv, expected_voters: usize) -> Self {
        let voters_min = if expected_voters == 0 { VOTERS_MIN } else { expected_voters };
        Self { node, kv: kv.clone(), voters_min }
    }

    /// Writes the key of this node, and removes its voter if enough others remain.
    pub(super) async fn depart(&self, member: &ConsensusNode<State>) -> Result<(), Error> {
        let operator = self.kv.operator();
        // The member may not know yet that an operator has removed it.
        let voters = operator.status(None).await?.members.voters;
        if !voters.contains(&member.id()) {
            return Ok(());
        }
        self.client().put(departed_key(self.node), Bytes::new()).await?;
        if voters.len() <= self.voters_min {
            return Ok(());
        }
        let removal = tokio::time::timeout(REMOVAL_WITHIN, operator.release(self.node)).await;
        removal.unwrap_or_else(|_elapsed| Err(Error::Unknown("no response in time".to_owned())))
    }

    /// Returns true if the cluster has the key of this node.
    pub(super) async fn has_departed(&self) -> Result<bool, Error> {
        match self.client().get(departed_key(self.node)).await {
            // A node without the right to the key has not written it.
            Err(Error::Forbidden(_)) => Ok(false),
            item => Ok(item?.is_some()),
        }
    }

    /// Returns the revision of this node's key in the state of its member.
    pub(super) fn own_key(&self, member: &ConsensusNode<State>) -> Option<Revision> {
        member.state().get(&departed_key(self.node)).map(|item| item.modified)
    }

    /// Deletes this node's key, unless it was written again. After a failure, the next check tries again.
    pub(super) async fn delete_own_key(&self, revision: Revision) {
        self.delete(departed_key(self.node), revision).await;
    }

    /// At the leader, removes one silent voter that has departed, if enough others remain.
    pub(super) async fn release_silent(&self, member: &ConsensusNode<State>) {
        let Some(silent) = member.lost_voters() else { return };
        self.delete_oldest_key(member).await;
        let has_key = |node: &NodeId| member.state().get(&departed_key(*node)).is_some();
        let departed = silent.keys().filter_map(|voter| voter.node().ok()).find(has_key);
        let Some(node) = departed.filter(|_| member.members().voters.len() > self.voters_min)
        else {
            return;
        };
        match self.kv.operator().release(node).await {
            Ok(()) => tracing::info!(%node, "removed a voter that has stopped in order"),
            Err(error) => tracing::debug!(%node, %error, "failed to remove a voter, retrying"),
        }
    }

    /// Deletes the oldest key if there are too many. Most nodes that were removed never return.
    async fn delete_oldest_key(&self, member: &ConsensusNode<State>) {
        let (from, to) =
            (Bytes::from_static(DEPARTED.as_bytes()), after_prefix(DEPARTED.as_bytes()));
        let keys = member.state().range(&from, to.as_ref(), DEPARTED_MAX * 2).items;
        if keys.len() <= DEPARTED_MAX {
            return;
        }
        let voters = member.members().voters;
        let of_voters: Vec<_> =
            voters.iter().filter_map(|voter| voter.node().ok()).map(departed_key).collect();
        let removed = keys.into_iter().filter(|(key, _item)| !of_voters.contains(key));
        if let Some((key, item)) = removed.min_by_key(|(_key, item)| item.modified) {
            self.delete(key, item.modified).await;
        }
    }

    async fn delete(&self, key: Bytes, revision: Revision) {
        let conditions =
            vec![TxnCondition { key: key.clone(), holds: Compare::ModifiedAt(revision) }];
        let txn = Txn { conditions, then: vec![TxnOp::Delete(key)], otherwise: Vec::new() };
        if let Err(error) = self.client().txn(txn).await {
            tracing::debug!(%error, "failed to delete the key of a departed voter, retrying");
        }
    }

    fn client(&self) -> Kv {
        self.kv.for_new_user().with_timeout(KEY_WITHIN)
    }
}
