//! Attempts of a call at all providers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::network::AnnouncedProvider;
use macula_core::random::SeededRng;
use macula_core::topic::Topic;
use parking_lot::Mutex;

use super::metrics;
use super::options::{CallOptions, Description};
use super::proto::attempts::{AttemptResult, CallAttempts, CallPlan, CallStep};
use super::proto::balance::Balance;
use super::proto::load_balancer::{CandidateProvider, LoadBalancer, SelectError};
use crate::names::{NamedRequest, ProviderSearch, ProviderShortage, Resolver, passes};
use crate::remote::{
    CallError, Headers, Interruption, Unavailability, as_procedure, inherited, procedure,
};

/// Makes calls: finds the providers of a procedure, and selects among them.
pub(super) struct ProcedureCaller {
    pub(super) names: Resolver,
    balancer: Mutex<LoadBalancer>,
}

/// Name and deadline of a call.
pub(super) struct CallTarget {
    pub(super) name: Arc<str>,
    pub(super) headers: Headers,
    pub(super) within: Duration,
    pub(super) deadline: Instant,
}

impl CallTarget {
    pub(super) fn new(topic: &Topic, options: &CallOptions) -> Self {
        let (within, headers) = inherited(options.within, options.headers.clone());
        Self { name: procedure(topic), headers, within, deadline: TokioClock.now() + within }
    }

    /// Returns the reason why a procedure without providers is unavailable.
    pub(super) fn no_provider(&self) -> Unavailability {
        Unavailability::NoProvider(as_procedure(&self.name).unwrap_or(&self.name).to_owned())
    }
}

impl ProcedureCaller {
    pub(super) fn new(names: Resolver, entropy: SeededRng) -> Self {
        let balancer = Mutex::new(LoadBalancer::new(names.calling().node(), entropy));
        Self { names, balancer }
    }

    /// Forgets a node that has left the mesh.
    pub(super) fn gone(&self, node: NodeId) {
        self.balancer.lock().gone(node);
    }

    /// Returns the providers that have not left the mesh, or all of them if all have left. The
    /// directory names a node for some minutes after it has left, and the node may be back.
    fn candidates(&self, providers: &[AnnouncedProvider]) -> Vec<CandidateProvider> {
        let candidate = |provider: &AnnouncedProvider| CandidateProvider {
            node: provider.node,
            is_idempotent: Description::decode(&provider.metadata).idempotent,
        };
        let present = providers.iter().filter(|provider| !self.names.has_gone(provider.node));
        let present: Vec<CandidateProvider> = present.map(candidate).collect();
        if present.is_empty() { providers.iter().map(candidate).collect() } else { present }
    }

    /// Calls a procedure and returns the encoded response.
    pub(super) fn call<'a>(
        &'a self,
        topic: &'a Topic,
        body: &'a Bytes,
        options: &'a CallOptions,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        // Boxed, so that programs do not compile it again.
        Box::pin(self.exchange(topic, body, options))
    }

    async fn exchange(
        &self,
        topic: &Topic,
        body: &Bytes,
        options: &CallOptions,
    ) -> Result<Bytes, CallError> {
        let target = CallTarget::new(topic, options);
        let CallTarget { name, headers, deadline, .. } = &target;
        let request = NamedRequest { name, headers, body, deadline: *deadline };
        self.run(&target, options, |node, left| Box::pin(self.names.ask(node, left, &request)))
            .await
    }

    /// Runs a call to its end. `attempt` sends the request to one node. Its second argument is the
    /// number of nodes that can still respond.
    pub(super) async fn run<'a, T>(
        &self,
        target: &CallTarget,
        options: &CallOptions,
        attempt: impl Fn(NodeId, usize) -> BoxFuture<'a, Result<T, CallError>>,
    ) -> Result<T, CallError> {
        let mut search = ProviderSearch::new(&self.names, &target.name, target.deadline);
        let providers = search.first(matches!(options.balance, Balance::Sticky(_))).await;
        let plan = CallPlan {
            procedure: Arc::clone(&target.name),
            candidates: self.candidates(&providers),
            balance: options.balance.clone(),
            attempts_max: options.attempts_max.max(1),
            hedges: options.hedges,
        };
        let balancer = &self.balancer;
        let mut call = CallAttemptsGuard { balancer, attempts: CallAttempts::new(plan) };
        let mut pending = FuturesUnordered::new();
        let mut step = call.step(CallAttempts::start);
        let (mut failure, mut reason) = (None, None);
        loop {
            match step {
                CallStep::Ask(node) => {
                    if let Some(reason) = reason {
                        ::metrics::counter!(metrics::MORE, "why" => reason).increment(1);
                    }
                    // The providers of a repeated lookup have a share of the time too.
                    let left = call.attempts.left() + usize::from(!search.is_repeated());
                    let response = attempt(node, left);
                    pending.push(async move { (node, response.await) });
                }
                CallStep::Wait => {}
                CallStep::Refuse(_) | CallStep::Return => {
                    failure = failure.or_else(|| circuit_open(step));
                    let shortage = ProviderShortage::after(failure.as_ref());
                    if call.attempts.may_resume()
                        && let Some(found) = Box::pin(search.again(shortage)).await
                    {
                        let found = self.candidates(&found);
                        step = call.step(|call, now, balancer| call.resume(now, balancer, found));
                        continue;
                    }
                    return Err(failure.unwrap_or_else(|| search.unavailable(target.no_provider())));
                }
            }
            let hedge_at = call.attempts.poll_timeout();
            tokio::select! {
                Some((node, response)) = pending.next() => {
                    let result = classify(response.as_ref().err(), || self.names.has_gone(node));
                    step = call.step(|call, now, balancer| call.ended(now, balancer, node, result));
                    match response {
                        Ok(response) => return Ok(response),
                        Err(error) => {
                            failure = Some(with_timeout(error, target.within).or_earlier(failure));
                        }
                    }
                    reason = Some("retry");
                }
                () = until(hedge_at) => {
                    reason = Some("hedge");
                    let found = self.names.cached_providers(&target.name);
                    call.attempts.add_candidates(self.candidates(&found));
                    step = call.step(CallAttempts::handle_timeout);
                }
            }
        }
    }
}

/// A call, until it has its result or is dropped.
struct CallAttemptsGuard<'a> {
    balancer: &'a Mutex<LoadBalancer>,
    attempts: CallAttempts,
}

impl CallAttemptsGuard<'_> {
    fn step(
        &mut self,
        step: impl FnOnce(&mut CallAttempts, Instant, &mut LoadBalancer) -> CallStep,
    ) -> CallStep {
        step(&mut self.attempts, TokioClock.now(), &mut self.balancer.lock())
    }
}

impl Drop for CallAttemptsGuard<'_> {
    fn drop(&mut self) {
        self.attempts.cancel(TokioClock.now(), &mut self.balancer.lock());
    }
}

async fn until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at.into()).await,
        None => std::future::pending().await,
    }
}

/// Puts the timeout of the whole call into a timeout error, in place of that of one attempt.
fn with_timeout(error: CallError, within: Duration) -> CallError {
    match error {
        CallError::TimedOut { .. } => CallError::TimedOut { within },
        error => error,
    }
}

/// Classifies the error of an attempt: the health of its provider, and whether another provider might give a
/// better result.
fn classify(error: Option<&CallError>, has_gone: impl Fn() -> bool) -> AttemptResult {
    let Some(error) = error else { return AttemptResult::Answered };
    let may_have_run = error.may_have_run();
    match error {
        // The provider has responded. The request itself was at fault.
        CallError::Failed(_) => AttemptResult::Answered,
        // Another provider may accept the request.
        CallError::Refused(_) => AttemptResult::Failed { may_have_run, is_fault: false },
        CallError::Unsupported(_) | CallError::Unavailable(Unavailability::Unentitled(_)) => {
            AttemptResult::Skipped { is_temporary: false }
        }
        // A node that returns to the mesh does not find its circuit open.
        CallError::Unavailable(Unavailability::Unreachable(_) | Unavailability::NoAddress)
            if !has_gone() =>
        {
            AttemptResult::Lost { may_have_run }
        }
        CallError::Unavailable(why) if passes(why) => AttemptResult::Skipped { is_temporary: true },
        CallError::Interrupted(Interruption::ConnectionLost(_)) => {
            AttemptResult::Lost { may_have_run }
        }
        CallError::TimedOut { .. } => AttemptResult::Late,
        CallError::RemotePanic | CallError::Interrupted(Interruption::Dropped) => {
            AttemptResult::Crashed
        }
        CallError::Interrupted(_) => AttemptResult::Failed { may_have_run, is_fault: true },
        CallError::Unavailable(_)
        | CallError::TooLarge { .. }
        | CallError::InvalidName(_)
        | CallError::NotUnderstood(_) => AttemptResult::Final,
    }
}

/// Returns the error for a call that open circuits keep from all providers.
fn circuit_open(step: CallStep) -> Option<CallError> {
    let CallStep::Refuse(SelectError::Open(until)) = step else { return None };
    let retry_in =
        until.map_or(Duration::ZERO, |at| at.saturating_duration_since(TokioClock.now()));
    Some(CallError::Unavailable(Unavailability::CircuitOpen { retry_in }))
}

#[cfg(test)]
mod tests {
    use super::{CallError, Unavailability};

    #[test]
    fn call_reports_error_of_attempt_that_may_have_run() {
        let unreachable = || CallError::Unavailable(Unavailability::NoAddress);
        let panicked = || CallError::RemotePanic;
        assert_eq!(unreachable().or_earlier(Some(panicked())), panicked());
        assert_eq!(panicked().or_earlier(Some(unreachable())), panicked());
        assert_eq!(unreachable().or_earlier(None), unreachable());
        let failed = || CallError::Failed("invalid request".to_owned());
        assert_eq!(failed().or_earlier(Some(panicked())), failed(), "the newer one");
    }

    #[test]
    fn missing_provider_does_not_hide_refusal_of_another() {
        let unsupported = || CallError::Unsupported("unknown variant".to_owned());
        let missing = CallError::Unavailable(Unavailability::NotServed("a".to_owned()));
        assert_eq!(missing.or_earlier(Some(unsupported())), unsupported());
    }
}
