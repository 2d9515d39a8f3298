//! Validation of what a member reports about others.
//!
//! Each node announces itself that it holds the bucket. Reports of others about it count less, so
//! that one member cannot invent members for which all writes and garbage collections would wait:
//!
//! - A reachable node of the mesh is accepted as a member. But one member's reports fill at most an
//!   eighth of the member table. A node's own hello message takes it out of that share.
//! - An unreachable node is accepted once most of the reachable members report it. So a new member
//!   also counts members that are away.
//! - Only authorized members can evict a connected member. Otherwise the replica notifies that
//!   member, which then announces itself again.
//!
//! So two member tables may differ for long. Garbage collection waits until they are equal.

pub(super) mod reports;

use std::collections::BTreeMap;
use std::time::Instant;

use macula_core::settings::ms;

use super::members::{BucketMemberEntry, BucketMemberStatus, BucketMemberTable};
use super::message::Message;
use super::replica::Replica;
use reports::share;

/// Maximum increase of an entry's version by the report of another member. Versions grow by one,
/// and could be exhausted otherwise.
pub(super) const VERSION_STEP_MAX: u64 = 1 << 32;

impl Replica {
    /// Returns the entries of a member's table that this replica accepts.
    pub(super) fn accepted_entries(
        &mut self,
        now: Instant,
        from: u64,
        may_evict: bool,
        table: &BucketMemberTable,
    ) -> BucketMemberTable {
        let members = &self.group.members;
        self.reports.unconfirmed.retain(|node, _| members.holds(*node));

        let mut accepted = BucketMemberTable::default();
        let mut absent = BTreeMap::new();
        let absent_max = share(self.config.members_max);
        for (node, entry) in table.entries() {
            let own = self.group.members.entry(node);
            let version = own.map_or(0, |own| own.version);
            let is_member = own.is_some_and(|own| own.incarnation().is_some());
            let is_first_hand = node == from || node == self.node;

            let is_accepted = if is_first_hand || entry.version < version {
                // An older entry does no harm, because the join keeps the later one.
                true
            } else if entry.version > version.saturating_add(VERSION_STEP_MAX) {
                false
            } else if let BucketMemberStatus::Retired(_) = entry.status {
                let is_connected = self.peers.get(&node).is_some_and(|peer| peer.active);
                let is_allowed = may_evict || !is_member || !is_connected;
                if !is_allowed {
                    self.report_eviction(now, node, entry);
                }
                is_allowed
            } else if is_member {
                true
            } else if self.reachable.contains(&node) {
                self.reports.admit(node, from, self.config.members_max)
            } else {
                // `admit_absent` accepts an unreachable node once most members report it.
                if absent.len() < absent_max {
                    absent.insert(node, entry.clone());
                }
                false
            };

            if is_accepted {
                accepted.join_entry(node, entry, usize::MAX);
            }
        }

        if absent.is_empty() {
            self.reports.absent.remove(&from);
        } else {
            self.reports.absent.insert(from, absent);
            self.pending.stale = true;
        }
        accepted
    }

    /// Tells a connected member that another one reports its eviction.
    fn report_eviction(&mut self, now: Instant, node: u64, entry: &BucketMemberEntry) {
        let interval = ms(self.config.step_ms);
        let Some(peer) = self.peers.get_mut(&node) else { return };
        if peer.members_sent_at.is_none_or(|at| now >= at + interval) {
            peer.members_sent_at = Some(now);
            let mut table = self.group.members.clone();
            table.join_entry(node, entry, usize::MAX);
            self.send(node, &Message::Members { table });
        }
    }

    /// Sends the member table in response to a different one with the hash `theirs`. The same response is
    /// repeated only after a while, since a difference may last.
    pub(super) fn reply_with_members(&mut self, now: Instant, to: u64, theirs: u64) {
        let difference = Some((self.group.members.hash(), theirs));
        let Some(peer) = self.peers.get_mut(&to) else { return };
        let is_repeated = peer.members_difference == difference;
        let interval = if is_repeated { self.config.collect_ms } else { self.config.step_ms };
        if peer.members_sent_at.is_none_or(|at| now >= at + ms(interval)) {
            peer.members_difference = difference;
            peer.members_sent_at = Some(now);
            let table = self.group.members.clone();
            self.send(to, &Message::Members { table });
        }
    }

    /// Adds the unreachable members that most of the reachable ones report.
    pub(super) fn admit_absent(&mut self, now: Instant) {
        if self.reports.absent.is_empty() {
            return;
        }

        let members = &self.group.members;
        let is_reachable_member =
            |node: &u64| self.reachable.contains(node) && members.holds(*node);
        self.reports.absent.retain(|node, _| is_reachable_member(node));
        let reporters =
            members.holders().filter(is_reachable_member).count() + self.unanswered_nodes().count();

        let mut reports = BTreeMap::<u64, (usize, BucketMemberEntry)>::new();
        for (node, entry) in self.reports.absent.values().flatten() {
            let (count, latest) = reports.entry(*node).or_insert_with(|| (0, entry.clone()));
            *count += 1;
            latest.join(entry);
        }

        let mut has_changed = false;
        for (node, (count, entry)) in reports {
            let has_majority = count * 2 > reporters;
            if !has_majority {
                continue;
            }
            self.reports.absent.values_mut().for_each(|absent| drop(absent.remove(&node)));
            has_changed |= self.group.members.join_entry(node, &entry, self.config.members_max);
        }

        if has_changed {
            self.on_members_changed(now);
            self.record_unreachable(now);
            self.plan_survey(now);
        }
    }
}
