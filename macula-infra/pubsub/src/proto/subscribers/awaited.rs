//! Queued at-least-once messages that their subscribers are not done with.

use std::collections::{BTreeMap, VecDeque};

use macula_core::identity::NodeId;

use super::super::super::message::Qos;
use super::super::api::ReceivedJob;
use super::super::ids::{SubId, Ticket};
use super::super::message::DeliveryFailure;
use super::super::receipt::ReaderReceipt;
use super::{LocalSubscription, MessageOrigin, Subscribers};

/// End of the next messages of a ticket: all their subscribers are done with them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Settlement {
    pub(crate) origin: MessageOrigin,
    pub(crate) ticket: Ticket,
    pub(crate) count: u64,
    pub(crate) failure: Option<DeliveryFailure>,
}

/// Messages of one ticket.
#[derive(Debug)]
struct AwaitedRun {
    origin: MessageOrigin,
    count: u64,
    /// Number of messages that have ended.
    settled: u64,
    /// Subscriptions, each with the number of messages that it is done with.
    readers: Vec<(SubId, u64)>,
    /// First failure of each message, by its index.
    failures: BTreeMap<u64, DeliveryFailure>,
}

/// Copy of a queued job of another node.
#[derive(Debug)]
struct AwaitedJob {
    job: ReceivedJob,
    /// Set once the publisher has stopped gracefully.
    is_orphan: bool,
}

/// Messages that wait for receipts. The queues of the subscriptions limit their number.
#[derive(Debug, Default)]
pub(super) struct AwaitedMessages {
    pub(super) next: Ticket,
    runs: BTreeMap<Ticket, AwaitedRun>,
    /// Jobs of other nodes among them.
    jobs: BTreeMap<Ticket, AwaitedJob>,
    settlements: VecDeque<Settlement>,
}

impl LocalSubscription {
    /// Returns the ticket for new messages, if the subscriber has to report their end.
    pub(super) fn ticket_for(&self, origin: MessageOrigin, next: Ticket) -> Option<Ticket> {
        let is_at_least_once = |qos| qos == Qos::AtLeastOnce;
        (is_at_least_once(origin.flow.qos()) && is_at_least_once(self.spec.qos)).then_some(next)
    }
}

impl Subscribers {
    /// Waits for the receipts of messages that were queued with the next ticket. Returns that
    /// ticket, unless no subscription reports. `failure` is that of another subscription.
    pub(super) fn expect_receipts(
        &mut self,
        origin: MessageOrigin,
        targets: &[SubId],
        count: u64,
        failure: Option<DeliveryFailure>,
    ) -> Option<Ticket> {
        if origin.flow.qos() != Qos::AtLeastOnce {
            return None;
        }

        let ticket = self.unfinished.next;
        let mut readers = Vec::new();
        for id in targets {
            if let Some(sub) = self.subs.get_mut(id)
                && sub.ticket_for(origin, ticket).is_some()
            {
                sub.unfinished += count;
                readers.push((*id, 0));
            }
        }
        if readers.is_empty() {
            return None;
        }

        let failures = failure.map(|failure| (0, failure)).into_iter().collect();
        let run = AwaitedRun { origin, count, settled: 0, readers, failures };
        self.unfinished.runs.insert(ticket, run);
        self.unfinished.next.0 += 1;
        Some(ticket)
    }

    /// Processes a receipt. Tickets of an earlier incarnation of the actor are ignored.
    pub(crate) fn receipt(&mut self, receipt: ReaderReceipt) {
        let ReaderReceipt { sub, ticket, count, failure } = receipt;
        let Some(run) = self.unfinished.runs.get_mut(&ticket) else { return };
        let Some((_, done)) = run.readers.iter_mut().find(|(id, _)| *id == sub) else { return };

        let first = *done;
        let end = done.saturating_add(count).min(run.count);
        *done = end;
        if let Some(failure) = failure {
            for index in first..end {
                run.failures.entry(index).or_insert(failure);
            }
        }
        if let Some(sub) = self.subs.get_mut(&sub) {
            sub.unfinished -= end - first;
        }

        // Messages end when the slowest reader is done with them: a failed one alone, and the
        // others together up to the next failure.
        let done = run.readers.iter().map(|(_, done)| *done).min().unwrap_or(run.count);
        while run.settled < done {
            let failure = run.failures.remove(&run.settled);
            let next_failed = run.failures.keys().next().map_or(done, |index| done.min(*index));
            let count = if failure.is_some() { 1 } else { next_failed - run.settled };
            run.settled += count;
            let origin = run.origin;
            self.unfinished.settlements.push_back(Settlement { origin, ticket, count, failure });
        }

        if run.settled == run.count {
            self.unfinished.runs.remove(&ticket);
        }
    }

    /// Ends all messages that a subscription is not done with.
    pub(crate) fn give_back(&mut self, sub: SubId, failure: Option<DeliveryFailure>) {
        if self.subs.get(&sub).is_none_or(|sub| sub.unfinished == 0) {
            return;
        }

        let has_sub = |run: &AwaitedRun| run.readers.iter().any(|(id, _)| *id == sub);
        let runs = self.unfinished.runs.iter().filter(|(_, run)| has_sub(run));
        for ticket in runs.map(|(ticket, _)| *ticket).collect::<Vec<_>>() {
            self.receipt(ReaderReceipt { sub, ticket, count: u64::MAX, failure });
        }
    }

    /// Keeps a copy of a queued job until its settlement, in case its publisher stops.
    pub(crate) fn store_job(&mut self, ticket: Ticket, job: ReceivedJob) {
        self.unfinished.jobs.insert(ticket, AwaitedJob { job, is_orphan: false });
    }

    /// Marks the unfinished jobs of a publisher that has stopped gracefully.
    pub(crate) fn orphan_jobs(&mut self, publisher: NodeId) {
        let AwaitedMessages { runs, jobs, .. } = &mut self.unfinished;
        for (ticket, AwaitedJob { is_orphan, .. }) in jobs {
            *is_orphan |= runs.get(ticket).is_some_and(|run| run.origin.publisher == publisher);
        }
    }

    /// Returns true if the publisher of a job has stopped gracefully.
    pub(crate) fn is_orphan(&self, ticket: Ticket) -> bool {
        self.unfinished.jobs.get(&ticket).is_some_and(|job| job.is_orphan)
    }

    /// Removes the copy of a settled job, and returns it if its publisher has stopped gracefully.
    pub(crate) fn take_orphan(&mut self, ticket: Ticket) -> Option<ReceivedJob> {
        let AwaitedJob { job, is_orphan } = self.unfinished.jobs.remove(&ticket)?;
        is_orphan.then_some(job)
    }

    /// Takes the next settlement.
    pub(crate) fn poll_settlement(&mut self) -> Option<Settlement> {
        self.unfinished.settlements.pop_front()
    }

    /// Returns the ticket of the next queued messages.
    pub(crate) const fn next_ticket(&self) -> Ticket {
        self.unfinished.next
    }

    /// Returns the oldest ticket that a subscriber is not done with.
    pub(crate) fn first_awaited(&self) -> Option<Ticket> {
        self.unfinished.runs.keys().next().copied()
    }

    /// Returns the messages that members of queue groups are not done with, in ascending order.
    pub(crate) fn unfinished_jobs(&self) -> impl Iterator<Item = (SubId, Ticket, MessageOrigin)> {
        self.unfinished.runs.iter().filter_map(|(ticket, run)| {
            let (id, _) = run.readers.first()?;
            let is_member = self.subs.get(id)?.spec.interest.group.is_some();
            is_member.then_some((*id, *ticket, run.origin))
        })
    }
}
