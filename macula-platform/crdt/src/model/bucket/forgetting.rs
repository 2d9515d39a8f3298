//! Permanent removal of data: replicas that no longer write, or the updates of all nodes but one.

use std::sync::Arc;

use macula_core::replica::ReplicaId;

use super::entry::Slots;
use super::{Bucket, weight_of};
use crate::context::DotSet;
use crate::dot::Dot;

impl Bucket {
    /// Forgets departed replicas: removes their live updates up to a counter, and their dots from
    /// the context. Returns the keys that changed.
    ///
    /// Every member must do the same, and then accept no message from before. Otherwise a member
    /// that still has one of the dots would bring it back.
    pub fn forget(&mut self, departed: &[(ReplicaId, u64)]) -> Vec<Arc<str>> {
        let mut dead = DotSet::default();
        for &(replica, last) in departed {
            dead.insert_span(Dot { replica, counter: 1 }, last);
        }

        let changed = self.retain_dots(|dot| !dead.contains(dot));
        for &(replica, _) in departed {
            self.context.forget(replica);
        }
        changed
    }

    /// Returns a copy with only the updates of one node that others had not seen. `known` has those
    /// that others had seen: where these are live, the copy lacks them and their dots.
    #[must_use]
    pub fn own_part(&self, node: u64, known: &DotSet) -> Self {
        let (own, _removed) = self.new_part(node, |dot| !known.contains(dot));
        own
    }

    /// Returns a copy with only the updates of one node for which `is_new` is true, and the removed
    /// updates of other nodes. Members that still have the latter must be notified of the removal.
    #[must_use]
    pub fn new_part(&self, node: u64, is_new: impl Fn(Dot) -> bool) -> (Self, DotSet) {
        let stays = |dot: Dot| dot.replica.node == node && is_new(dot);
        let mut live = DotSet::default();
        let mut dropped = DotSet::default();
        let mut own = self.clone();
        for entry in self.slots.values().flatten() {
            live.join(&entry.state.dots());
            dropped.join(&entry.state.dots_where(|dot| !stays(dot)));
        }

        own.retain_dots(stays);
        let of_node = self.context.of_node(node);
        own.context = of_node.minus(&dropped);
        let removed_of_others = self.context.minus(&of_node).minus(&live);
        (own, removed_of_others)
    }

    /// Returns those of the given replicas that have live dots.
    #[must_use]
    pub fn live_of(&self, replicas: &[ReplicaId]) -> Vec<ReplicaId> {
        let mut live: Vec<ReplicaId> = Vec::new();
        if replicas.is_empty() {
            return live;
        }
        for entry in self.slots.values().flatten() {
            entry.state.visit(&mut |dot| {
                if replicas.contains(&dot.replica) && !live.contains(&dot.replica) {
                    live.push(dot.replica);
                }
            });
        }
        live
    }

    /// Removes the live dots for which `stays` is false. Returns the keys that changed.
    fn retain_dots(&mut self, stays: impl Fn(Dot) -> bool) -> Vec<Arc<str>> {
        let mut changed = Vec::new();
        let mut retained = Slots::new();
        self.weight = 0;
        for (key, mut slot) in std::mem::take(&mut self.slots) {
            for entry in &mut slot {
                let gone = entry.state.dots_where(|dot| !stays(dot));
                if gone.is_empty() {
                    continue;
                }

                self.summary.change(&key, entry);
                // Joining bottom with the context `gone` removes exactly these dots.
                let seen = entry.state.dots();
                let bottom = entry.state.bottom();
                entry.state.join(&seen, &bottom, &gone);
                if changed.last() != Some(&key) {
                    changed.push(Arc::clone(&key));
                }
            }

            slot.retain(|entry| !entry.state.is_bottom());
            self.weight += slot.iter().map(|entry| weight_of(&key, &entry.state)).sum::<usize>();
            if !slot.is_empty() {
                retained.insert(key, slot);
            }
        }

        self.slots = retained;
        changed
    }
}
