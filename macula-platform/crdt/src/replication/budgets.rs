//! Budgets for the memory that other nodes can make this one use, over all of its buckets.

use std::sync::Arc;

use macula_core::fair_shares::{FairShares, SHARES};
use macula_core::settings::MIB;
use parking_lot::Mutex;

use crate::config::Config;

/// Divisor of `weight_max` that gives the addition to it for adopted buckets. So one inviter can hand
/// over a full bucket, and a share stays free for the others.
const ADOPTED_EXTRA_PART: usize = 4;

/// Size of the buffers of one sender, as a multiple of `message_len_max`.
const SENDER_MESSAGES_MAX: usize = 3;

/// Budgets that the replicas of a node share.
#[derive(Debug, Clone)]
pub(crate) struct ReplicaBudgets {
    /// Number of adopted buckets, by inviter.
    pub(super) adopted_buckets: Arc<PeerBudget>,
    /// Weight of adopted buckets, by inviter.
    pub(super) adopted_weight: Arc<PeerBudget>,
    /// Size of buffers in bytes, by sender.
    pub(super) buffers: Arc<PeerBudget>,
}

impl ReplicaBudgets {
    /// Creates the budgets of a node that adopts at most `adopted_max` buckets.
    pub(crate) fn new(config: &Config, adopted_max: usize) -> Self {
        let budget =
            |max, peer_max| Arc::new(PeerBudget { shares: FairShares::new(max).into(), peer_max });
        let weight = config.limits.weight_max;
        let len = config.message_len_max.max(MIB);
        Self {
            adopted_buckets: budget(adopted_max, usize::MAX),
            adopted_weight: budget(weight.saturating_add(weight / ADOPTED_EXTRA_PART), usize::MAX),
            buffers: budget(len.saturating_mul(SHARES), len.saturating_mul(SENDER_MESSAGES_MAX)),
        }
    }
}

/// Capacity of which each peer has a fair share, and at most `peer_max`.
#[derive(Debug)]
pub(super) struct PeerBudget {
    shares: Mutex<FairShares<u64>>,
    peer_max: usize,
}

/// Part of a budget that one replica uses for one peer. The part is released when it is dropped.
#[derive(derive_more::Debug)]
pub(super) struct BudgetShare {
    #[debug(skip)]
    budget: Arc<PeerBudget>,
    pub(super) peer: u64,
    len: usize,
}

impl BudgetShare {
    /// Creates an empty share.
    pub(super) fn new(budget: &Arc<PeerBudget>, peer: u64) -> Self {
        Self { budget: Arc::clone(budget), peer, len: 0 }
    }

    /// Sets the size. Returns `false` and changes nothing if the peer may not have that much.
    pub(super) fn resize(&mut self, len: usize) -> bool {
        let mut shares = self.budget.shares.lock();
        let more = len.saturating_sub(self.len);
        let is_within = shares.used_by(self.peer).saturating_add(more) <= self.budget.peer_max;
        if more > 0 && !(is_within && shares.take(self.peer, more)) {
            return false;
        }

        shares.release(self.peer, self.len.saturating_sub(len));
        self.len = len;
        true
    }

    /// Sets the size as near to `len` as the budget allows, for data that stays in any case.
    pub(super) fn approach(&mut self, len: usize) {
        let mut step = len.max(1);
        while self.len != len && step > 0 {
            if !self.resize(len.min(self.len.saturating_add(step))) {
                step /= 2;
            }
        }
    }
}

impl Drop for BudgetShare {
    fn drop(&mut self) {
        self.resize(0);
    }
}
