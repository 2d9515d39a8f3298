//! Delivery of runs of messages. All messages of a run have the same recipients.

use super::super::event_run::EventRun;
use super::super::ids::{SubId, Ticket};
use super::super::message::{DeliveryTarget, RoutedMessage};
use super::{
    LocalRecipients, LocalSubscription, MessageOrigin, SubscriberCapacity, SubscriberEvents,
    Subscribers,
};

impl Subscribers {
    /// Returns `true` if a subscription is not short of capacity, so that its reader keeps up.
    pub(crate) fn keeps_up(&self, recipients: &LocalRecipients) -> bool {
        let ids = recipients.plain.iter().chain(recipients.groups.values().flatten());
        ids.filter_map(|id| self.subs.get(id)).any(|sub| !sub.is_short)
    }

    /// Delivers the first messages of a run, as far as all recipients have capacity, and returns
    /// their number and their ticket. The next message has to be delivered alone.
    pub(crate) fn deliver_run(
        &mut self,
        origin: MessageOrigin,
        run: &RoutedMessage,
        recipients: &LocalRecipients,
    ) -> (usize, Option<Ticket>) {
        if run.more.is_empty() || run.is_forbidden || run.target != DeliveryTarget::PLAIN {
            return (0, None);
        }

        let mut targets = std::mem::take(&mut self.targets);
        self.select(origin, run, recipients, &mut targets);
        let free = |id: &SubId| self.subs.get(id).map_or(0, |sub| sub.capacity_for(run));
        let count = targets.iter().map(free).min().unwrap_or(0);
        if count == 0 {
            self.targets = targets;
            return (0, None);
        }

        for id in &targets {
            let Some(sub) = self.subs.get_mut(id) else { continue };
            let ticket = sub.ticket_for(origin, self.unfinished.next);
            sub.receive_run(origin, run, count, ticket, &mut self.events);
            if sub.is_short != sub.is_short_now() {
                self.update_short(*id);
            }
        }
        let awaited = u64::try_from(count).unwrap_or(u64::MAX);
        let ticket = self.expect_receipts(origin, &targets, awaited, None);

        self.targets = targets;
        (count, ticket)
    }
}

impl LocalSubscription {
    /// Returns how many messages of a run fit. 0 if they have to be delivered one by one.
    fn capacity_for(&self, run: &RoutedMessage) -> usize {
        let SubscriberCapacity { messages, bytes } = self.spec.free;
        let fits = self.latest.is_none() && bytes > run.payload_len();
        if fits { messages.min(run.count()) } else { 0 }
    }

    /// Queues the first messages of a run.
    fn receive_run(
        &mut self,
        origin: MessageOrigin,
        run: &RoutedMessage,
        count: usize,
        ticket: Option<Ticket>,
        events: &mut SubscriberEvents,
    ) {
        let first = origin.message(run.topic.clone(), run.payload.clone(), run.sequence);
        let run = EventRun::new(first, run.more.front(count.saturating_sub(1))).with_ticket(ticket);
        self.emit(run, events);
    }
}
