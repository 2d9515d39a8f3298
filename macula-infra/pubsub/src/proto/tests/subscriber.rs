//! Model of a subscription's queue and of its reader.

use std::collections::BTreeMap;

use super::super::api::Input;
use super::super::dedup::{DedupWindow, MessageId};
use super::super::event_run::EventRun;
use super::super::ids::{SubId, Ticket};
use super::super::message::DeliveryFailure;
use super::super::receipt::{ReaderReceipt, ReceiptQueue};
use super::super::subscribers::{SubscriberCapacity, SubscriptionSpec};
use crate::message::{Event, Gap, GapReason, Message};

pub(super) struct Sub {
    pub(super) spec: SubscriptionSpec,
    /// Single events.
    pub(super) unread: Vec<EventRun>,
    /// Failure that the subscriber reports for each message.
    pub(super) failure: Option<DeliveryFailure>,
    /// Number of messages that it has reported a failure for.
    pub(super) failed: u64,
    pub(super) notices: Vec<Gap>,
    pub(super) dedup: DedupWindow,
    /// Duplicates that were discarded.
    pub(super) duplicates: Vec<Message>,
    pub(super) seen: Vec<Message>,
    pub(super) gaps: u64,
    pub(super) missed: BTreeMap<GapReason, u64>,
}

impl Sub {
    /// Queues events as a subscription does. Returns the capacity of discarded duplicates.
    pub(super) fn push(&mut self, runs: Vec<EventRun>) -> SubscriberCapacity {
        let mut freed = SubscriberCapacity::default();
        for run in runs {
            let ticket = run.ticket;
            for event in run.into_events() {
                let mut single = EventRun::from(event).with_ticket(ticket);
                if let Some(message) = single.message().filter(|of| !self.dedup.is_new(of)) {
                    self.duplicates.push(message.clone());
                    single.is_duplicate = true;
                }
                if single.is_duplicate && ticket.is_none() {
                    freed.add(SubscriberCapacity::of_run(&single));
                } else {
                    self.unread.push(single);
                }
            }
        }
        assert!(
            self.unread.len() <= self.spec.capacity.messages,
            "a queue is longer than it may be"
        );
        freed
    }

    /// Handles an event, and returns the failure for its receipt.
    pub(super) fn handle(&mut self, run: EventRun) -> Option<DeliveryFailure> {
        let is_duplicate = run.is_duplicate;
        match run.into_first() {
            Event::Message(message) if is_duplicate && !self.dedup.is_new(&message) => {}
            Event::Message(message) if self.failure.is_some() => {
                self.dedup.remove(MessageId::of(&message));
                self.failed += 1;
                return self.failure;
            }
            Event::Message(message) => self.seen.push(message),
            Event::Gap(gap) => {
                self.gaps += gap.count;
                *self.missed.entry(gap.why).or_default() += gap.count;
                self.notices.push(gap);
            }
            Event::Refused { publisher } => panic!("{publisher:?} refuses it"),
        }
        None
    }

    /// Gives back queued jobs, and returns the inputs for the actor.
    pub(super) fn recall(&mut self, sub: SubId, tickets: &[Ticket]) -> [Input; 2] {
        let is_recalled = |run: &mut EventRun| run.ticket.is_some_and(|of| tickets.contains(&of));
        let recalled: Vec<EventRun> = self.unread.extract_if(.., is_recalled).collect();
        let (queue, failure) = (ReceiptQueue::default(), Some(DeliveryFailure::Returned));
        for run in &recalled {
            if !run.is_duplicate {
                self.dedup.remove(MessageId::of(run.message().unwrap()));
            }
            queue
                .push(ReaderReceipt { sub, ticket: run.ticket.unwrap(), count: 1, failure }, || {});
        }
        [Input::Receipts { queue }, Input::Consumed { id: sub, freed: capacity_of(&recalled) }]
    }
}

/// Returns the capacity that some events take.
pub(super) fn capacity_of(events: &[EventRun]) -> SubscriberCapacity {
    let mut total = SubscriberCapacity::default();
    events.iter().for_each(|event| total.add(SubscriberCapacity::of_run(event)));
    total
}
