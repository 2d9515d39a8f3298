//! The table of local subscriptions, driven without sessions.

mod delivery;
mod interests;
mod replay;

use std::collections::BTreeMap;

use macula_core::identity::NodeId;

use super::super::api::Output;
use super::super::event_run::EventRun;
use super::super::ids::{SubId, Ticket};
use super::super::message::{InterestState, RoutedMessage};
use super::super::subscribers::{
    HandOff, LocalRecipients, MessageOrigin, SubscriberCapacity, Subscribers, SubscriptionSpec,
};
use super::scripted::{FIRST, flow, interest, peer};
use crate::message::{Event, Qos, Replay};

const ONE: SubId = SubId(1);
const TWO: SubId = SubId(2);
const FIRST_TICKET: Ticket = Ticket(10);

fn capacity(messages: usize, bytes: usize) -> SubscriberCapacity {
    SubscriberCapacity { messages, bytes }
}

/// Returns an at-least-once subscription with an empty queue for 8 messages and 800 bytes.
pub(super) fn spec(pattern: &str, group: Option<&str>) -> SubscriptionSpec {
    SubscriptionSpec {
        interest: interest(pattern, group),
        qos: Qos::AtLeastOnce,
        replay: Replay::default(),
        since: None,
        capacity: capacity(8, 800),
        free: capacity(8, 800),
        replayed: BTreeMap::new(),
        gaps: Vec::new(),
    }
}

/// Returns a subscription of `feed` that has capacity for some more messages.
fn with_free(messages: usize, group: Option<&str>) -> SubscriptionSpec {
    SubscriptionSpec { free: capacity(messages, 800), ..spec("feed", group) }
}

/// Returns distinct ids, without the cost of key pairs.
fn publishers(count: usize) -> Vec<NodeId> {
    let id = |n: u32| NodeId::from_bytes(std::array::from_fn(|at| n.to_le_bytes()[at % 4])).ok();
    (1..).filter_map(id).take(count).collect()
}

/// Subscriptions with ids from 1 on, and the origin of their messages.
struct SubscriptionTable {
    subs: Subscribers,
    origin: MessageOrigin,
}

impl SubscriptionTable {
    fn new(specs: Vec<SubscriptionSpec>) -> Self {
        let mut subs = Subscribers::new(FIRST_TICKET);
        (1..).zip(specs).for_each(|(id, spec)| subs.add(SubId(id), spec));
        Self {
            subs,
            origin: MessageOrigin { publisher: peer(1), incarnation: FIRST, flow: flow() },
        }
    }

    fn recipients(&self) -> LocalRecipients {
        self.subs.recipients(&"feed".parse().unwrap())
    }

    fn deliver(&mut self, message: RoutedMessage) -> HandOff {
        let recipients = self.subs.recipients(&message.topic);
        self.subs.deliver(self.origin, message, &recipients)
    }

    fn deliver_run(&mut self, run: &RoutedMessage) -> (usize, Option<Ticket>) {
        self.subs.deliver_run(self.origin, run, &self.recipients())
    }

    /// Takes the states of the changed interests.
    fn changes(&mut self) -> Vec<InterestState> {
        std::iter::from_fn(|| self.subs.poll_change()).map(|(_, state)| state).collect()
    }

    fn outputs(&mut self) -> Vec<Output> {
        std::iter::from_fn(|| self.subs.poll_output()).collect()
    }

    /// Takes all outputs, and returns the events of one subscription.
    fn runs(&mut self, id: SubId) -> Vec<EventRun> {
        let runs = |output| match output {
            Output::Deliver { to, events } if to == id => events,
            _ => Vec::new(),
        };
        self.outputs().into_iter().flat_map(runs).collect()
    }

    /// Takes all outputs, and returns the sequence numbers of the messages of one subscription.
    fn sequences(&mut self, id: SubId) -> Vec<u64> {
        let sequence = |event| match event {
            Event::Message(message) => Some(message.sequence),
            _ => None,
        };
        self.runs(id).into_iter().flat_map(EventRun::into_events).filter_map(sequence).collect()
    }
}
