//! Typed handles to actors on other nodes.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::error::CallError;
use super::monitor::Monitor;
use super::node::Remote;
use super::outbound::{OutboundCall, decode, encode};

/// Default timeout of a call.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

impl Remote {
    /// Returns a typed handle to the actor that the node serves under a name, with requests `Q` and
    /// responses `R`. Nothing is sent before the first call.
    #[must_use]
    pub fn handle<Q, R>(&self, name: &str) -> RemoteHandle<Q, R> {
        RemoteHandle {
            remote: self.clone(),
            name: name.into(),
            waits: false,
            timeout: DEFAULT_TIMEOUT,
            _types: PhantomData,
        }
    }
}

/// A typed handle to an actor on another node. It outlives connections and restarts.
///
/// ```no_run
/// # use std::time::Duration;
/// # async fn example(scores: macula_infra_calls::remote::RemoteHandle<String, u32>) -> Result<(), macula_infra_calls::remote::CallError> {
/// match scores.timeout(Duration::from_secs(1)).call(&"ada".to_owned()).await {
///     Ok(points) => println!("{points} points"),
///     // The error says whether the actor may have handled the request.
///     Err(error) => println!("no points: {error}"),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(derive_more::Debug)]
#[debug("RemoteHandle {{ node: {:?}, name: {name:?} }}", self.remote.node)]
pub struct RemoteHandle<Q, R> {
    remote: Remote,
    name: Arc<str>,
    /// True if a call waits until the node can be reached.
    waits: bool,
    timeout: Duration,
    _types: PhantomData<fn(Q) -> R>,
}

impl<Q, R> RemoteHandle<Q, R> {
    /// Returns a handle whose calls have another time limit than five seconds.
    #[must_use]
    pub fn timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Makes calls wait until the node can be reached, within their own timeout. Otherwise a call
    /// fails at once if no connection exists and none can be made.
    #[must_use]
    pub fn wait_for_ready(self) -> Self {
        Self { waits: true, ..self }
    }
}

impl<Q, R> Clone for RemoteHandle<Q, R> {
    fn clone(&self) -> Self {
        Self {
            remote: self.remote.clone(),
            name: Arc::clone(&self.name),
            waits: self.waits,
            timeout: self.timeout,
            _types: PhantomData,
        }
    }
}

impl<Q: Serialize, R: DeserializeOwned> RemoteHandle<Q, R> {
    /// Sends a request and waits at most five seconds for the response.
    ///
    /// # Errors
    ///
    /// [`CallError`], which says whether the request may have been handled.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the handler is notified that the caller no longer waits. The
    /// request may still be handled.
    pub async fn call(&self, request: &Q) -> Result<R, CallError> {
        self.send_request(true, request).await
    }

    /// Like [`call`](Self::call), but never waits for capacity. If the queue of the connection is
    /// full, the call fails at once with [`CallRefusal::Busy`](super::CallRefusal::Busy), and nothing was
    /// sent.
    ///
    /// # Errors
    ///
    /// As [`call`](Self::call).
    ///
    /// # Cancel safety
    ///
    /// As [`call`](Self::call).
    pub async fn try_call(&self, request: &Q) -> Result<R, CallError> {
        self.send_request(false, request).await
    }

    async fn send_request(&self, waits_for_capacity: bool, request: &Q) -> Result<R, CallError> {
        let len_max = self.remote.calling.body_len_max();
        let body = encode(request, len_max)?;

        let call =
            OutboundCall::new(&self.remote.calling, self.remote.node, &self.name, self.timeout);
        let call = OutboundCall { waits_for_capacity, waits: self.waits, ..call };
        decode(&call.send(body).await?, len_max)
    }

    /// Monitors the current incarnation of the actor.
    ///
    /// # Errors
    ///
    /// [`CallError`] if the actor is not running or cannot be reached.
    pub async fn monitor(&self) -> Result<Monitor, CallError> {
        Monitor::start(self.remote.clone(), Arc::clone(&self.name), DEFAULT_TIMEOUT).await
    }
}
