//! Calling procedures, with the options as methods.

use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use macula_core::topic::Topic;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::broadcast::Broadcast;
use super::client::Rpc;
use super::options::{CallOptions, set_unless_default};
use super::procedure_names::ProcedureName;
use super::stream::{StreamReceiver, StreamSender};
use crate::names::Balance;
use crate::remote::CallError;

impl Rpc {
    /// Calls a procedure on any node that provides it. Await the result to send the request.
    ///
    /// ```no_run
    /// # async fn example(rpc: macula_infra_calls::rpc::Rpc) -> Result<(), macula_infra_calls::remote::CallError> {
    /// let sum: u64 = rpc.request("math.add", &(2, 3)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`CallError`], which says whether the request may have been handled. Without a provider,
    /// [`Unavailability::NoProvider`](crate::remote::Unavailability::NoProvider) is returned within a
    /// second.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the handler is stopped, or notified that the caller no longer
    /// waits. The request may still be handled.
    #[doc(alias("call", "ask"))]
    pub fn request<Q, R>(&self, name: &str, request: &Q) -> RequestBuilder<'_, R>
    where
        Q: Serialize + ?Sized,
        R: DeserializeOwned,
    {
        let name = self.called().get(name).map_err(CallError::from);
        RequestBuilder {
            rpc: self,
            request: name.and_then(|name| Ok((name, self.encode(request)?))),
            options: CallOptions::default(),
            response: PhantomData,
        }
    }

    /// Opens a stream to a provider of a procedure, with requests `Q` and responses `R`. Await the result to open it.
    ///
    /// # Errors
    ///
    /// [`CallError`], as of [`request`](Self::request): no provider has accepted the stream.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, a handler that has started is dropped as well.
    pub fn stream<Q, R>(&self, name: &str) -> StreamBuilder<'_, Q, R> {
        let name = Topic::new(name).map_err(CallError::from);
        StreamBuilder { rpc: self, name, options: CallOptions::default(), items: PhantomData }
    }
}

/// Request that is sent when this is awaited, with the response `R`. See [`Rpc::request`].
#[derive(derive_more::Debug)]
#[debug("RequestBuilder {{ request: {:?}, options: {options:?}, .. }}", self.request)]
#[must_use = "a request is sent when this is awaited"]
pub struct RequestBuilder<'a, R> {
    rpc: &'a Rpc,
    request: Result<(ProcedureName, Bytes), CallError>,
    options: CallOptions,
    response: PhantomData<fn() -> R>,
}

impl<R> RequestBuilder<'_, R> {
    /// Sets the timeout of the whole call. Default: 5 seconds.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.options.within = timeout;
        self
    }

    /// Adds a header, which the handler reads from its [`Context`](crate::remote::Context).
    ///
    /// With more than 32 headers, or more than 4 KiB in all, the call fails and is not sent.
    pub fn header(mut self, name: &str, value: &str) -> Self {
        if let Err(error) = add_header(&mut self.options, name, value) {
            self.request = Err(error);
        }
        self
    }

    /// Sets the rule that selects a provider. Default: [`Balance::PowerOfTwo`].
    pub fn balance(mut self, balance: Balance) -> Self {
        self.options.balance = balance;
        self
    }

    /// Sets the maximum number of providers that are tried, one after the other. Default: 3.
    ///
    /// Providers that are not reached, no longer serve the procedure or cannot decode the request do not count.
    pub const fn attempts_max(mut self, attempts: usize) -> Self {
        self.options.attempts_max = attempts;
        self
    }

    /// Sends a slow call to no second provider.
    ///
    /// By default, a call of an idempotent procedure is hedged once it takes longer than 95 % of the recent calls.
    pub const fn without_hedging(mut self) -> Self {
        self.options.hedges = false;
        self
    }

    /// Sets the options that differ from their defaults, and adds the headers. Other options stay as they were set before.
    #[doc(hidden)]
    pub fn options(mut self, options: CallOptions) -> Self {
        if let Err(error) = merge(&mut self.options, options) {
            self.request = Err(error);
        }
        self
    }

    /// Sends the request to all providers, at most 40 besides this node.
    /// [`Broadcast::lookup_error`] tells if there may be more.
    ///
    /// Each provider gets the request once. The options for load balancing and attempts have no effect.
    ///
    /// # Errors
    ///
    /// [`CallError`] if no provider can be called.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, no request was sent.
    #[doc(alias("multicall", "scatter gather"))]
    pub async fn broadcast(self) -> Result<Broadcast<R>, CallError> {
        let (name, body) = self.request?;
        self.rpc.start_broadcast(name.served, &body, &self.options).await
    }
}

impl<'a, R: DeserializeOwned + 'a> IntoFuture for RequestBuilder<'a, R> {
    type Output = Result<R, CallError>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { rpc, request, options, .. } = self;
        Box::pin(async move {
            let (name, body) = request?;
            rpc.exchange(name.served, &body, &options).await
        })
    }
}

/// Stream that is opened when this is awaited. See [`Rpc::stream`].
#[derive(derive_more::Debug)]
#[debug("StreamBuilder {{ name: {name:?}, options: {options:?}, .. }}")]
#[must_use = "a stream is opened when this is awaited"]
pub struct StreamBuilder<'a, Q, R> {
    rpc: &'a Rpc,
    name: Result<Topic, CallError>,
    options: CallOptions,
    items: PhantomData<fn(Q) -> R>,
}

impl<Q, R> StreamBuilder<'_, Q, R> {
    /// Limits the opening, and then the time in which no item is sent or read. Default: 5 seconds.
    ///
    /// A stream that a handler opens also ends with the deadline of that handler's call.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.options.within = timeout;
        self
    }

    /// Adds a header, as [`RequestBuilder::header`] does.
    pub fn header(mut self, name: &str, value: &str) -> Self {
        if let Err(error) = add_header(&mut self.options, name, value) {
            self.name = Err(error);
        }
        self
    }

    /// Sets the rule that selects a provider. Default: [`Balance::PowerOfTwo`].
    pub fn balance(mut self, balance: Balance) -> Self {
        self.options.balance = balance;
        self
    }

    /// Sets the maximum number of providers that are tried, one after the other. Default: 3.
    pub const fn attempts_max(mut self, attempts: usize) -> Self {
        self.options.attempts_max = attempts;
        self
    }

    /// As [`RequestBuilder::options`].
    #[doc(hidden)]
    pub fn options(mut self, options: CallOptions) -> Self {
        if let Err(error) = merge(&mut self.options, options) {
            self.name = Err(error);
        }
        self
    }
}

impl<'a, Q: 'a, R: 'a> IntoFuture for StreamBuilder<'a, Q, R> {
    type Output = Result<(StreamSender<Q>, StreamReceiver<R>), CallError>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { rpc, name, options, .. } = self;
        Box::pin(async move { rpc.open_stream(&name?, &options).await })
    }
}

/// Sets the options that differ from their defaults, and adds the headers.
fn merge(set: &mut CallOptions, options: CallOptions) -> Result<(), CallError> {
    let CallOptions { within, headers, balance, attempts_max, hedges } = options;
    let default = CallOptions::default();
    set_unless_default(&mut set.within, within, &default.within);
    set_unless_default(&mut set.balance, balance, &default.balance);
    set_unless_default(&mut set.attempts_max, attempts_max, &default.attempts_max);
    set_unless_default(&mut set.hedges, hedges, &default.hedges);
    headers.iter().try_for_each(|(name, value)| add_header(set, name, value))
}

fn add_header(options: &mut CallOptions, name: &str, value: &str) -> Result<(), CallError> {
    let headers = std::mem::take(&mut options.headers).with(name, value);
    options.headers = headers.map_err(|error| CallError::Unsupported(error.to_string()))?;
    Ok(())
}
