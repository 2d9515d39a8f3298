//! Discovery of members by hello messages, and the member table.
//!
//! A reachable node that does not answer is sent hello messages from time to time. A member that
//! answers runs anti-entropy, and gets further changes by delta push.
//!
//! # Members from before a restart
//!
//! A replica in memory starts with an empty member table, and would take the nodes that it reaches
//! for all members. So the node stores the members. A remembered node counts for levels and for
//! garbage collection, until it is in the table again or is known to be gone.
//!
//! Remembered nodes are not in the table, so no other member learns of them. They may have left long
//! ago, and the others may have dropped their entries since.
//!
//! # Reports of a member about others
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

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use macula_core::backoff::exponential_delay;
use macula_core::replica::ReplicaId;
use macula_core::settings::ms;

use super::api::{MemberEviction, RememberedMembers};
use super::gc::epoch::GroupAncestry;
use super::member_reports::share;
use super::members::{
    BucketMemberEntry, BucketMemberStatus, BucketMemberTable, DEPARTURES_RETAINED,
    known_at_eviction,
};
use super::message::{CrdtHeader, Message};
use super::peer::{CrdtPeerState, HELLOS_MAX};
use super::replica::{Replica, Timer};
use crate::codec::{Encoder, hash};

/// Maximum delay of the anti-entropy session with a member that has just connected.
pub(super) const SYNC_SOON_MS: u64 = 30;

/// Pause before the next hello message to a node that does not hold the bucket, as a multiple of
/// the maximum interval.
const NOT_MEMBER_PAUSE: u32 = 10;

/// Divisor of the step timeout that gives the pause between hello messages to a node that is joining again.
const REJOIN_PAUSE_PART: u32 = 10;

/// Number of garbage collection intervals after which a connected member has the current member table.
const TABLE_KNOWN_AFTER: u32 = 2;

/// Maximum number of evictions that wait for [`Replica::take_evictions`]. Further ones are not reported.
pub(super) const EVICTIONS_MAX: usize = 256;

/// Maximum increase of an entry's version by the report of another member. Versions grow by one,
/// and could be exhausted otherwise.
pub(super) const VERSION_STEP_MAX: u64 = 1 << 32;

impl Replica {
    /// Returns the known members of the bucket, including this node.
    #[must_use]
    pub fn members(&self) -> Vec<u64> {
        let mut members: Vec<u64> = self.known_members().collect();
        members.sort_unstable();
        members
    }

    /// Returns `true` if the members may have changed since the last call.
    pub fn take_members_change(&mut self) -> bool {
        std::mem::take(&mut self.have_members_changed)
    }

    /// Returns the evictions since the last call, at most 256.
    pub fn take_evictions(&mut self) -> Vec<MemberEviction> {
        std::mem::take(&mut self.evictions)
    }

    /// Records the eviction of a member for [`take_evictions`](Self::take_evictions).
    pub(super) fn record_eviction(&mut self, by: u64, member: u64) {
        if self.evictions.len() < EVICTIONS_MAX {
            self.evictions.push(MemberEviction { by, member });
        }
    }

    /// Returns the connected members.
    pub(super) fn active_peers(&self) -> Vec<u64> {
        self.peers.iter().filter(|(_, peer)| peer.active).map(|(node, _)| *node).collect()
    }

    /// Returns a hash of all that was seen and is stored. The context alone is not enough: changes
    /// can arrive before those that they replace.
    pub(super) fn summary(&mut self) -> u64 {
        let mut out = Encoder::default();
        out.context(self.bucket.context());
        u64::from_be_bytes(hash(&[&out.finish(), &self.bucket.summary().to_be_bytes()]))
    }

    /// Sends a hello message: this node is reachable and holds the bucket. Messages that request a
    /// response are sent at a limited rate.
    pub(super) fn greet(&mut self, now: Instant, to: u64, wants_reply: bool) {
        if !wants_reply {
            self.peers.entry(to).or_default();
            self.send_hello(to, wants_reply);
        } else if self.begin_hello_request(now, to) {
            self.send_hello(to, wants_reply);
            self.set_hello_timer(now);
        }
    }

    /// Returns true if a request for a hello message is due, and counts it.
    fn begin_hello_request(&mut self, now: Instant, to: u64) -> bool {
        let interval = ms(self.config.greet_ms);
        let interval_max = ms(self.config.greet_ms_max);
        let peer = self.peers.entry(to).or_default();
        if peer.hello_at.is_some_and(|at| at > now) {
            return false;
        }

        peer.hellos = peer.hellos.saturating_add(1);
        peer.hello_at = Some(now + exponential_delay(interval, interval_max, peer.hellos));
        if peer.hellos == HELLOS_MAX {
            // The node no longer counts as a possible member, which may complete operations.
            self.pending.stale = true;
        }
        true
    }

    /// Sends the identity of this node, and hashes of its data.
    pub(super) fn send_hello(&mut self, to: u64, wants_reply: bool) {
        let hello = self.hello(wants_reply);
        self.send(to, &hello);
    }

    fn hello(&mut self, wants_reply: bool) -> Message {
        let version = self.group.members.entry(self.node).map_or(0, |entry| entry.version);
        Message::Hello {
            wants_reply,
            version,
            incarnation: self.group.incarnation,
            members: self.group.members.hash(),
            summary: self.summary(),
            ancestry: self.group.ancestry.clone(),
        }
    }

    /// Returns the reachable nodes that need hello messages: they hold the bucket or may, and do not
    /// answer.
    fn silent_nodes(&self) -> impl Iterator<Item = u64> {
        let is_silent = |node: &u64| self.peers.get(node).is_none_or(|peer| !peer.active);
        self.reachable.iter().copied().filter(move |node| *node != self.node && is_silent(node))
    }

    pub(super) fn set_hello_timer(&mut self, now: Instant) {
        let hello_at = |node: u64| self.peers.get(&node).and_then(|peer| peer.hello_at);
        let next = self.silent_nodes().map(|node| hello_at(node).unwrap_or(now)).min();
        self.schedule(Timer::Hello, next.map(|at| at.max(now)));
    }

    pub(super) fn greet_silent(&mut self, now: Instant) {
        // A mesh may have many thousands of nodes that do not hold the bucket, so the cost of this
        // function must stay linear in their number.
        let mut due: Vec<u64> = self.silent_nodes().collect();
        due.retain(|node| self.begin_hello_request(now, *node));
        if !due.is_empty() {
            let hello = self.hello(true);
            due.into_iter().for_each(|node| self.send(node, &hello));
        }
        self.set_hello_timer(now);
    }

    pub(super) fn set_reachable(&mut self, now: Instant, reachable: BTreeSet<u64>) {
        for node in self.reachable.difference(&reachable) {
            if let Some(peer) = self.peers.get_mut(node) {
                peer.active = false;
            }
            self.timers.clear(Timer::Push(*node));
        }

        for node in reachable.difference(&self.reachable) {
            let peer = self.peers.entry(*node).or_default();
            peer.hellos = 0;
            peer.hello_at = None;
            peer.unreachable_since = None;
            peer.has_reported = false;
            peer.lacks_bucket = false;
        }

        self.reachable = reachable;
        self.reachable.remove(&self.node);
        self.pending.stale = true;
        self.drop_departed_peers();
        self.record_unreachable(now);
        self.greet_silent(now);
        self.plan_survey(now);
    }

    /// Drops the state of nodes that are neither reachable nor members.
    fn drop_departed_peers(&mut self) {
        let table = &self.group.members;
        let remembered = &self.remembered.members;
        let stays = |node| self.reachable.contains(&node) || table.holds(node);
        self.peers.retain(|node, _| stays(*node) || remembered.contains(node));
    }

    /// Records the current time for members that have become unreachable.
    pub(super) fn record_unreachable(&mut self, now: Instant) {
        let is_unreachable = |node: &u64| *node != self.node && !self.reachable.contains(node);
        for node in self.known_members().filter(is_unreachable).collect::<Vec<_>>() {
            self.peers.entry(node).or_default().unreachable_since.get_or_insert(now);
        }
    }

    /// Handles the report of a node that it does not hold the bucket.
    ///
    /// The report is a response, and a hello message that the node sent later can overtake it. So a
    /// node in the member table, even an evicted one, is asked again as if it had not answered. A
    /// member that keeps denying it has restarted without the bucket, and is evicted.
    pub(super) fn on_not_member(&mut self, now: Instant, from: u64) {
        let pause = ms(self.config.greet_ms_max) * NOT_MEMBER_PAUSE;
        let peer = self.peers.entry(from).or_default();
        let was_active = std::mem::replace(&mut peer.active, false);
        if self.group.members.entry(from).is_none() {
            peer.hello_at = Some(now + pause);
        }

        let keeps_denying = peer.hellos >= HELLOS_MAX;
        self.on_declined(from);
        if keeps_denying {
            self.evict(now, from);
        }
        if was_active {
            self.set_hello_timer(now);
        }
    }

    /// Records that a node accepts no frames, so that it is no member.
    pub(super) fn on_declined(&mut self, from: u64) {
        let peer = self.peers.entry(from).or_default();
        peer.has_reported = true;
        peer.lacks_bucket = true;
        self.forget_remembered(from);
        self.pending.stale = true;
    }

    /// Returns the number of nodes that are not in the member table, and may be members.
    pub(super) fn possible_members(&self) -> usize {
        let remembered = &self.remembered.members;
        remembered.len() + self.unanswered_nodes().filter(|node| !remembered.contains(node)).count()
    }

    /// Returns the reachable nodes that may be members. They have not reported yet whether they
    /// are, and have not ignored too many hello messages.
    pub(super) fn unanswered_nodes(&self) -> impl Iterator<Item = u64> {
        let is_over = |peer: &CrdtPeerState| peer.has_reported || peer.hellos >= HELLOS_MAX;
        self.reachable.iter().copied().filter(move |node| {
            !self.peers.get(node).is_some_and(is_over) && !self.group.members.holds(*node)
        })
    }

    /// Handles a hello message from a node that holds the bucket.
    pub(super) fn on_hello(
        &mut self,
        now: Instant,
        from: u64,
        header: CrdtHeader,
        message: Message,
    ) {
        let Message::Hello { wants_reply, version, incarnation, members, summary, ancestry } =
            message
        else {
            return;
        };
        let CrdtHeader { epoch, start, .. } = header;
        self.reports.confirm(from);
        if self.has_missed_too_much(epoch, &ancestry) {
            return self.send_epoch(from, epoch, &ancestry);
        }

        let entry = BucketMemberEntry { version, status: BucketMemberStatus::Holds(incarnation) };
        if self.group.members.is_outdated(from, &entry) {
            // The message is from an earlier incarnation. Or the peer's wall clock was set back:
            // then the peer is notified.
            if epoch < self.group.epoch {
                self.send_epoch(from, epoch, &ancestry);
            }
            return self.send_members(now, from);
        }

        if self.group.members.join_entry(from, &entry, self.config.members_max) {
            self.on_members_changed(now);
        }
        if epoch == self.group.epoch {
            self.join_ancestry(&ancestry);
        }
        let has_restarted = self.peers.get(&from).is_some_and(|peer| peer.start != Some(start));
        if has_restarted {
            self.end_sessions_with(now, from);
        }

        let holds = self.group.members.holds(from);
        let is_evicted = self.group.members.known_of(from).is_some();
        let differs = self.summary() != summary;
        let last = self.buffer.seal();

        let peer = self.peers.entry(from).or_default();
        peer.identify(start, incarnation);
        // An evicted node joins again once it has learned of its eviction, and is a member then.
        peer.has_reported = !is_evicted;
        if is_evicted {
            peer.hello_at = Some(now + ms(self.config.step_ms) / REJOIN_PAUSE_PART);
        } else if !peer.active && holds {
            peer.connect(now, last);
        }
        peer.needs_sync |= differs;
        let needs_sync = peer.needs_sync;

        if wants_reply {
            self.greet(now, from, false);
        }
        if epoch < self.group.epoch {
            self.send_epoch(from, epoch, &ancestry);
        }
        if holds && members == self.group.members.hash() {
            self.on_members_confirmed(from);
        } else if epoch == self.group.epoch {
            // A node in another epoch would ignore the table.
            self.send_members(now, from);
        }

        if needs_sync {
            self.sync_soon(now, SYNC_SOON_MS);
        }
        self.set_hello_timer(now);
        self.plan_survey(now);
        self.pending.stale = true;
    }

    /// Sends the member table to a member, at a limited rate.
    pub(super) fn send_members(&mut self, now: Instant, to: u64) {
        let interval = ms(self.config.step_ms);
        let Some(peer) = self.peers.get_mut(&to) else { return };
        if peer.members_sent_at.is_none_or(|at| now >= at + interval) {
            peer.members_sent_at = Some(now);
            let table = self.group.members.clone();
            self.send(to, &Message::Members { table });
        }
    }

    /// Merges the member table of another member, as far as its entries are accepted.
    pub(super) fn join_members(
        &mut self,
        now: Instant,
        from: u64,
        may_evict: bool,
        table: &BucketMemberTable,
    ) {
        let before = self.group.members.hash();
        let version = |table: &BucketMemberTable| table.entry(self.node).map(|entry| entry.version);
        let is_current = match (version(table), version(&self.group.members)) {
            (Some(theirs), Some(own)) => theirs >= own,
            (None, Some(_)) => false,
            (_, None) => true,
        };
        let is_evicted = is_current && table.known_of(self.node).is_some();
        if is_evicted && !self.has_announced_leave() {
            // While this node was no member, the others may have dropped the entries of further ones.
            self.unconfirm_members(|node| table.entry(node).is_none());
        }

        self.review_remembered(table);
        let holders: Vec<u64> = self.group.members.holders().collect();
        let accepted = self.accepted_entries(now, from, may_evict, table);
        if self.group.members.join(&accepted, self.config.members_max) {
            for member in holders {
                // A member that leaves reports that itself.
                if member != from && !self.group.members.holds(member) {
                    self.record_eviction(from, member);
                }
            }

            let own = self.group.members.incarnation(self.node);
            if let Some(own) = own.filter(|own| *own > self.group.incarnation) {
                // An earlier start of this node has written as that incarnation. The wall clock was
                // set back since.
                self.group.incarnation = own;
                self.begin_incarnation(now);
            } else {
                self.on_members_changed(now);
            }
        }

        if table.hash() != self.group.members.hash() {
            self.reply_with_members(now, from, table.hash());
        }
        if before != self.group.members.hash() {
            self.record_unreachable(now);
            self.plan_survey(now);
        }
    }

    /// Adjusts the replica to a changed member table.
    pub(super) fn on_members_changed(&mut self, now: Instant) {
        // A node that others have evicted joins again, unless it leaves.
        let stays = !self.has_announced_leave();
        let was_evicted = stays && self.group.members.join_self(self.node, self.group.incarnation);
        self.group.members.trim(self.config.retired_max);
        if self.is_table_known_to_all(now) {
            self.group.members.drop_left(self.bucket.context());
        }

        self.remembered.members.retain(|node| !self.group.members.holds(*node));
        self.journal.group_changed();
        self.have_members_changed = true;
        self.pending.stale = true;

        let mut restarted = Vec::new();
        for (node, peer) in &mut self.peers {
            let incarnation = self.group.members.incarnation(*node);
            if incarnation.is_some_and(|incarnation| incarnation > peer.incarnation) {
                // The peer has lost its data. Its earlier messages are ignored, since no member
                // waits for them.
                peer.start = None;
                restarted.push(*node);
            }
            if peer.active && (incarnation.is_none() || peer.start.is_none()) {
                peer.disconnect();
                self.timers.clear(Timer::Push(*node));
            }
        }

        self.set_hello_timer(now);
        restarted.into_iter().for_each(|node| self.end_sessions_with(now, node));
        if was_evicted {
            self.active_peers().into_iter().for_each(|node| self.send_members(now, node));
        }
    }

    /// Returns `true` if all members are connected for so long that they know of earlier departures.
    fn is_table_known_to_all(&self, now: Instant) -> bool {
        let time = ms(self.config.collect_ms) * TABLE_KNOWN_AFTER;
        let knows = |peer: &CrdtPeerState| {
            peer.active && peer.connected_at.is_some_and(|at| now >= at + time)
        };
        self.known_members()
            .all(|node| node == self.node || self.peers.get(&node).is_some_and(knows))
    }

    pub(super) fn join_ancestry(&mut self, ancestry: &GroupAncestry) {
        if self.group.ancestry.join(ancestry) {
            self.journal.group_changed();
        }
    }

    /// Evicts members that are unreachable for too long, as long as most are reachable. So a few
    /// disconnected members do not evict all others.
    pub(super) fn evict_unreachable(&mut self, now: Instant) {
        let members = &self.group.members;
        let reachable = &self.reachable;
        let connected = 1 + members.holders().filter(|node| reachable.contains(node)).count();
        let has_majority = connected * 2 > self.known_members().count();
        if self.config.retire_ms == 0 || !has_majority {
            return;
        }

        // One member evicts after the other, so that usually only the first one does. The first one may not
        // know a member that was away when it joined.
        let timeout = ms(self.config.retire_ms);
        let timeout = if self.is_first_reachable() { timeout } else { timeout * 9 / 8 };
        let is_lost = |node: &u64| {
            let since = self.peers.get(node).and_then(|peer| peer.unreachable_since);
            !reachable.contains(node) && since.is_some_and(|since| now >= since + timeout)
        };
        let lost: Vec<u64> = self.known_members().filter(is_lost).collect();
        lost.into_iter().for_each(|node| self.evict(now, node));
    }

    /// Evicts a member, so that no operation waits for it.
    pub(super) fn evict(&mut self, now: Instant, node: u64) {
        if self.forget_remembered(node) {
            // The entry tells the members that remember the node too.
            let entry = BucketMemberEntry { version: 0, status: BucketMemberStatus::Holds(0) };
            self.group.members.join_entry(node, &entry, usize::MAX);
            self.pending.stale = true;
        }

        let Some(incarnation) = self.group.members.incarnation(node) else { return };
        let current = ReplicaId { node, incarnation };
        let known = known_at_eviction(self.bucket.context(), current, self.group.epoch.number());
        if node == self.node || !self.group.members.retire(node, known) {
            return;
        }

        self.record_eviction(self.node, node);
        self.on_members_changed(now);
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.active = false;
        }

        let message = Message::Members { table: self.group.members.clone() };
        self.active_peers().into_iter().for_each(|member| self.send(member, &message));
        self.plan_survey(now);
    }

    /// Returns what the node has to store for its next start.
    #[must_use]
    pub fn members_to_remember(&self) -> RememberedMembers {
        let mut all = self.members_where(|_| true);
        all.join(self.remembered.clone());
        all
    }

    fn members_where(&self, is_wanted: impl Fn(u64) -> bool) -> RememberedMembers {
        let others = self.group.members.holders().filter(|node| *node != self.node);
        let members = others.filter(|node| is_wanted(*node)).collect();
        RememberedMembers { members, last_departure: self.group.members.last_departure() }
    }

    /// Returns the number of entries in the member table, and the number of peers with a state.
    #[cfg(test)]
    pub(crate) fn table_lens(&self) -> (usize, usize) {
        (self.group.members.entries().count(), self.peers.len())
    }

    /// Returns the members in the table, and then the remembered ones.
    pub(super) fn known_members(&self) -> impl Iterator<Item = u64> {
        self.group.members.holders().chain(self.remembered.members.iter().copied())
    }

    /// Adds remembered members.
    pub(super) fn remember(&mut self, more: RememberedMembers) {
        self.remembered.join(more);
        self.remembered.members.retain(|node| !self.group.members.holds(*node));
    }

    /// Moves unreachable members from the table to the remembered ones, because this node has been away.
    pub(super) fn unconfirm_members(&mut self, is_unconfirmed: impl Fn(u64) -> bool) {
        let unconfirmed =
            self.members_where(|node| !self.reachable.contains(&node) && is_unconfirmed(node));
        unconfirmed.members.iter().for_each(|node| self.group.members.remove(*node));
        self.remember(unconfirmed);
        self.journal.group_changed();
    }

    /// Forgets a remembered member. Returns `true` if the node was one.
    pub(super) fn forget_remembered(&mut self, node: u64) -> bool {
        let was_remembered = self.remembered.members.remove(&node);
        self.have_members_changed |= was_remembered;
        was_remembered
    }

    /// Forgets the remembered members that are gone according to the table of another member.
    fn review_remembered(&mut self, table: &BucketMemberTable) {
        if self.remembered.members.is_empty() {
            return;
        }

        // A table without an entry proves nothing, unless enough later departures have displaced it.
        let has_dropped = table.left_after(self.remembered.last_departure) >= DEPARTURES_RETAINED;
        let is_gone =
            |node| table.entry(node).map_or(has_dropped, |entry| entry.incarnation().is_none());
        self.remembered.members.retain(|node| !is_gone(*node));
        self.have_members_changed = true;
        self.pending.stale = true;
    }

    /// Requests the table of a member, as long as there are remembered ones.
    pub(super) fn request_member_table(&mut self, member: u64) {
        if !self.remembered.members.is_empty() {
            // A member responds to a table that differs from its own.
            self.send(member, &Message::Members { table: BucketMemberTable::default() });
        }
    }
}

// Validation of what a member reports about others.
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
