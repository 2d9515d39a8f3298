//! State of a subscription that outlives the actor: its queue, and the progress of replays.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Bytes, BytesMut};
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::topic::Pattern;
use macula_infra_peers::actor_inbox::ActorSender;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::message::{Event, Gap, SubscribeOptions};
use super::proto::Config;
use super::proto::api::Input;
use super::proto::dedup::{DedupWindow, MessageId};
use super::proto::event_run::EventRun;
use super::proto::ids::{SubId, Ticket};
use super::proto::message::InterestKey;
use super::proto::subscribers::{REPLAYED_MAX, Replayed, SubscriberCapacity, SubscriptionSpec};
#[cfg(any(test, feature = "turmoil"))]
use crate::proto::bug::PubSubDefect;

/// Number of queued events from which short payloads are copied. Otherwise each could keep the
/// memory of its whole batch allocated.
const COPY_AT: usize = 256;

/// Maximum length of a copied payload, in bytes. A longer one is most of its batch.
const COPY_LEN_MAX: usize = 4_096;

/// Maximum number of copied payloads that share a buffer. A run of as many messages is not copied.
const COPIES_MAX: usize = 64;

/// Queue of a subscriber.
#[derive(Debug)]
struct SubscriberQueue {
    events: VecDeque<EventRun>,
    /// Used capacity: all waiting events, here or at the reader, and read ones of which the actor
    /// is not notified yet.
    used: SubscriberCapacity,
    /// Duplicate filter.
    dedup: DedupWindow,
    is_closed: bool,
}

/// Events that the reader has taken out of the queue at once.
#[derive(Debug, Default)]
pub(super) struct SubscriberReadBuffer {
    events: VecDeque<EventRun>,
    /// Capacity of the events read since the last notification of the actor.
    read: SubscriberCapacity,
}

/// Event that the reader has taken.
#[derive(Debug)]
pub(super) struct TakenEvent {
    /// The event; `None` for a duplicate of a handled message.
    pub(super) event: Option<Event>,
    /// Ticket for the receipt of a message.
    pub(super) ticket: Option<Ticket>,
    /// Freed capacity, if the actor must be notified now.
    pub(super) freed: Option<SubscriberCapacity>,
}

/// State of a subscription.
#[derive(derive_more::Debug)]
#[debug("SubscriberState {{ pattern: {pattern:?}, .. }}")]
pub(super) struct SubscriberState {
    pub(super) id: SubId,
    pub(super) pattern: Pattern,
    /// Prefix under which the subscription is announced.
    pub(super) announced: Arc<str>,
    /// Set for a member of a queue group.
    pub(super) is_member: bool,
    /// Set if the reader acknowledges messages. Otherwise a message is acknowledged when it is queued.
    pub(super) acknowledges: AtomicBool,
    /// Set while the access rules of this node deny the subscription, which the actor then does not know.
    /// Changed only under the lock of the node's subscriptions.
    pub(super) is_denied: AtomicBool,
    capacity: SubscriberCapacity,
    /// Request and progress for the next incarnation of the actor.
    spec: Mutex<SubscriptionSpec>,
    queue: Mutex<SubscriberQueue>,
    /// Set if duplicates are delivered, so that tests detect an injected bug.
    delivers_duplicates: bool,
    /// Notified of new events, and of the end.
    pub(super) changed: Notify,
}

impl SubscriberState {
    pub(super) fn new(
        id: SubId,
        pattern: Pattern,
        options: &SubscribeOptions,
        announced: Arc<str>,
        config: &Config,
    ) -> Self {
        let group = options.group.as_deref().map(Arc::from);
        let capacity =
            SubscriberCapacity { messages: options.queue_len, bytes: options.queue_bytes };
        let spec = SubscriptionSpec {
            interest: InterestKey { pattern: pattern.clone(), group },
            qos: options.qos,
            replay: options.replay,
            since: Some(TokioClock.now()),
            capacity,
            free: capacity,
            replayed: <_>::default(),
            gaps: Vec::new(),
        };

        let queue = SubscriberQueue {
            events: VecDeque::new(),
            used: SubscriberCapacity::default(),
            dedup: DedupWindow::new(config.credit_messages, options.queue_len),
            is_closed: false,
        };

        Self {
            id,
            pattern,
            announced,
            is_member: options.group.is_some(),
            acknowledges: AtomicBool::new(true),
            is_denied: AtomicBool::new(false),
            capacity,
            spec: Mutex::new(spec),
            queue: Mutex::new(queue),
            delivers_duplicates: planted!(config.bug, PubSubDefect::ResendsWhatMayBeThere),
            changed: Notify::new(),
        }
    }

    /// Sends the request and the state of the subscription to the actor, unless the rules deny it.
    ///
    /// The queue stays locked meanwhile. Otherwise a reader could free capacity, and notify the actor
    /// before it knows the subscription. That capacity would be lost.
    pub(super) fn register(&self, actor: &ActorSender<Input>) {
        if self.is_denied.load(Ordering::Relaxed) {
            return;
        }

        let queue = self.queue.lock();
        let free = self.capacity.saturating_sub(queue.used);
        let spec = Box::new(SubscriptionSpec { free, ..self.spec.lock().clone() });
        actor.send_unbounded(Input::Subscribe { id: self.id, spec });
    }

    /// Queues events, for which the actor has reserved capacity. Discards duplicates, and returns
    /// their capacity if there are any. A duplicate with a ticket stays, because its receipt depends
    /// on the first copy.
    pub(super) fn push(&self, events: Vec<EventRun>) -> Option<SubscriberCapacity> {
        let mut queue = self.queue.lock();
        let mut duplicates = SubscriberCapacity::default();
        let mut new = Vec::with_capacity(events.len());
        for run in events {
            let first = run.message();
            if first.is_none_or(|first| queue.dedup.accept_run(first, run.count())) {
                new.push(run);
                continue;
            }

            // The run may contain duplicates, so its messages are checked one by one.
            let ticket = run.ticket;
            for event in run.into_events() {
                let Event::Message(message) = &event else { continue };
                let is_new = queue.dedup.is_new(message) || self.delivers_duplicates;
                if is_new || ticket.is_some() {
                    let mut run = EventRun::from(event).with_ticket(ticket);
                    run.is_duplicate = !is_new;
                    new.push(run);
                } else {
                    duplicates.add(SubscriberCapacity::of(&event));
                }
            }
        }

        if !new.is_empty() {
            if queue.used.messages >= COPY_AT {
                copy_payloads(&mut new);
            }
            new.iter().for_each(|run| queue.used.add(SubscriberCapacity::of_run(run)));
            if queue.events.is_empty() {
                queue.events = new.into();
            } else {
                queue.events.extend(new);
            }
            drop(queue);
            self.changed.notify_one();
        }
        (duplicates.messages > 0).then_some(duplicates)
    }

    /// Sets the progress of the replay from a publisher's node.
    pub(super) fn set_replayed(&self, publisher: NodeId, progress: Option<Replayed>) {
        let replayed = &mut self.spec.lock().replayed;
        let Some(progress) = progress else {
            return replayed.retain(|node, _| *node != publisher);
        };

        if replayed.len() >= REPLAYED_MAX && !replayed.contains_key(&publisher) {
            replayed.pop_first();
        }
        replayed.insert(publisher, progress);
    }

    /// Sets the gaps of which the subscriber is not notified yet.
    pub(super) fn set_gaps(&self, gaps: Vec<Gap>) {
        self.spec.lock().gaps = gaps;
    }

    /// Lets a message come again that the subscriber has not handled.
    pub(super) fn expect_again(&self, message: MessageId) {
        self.queue.lock().dedup.remove(message);
    }

    /// Removes the queued jobs with one of some ascending tickets. Returns their tickets and their
    /// capacity.
    pub(super) fn recall(&self, tickets: &[Ticket]) -> (Vec<Ticket>, SubscriberCapacity) {
        let SubscriberQueue { events, used, dedup, .. } = &mut *self.queue.lock();
        let mut recalled = Vec::new();
        let mut freed = SubscriberCapacity::default();
        events.retain(|run| {
            let ticket = run.ticket.filter(|ticket| tickets.binary_search(ticket).is_ok());
            let Some(ticket) = ticket else { return true };
            let Some(message) = run.message() else { return true };

            if !run.is_duplicate {
                dedup.remove(MessageId::of(message));
            }
            recalled.push(ticket);
            freed.add(SubscriberCapacity::of_run(run));
            false
        });

        *used = used.saturating_sub(freed);
        (recalled, freed)
    }

    /// Closes the queue.
    pub(super) fn close(&self) {
        self.queue.lock().is_closed = true;
        self.changed.notify_one();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.queue.lock().is_closed
    }

    /// Returns the number of waiting events.
    pub(super) fn len(&self, buffer: &SubscriberReadBuffer) -> usize {
        let queue = self.queue.lock();
        buffer.events.iter().chain(&queue.events).map(EventRun::count).sum()
    }

    /// Returns the number of waiting messages whose publishers expect an acknowledgement.
    pub(super) fn awaited_len(&self, buffer: &SubscriberReadBuffer) -> usize {
        let queue = self.queue.lock();
        let runs = buffer.events.iter().chain(&queue.events);
        runs.filter(|run| run.ticket.is_some() && !run.is_duplicate).map(EventRun::count).sum()
    }

    /// Takes the next event. The subscriber is done with the previous one.
    pub(super) fn next(&self, buffer: &mut SubscriberReadBuffer) -> Option<TakenEvent> {
        if buffer.events.is_empty() {
            if self.is_member {
                // The other jobs stay in the queue, from which a drain recalls them.
                buffer.events.extend(self.queue.lock().events.pop_front());
            } else {
                std::mem::swap(&mut buffer.events, &mut self.queue.lock().events);
            }
        }

        let run = buffer.events.front_mut()?;
        let ticket = run.ticket;
        let is_duplicate = run.is_duplicate;
        let event = match run.take_first() {
            Some(event) => event,
            None => buffer.events.pop_front()?.into_first(),
        };

        let freed = self.free(buffer, &event);
        // The first copy came earlier in the queue. If the subscriber has failed to handle it,
        // `expect_again` has removed it from the filter, and this copy counts as new.
        let is_handled = is_duplicate
            && matches!(&event, Event::Message(message) if !self.queue.lock().dedup.is_new(message));
        Some(TakenEvent { event: (!is_handled).then_some(event), ticket, freed })
    }

    /// Frees the capacity of an event. Returns all freed capacity if the actor must be notified now.
    fn free(&self, buffer: &mut SubscriberReadBuffer, event: &Event) -> Option<SubscriberCapacity> {
        buffer.read.add(SubscriberCapacity::of(event));
        // Notifications are combined until a quarter of the capacity is read, or no event waits. A
        // member of a queue group reports each job.
        let is_due = buffer.read.messages >= self.capacity.messages.div_ceil(4)
            || buffer.read.bytes >= self.capacity.bytes.div_ceil(4);
        if !is_due && !buffer.events.is_empty() {
            return None;
        }

        let mut queue = self.queue.lock();
        if !is_due && !queue.events.is_empty() && !self.is_member {
            return None;
        }

        let read = std::mem::take(&mut buffer.read);
        queue.used = queue.used.saturating_sub(read);
        Some(read)
    }
}

/// Copies short payloads into buffers that hold nothing else, many in each. A long run is most of its
/// batch, and stays as it is.
fn copy_payloads(events: &mut [EventRun]) {
    let is_short = |payload: &&Bytes| payload.len() <= COPY_LEN_MAX;
    let are_single = |one: &EventRun, next: &EventRun| one.count() == 1 && next.count() == 1;
    let parts = events.chunk_by_mut(are_single).flat_map(|part| part.chunks_mut(COPIES_MAX));
    for events in parts {
        if events.iter().any(|run| run.count() >= COPIES_MAX) {
            continue;
        }

        let mut copies = BytesMut::new();
        let firsts = events.iter().filter_map(EventRun::message).map(|first| &first.payload);
        for payload in firsts.filter(is_short) {
            copies.extend_from_slice(payload);
        }

        let mut copies = copies.freeze();
        for run in events {
            run.copy_payloads(|payload| match payload.len() {
                len if is_short(&payload) => copies.split_to(len),
                _ => payload.clone(),
            });
        }
    }
}

#[cfg(test)]
mod tests;
