//! Merges received updates, and verifies the nodes that they report without proof.

use std::sync::Arc;
use std::time::Instant;

use macula_core::identity::NodeId;
use macula_infra_transport::tls::TrustStatus;

use super::super::event::{DepartureKind, event};
use super::super::update::{
    Accusation, AccusedStatus, MemberState, MemberStatus, SignedNodeRecord, Update,
};
use super::api::GossipBody;
use super::swim::{Stage, Swim, Timer};
use super::table::{DepartedMember, MemberEntry};

impl Swim {
    /// Merges an update. Adds the node to `wanted` if more information about it is needed.
    pub(super) fn merge(&mut self, now: Instant, from: NodeId, update: Update) {
        match update {
            Update::Presence(record) => self.merge_record(now, from, record, true),
            Update::Claim(accusation) => self.merge_accusation(now, from, accusation),
        }
    }

    /// Merges a record that a node signed itself. New records are gossiped, those of unknown nodes
    /// only if `spread` is true.
    pub(super) fn merge_record(
        &mut self,
        now: Instant,
        from: NodeId,
        record: Arc<SignedNodeRecord>,
        spread: bool,
    ) {
        let node = record.node();
        if node == self.local.node() {
            self.merge_own_record(now, &record);
        } else if record.trust_status() == TrustStatus::Unlisted {
            // This node does not trust the node, although the sender does: it may lack a revocation list.
        } else if self.members.contains_key(&node) {
            self.merge_member_record(now, record);
        } else if self.departed.get(&node).is_some() {
            self.merge_departed_record(now, record);
        } else if record.presence().leaving {
            // A departed node that was never a member here need not be stored.
        } else if !self.is_proven(from, &record) {
            self.add_unverified(from, &record);
        } else if self.members.len() >= self.config.members_max {
            self.stats.refused += 1;
        } else {
            self.emit(event!(Joined, node, record.stamp().incarnation()));
            self.add_member(now, record, spread);
        }
    }

    fn merge_own_record(&mut self, now: Instant, record: &SignedNodeRecord) {
        let known = self.local.stamp();
        let received = record.stamp();
        if received.incarnation() > known.incarnation() {
            self.exceed_incarnation(now, received.incarnation());
        } else if received >= known && record != self.local.as_ref() {
            // An earlier process of this incarnation has signed a later record than this one.
            self.refute_above(now, received);
        }
    }

    fn merge_member_record(&mut self, now: Instant, record: Arc<SignedNodeRecord>) {
        let node = record.node();
        let Some(member) = self.members.get_mut(&node) else { return };
        let old = Arc::clone(&member.state.seen);
        let received = MemberState::of(Arc::clone(&record));
        if !member.state.merge(&received) {
            return;
        }

        let record = Arc::clone(&member.state.seen);
        self.checksums.toggle(node, old.stamp());
        self.checksums.toggle(node, record.stamp());
        if received.status == MemberStatus::Left {
            // The node announced its departure itself, so no other node is recorded as the source.
            return self.remove_member(now, node, node, DepartureKind::Left);
        }

        let before = old.stamp().incarnation();
        let incarnation = record.stamp().incarnation();
        let is_refuted = record.stamp() > old.stamp() && self.end_suspicion(node);
        if incarnation > before {
            // The node has restarted without announcing its departure.
            self.emit(event!(Gone, node, before, DepartureKind::Crashed));
            self.emit(event!(Returned, node, incarnation));
        } else {
            if is_refuted {
                self.stats.cleared += 1;
                self.emit(event!(Cleared, node, incarnation));
            }
            let was = old.presence();
            let is = record.presence();
            let is_renewed = old.certificate() != record.certificate();
            if was.role != is.role || was.contact != is.contact || is_renewed {
                self.emit(event!(Updated, node, incarnation));
            }
        }

        self.broadcast(now, Update::Presence(record));
    }

    /// Ends the suspicion of a member. Returns true if there was one.
    fn end_suspicion(&mut self, node: NodeId) -> bool {
        self.timers.clear(Timer::Suspicion(node));
        self.probe_list.set_suspected(node, false);
        self.members.get_mut(&node).is_some_and(|member| member.suspicion.take().is_some())
    }

    fn merge_departed_record(&mut self, now: Instant, record: Arc<SignedNodeRecord>) {
        let node = record.node();
        let is_full = self.members.len() >= self.config.members_max;
        let Some(gone) = self.departed.get_mut(&node) else { return };
        let received = MemberState::of(Arc::clone(&record));
        if is_full && received.status != MemberStatus::Left {
            self.stats.refused += 1;
            return;
        }
        if !gone.state.merge(&received) {
            return;
        }

        let Some(gone) = self.departed.remove(&node) else { return };
        let record = Arc::clone(&gone.state.seen);
        match gone.state.status {
            MemberStatus::Alive | MemberStatus::Suspect => {
                let incarnation = record.stamp().incarnation();
                self.emit(if gone.was_member {
                    event!(Returned, node, incarnation)
                } else {
                    event!(Joined, node, incarnation)
                });
                self.add_member(now, record, true);
                self.sync_with_returned(now, node);
            }
            // Only the contact differs, or the node has left after it was considered down.
            MemberStatus::Down | MemberStatus::Left => {
                self.store_departed(gone);
                self.broadcast(now, Update::Presence(record));
            }
        }
    }

    pub(super) fn add_member(&mut self, now: Instant, record: Arc<SignedNodeRecord>, spread: bool) {
        let node = record.node();
        let state = MemberState::of(Arc::clone(&record));
        self.unverified.remove(node);
        self.members.insert(node, MemberEntry::new(state));
        self.probe_list.insert(node, &mut self.entropy);
        self.checksums.toggle(node, record.stamp());
        self.timers.clear(Timer::Join);
        if spread {
            self.broadcast(now, Update::Presence(record));
        }
    }

    fn merge_accusation(&mut self, now: Instant, from: NodeId, accusation: Accusation) {
        let Accusation { node, stamp, verdict, .. } = accusation;
        if node == self.local.node() {
            return self.handle_accusation(now, from, stamp);
        }

        let Some(member) = self.members.get(&node) else {
            // An unknown node that is down is of no interest; one that is suspect may be alive.
            let known = self.departed.get(&node).map(|gone| gone.state.seen.stamp());
            if verdict == AccusedStatus::Suspect && known.is_none_or(|known| stamp > known) {
                self.wanted.push(node);
            }
            return;
        };

        let known = member.state.seen.stamp();
        if stamp > known {
            // The accusation may be a lie, because the node's own record is missing.
            self.wanted.push(node);
        } else if stamp == known {
            self.apply_accusation(now, from, accusation);
        }
    }

    /// Applies an accusation of exactly the known record of a member.
    pub(super) fn apply_accusation(&mut self, now: Instant, from: NodeId, accusation: Accusation) {
        let Accusation { node, verdict, by, .. } = accusation;
        // An unknown node cannot confirm a suspicion.
        let accuser = if self.members.contains_key(&by) { by } else { from };
        let timeouts = self.refutation_timeouts(node);
        let Some(member) = self.members.get_mut(&node) else { return };
        let is_down = verdict == AccusedStatus::Down;

        let Some(suspicion) = &mut member.suspicion else {
            self.suspect(now, node, accuser, is_down);
            // Without a failed probe of its own, this node contacts the member before it accepts
            // the accusation.
            if is_down {
                self.send(node, GossipBody::Gossip);
            } else if self.probe_list.is_neighbour(node) {
                // The suspect is soon notified, or its suspicion confirmed.
                self.probe(now, node);
            }
            return;
        };

        let is_confirmed = suspicion.confirm(accuser, timeouts);
        let is_expedited = is_down && suspicion.expedite();
        if is_confirmed || is_expedited {
            self.set_suspicion_timer(now, node);
        }
        if is_confirmed {
            self.broadcast_suspicion(now, node);
        }
    }

    /// Removes all traces of a revoked node, so that this node neither lists nor contacts it.
    ///
    /// Nothing is gossiped: each node acts on the revocation list itself, and the revoked node would refute an accusation.
    pub(super) fn forget_revoked(&mut self, now: Instant, node: NodeId) {
        self.remove_member(now, node, self.local.node(), DepartureKind::Crashed);
        self.departed.remove(&node);
        self.broadcasts.remove(node);
        self.seeds.retain(|seed| seed.node != node);
    }

    /// Stores a departed member. The one that is removed for it is no longer gossiped about.
    pub(super) fn store_departed(&mut self, gone: DepartedMember) {
        let max = self.config.departed_max;
        if let Some(removed) = self.departed.insert(gone, max, &mut self.entropy) {
            self.broadcasts.remove(removed);
        }
    }
}

/// Reported nodes whose records do not prove that they belong to the mesh.
impl Swim {
    /// Returns the number of reported nodes that do not count as members yet.
    #[must_use]
    pub fn unverified_len(&self) -> usize {
        self.unverified.len()
    }

    /// Returns true if a record shows that its node belongs to the mesh. The connection has proved
    /// the identity of a node that sends its own record.
    pub(super) fn is_proven(&self, from: NodeId, record: &SignedNodeRecord) -> bool {
        from == record.node()
            || record.trust_status() == TrustStatus::Proven
            || planted!(self.config.bug, super::bug::MembershipDefect::CountsUnverifiedNodes)
    }

    /// Stores a reported node until it proves that it belongs to the mesh. A node that cannot be
    /// dialled has to contact this one.
    pub(super) fn add_unverified(&mut self, from: NodeId, record: &SignedNodeRecord) {
        let contact = &record.presence().contact;
        if contact.addresses.is_empty() {
            return;
        }
        if !self.unverified.add(from, contact, self.config.unverified_max) {
            self.stats.refused += 1;
        }
    }

    /// Handles a message that could not be sent: its receiver may not exist.
    pub(super) fn on_undelivered(&mut self, now: Instant, to: NodeId) {
        if !self.unverified.on_failure(now, to) {
            self.on_disconnected(now, to);
        }
    }

    /// Requests the records of some reported nodes from these nodes themselves.
    pub(super) fn check_unverified(&mut self, now: Instant) {
        if self.stage != Stage::Active {
            return;
        }
        self.unverified.expire(now);
        while let Some(contact) = self.unverified.next(now) {
            let nodes = vec![contact.node];
            self.send_to(contact, true, GossipBody::Ask { nodes });
        }
    }
}
