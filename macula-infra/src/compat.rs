//! Methods of release 0.1.0 that others have replaced.
//!
//! A parameter `&Topic` cannot become `&str`: callers infer the type of `&text.parse()?` from it.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_core::network::RequestHandler;
use macula_core::supervision::Handle;
use macula_core::topic::{Pattern, Topic};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::contact::Contact;
use crate::dht::proto::node::{GetProvidersOk, GetRecordOk, ProviderList, PutRecordOk, Quorum};
use crate::dht::proto::records::RecordCondition;
use crate::dht::{self, Dht};
use crate::mesh::Mesh;
use crate::names::{LocateError, NamedHandle};
use crate::pool::ProtectReason;
use crate::port::RemotePortClient;
use crate::pubsub::{
    ActorSubscription, DeliveryReport, DropReason, Event, PubSub, PublishError, PublishOptions,
    PublishOutcome, SubscribeError, SubscribeOptions, SubscriberUncertainty, Subscription,
};
use crate::remote::{
    CallError, Context, Remote, RemoteHandle, ReplyTo, ServeError, ServiceRegistration,
};
use crate::rpc::{
    Advertisement, Broadcast, CallOptions, Options, ProcedureProvider, RequestBuilder, Rpc,
    StreamReceiver, StreamSender,
};
use crate::transport::tls::{
    Credentials, Enforcement, IncompleteCredentials, PeerVerifyError, Trust,
};

impl Contact {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `without_relayed`")]
    pub fn directly(&self) -> Self {
        self.without_relayed()
    }
}

impl Dht {
    #[doc(hidden)]
    #[deprecated(note = "use `entry(..).get()`")]
    pub async fn get(
        &self,
        space: &str,
        name: &[u8],
        fresh: bool,
    ) -> Result<GetRecordOk, dht::Error> {
        let entry = self.entry(space, name);
        if fresh { entry.fresh() } else { entry }.get().await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `entry(..).put(..)`")]
    pub async fn put(
        &self,
        (space, name): (&str, &[u8]),
        value: Bytes,
        ttl: Duration,
        condition: RecordCondition,
        quorum: Quorum,
    ) -> Result<(u64, PutRecordOk), dht::Error> {
        self.entry(space, name).ttl(ttl).condition(condition).quorum(quorum).put(value).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `entry(..).provide(..)`")]
    pub async fn start_providing(
        &self,
        (space, name): (&str, &[u8]),
        metadata: Bytes,
        ttl: Duration,
        quorum: Quorum,
    ) -> Result<PutRecordOk, dht::Error> {
        self.entry(space, name).ttl(ttl).quorum(quorum).provide(metadata).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `entry(..).provide(..)`")]
    pub async fn provide(
        &self,
        (space, name): (&str, &[u8]),
        metadata: Bytes,
        ttl: Duration,
        quorum: Quorum,
    ) -> Result<PutRecordOk, dht::Error> {
        self.entry(space, name).ttl(ttl).quorum(quorum).provide(metadata).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `entry(..).withdraw()`")]
    pub async fn stop_providing(
        &self,
        (space, name): (&str, &[u8]),
        quorum: Quorum,
    ) -> Result<PutRecordOk, dht::Error> {
        self.entry(space, name).quorum(quorum).withdraw().await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `entry(..).withdraw()`")]
    pub async fn withdraw(
        &self,
        (space, name): (&str, &[u8]),
        quorum: Quorum,
    ) -> Result<PutRecordOk, dht::Error> {
        self.entry(space, name).quorum(quorum).withdraw().await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `entry(..).providers(..)`")]
    pub async fn get_providers(
        &self,
        space: &str,
        name: &[u8],
        max: usize,
    ) -> Result<GetProvidersOk, dht::Error> {
        self.entry(space, name).providers(max).await.map(without_completeness)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `entry(..).providers(..)`")]
    pub async fn find(
        &self,
        space: &str,
        name: &[u8],
        max: usize,
    ) -> Result<GetProvidersOk, dht::Error> {
        self.entry(space, name).providers(max).await.map(without_completeness)
    }
}

fn without_completeness(ProviderList { providers, answered, .. }: ProviderList) -> GetProvidersOk {
    GetProvidersOk { providers, answered }
}

impl Advertisement {
    #[doc(hidden)]
    #[deprecated(note = "drop the advertisement")]
    pub fn unadvertise(self) {}
}

impl DropReason {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `name`")]
    #[must_use]
    pub const fn word(self) -> &'static str {
        self.name()
    }
}

impl Mesh {
    #[doc(hidden)]
    #[deprecated(note = "use `Node::register(..).scoped()`")]
    pub fn serve<M, Q, R>(
        &self,
        name: &str,
        handle: &Handle<M>,
        message: impl Fn(Q, ReplyTo<R>) -> M + Send + Sync + 'static,
    ) -> Result<ServiceRegistration, ServeError>
    where
        M: Send + 'static,
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
    {
        self.register(name, handle, message).scoped()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `port_client`")]
    #[must_use]
    pub fn asking(&self, name: &str) -> RemotePortClient {
        self.port_client(name)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `serve_port`")]
    pub fn answering(
        &self,
        name: &str,
        serve: Arc<dyn RequestHandler>,
    ) -> Result<ServiceRegistration, ServeError> {
        self.serve_port(name, serve)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Node::resolve`")]
    pub async fn locate(&self, name: &str) -> Result<Remote, LocateError> {
        self.resolve(name).await
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `add_address`")]
    pub fn introduce(&self, node: NodeId, addresses: impl IntoIterator<Item = SocketAddr>) {
        self.add_address(node, addresses);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `known_peers`")]
    pub fn known(&self) -> BTreeMap<NodeId, Vec<SocketAddr>> {
        self.known_peers()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `unprotect`")]
    pub fn release(&self, node: NodeId, class: ProtectReason) {
        self.unprotect(node, class);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `relay_of`")]
    pub fn via(&self, node: NodeId) -> Option<NodeId> {
        self.relay_of(node)
    }
}

impl PubSub {
    #[doc(hidden)]
    #[deprecated(note = "use `flush_topic`")]
    pub async fn settled(&self, topic: &Topic) -> DeliveryReport {
        self.flush_topic(topic).await.unwrap_or_default()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `flush_topic`")]
    pub async fn flush(&self, topic: &Topic) -> DeliveryReport {
        self.flush_topic(topic).await.unwrap_or_default()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `subscriber_count`")]
    pub async fn subscribers(&self, topic: &Topic) -> Result<usize, PublishError> {
        self.subscriber_count(topic).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `delivery_report_of`")]
    #[must_use]
    pub fn delivery_report(&self, topic: &Topic) -> DeliveryReport {
        self.delivery_report_of(topic).unwrap_or_default()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `uncertainty`")]
    #[must_use]
    pub fn doubt(&self, topic: &Topic) -> Option<SubscriberUncertainty> {
        self.uncertainty(topic)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `send_bytes(..).outcome()`")]
    pub async fn publish(
        &self,
        topic: &Topic,
        payload: impl Into<Bytes>,
        options: PublishOptions,
    ) -> Result<PublishOutcome, PublishError> {
        self.send_bytes(topic, payload).options(options).outcome().await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `send_bytes(..).try_send()`")]
    pub fn try_publish(
        &self,
        topic: &Topic,
        payload: impl Into<Bytes>,
        options: PublishOptions,
    ) -> Result<PublishOutcome, PublishError> {
        self.send_bytes(topic, payload).options(options).try_send()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `receive`, with `acknowledge_on_arrival` for the same guarantee")]
    pub fn subscribe(
        &self,
        pattern: &Pattern,
        options: &SubscribeOptions,
    ) -> Result<Subscription, SubscribeError> {
        self.receive(pattern.as_str()).options(options.clone()).acknowledge_on_arrival().subscribe()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `receive(..).to_actor(..)`")]
    pub fn subscribe_actor<M: Send + 'static>(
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

impl<Q: Serialize, R: DeserializeOwned> RemoteHandle<Q, R> {
    #[doc(hidden)]
    #[deprecated(note = "use `timeout(..).call(..)`")]
    pub async fn call_within(&self, within: Duration, request: &Q) -> Result<R, CallError> {
        self.timeout(within).call(request).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `timeout(..).call(..)`")]
    pub async fn call_timeout(&self, within: Duration, request: &Q) -> Result<R, CallError> {
        self.timeout(within).call(request).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `timeout(..).try_call(..)`")]
    pub async fn try_call_within(&self, within: Duration, request: &Q) -> Result<R, CallError> {
        self.timeout(within).try_call(request).await
    }
}

impl Credentials {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `set_trust`")]
    pub fn believe(
        &self,
        trust: Trust,
        enforcement: Enforcement,
    ) -> Result<(), IncompleteCredentials> {
        self.set_trust(trust, enforcement)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `check_own_certificate`")]
    pub fn own_fault(&self) -> Option<PeerVerifyError> {
        self.check_own_certificate()
    }
}

impl<Q: Serialize, R: DeserializeOwned> NamedHandle<Q, R> {
    #[doc(hidden)]
    #[deprecated(note = "use `timeout(..).call(..)`")]
    pub async fn call_within(&self, within: Duration, request: &Q) -> Result<R, CallError> {
        self.timeout(within).call(request).await
    }
}

impl<R> RequestBuilder<'_, R> {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `timeout`")]
    pub const fn within(self, timeout: Duration) -> Self {
        self.timeout(timeout)
    }
}

impl Rpc {
    #[doc(hidden)]
    #[deprecated(note = "use `list_providers`")]
    pub async fn providers(&self, topic: &Topic) -> Result<Vec<ProcedureProvider>, LocateError> {
        self.list_providers(topic).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `list_known_providers`")]
    pub async fn known_providers(
        &self,
        topic: &Topic,
    ) -> (Vec<ProcedureProvider>, Option<LocateError>) {
        self.list_known_providers(topic).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `serve`")]
    pub fn advertise<Q, R, E, F>(
        &self,
        topic: &Topic,
        options: &Options,
        handler: impl Fn(Q, Context) -> F + Send + Sync + 'static,
    ) -> Result<Advertisement, ServeError>
    where
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
        E: Display + Send + 'static,
        F: Future<Output = Result<R, E>> + Send + 'static,
    {
        self.serve_with_context(topic, handler).options(options.clone()).scoped()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `serve_actor`")]
    pub fn advertise_actor<M, Q, R>(
        &self,
        topic: &Topic,
        options: &Options,
        handle: &Handle<M>,
        message: impl Fn(Q, ReplyTo<R>) -> M + Send + Sync + 'static,
    ) -> Result<Advertisement, ServeError>
    where
        M: Send + 'static,
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
    {
        self.serve_actor(topic, handle, message).options(options.clone()).scoped()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `serve_stream`")]
    pub fn advertise_stream<Q, R, E, F>(
        &self,
        topic: &Topic,
        options: &Options,
        function: impl Fn(StreamReceiver<Q>, StreamSender<R>, Context) -> F + Send + Sync + 'static,
    ) -> Result<Advertisement, ServeError>
    where
        Q: 'static,
        R: 'static,
        E: Display + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
    {
        self.serve_stream_with_context(topic, function).options(options.clone()).scoped()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `request`")]
    pub async fn call<Q, R>(&self, topic: &Topic, request: &Q) -> Result<R, CallError>
    where
        Q: Serialize + Sync,
        R: DeserializeOwned,
    {
        self.exchange(topic, &self.encode(request)?, &CallOptions::default()).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `request`, with its options")]
    pub async fn call_with<Q, R>(
        &self,
        topic: &Topic,
        request: &Q,
        options: &CallOptions,
    ) -> Result<R, CallError>
    where
        Q: Serialize + Sync,
        R: DeserializeOwned,
    {
        self.exchange(topic, &self.encode(request)?, options).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `request(..).broadcast()`")]
    pub async fn broadcast<Q, R>(
        &self,
        topic: &Topic,
        request: &Q,
        options: &CallOptions,
    ) -> Result<Broadcast<R>, CallError>
    where
        Q: Serialize + Sync,
    {
        self.start_broadcast(topic, &self.encode(request)?, options).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `stream`")]
    pub async fn open<Q, R>(
        &self,
        topic: &Topic,
        options: &CallOptions,
    ) -> Result<(StreamSender<Q>, StreamReceiver<R>), CallError> {
        self.open_stream(topic, options).await
    }
}
