//! Queue of messages from the publishers of all topics to the actor.
//!
//! The actor is notified once that messages wait, and takes many in one step. So they share one
//! wake-up, one lock and one input. Short messages of one topic with the same options that follow one
//! another are queued as one run.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use macula_infra_peers::actor_inbox::ActorSender;
use parking_lot::Mutex;

use super::message::PublishOptions;
use super::proto::api::{Input, PublishRequest, QueuedMessage, Weight};
use super::proto::ids::TopicId;

/// Maximum number of queued messages, with those that were submitted and may not be handled yet. Publishers
/// wait if the queue is full.
const QUEUED_MAX: usize = 65_536;

/// Number of messages from which on the actor takes no further run in one step.
const TAKEN_MAX: usize = 1_024;

/// Maximum number of messages of a run.
const RUN_LEN_MAX: usize = 256;

/// Length of its payloads at which a run ends, in bytes. Each payload keeps the memory of the whole run.
const RUN_PAYLOAD_LEN: usize = 28 * 1024;

/// Weight of a short message.
const SHORT: Weight = Weight { messages: 1, cost: 1 };

/// Messages in order.
#[derive(Debug, Default)]
struct QueuedRuns {
    runs: VecDeque<QueuedMessage>,
    /// Number of messages.
    count: usize,
    /// Number of messages ever queued.
    queued: u64,
    /// Set while the actor's inbox has a notification, or is about to get one.
    is_notified: bool,
    /// Number of submitted messages that are ahead of the notification in the actor's inbox.
    submitted_ahead: usize,
    /// Number of submitted messages that may be behind the notification.
    submitted_behind: usize,
}

impl QueuedRuns {
    fn push(&mut self, topic: TopicId, request: &mut PublishRequest, weight: Weight) {
        self.count += 1;
        self.queued += 1;

        match self.runs.back_mut() {
            Some(last) if is_followed(last, topic, request, weight) => {
                last.more.push(&std::mem::take(&mut request.payload));
                last.weight.messages += 1;
                last.weight.cost += 1;
            }
            _ => {
                let request = std::mem::take(request);
                self.runs.push_back(QueuedMessage { topic, request, more: <_>::default(), weight });
            }
        }
    }

    fn pop(&mut self) -> Option<QueuedMessage> {
        let run = self.runs.pop_front()?;
        self.count -= 1 + run.more.len();
        Some(run)
    }
}

/// Returns `true` if a message belongs to the run before it.
fn is_followed(
    last: &QueuedMessage,
    topic: TopicId,
    next: &PublishRequest,
    weight: Weight,
) -> bool {
    let PublishOptions { expiry, retain, keep, .. } = next.options;
    let is_plain = expiry.is_none() && !retain && !keep;
    let are_short = weight == SHORT && u64::from(last.weight.cost) == last.weight.messages;
    let stands_alone =
        |request: &PublishRequest| request.trace.is_some() || request.group.is_some();
    let has_capacity =
        last.more.len() + 1 < RUN_LEN_MAX && last.more.payload_len() < RUN_PAYLOAD_LEN;

    last.topic == topic
        && are_short
        && last.request.options == next.options
        && is_plain
        && !stands_alone(&last.request)
        && !stands_alone(next)
        && has_capacity
}

/// Queue of published messages.
#[derive(Debug)]
pub(super) struct PublishQueue {
    actor: ActorSender<Input>,
    /// The actor is notified when the first message is queued.
    messages: Mutex<QueuedRuns>,
    /// Number of messages ever taken.
    taken: AtomicU64,
}

impl PublishQueue {
    pub(super) fn new(actor: ActorSender<Input>) -> Self {
        Self { actor, messages: <_>::default(), taken: <_>::default() }
    }

    /// Queues a message and returns its position. Without capacity or a running actor, returns
    /// `None`, and `request` stays unchanged.
    pub(super) fn push(
        &self,
        topic: TopicId,
        request: &mut PublishRequest,
        weight: Weight,
    ) -> Option<u64> {
        let mut messages = self.messages.lock();
        if messages.count + messages.submitted_ahead + messages.submitted_behind >= QUEUED_MAX {
            return None;
        }
        if !messages.is_notified && !self.actor.send(Input::MessagesQueued) {
            return None;
        }

        messages.is_notified = true;
        messages.push(topic, request, weight);
        Some(messages.queued)
    }

    /// Handles a notification: moves the oldest messages to the actor's inbox with `receive`. Returns `true` if
    /// the inbox needs another notification.
    pub(super) fn take(&self, receive: impl FnOnce(Vec<QueuedMessage>)) -> bool {
        let mut messages = self.messages.lock();
        self.take_oldest(&mut messages, receive);

        // The inbox is in order, so the actor has handled what was ahead of this notification. What
        // was behind it is ahead of the next one.
        messages.submitted_ahead = std::mem::take(&mut messages.submitted_behind);
        messages.is_notified = messages.count + messages.submitted_ahead > 0;
        messages.is_notified
    }

    fn take_oldest(&self, messages: &mut QueuedRuns, receive: impl FnOnce(Vec<QueuedMessage>)) {
        let before = messages.count;
        let mut taken = Vec::new();
        while before - messages.count < TAKEN_MAX
            && let Some(run) = messages.pop()
        {
            taken.push(run);
        }

        receive(taken);
        let count = u64::try_from(before - messages.count).unwrap_or_default();
        self.taken.fetch_add(count, Ordering::Release);
    }

    /// Moves the messages that wait now to the actor's inbox, so that they precede the next input. They
    /// count against the limit until the actor has handled them.
    pub(super) fn submit_all(&self) {
        let mut messages = self.messages.lock();
        messages.submitted_behind += messages.count;

        while messages.count > 0 {
            self.take_oldest(&mut messages, |messages| {
                self.actor.send_unbounded(Input::Publish { messages });
            });
            // A stop sees the empty queue, so these messages must not wait for a late wake-up.
            self.actor.wake();
        }
    }

    /// Returns `true` if the actor has taken all messages.
    pub(super) fn is_empty(&self) -> bool {
        self.messages.lock().count == 0
    }

    /// Returns `true` if the actor has taken the message at a position.
    pub(super) fn is_taken(&self, position: u64) -> bool {
        self.taken.load(Ordering::Acquire) >= position
    }

    /// Discards all messages, which were for an earlier incarnation of the actor.
    pub(super) fn clear(&self) {
        let mut messages = self.messages.lock();
        let count = u64::try_from(messages.count).unwrap_or_default();
        *messages = QueuedRuns { queued: messages.queued, ..QueuedRuns::default() };
        self.taken.fetch_add(count, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use macula_core::driver::InputQueue;
    use macula_infra_peers::actor_inbox::ActorSender;

    use super::{PublishQueue, QUEUED_MAX, RUN_LEN_MAX, SHORT, TAKEN_MAX, Weight};
    use crate::message::PublishOptions;
    use crate::proto::api::PublishRequest;
    use crate::proto::ids::TopicId;

    /// Queues a message that forms no run.
    fn push(queue: &PublishQueue, topic: u64) -> Option<u64> {
        queue.push(TopicId(topic), &mut PublishRequest::default(), Weight::default())
    }

    #[test]
    fn publish_queue_combines_short_messages_with_same_options() {
        let (actor, inbox) = (ActorSender::default(), InputQueue::new(8));
        let queue = PublishQueue::new(actor.clone());
        let _attached = actor.attach(&inbox);
        let options = PublishOptions::default();
        let kept = PublishOptions { keep: true, ..options };
        let push = |topic, options, payload: &'static str, weight| {
            let mut request = PublishRequest { payload: payload.into(), options, ..<_>::default() };
            queue.push(TopicId(topic), &mut request, weight).unwrap();
        };
        for payload in ["a", "b", "c"] {
            push(1, options, payload, SHORT);
        }
        push(2, options, "other topic", SHORT);
        push(2, PublishOptions::at_least_once(), "other options", SHORT);
        push(2, kept, "stored", SHORT);
        push(2, kept, "stored", SHORT);
        push(2, options, "long", Weight { messages: 1, cost: 2 });
        push(2, options, "after a long one", SHORT);
        (0..RUN_LEN_MAX).for_each(|_| push(3, options, "many", SHORT));
        push(3, options, "another run", SHORT);
        let mut taken = Vec::new();
        assert!(!queue.take(|runs| taken = runs));
        let counts: Vec<usize> = taken.iter().map(|run| 1 + run.more.len()).collect();
        assert_eq!(counts, [3, 1, 1, 1, 1, 1, 1, RUN_LEN_MAX, 1]);
        assert_eq!(taken[0].more, ["b", "c"].into_iter().collect());
        assert_eq!(taken[0].weight, Weight { messages: 3, cost: 3 });
    }

    #[test]
    fn publish_queue_keeps_order_and_notifies_actor_once() {
        let (actor, inbox) = (ActorSender::default(), InputQueue::new(8));
        let queue = PublishQueue::new(actor.clone());
        assert_eq!(push(&queue, 1), None, "no actor is attached");
        let _attached = actor.attach(&inbox);
        let all: Vec<u64> = (0..1_500).map(|number| number % 3).collect();
        let positions: Vec<_> = all.iter().map(|topic| push(&queue, *topic)).collect();
        assert_eq!((positions.last(), inbox.len()), (Some(&Some(1_500)), 1));
        let mut taken = Vec::new();
        assert!(queue.take(|some| taken.extend(some)), "there is more");
        assert_eq!(taken.len(), TAKEN_MAX);
        assert!(queue.is_taken(TAKEN_MAX as u64) && !queue.is_taken(TAKEN_MAX as u64 + 1));
        assert!(!queue.take(|some| taken.extend(some)));
        let topics: Vec<u64> = taken.iter().map(|queued| queued.topic.0).collect();
        assert_eq!(topics, all);
        push(&queue, 1).unwrap();
        assert_eq!(inbox.len(), 2, "the actor is not notified again");
    }

    #[test]
    fn publish_queue_counts_submitted_messages_until_actor_has_handled_them() {
        let (actor, inbox) = (ActorSender::default(), InputQueue::new(1_000));
        let queue = PublishQueue::new(actor.clone());
        let _attached = actor.attach(&inbox);
        let fill = || {
            let count = (0..40_000).filter_map(|_| push(&queue, 1)).count();
            queue.submit_all();
            count
        };
        assert_eq!([fill(), fill(), fill()], [40_000, QUEUED_MAX - 40_000, 0]);
        // The first notification is ahead of these messages, and the second behind them.
        assert!(queue.take(drop) && fill() == 0);
        assert!(!queue.take(drop) && fill() == 40_000);
    }

    #[test]
    fn publish_queue_rejects_messages_above_limit_and_can_be_cleared() {
        let (actor, inbox) = (ActorSender::default(), InputQueue::new(1));
        let queue = PublishQueue::new(actor.clone());
        let _attached = actor.attach(&inbox);
        let messages = (0..=QUEUED_MAX).filter_map(|_| push(&queue, 1)).count();
        assert_eq!(messages, QUEUED_MAX);
        queue.clear();
        assert!(queue.is_taken(u64::try_from(messages).unwrap()));
        assert!(!queue.take(|some| assert!(some.is_empty())));
        assert_eq!(push(&queue, 1), None, "the inbox is full");
    }
}
