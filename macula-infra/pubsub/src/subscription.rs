//! Handles of subscriptions.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use macula_core::supervision::ForwardReceipt;
use macula_core::topic::Pattern;
use serde::de::DeserializeOwned;

use super::error::InvalidPayload;
use super::message::{Event, Message};
use super::proto::api::Input;
use super::proto::dedup::MessageId;
use super::proto::ids::Ticket;
use super::proto::message::DeliveryFailure;
use super::proto::receipt::ReaderReceipt;
use super::shared::Shared;
use super::subscriber::{SubscriberReadBuffer, SubscriberState, TakenEvent};

/// Default number of attempts to handle an at-least-once message.
pub(super) const ATTEMPTS: u32 = 5;

/// A subscription. It ends when this is dropped.
///
/// The subscriber is done with an at-least-once message when it asks for the next one, or calls
/// [`acknowledge`](Self::acknowledge). The message then counts as delivered. Outside of queue groups,
/// [`next`](Self::next) acknowledges at once. A dropped subscription gives back its other messages, the
/// current one too, and another member of its queue group gets them.
///
#[cfg_attr(not(doctest), doc = include_str!("../doc/subscription.md"))]
#[derive(Debug)]
#[must_use = "a subscription ends when this is dropped"]
pub struct Subscription {
    pub(super) shared: Arc<Shared>,
    pub(super) state: Arc<SubscriberState>,
    buffer: SubscriberReadBuffer,
    /// Message that the subscriber is not done with.
    current: Option<(Ticket, MessageId)>,
}

impl Subscription {
    pub(super) fn new(shared: Arc<Shared>, state: Arc<SubscriberState>) -> Self {
        Self { shared, state, buffer: SubscriberReadBuffer::default(), current: None }
    }

    /// Makes further at-least-once messages count as delivered only when the subscriber is done with them.
    pub(super) fn begin_acknowledging(&self) {
        self.state.acknowledges.store(true, Ordering::Relaxed);
    }

    /// Returns the pattern.
    #[must_use]
    pub fn pattern(&self) -> &Pattern {
        &self.state.pattern
    }

    /// Waits for the next event, and returns `None` once the node's pub/sub has ended.
    ///
    /// Acknowledges the previous message. Outside of a queue group, the returned message is
    /// acknowledged too: [`next_message`](Self::next_message) waits with that.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, no event is lost.
    pub async fn next(&mut self) -> Option<Event> {
        let event = self.next_unacknowledged().await;
        self.acknowledge_outside_of_group();
        event
    }

    /// Returns a stream of what [`next`](Self::next) returns.
    ///
    /// A message is acknowledged when the stream is polled for the next one, also outside of queue groups. So an adapter
    /// that reads ahead acknowledges early, and a dropped stream gives back its last message.
    pub fn into_stream(self) -> BoxStream<'static, Event> {
        let events = stream::unfold(self, |mut subscription| async {
            let mut event = subscription.next_unacknowledged().await?;
            if subscription.is_awaited()
                && let Event::Message(message) = &mut event
                && let Some(receipt) = ForwardReceipt::issue()
            {
                let payload = std::mem::take(&mut message.payload);
                message.payload =
                    Bytes::from_owner(ForwardedPayload { payload, _receipt: receipt });
            }
            Some((event, subscription))
        });
        Box::pin(events.fuse())
    }

    /// Waits for the next message, and returns `None` once the node's pub/sub has ended. Skips the
    /// events that [`next`](Self::next) also reports: gaps and refusals.
    ///
    /// Acknowledges the previous message.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, no message is lost.
    pub async fn next_message(&mut self) -> Option<Message> {
        self.begin_acknowledging();
        loop {
            match self.next_unacknowledged().await? {
                Event::Message(message) => return Some(message),
                Event::Gap(_) | Event::Refused { .. } => {}
            }
        }
    }

    /// Waits for the next message that is a `T`, as [`next_message`](Self::next_message) does, and
    /// decodes it. Other messages do not count as delivered, and go to another member of the queue
    /// group.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, no message is lost.
    pub async fn next_value<T: DeserializeOwned>(&mut self) -> Option<T> {
        loop {
            let message = self.next_message().await?;
            match message.decode() {
                Ok(value) => return Some(value),
                Err(error) => self.reject_undecodable(&message, &error),
            }
        }
    }

    /// Returns the next event, if one waits. Acknowledges as [`next`](Self::next) does.
    pub fn try_next(&mut self) -> Option<Event> {
        let event = self.take();
        self.acknowledge_outside_of_group();
        event
    }

    /// Reports the last message as handled, without asking for another one.
    #[doc(alias = "ack")]
    pub fn acknowledge(&mut self) {
        self.settle(None);
    }

    /// Reports that the last message was not handled. A queue group gets five attempts for it,
    /// on other nodes first. Then, or without a group, the message is a dead letter.
    #[doc(alias("nak", "nack"))]
    pub fn reject(&mut self) {
        self.settle(Some(DeliveryFailure::Failed(ATTEMPTS)));
    }

    pub(super) fn reject_undecodable(&mut self, message: &Message, error: &InvalidPayload) {
        let topic = &message.topic;
        let sequence = message.sequence;
        tracing::warn!(%topic, sequence, %error, "subscriber cannot decode a message");
        self.settle(Some(DeliveryFailure::Undecodable));
    }

    /// Programs of earlier releases read with `next`, and then wait for the delivery report.
    fn acknowledge_outside_of_group(&mut self) {
        if !self.state.is_member {
            self.acknowledge();
        }
    }

    /// Returns `true` if the publisher waits for the end of the last message.
    pub(super) const fn is_awaited(&self) -> bool {
        self.current.is_some()
    }

    /// Reports the end of the last message, if its publisher waits for that.
    pub(super) fn settle(&mut self, failure: Option<DeliveryFailure>) {
        let Some((ticket, message)) = self.current.take() else { return };
        if failure.is_some() {
            self.state.expect_again(message);
        }
        self.shared.receipt(ReaderReceipt { sub: self.state.id, ticket, count: 1, failure });
    }

    /// Acknowledges the previous message, and waits for the next event without acknowledging it.
    pub(super) async fn next_unacknowledged(&mut self) -> Option<Event> {
        loop {
            if let Some(event) = self.take() {
                return Some(event);
            }
            if self.state.is_closed() {
                return None;
            }
            self.state.changed.notified().await;
        }
    }

    /// Acknowledges the last message, and takes the next event.
    fn take(&mut self) -> Option<Event> {
        self.acknowledge();

        let sub = self.state.id;
        loop {
            let TakenEvent { event, ticket, freed } = self.state.next(&mut self.buffer)?;
            if let Some(freed) = freed {
                self.shared.actor.send_unbounded(Input::Consumed { id: sub, freed });
            }

            match (&event, ticket) {
                (None, None) => continue,
                (None, Some(ticket)) => {
                    self.shared.receipt(ReaderReceipt { sub, ticket, count: 1, failure: None });
                    continue;
                }
                (Some(Event::Message(message)), Some(ticket)) => {
                    self.current = Some((ticket, MessageId::of(message)));
                }
                (Some(_), _) => {}
            }
            return event;
        }
    }

    /// Returns the number of waiting events.
    #[must_use]
    pub fn len(&self) -> usize {
        self.state.len(&self.buffer)
    }

    /// Returns `true` if no event waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        // The messages of a queue group go to another member.
        if !self.state.is_member {
            let count = usize::from(self.is_awaited()) + self.state.awaited_len(&self.buffer);
            if count > 0 {
                let pattern = self.pattern();
                tracing::warn!(%pattern, count, "subscription ended with unacknowledged messages, which are dropped");
            }
        }

        self.settle(Some(DeliveryFailure::Interrupted));
        self.shared.unsubscribe(&self.state);
    }
}

/// Payload whose drop tells `forward` that a plain actor is done with the message.
struct ForwardedPayload {
    payload: Bytes,
    _receipt: ForwardReceipt,
}

impl AsRef<[u8]> for ForwardedPayload {
    fn as_ref(&self) -> &[u8] {
        &self.payload
    }
}

/// An actor that is subscribed until this is dropped.
#[derive(Debug)]
#[must_use = "the actor is unsubscribed when this is dropped; call `keep` to stay subscribed"]
pub struct ActorSubscription(pub(crate) tokio::task::AbortHandle);

impl ActorSubscription {
    /// Detaches the subscription, which then lasts for as long as the node runs.
    pub fn keep(self) {
        std::mem::forget(self);
    }
}

impl Drop for ActorSubscription {
    fn drop(&mut self) {
        self.0.abort();
    }
}
