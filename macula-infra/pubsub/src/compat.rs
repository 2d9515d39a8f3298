//! Methods of earlier releases that others have replaced.
//!
//! A parameter `&Topic` cannot become `&str`: callers infer the type of `&text.parse()?` from it.

use bytes::Bytes;
use macula_core::supervision::Handle;
use macula_core::topic::{Pattern, Topic};

use crate::{
    ActorSubscription, DeliveryReport, DropReason, Event, HandlerBuilder, PubSub, PublishError,
    PublishOptions, PublishOutcome, SubscribeBuilder, SubscribeError, SubscribeOptions,
    SubscriberUncertainty, Subscription,
};

impl SubscribeBuilder<'_> {
    macula_core::renamed! { const fn queue_len(self, messages: usize) -> Self = queue_len_max; }
}

impl HandlerBuilder<'_> {
    macula_core::renamed! { const fn attempts(self, attempts: u32) -> Self = attempts_max; }
}

impl DropReason {
    macula_core::renamed! { const fn word(self) -> &'static str = name; }
}

#[doc(hidden)]
impl PubSub {
    macula_core::renamed! {
        async fn subscribers(&self, topic: &Topic) -> Result<usize, PublishError> = subscriber_count;
        fn doubt(&self, topic: &Topic) -> Option<SubscriberUncertainty> = uncertainty;
    }

    #[deprecated(note = "use `flush_topic`")]
    pub async fn settled(&self, topic: &Topic) -> DeliveryReport {
        self.flush_topic(topic).await.unwrap_or_default()
    }

    #[deprecated(note = "use `flush_topic`")]
    pub async fn flush(&self, topic: &Topic) -> DeliveryReport {
        self.flush_topic(topic).await.unwrap_or_default()
    }

    #[deprecated(note = "use `delivery_report_of`")]
    pub fn delivery_report(&self, topic: &Topic) -> DeliveryReport {
        self.delivery_report_of(topic).unwrap_or_default()
    }

    #[deprecated(note = "use `send_bytes(..).outcome()`")]
    pub async fn publish(
        &self,
        topic: &Topic,
        payload: impl Into<Bytes>,
        options: PublishOptions,
    ) -> Result<PublishOutcome, PublishError> {
        self.send_bytes(topic, payload).options(options).outcome().await
    }

    #[deprecated(note = "use `send_bytes(..).try_send()`")]
    pub fn try_publish(
        &self,
        topic: &Topic,
        payload: impl Into<Bytes>,
        options: PublishOptions,
    ) -> Result<PublishOutcome, PublishError> {
        self.send_bytes(topic, payload).options(options).try_send()
    }

    #[deprecated(note = "use `receive`, with `acknowledge_on_arrival` for the same guarantee")]
    pub fn subscribe(
        &self,
        pattern: &Pattern,
        options: &SubscribeOptions,
    ) -> Result<Subscription, SubscribeError> {
        self.receive(pattern.as_str()).options(options.clone()).acknowledge_on_arrival().subscribe()
    }

    #[deprecated(note = "use `receive(..).to_actor(..)`")]
    pub fn subscribe_actor<M: ractor::Message>(
        &self,
        pattern: &Pattern,
        options: &SubscribeOptions,
        handle: &Handle<M>,
        message: impl Fn(Event) -> M + Send + Sync + 'static,
    ) -> Result<ActorSubscription, SubscribeError> {
        let builder = self.receive(pattern.as_str()).options(options.clone());
        Ok(ActorSubscription(builder.to_actor(handle, message).into_inner()?.task.abort_handle()))
    }
}
