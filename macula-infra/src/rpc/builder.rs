//! Procedures by name, with the options as methods.

use std::fmt::{Debug, Display};
use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use macula_core::topic::Topic;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client::{Advertisement, Rpc};
use super::options::{CallOptions, Options};
use crate::remote::{CallError, Context, Headers, ServeError};

impl Rpc {
    /// Provides a procedure with an async function, for as long as the node runs. Await the result to
    /// begin.
    ///
    /// ```no_run
    /// # async fn example(rpc: macula_infra::rpc::Rpc) -> Result<(), macula_infra::remote::ServeError> {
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
    /// Calls run as those of [`advertise`](Self::advertise), which can also withdraw the procedure.
    /// [`Context::current`] is the call that a function handles.
    ///
    /// # Errors
    ///
    /// [`ServeError`]; nothing changed.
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
        let handler = move |request: Q, _context: Context| handler(request);
        ProcedureBuilder {
            rpc: self,
            name: Topic::new(name).map_err(ServeError::from),
            options: Options::default(),
            advertise: Box::new(move |topic, options| self.advertise(topic, options, handler)),
        }
    }

    /// Calls a procedure on any node that provides it. Await the result to send the request.
    ///
    /// ```no_run
    /// # async fn example(rpc: macula_infra::rpc::Rpc) -> Result<(), macula_infra::remote::CallError> {
    /// let sum: u64 = rpc.request("math.add", &(2, 3)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`call`](Self::call).
    ///
    /// # Cancel safety
    ///
    /// As [`call`](Self::call).
    pub fn request<Q, R>(&self, name: &str, request: &Q) -> RequestBuilder<'_, R>
    where
        Q: Serialize + ?Sized,
        R: DeserializeOwned,
    {
        let topic = Topic::new(name).map_err(CallError::from);
        RequestBuilder {
            rpc: self,
            request: topic.and_then(|topic| Ok((topic, self.encode(request)?))),
            options: CallOptions::default(),
            response: PhantomData,
        }
    }
}

/// Procedure that is provided once this is awaited. See [`Rpc::serve`].
#[must_use = "a procedure is provided when this is awaited"]
pub struct ProcedureBuilder<'a> {
    rpc: &'a Rpc,
    name: Result<Topic, ServeError>,
    options: Options,
    advertise: Box<AdvertiseFn<'a>>,
}

type AdvertiseFn<'a> =
    dyn FnOnce(&Topic, &Options) -> Result<Advertisement, ServeError> + Send + 'a;

impl Debug for ProcedureBuilder<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ProcedureBuilder")
            .field("name", &self.name)
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}

impl ProcedureBuilder<'_> {
    /// Declares that a request may be handled more than once. Callers then retry after a failure.
    pub const fn idempotent(mut self) -> Self {
        self.options.idempotent = true;
        self
    }

    /// Sets the maximum number of calls that are handled at the same time. Default: 256.
    pub const fn concurrency_max(mut self, calls: usize) -> Self {
        self.options.concurrency_max = calls;
        self
    }

    /// Sets the maximum number of queued calls. Further ones are refused. Default: 1,024.
    pub const fn queue_max(mut self, calls: usize) -> Self {
        self.options.queue_max = calls;
        self
    }

    /// Sets the options that differ from their defaults. The others stay as they were set before.
    pub fn options(mut self, options: Options) -> Self {
        let Options { idempotent, concurrency_max, queue_max, metadata } = options;
        let (set, default) = (&mut self.options, Options::default());
        set_unless_default(&mut set.idempotent, idempotent, &default.idempotent);
        set_unless_default(&mut set.concurrency_max, concurrency_max, &default.concurrency_max);
        set_unless_default(&mut set.queue_max, queue_max, &default.queue_max);
        set_unless_default(&mut set.metadata, metadata, &default.metadata);
        self
    }
}

impl<'a> IntoFuture for ProcedureBuilder<'a> {
    type Output = Result<(), ServeError>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { rpc, name, options, advertise } = self;
        let served =
            name.and_then(|name| advertise(&name, &options)).map(|served| rpc.keep(served));
        Box::pin(async move {
            served?.await;
            Ok(())
        })
    }
}

fn set_unless_default<T: PartialEq>(option: &mut T, value: T, default: &T) {
    if value != *default {
        *option = value;
    }
}

/// Request that is sent when this is awaited, with the response `R`. See [`Rpc::request`].
#[must_use = "a request is sent when this is awaited"]
pub struct RequestBuilder<'a, R> {
    rpc: &'a Rpc,
    request: Result<(Topic, Bytes), CallError>,
    options: CallOptions,
    response: PhantomData<fn() -> R>,
}

impl<R> Debug for RequestBuilder<'_, R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RequestBuilder")
            .field("request", &self.request)
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}

impl<R> RequestBuilder<'_, R> {
    /// Sets the timeout of the whole call. Default: 5 seconds.
    pub const fn within(mut self, timeout: Duration) -> Self {
        self.options.within = timeout;
        self
    }

    /// Sets the options that differ from their defaults, and adds the headers. Other options stay as they were set before.
    pub fn options(mut self, options: CallOptions) -> Self {
        let CallOptions { within, headers, balance, attempts_max, hedges } = options;
        let (set, default) = (&mut self.options, CallOptions::default());
        set_unless_default(&mut set.within, within, &default.within);
        set_unless_default(&mut set.balance, balance, &default.balance);
        set_unless_default(&mut set.attempts_max, attempts_max, &default.attempts_max);
        set_unless_default(&mut set.hedges, hedges, &default.hedges);
        let add = |all: Headers, (name, value): (&str, &str)| all.with(name, value);
        match headers.iter().try_fold(std::mem::take(&mut set.headers), add) {
            Ok(all) => set.headers = all,
            Err(error) => self.request = Err(CallError::Unsupported(error.to_string())),
        }
        self
    }
}

impl<'a, R: DeserializeOwned + 'a> IntoFuture for RequestBuilder<'a, R> {
    type Output = Result<R, CallError>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { rpc, request, options, .. } = self;
        Box::pin(async move {
            let (topic, body) = request?;
            rpc.exchange(&topic, &body, &options).await
        })
    }
}
