//! Handle to an actor served under a name.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::caller::{CallPolicy, CallTarget, NamedCall};
use super::proto::balance::Balance;
use super::{Resolver, allows_failover};
use crate::remote::{CallError, DEFAULT_TIMEOUT, Headers, Unavailability, decode, encode};

/// Delay before a call that waits for its name to be served searches again.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Typed handle to an actor that a node serves under a name. Valid before the actor exists, and
/// after another replaces it.
///
/// ```no_run
/// # async fn example(scores: macula_infra_calls::names::NamedHandle<String, u32>) -> Result<(), macula_infra_calls::remote::CallError> {
/// // The node that serves the actor is found at each call.
/// let points = scores.call(&"ada".to_owned()).await?;
/// # Ok(())
/// # }
/// ```
#[derive(derive_more::Debug)]
#[debug("NamedHandle {{ name: {name:?}, .. }}")]
pub struct NamedHandle<Q, R> {
    names: Resolver,
    name: Arc<str>,
    /// True if a call waits until the name is served.
    waits: bool,
    timeout: Duration,
    balance: Balance,
    _types: PhantomData<fn(Q) -> R>,
}

impl<Q, R> Clone for NamedHandle<Q, R> {
    fn clone(&self) -> Self {
        self.with_types()
    }
}

impl Resolver {
    /// Returns a handle to the actor served under a name, with requests `Q` and responses `R`.
    #[must_use]
    pub fn handle<Q, R>(&self, name: &str) -> NamedHandle<Q, R> {
        NamedHandle {
            names: self.clone(),
            name: name.into(),
            waits: false,
            timeout: DEFAULT_TIMEOUT,
            balance: Balance::First,
            _types: PhantomData,
        }
    }
}

impl<Q, R> NamedHandle<Q, R> {
    /// Returns a handle to the same name, for other types.
    pub(super) fn with_types<Request, Reply>(&self) -> NamedHandle<Request, Reply> {
        NamedHandle {
            names: self.names.clone(),
            name: Arc::clone(&self.name),
            waits: self.waits,
            timeout: self.timeout,
            balance: self.balance.clone(),
            _types: PhantomData,
        }
    }

    /// Returns a handle whose calls have another time limit than five seconds.
    #[must_use]
    pub fn timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns a handle that selects among the nodes of the name by another rule than [`Balance::First`].
    #[must_use]
    pub fn balance(&self, balance: Balance) -> Self {
        Self { balance, ..self.clone() }
    }

    /// Returns a handle whose calls wait until a reachable node serves the name, as long as their
    /// own timeout allows. Without it, such a call fails at once.
    #[must_use]
    pub fn wait_for_ready(self) -> Self {
        Self { waits: true, ..self }
    }

    /// Returns the name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }
}

impl<Q: Serialize, R: DeserializeOwned> NamedHandle<Q, R> {
    /// Finds a node that serves the name, sends the request, and waits for the response; for at
    /// most five seconds in all. Nodes that cannot be reached in their share of the time, no
    /// longer serve the name or cannot decode the request are skipped. A request that may have been
    /// handled is sent to no other node.
    ///
    /// # Errors
    ///
    /// [`CallError`], which reports whether the request may have been handled.
    /// [`Unavailability::NotServed`] if no node serves the name.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the handler is notified of the cancellation; the request may still
    /// be handled.
    pub async fn call(&self, request: &Q) -> Result<R, CallError> {
        self.call_encoded(self.encode(request)?).await
    }
}

impl<Q, R> NamedHandle<Q, R> {
    pub(super) fn encode(&self, request: &impl Serialize) -> Result<Bytes, CallError> {
        encode(request, self.names.calling().body_len_max())
    }

    pub(super) async fn call_encoded<T: DeserializeOwned>(
        &self,
        body: Bytes,
    ) -> Result<T, CallError> {
        let target = CallTarget::new(Arc::clone(&self.name), self.timeout, Headers::default());
        // No actor is idempotent, so only attempts that were not handled are followed by others.
        let policy =
            CallPolicy { balance: self.balance.clone(), attempts_max: usize::MAX, hedges: false };

        let call =
            NamedCall { names: &self.names, target: &target, policy: &policy, began: target.began };
        let reply = request_until_ready(call, &body, self.waits).await?;
        decode(&reply, self.names.calling().body_len_max())
    }
}

/// Sends an encoded request. If `waits` is set, repeats the request while its actor may still get ready.
async fn request_until_ready(
    call: NamedCall<'_>,
    body: &Bytes,
    waits: bool,
) -> Result<Bytes, CallError> {
    let has_time = || TokioClock.now() + RETRY_DELAY < call.target.deadline;
    let mut began = call.began;
    loop {
        let response = NamedCall { began, ..call }.request(body).await;
        match response {
            Err(CallError::Unavailable(reason)) if waits && may_end(&reason) && has_time() => {
                tokio::time::sleep(RETRY_DELAY).await;
                began = TokioClock.now();
            }
            response => return response,
        }
    }
}

/// Returns true if a name that is unavailable for this reason may be available later.
const fn may_end(reason: &Unavailability) -> bool {
    allows_failover(reason) || matches!(reason, Unavailability::CircuitOpen { .. })
}
