//! Suspicion of a silent member, until it refutes or is declared dead.

use std::sync::Arc;
use std::time::Instant;

use macula_core::identity::NodeId;

use super::super::event::{DepartureKind, event};
use super::super::update::{Accusation, MemberStatus, Update};
use super::suspicion_timeout::{RefutationTimeouts, Suspicion};
use super::swim::{Swim, Timer};
use super::table::{DepartedMember, MemberEntry};

/// Minimum time that a suspect has to refute, in its response timeouts.
const REFUTE_ROUND_TRIPS: u32 = 4;

impl Swim {
    /// Suspects a member, or adds an accuser to its suspicion.
    pub(super) fn suspect(&mut self, now: Instant, node: NodeId, accuser: NodeId, is_down: bool) {
        let timeouts = self.refutation_timeouts(node);
        let Some(member) = self.members.get_mut(&node) else { return };
        if let Some(suspicion) = &mut member.suspicion {
            if !suspicion.confirm(accuser, timeouts) {
                return;
            }
        } else {
            member.suspicion = Some(Box::new(Suspicion::new(now, accuser, is_down)));
            member.state.status = MemberStatus::Suspect;
            let incarnation = member.state.seen.stamp().incarnation();
            self.probe_list.set_suspected(node, true);
            self.emit(event!(Suspected, node, incarnation));
        }

        self.set_suspicion_timer(now, node);
        self.watch_traffic(now, node);
        self.broadcast_suspicion(now, node);
    }

    /// Restarts the timeout of a member that was suspect when an earlier state machine ended.
    pub(super) fn resume_suspicion(&mut self, now: Instant, node: NodeId) {
        let Some(member) = self.members.get_mut(&node) else { return };
        member.suspicion = Some(Box::new(Suspicion::new(now, self.local.node(), false)));
        member.state.status = MemberStatus::Suspect;
        self.probe_list.set_suspected(node, true);
        self.set_suspicion_timer(now, node);
        self.watch_traffic(now, node);
    }

    pub(super) fn broadcast_suspicion(&mut self, now: Instant, node: NodeId) {
        let member = self.members.get(&node);
        let accusation = member.and_then(|member| member.accusation(Suspicion::last_accuser));
        if let Some(accusation) = accusation {
            self.broadcast(now, Update::Claim(accusation));
        }
    }

    /// Returns the accusation against a node that this one considers suspect or down.
    pub(super) fn accusation(&self, node: NodeId) -> Option<Accusation> {
        match self.members.get(&node) {
            Some(member) => member.accusation(Suspicion::first_accuser),
            None => self.departed.get(&node)?.accusation(),
        }
    }

    pub(super) fn set_suspicion_timer(&mut self, now: Instant, node: NodeId) {
        let timeouts = self.refutation_timeouts(node);
        let suspicion = self.members.get(&node).and_then(|member| member.suspicion.as_ref());
        if let Some(suspicion) = suspicion {
            self.timers.set(Timer::Suspicion(node), suspicion.ends(timeouts).max(now));
        }
    }

    pub(super) fn refutation_timeouts(&self, node: NodeId) -> RefutationTimeouts {
        let min = self.config.suspicion_min.max(self.response_timeout(node) * REFUTE_ROUND_TRIPS);
        let max = self.config.suspicion_max.max(min);
        // Neither this node nor the suspect can confirm the suspicion.
        let others = self.members.len().saturating_sub(1);
        let confirmations = self.config.confirmations.min(others);
        RefutationTimeouts { min, max, confirmations }
    }

    /// Removes a member that has left or failed.
    pub(super) fn remove_member(
        &mut self,
        now: Instant,
        node: NodeId,
        accuser: NodeId,
        how: DepartureKind,
    ) {
        let Some(MemberEntry { mut state, .. }) = self.members.remove(&node) else { return };
        let stamp = state.seen.stamp();
        self.probe_list.remove(node, &mut self.entropy);
        self.timers.clear(Timer::Suspicion(node));
        self.checksums.toggle(node, stamp);

        if how == DepartureKind::Crashed {
            state.status = MemberStatus::Down;
        }
        let gone =
            DepartedMember { state, accuser, was_member: true, notified_at: None, since: now };
        let record = || Update::Presence(Arc::clone(&gone.state.seen));
        let update = gone.accusation().map_or_else(record, Update::Claim);

        self.store_departed(gone);
        self.emit(event!(Gone, node, stamp.incarnation(), how));
        self.broadcast(now, update);
    }
}
