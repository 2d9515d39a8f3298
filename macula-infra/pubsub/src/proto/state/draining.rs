//! Drain and orderly stop of this node.
//!
//! A draining node pauses its queue groups, gives back the jobs that its members have not begun,
//! and offers its retained values to other nodes. Its subscribers finish what they have.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;

use super::super::api::Output;
use super::super::ids::{SubId, Ticket};
use super::super::sender::{SenderSession, SessionState};
use super::{PubSubState, Timer};

/// Time for which a drain waits until publishers have confirmed all receipts. Further messages may
/// keep some unconfirmed.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

impl PubSubState {
    /// Begins or cancels a drain.
    pub(super) fn set_draining(&mut self, now: Instant, is_draining: bool) {
        let is_draining = is_draining || self.is_leaving;
        self.capacity_freed(now);
        if is_draining == self.subscribers.is_draining() {
            return;
        }

        self.subscribers.set_draining(is_draining);
        self.restart_drain_wait();
        self.hand_over_values(now, is_draining);
        if is_draining {
            self.recall_jobs();
        }
    }

    /// Begins the stop of the node. Messages that have arrived since a drain are waited for too.
    pub(super) fn leave(&mut self, now: Instant) {
        self.is_leaving = true;
        self.set_draining(now, true);
        self.restart_drain_wait();
    }

    /// Makes a drain wait for all messages that are queued for subscribers now.
    fn restart_drain_wait(&mut self) {
        self.drain_ticket = self.subscribers.next_ticket();
        self.is_drained = false;
        self.timers.clear(Timer::Drained);
    }

    /// Takes over the jobs of a publisher that has stopped gracefully. This node passes on those that it does not handle.
    pub(super) fn take_over_jobs(&mut self, publisher: NodeId) {
        self.subscribers.orphan_jobs(publisher);
        if self.subscribers.is_draining() {
            self.recall_jobs();
        }
    }

    /// Gives back the queued jobs that their publishers, or this node, can assign to another member.
    fn recall_jobs(&mut self) {
        let mut recalled: BTreeMap<SubId, Vec<Ticket>> = BTreeMap::new();
        for (sub, ticket, origin) in self.subscribers.unfinished_jobs() {
            let receiver = self.receivers.get_mut(&origin.publisher);
            let flow = receiver.and_then(|receiver| receiver.flow(origin.flow));
            let is_awaited_by_peer = flow.is_some_and(|flow| flow.expects(ticket));
            let is_assigned_here =
                self.subscribers.is_orphan(ticket) || self.unsettled.contains_key(&ticket);
            if is_awaited_by_peer || is_assigned_here {
                recalled.entry(sub).or_default().push(ticket);
            }
        }

        let recall = |(from, tickets)| Output::Recall { from, tickets };
        self.out.extend(recalled.into_iter().map(recall));
    }

    /// Returns `true` if a drain has to wait for pub/sub. Before a drain, the result tells whether
    /// it would have to.
    pub(crate) fn holds_drain(&self) -> bool {
        if self.subscribers.is_draining() {
            return !self.is_drained;
        }
        self.subscribers.first_awaited().is_some()
            || self.subscribers.has_members()
            || self.replicas.is_replica
    }

    /// Ends the wait of a drain once subscribers are done with the messages from before it, and
    /// their publishers know. Later messages, outside of queue groups, could come for ever.
    pub(super) fn check_drained(&mut self, now: Instant) {
        if !self.subscribers.is_draining() || self.is_drained {
            return;
        }

        let has_unfinished =
            self.subscribers.first_awaited().is_some_and(|ticket| ticket < self.drain_ticket);
        if has_unfinished || !self.replicas.offered.is_empty() {
            return;
        }

        self.is_drained = self
            .receivers
            .values()
            .all(|receiver| !receiver.is_unconfirmed() && !receiver.has_more());
        self.start_timer(Timer::Drained, now + CONFIRM_TIMEOUT);
    }

    /// Returns `true` once a node that stops has nothing more to hand over.
    pub(crate) fn has_handed_over(&self) -> bool {
        let is_delivered =
            |sender: &SenderSession| sender.is_delivered() || sender.state != SessionState::Open;
        self.is_leaving
            && self.deferred.at.is_none()
            && self.is_drained
            && self.unsettled.is_empty()
            && self.jobs.count() == 0
            && self.topics.parked.is_empty()
            && self.senders.values().all(is_delivered)
    }
}
