//! Handover of a replica's data before its node stops.
//!
//! The replica compares its states with all reachable members. If these are too few, it invites other
//! nodes to hold the bucket, one after the other. An invitation is an empty frame. A node of an earlier
//! release responds that it does not hold the bucket, and the next one is invited. The same follows
//! if a node reports that it has no capacity for the data.

use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::settings::ms;

use super::api::Output;
use super::consistency::{ConsistencyLevel, HandOverProgress, QuorumGoal};
use super::replica::Replica;

/// Number of other members that a bucket keeps, if it had as many members.
const COPIES: usize = 2;

/// Maximum number of invitations to one node. The first refusal may be the response to an earlier message.
const INVITATIONS_MAX: usize = 2;

impl Replica {
    pub(super) fn hand_over(&mut self, now: Instant, ticket: u64, spare: usize, timeout: Duration) {
        let usual = COPIES.min(self.group.members.holders().count());
        let copies = usual.max(self.receivers_len() + spare);
        let copies = if self.bucket.is_empty() { 0 } else { copies };

        let number = self.buffer.seal();
        self.sync_with_all(now);
        let progress = HandOverProgress { number, copies, invited: Vec::new(), retry_at: now };
        self.wait(now, ticket, QuorumGoal::HandOver(progress), ConsistencyLevel::All, timeout);
    }

    /// Records that a node has no capacity for the data of this replica.
    pub(super) fn on_full(&mut self, node: u64) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.is_full = true;
            self.pending.stale = true;
        }
    }

    /// Lets the next handover try the nodes again that were full.
    pub(crate) fn forget_full_peers(&mut self) {
        self.peers.values_mut().for_each(|peer| peer.is_full = false);
    }

    /// Returns the number of connected members that accept data.
    fn receivers_len(&self) -> usize {
        self.peers.values().filter(|peer| peer.active && !peer.is_full).count()
    }

    /// Starts anti-entropy with each connected member.
    pub(super) fn sync_with_all(&mut self, now: Instant) {
        for peer in self.peers.values_mut() {
            peer.needs_sync = true;
            peer.resume();
        }
        self.sync_soon(now, 0);
    }

    /// Returns `true` if a caller waits for sessions of anti-entropy, so that they follow without a pause.
    pub(super) fn is_sync_awaited(&self) -> bool {
        let mut goals = self.pending.operations.values().map(|operation| &operation.goal);
        self.leaving.is_some()
            || goals.any(|goal| matches!(goal, QuorumGoal::HandOver(_) | QuorumGoal::Load))
    }

    /// Returns how many members have all data, including this one, and how many are to have it.
    pub(super) fn hand_over_counts(&self, progress: &HandOverProgress) -> (usize, usize) {
        let has_all = |node: &u64| self.is_up_to_date(*node, progress.number);
        let members = self.group.members.holders().filter(|node| self.may_hold(*node));
        let (done, behind): (Vec<u64>, Vec<u64>) = members.partition(has_all);

        // Further copies are waited for only as long as a node is left that may take one.
        let may_follow = self.candidates(progress).next().is_some()
            || progress.invited.iter().any(|node| self.may_hold(*node) && !has_all(node));
        let lacking = if may_follow { progress.copies.saturating_sub(done.len()) } else { 0 };
        (1 + done.len(), 1 + done.len() + behind.len().max(lacking))
    }

    /// Returns `true` for a reachable node that has not denied that it holds the bucket, and is not full.
    fn may_hold(&self, node: u64) -> bool {
        self.reachable.contains(&node)
            && self.peers.get(&node).is_none_or(|peer| !peer.lacks_bucket && !peer.is_full)
    }

    fn is_connected(&self, node: u64) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.active)
    }

    /// Returns the nodes that can still be invited.
    fn candidates(&self, progress: &HandOverProgress) -> impl Iterator<Item = u64> {
        self.reachable.iter().copied().filter(move |node| {
            let invitations = progress.invited.iter().filter(|invited| *invited == node);
            let is_free = self.peers.get(node).is_none_or(|peer| !peer.active && !peer.is_full);
            is_free && invitations.count() < INVITATIONS_MAX
        })
    }

    /// Invites a node if too few members are connected, unless the last one may still respond.
    pub(super) fn invite_next(&mut self, now: Instant, progress: &mut HandOverProgress) {
        let is_open = |node: &u64| self.may_hold(*node) && !self.is_connected(*node);
        if now < progress.retry_at && progress.invited.last().is_some_and(is_open) {
            return;
        }
        progress.retry_at = now + ms(self.config.step_ms);
        if self.receivers_len() >= progress.copies {
            return;
        }

        // Former members come last, since they may be stopping. Random order spreads the buckets of a node.
        let salt = self.rng.next_u64();
        let rank = |node: &u64| (self.group.members.entry(*node).is_some(), node ^ salt);
        let Some(to) = self.candidates(progress).min_by_key(rank) else { return };
        progress.invited.push(to);
        self.peers.entry(to).or_default().lacks_bucket = false;
        self.emit(Output::Send { to, frame: Bytes::new() });
    }
}
