//! Providing procedures, with the options as methods.

use std::fmt::Display;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use macula_core::supervision::{Handle, HandlerTasks};
use macula_core::topic::Topic;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client::{Advertisement, Rpc};
use super::handler;
use super::options::Options;
use super::stream::{self, StreamReceiver, StreamSender};
use crate::remote::{CallHandler, Context, ReplyTo, ServeError, actor};

impl Rpc {
    /// Provides a procedure with an async function, for as long as the node runs. Await the result to
    /// begin.
    ///
    /// ```no_run
    /// # async fn example(rpc: macula_infra_calls::rpc::Rpc) -> Result<(), macula_infra_calls::remote::ServeError> {
    /// async fn add((a, b): (u64, u64)) -> Result<u64, &'static str> {
    ///     a.checked_add(b).ok_or("the sum is too large")
    /// }
    ///
    /// rpc.serve("math.add", add).idempotent().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The future ends when other nodes can find the procedure, or after three seconds if the directory is not
    /// available. The name is then published later.
    ///
    /// Each call runs as a supervised task, and [`Context::current`] describes it. If one panics, its supervisor
    /// reports that, the caller gets [`CallError::RemotePanic`](crate::remote::CallError::RemotePanic), and no other
    /// call is affected. The task is dropped if its caller cancels the call or the deadline passes.
    ///
    /// An error of the handler reaches the caller as text. If callers have to distinguish errors, use a `Result` as
    /// the response.
    ///
    /// # Errors
    ///
    /// [`ServeError`]; nothing changed.
    #[doc(alias = "AddService")]
    pub fn serve<Q, R, E, F>(
        &self,
        name: &str,
        handler: impl Fn(Q) -> F + Send + Sync + 'static,
    ) -> ProcedureBuilder<'_>
    where
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
        E: Display + Send + 'static,
        F: Future<Output = Result<R, E>> + Send + 'static,
    {
        self.serve_with_context(name, move |request, _context| handler(request))
    }

    pub(crate) fn serve_with_context<Q, R, E, F>(
        &self,
        name: &str,
        function: impl Fn(Q, Context) -> F + Send + Sync + 'static,
    ) -> ProcedureBuilder<'_>
    where
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
        E: Display + Send + 'static,
        F: Future<Output = Result<R, E>> + Send + 'static,
    {
        self.procedure(name, Box::new(|tasks, options| handler::function(tasks, options, function)))
    }

    /// As [`serve`](Self::serve), with a supervised actor. `message` converts a request into the actor's own message.
    ///
    /// If the actor panics, the caller gets [`CallError::RemotePanic`](crate::remote::CallError::RemotePanic), and
    /// its supervisor restarts the actor.
    ///
    /// # Errors
    ///
    /// [`ServeError`]; nothing changed.
    pub fn serve_actor<M, Q, R>(
        &self,
        name: &str,
        handle: &Handle<M>,
        message: impl Fn(Q, ReplyTo<R>) -> M + Send + Sync + 'static,
    ) -> ProcedureBuilder<'_>
    where
        M: ractor::Message,
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
    {
        let handler = actor(handle, message);
        self.procedure(name, Box::new(|_tasks, _options| handler))
    }

    /// As [`serve`](Self::serve), for a procedure that is called by [streams](Self::stream). The result of the
    /// function is the end of the stream.
    ///
    /// # Errors
    ///
    /// [`ServeError`]; nothing changed.
    pub fn serve_stream<Q, R, E, F>(
        &self,
        name: &str,
        handler: impl Fn(StreamReceiver<Q>, StreamSender<R>) -> F + Send + Sync + 'static,
    ) -> ProcedureBuilder<'_>
    where
        Q: 'static,
        R: 'static,
        E: Display + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
    {
        self.serve_stream_with_context(name, move |requests, responses, _context| {
            handler(requests, responses)
        })
    }

    pub(crate) fn serve_stream_with_context<Q, R, E, F>(
        &self,
        name: &str,
        function: impl Fn(StreamReceiver<Q>, StreamSender<R>, Context) -> F + Send + Sync + 'static,
    ) -> ProcedureBuilder<'_>
    where
        Q: 'static,
        R: 'static,
        E: Display + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
    {
        self.procedure(name, Box::new(|tasks, options| stream::handler(tasks, options, function)))
    }

    fn procedure(&self, name: &str, handler: Box<HandlerFactory>) -> ProcedureBuilder<'_> {
        let name = Topic::new(name).map_err(ServeError::from);
        ProcedureBuilder { rpc: self, name, options: Options::default(), handler }
    }
}

/// Procedure that is provided once this is awaited. See [`Rpc::serve`].
#[derive(derive_more::Debug)]
#[debug("ProcedureBuilder {{ name: {name:?}, options: {options:?}, .. }}")]
#[must_use = "a procedure is provided when this is awaited"]
pub struct ProcedureBuilder<'a> {
    rpc: &'a Rpc,
    name: Result<Topic, ServeError>,
    pub(crate) options: Options,
    handler: Box<HandlerFactory>,
}

type HandlerFactory = dyn FnOnce(HandlerTasks, &Options) -> Arc<dyn CallHandler> + Send;

impl ProcedureBuilder<'_> {
    /// Declares that a request may be handled more than once. Callers then retry after a failure.
    pub const fn idempotent(mut self) -> Self {
        self.options.idempotent = true;
        self
    }

    /// Sets the maximum number of calls that are handled at the same time. Default: 256.
    ///
    /// A single calling node gets at most seven eighths of these calls. Each depth of nested calls has this limit and a queue of its own.
    pub const fn concurrency_max(mut self, calls: usize) -> Self {
        self.options.concurrency_max = calls;
        self
    }

    /// Sets the maximum number of queued calls. Further ones are refused. Default: 1,024.
    ///
    /// For an actor, the limit of its mailbox applies.
    #[doc(alias = "queue_max")]
    pub const fn queue_len_max(mut self, calls: usize) -> Self {
        self.options.queue_max = calls;
        self
    }

    /// Sets at most 512 bytes that callers see in [`Rpc::list_providers`]. Default: none.
    pub fn metadata(mut self, metadata: impl Into<Bytes>) -> Self {
        self.options.metadata = metadata.into();
        self
    }

    /// Provides the procedure at once, until the result is dropped. Does not wait for the directory:
    /// [`Rpc::announced`] does.
    ///
    /// # Errors
    ///
    /// [`ServeError`]; nothing changed.
    pub fn scoped(self) -> Result<Advertisement, ServeError> {
        let Self { rpc, name, options, handler } = self;
        rpc.put(&name?, &options, handler(rpc.tasks(), &options))
    }
}

impl<'a> IntoFuture for ProcedureBuilder<'a> {
    type Output = Result<(), ServeError>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let rpc = self.rpc;
        let served = self.scoped().map(|served| rpc.keep(served));
        Box::pin(async move {
            served?.await;
            Ok(())
        })
    }
}
