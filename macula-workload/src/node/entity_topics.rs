//! Publication of the messages of entities. Their host cannot wait, and a topic may have to, for instance for its first lookup.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use macula_core::supervision::print_without_log;
use macula_infra::pubsub::{PubSub, PublishOutcome};
use macula_platform::entity::EntityPublisher;
use parking_lot::Mutex;

/// Maximum size of the messages that wait, in bytes.
const WAITING_LEN_MAX: usize = 16 << 20;

/// Size that a waiting message has beside its payload.
const MESSAGE_OVERHEAD: usize = 256;

/// Time limit of one publication.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Publisher that keeps the order of each topic.
#[derive(Debug, Clone)]
pub(super) struct QueueingPublisher {
    pubsub: PubSub,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// Topics that have a task, and their messages.
    waiting: BTreeMap<String, VecDeque<Bytes>>,
    /// Size of all waiting messages, with their overhead.
    len: usize,
}

fn warn(topic: &str, reason: &dyn std::fmt::Display) {
    tracing::warn!(topic, why = %reason, "a message of an entity was not published");
}

impl QueueingPublisher {
    pub(super) fn new(pubsub: PubSub) -> Self {
        Self { pubsub, state: Arc::default() }
    }

    /// Returns the next message of a topic, or ends its queue.
    fn next(&self, topic: &str) -> Option<Bytes> {
        let mut state = self.state.lock();
        let next = state.waiting.get_mut(topic)?.pop_front();
        match &next {
            Some(body) => state.len -= body.len() + MESSAGE_OVERHEAD,
            None => drop(state.waiting.remove(topic)),
        }
        next
    }
}

/// Task that publishes the waiting messages of a topic. If its runtime ends first, the drop warns of the rest.
struct TopicBacklog {
    publisher: QueueingPublisher,
    topic: String,
    /// Set once a message has left the queue. From then on the task holds one at each await.
    is_sending: bool,
    is_finished: bool,
}

impl TopicBacklog {
    const fn new(publisher: QueueingPublisher, topic: String) -> Self {
        Self { publisher, topic, is_sending: false, is_finished: false }
    }

    async fn send(&mut self) {
        let topic = &self.topic;
        while let Some(body) = self.publisher.next(topic) {
            self.is_sending = true;
            match tokio::time::timeout(TIMEOUT, self.publisher.pubsub.send_bytes(topic, body)).await
            {
                Ok(Ok(_)) => {}
                Ok(Err(error)) => warn(topic, &error),
                Err(elapsed) => warn(topic, &elapsed),
            }
        }
        self.is_finished = true;
    }
}

impl Drop for TopicBacklog {
    fn drop(&mut self) {
        const WARNING: &str = "node ended with unpublished messages of entities";

        if self.is_finished {
            return;
        }

        let topic = self.topic.as_str();
        let queued = self.publisher.state.lock().waiting.get(topic).map_or(0, VecDeque::len);
        let count = queued + usize::from(self.is_sending);
        tracing::warn!(topic, count, "{WARNING}");
        print_without_log(format_args!("WARN {WARNING} topic={topic:?} count={count}"));
    }
}

impl EntityPublisher for QueueingPublisher {
    fn publish(&self, topic: &str, body: Bytes) {
        let mut state = self.state.lock();

        // While a topic has a task, a direct send could overtake the messages of that task.
        let is_first = !state.waiting.contains_key(topic);
        if is_first {
            match self.pubsub.send_bytes(topic, body.clone()).try_send() {
                Ok(PublishOutcome::WouldBlock) => {}
                Ok(_) => return,
                Err(error) => return warn(topic, &error),
            }
        }

        if state.len > WAITING_LEN_MAX {
            return warn(topic, &"too many messages wait");
        }
        state.len += body.len() + MESSAGE_OVERHEAD;
        state.waiting.entry(topic.to_owned()).or_default().push_back(body);
        // A runtime that ends drops a new task at once, and that drop takes the lock.
        drop(state);

        if is_first {
            let mut backlog = TopicBacklog::new(self.clone(), topic.to_owned());
            tokio::spawn(async move { backlog.send().await }.boxed());
        }
    }
}
