//! Methods of earlier releases that others have replaced.
//!
//! A parameter `&Topic` cannot become `&str`: callers infer the type of `&text.parse()?` from it.

use std::fmt::Display;
use std::time::Duration;

use macula_core::supervision::Handle;
use macula_core::topic::Topic;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::names::{LocateError, NamedHandle};
use crate::remote::{CallError, Context, RemoteHandle, ReplyTo, ServeError, procedure};
use crate::rpc::{
    Advertisement, Broadcast, CallOptions, Options, ProcedureBuilder, ProcedureProvider,
    RequestBuilder, Rpc, StreamReceiver, StreamSender, set_unless_default,
};

impl ProcedureBuilder<'_> {
    macula_core::renamed! { const fn queue_max(self, calls: usize) -> Self = queue_len_max; }

    /// Sets the options that differ from their defaults. The others stay as they were set before.
    #[doc(hidden)]
    pub fn options(mut self, options: Options) -> Self {
        let Options { idempotent, concurrency_max, queue_max, metadata } = options;
        let set = &mut self.options;
        let default = Options::default();
        set_unless_default(&mut set.idempotent, idempotent, &default.idempotent);
        set_unless_default(&mut set.concurrency_max, concurrency_max, &default.concurrency_max);
        set_unless_default(&mut set.queue_max, queue_max, &default.queue_max);
        set_unless_default(&mut set.metadata, metadata, &default.metadata);
        self
    }
}

impl Advertisement {
    #[doc(hidden)]
    #[deprecated(note = "drop the advertisement")]
    pub fn unadvertise(self) {}
}

#[doc(hidden)]
impl<Q: Serialize, R: DeserializeOwned> RemoteHandle<Q, R> {
    #[deprecated(note = "use `timeout(..).call(..)`")]
    pub async fn call_within(&self, within: Duration, request: &Q) -> Result<R, CallError> {
        self.timeout(within).call(request).await
    }

    #[deprecated(note = "use `timeout(..).call(..)`")]
    pub async fn call_timeout(&self, within: Duration, request: &Q) -> Result<R, CallError> {
        self.timeout(within).call(request).await
    }

    #[deprecated(note = "use `timeout(..).try_call(..)`")]
    pub async fn try_call_within(&self, within: Duration, request: &Q) -> Result<R, CallError> {
        self.timeout(within).try_call(request).await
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
    macula_core::renamed! { const fn within(self, timeout: Duration) -> Self = timeout; }
}

#[doc(hidden)]
impl Rpc {
    macula_core::renamed! {
        async fn providers(&self, topic: &Topic) -> Result<Vec<ProcedureProvider>, LocateError> = list_providers;
        async fn known_providers(&self, topic: &Topic) -> (Vec<ProcedureProvider>, Option<LocateError>) = list_known_providers;
    }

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

    #[deprecated(note = "use `serve_actor`")]
    pub fn advertise_actor<M, Q, R>(
        &self,
        topic: &Topic,
        options: &Options,
        handle: &Handle<M>,
        message: impl Fn(Q, ReplyTo<R>) -> M + Send + Sync + 'static,
    ) -> Result<Advertisement, ServeError>
    where
        M: ractor::Message,
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
    {
        self.serve_actor(topic, handle, message).options(options.clone()).scoped()
    }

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

    #[deprecated(note = "use `request`")]
    pub async fn call<Q, R>(&self, topic: &Topic, request: &Q) -> Result<R, CallError>
    where
        Q: Serialize + Sync,
        R: DeserializeOwned,
    {
        self.exchange(procedure(topic), &self.encode(request)?, &CallOptions::default()).await
    }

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
        self.exchange(procedure(topic), &self.encode(request)?, options).await
    }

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
        self.start_broadcast(procedure(topic), &self.encode(request)?, options).await
    }

    #[deprecated(note = "use `stream`")]
    pub async fn open<Q, R>(
        &self,
        topic: &Topic,
        options: &CallOptions,
    ) -> Result<(StreamSender<Q>, StreamReceiver<R>), CallError> {
        self.open_stream(topic, options).await
    }
}
