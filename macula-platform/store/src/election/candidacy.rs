//! Candidacy: the handle of a candidate, and the state that it shares with its driver.

use std::mem::discriminant;
use std::sync::Arc;

use futures_util::stream::{self, BoxStream, StreamExt as _};
use macula_core::conditions::ConditionGuard;
use tokio::sync::{oneshot, watch};

use super::config::Options;
use super::leadership::{ElectedLeaderState, FencingToken, LeaderDeposed, Leadership, LossReason};
use super::metrics;
use super::proto::AbandonedLease;
use crate::kv;

/// Event of a candidacy. The two alternate, and the first is [`Elected`](Self::Elected).
#[derive(Debug, Clone)]
pub enum Event {
    /// The candidate leads.
    Elected(Leadership),
    /// The candidate no longer leads.
    Deposed {
        /// Token of the leadership that has ended.
        token: FencingToken,
        /// Reason of the loss.
        why: LossReason,
    },
}

/// Candidacy in an election. Resigns when dropped.
///
/// ```no_run
/// # use macula_platform_store::election::{Event, Options};
/// # async fn example(elections: macula_platform_store::election::Elections) -> Result<(), macula_platform_store::election::Error> {
/// let mut candidacy = elections.campaign("matchmaker", Options::default())?;
/// if let Some(Event::Elected(leadership)) = candidacy.next().await {
///     println!("this node leads in {}", leadership.name());
/// }
/// // Another candidate leads at once, instead of after the lease.
/// candidacy.resign().await;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Candidacy {
    state: Arc<CandidacyState>,
    status: watch::Receiver<CandidacyStatus>,
    /// Leadership whose beginning was reported, and whose end was not.
    pub(super) reported: Option<Arc<ElectedLeaderState>>,
    /// Token of the last reported leadership.
    newest: Option<FencingToken>,
}

impl Candidacy {
    pub(super) fn new(state: Arc<CandidacyState>) -> Self {
        let status = state.status.subscribe();
        Self { state, status, reported: None, newest: None }
    }

    /// Returns the name of the election.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.state.name
    }

    /// Waits for the next event. Returns `None` if no more follow.
    ///
    /// No event waits in a queue. [`Event::Elected`] is returned only for a leadership that is
    /// valid at that moment. [`Event::Deposed`] is returned when the deadline has passed by this
    /// node's clock, whatever else hangs. A leadership that began and ended between two calls is
    /// skipped.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, no event is lost.
    pub async fn next(&mut self) -> Option<Event> {
        if let Some(term) = self.reported.clone() {
            let reason = term.ended().await;
            self.reported = None;
            return Some(Event::Deposed { token: term.token, why: reason });
        }

        loop {
            {
                let status = self.status.borrow_and_update();
                if let Some(current) = &status.current
                    && self.newest.is_none_or(|newest| newest < current.token())
                    && current.is_valid()
                {
                    self.reported = Some(Arc::clone(current.term()));
                    self.newest = Some(current.token());
                    return Some(Event::Elected(current.clone()));
                }
                if status.is_closed {
                    return None;
                }
            }
            self.status.changed().await.ok()?;
        }
    }

    /// Returns a stream of what [`next`](Self::next) returns.
    ///
    /// Dropping the stream drops the candidacy.
    pub fn into_stream(self) -> BoxStream<'static, Event> {
        Box::pin(
            stream::unfold(self, |mut candidacy| async {
                Some((candidacy.next().await?, candidacy))
            })
            .fuse(),
        )
    }

    /// Returns the token of the current leadership, or `None` if this candidate does not lead.
    #[must_use]
    pub fn leads(&self) -> Option<FencingToken> {
        self.state.check().and_then(Result::ok)
    }

    /// Returns a receiver of the error that keeps this candidate from being elected, such as a refused lease. The value
    /// is `None` while the candidate leads, or waits for another leader's end. The candidate tries again by itself.
    #[must_use]
    pub fn obstacle(&self) -> watch::Receiver<Option<kv::Error>> {
        self.state.obstacle.subscribe()
    }

    /// Ends the leadership, and leaves the next turn to others: this candidate claims nothing for one TTL.
    ///
    /// Nothing happens if the candidate does not lead. Others can be elected once all clones of the [`Leadership`]
    /// were dropped.
    pub fn step_down(&self) {
        // The token keeps the request from ending a later leadership.
        let token = self.status.borrow().current.as_ref().map(Leadership::token);
        if let Some(token) = token {
            self.state.step_down(token);
        }
    }

    /// Leaves the election, and waits until the cluster knows or the lease has expired. The lease
    /// has to expire if a clone of the [`Leadership`] remains, or if the cluster does not answer.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the candidate resigns all the same.
    pub async fn resign(mut self) {
        self.state.leave();
        let closed = self.status.wait_for(|status| status.is_closed);
        // The lease is no longer renewed. A tenth after its TTL it has expired by each clock within
        // the allowed drift.
        drop(tokio::time::timeout(self.state.options.ttl() * 5 / 4, closed).await);
    }
}

impl Drop for Candidacy {
    fn drop(&mut self) {
        self.state.leave();
    }
}

/// Shared state of one candidacy. Survives restarts of the driver.
#[derive(Debug)]
pub(super) struct CandidacyState {
    pub(super) name: Arc<str>,
    pub(super) options: Options,
    pub(super) status: watch::Sender<CandidacyStatus>,
    pub(super) intent: watch::Sender<CandidacyIntent>,
    obstacle: watch::Sender<Option<kv::Error>>,
    degraded: parking_lot::Mutex<Option<ConditionGuard>>,
    /// Remains of the last driver. A driver holds the lock while it exists, because an aborted one ends only a moment later.
    pub(super) interrupted: Arc<tokio::sync::Mutex<Option<InterruptedDriver>>>,
}

/// Lease of a driver that was dropped, with the means to revoke it safely.
#[derive(Debug)]
pub(super) struct InterruptedDriver {
    pub(super) lease: AbandonedLease,
    /// Client that knows the cluster of the lease. Another cluster may have granted the same number.
    pub(super) kv: kv::Kv,
    /// Signal that all clones of the leadership under this token were dropped.
    pub(super) released: Option<(FencingToken, oneshot::Receiver<()>)>,
}

/// Status of the candidacy, set by the driver.
#[derive(Debug, Default)]
pub(super) struct CandidacyStatus {
    /// Current leadership, if the candidate leads.
    pub(super) current: Option<Leadership>,
    /// True once no further event follows.
    pub(super) is_closed: bool,
}

/// Requests of the candidacy's owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct CandidacyIntent {
    pub(super) leaves: bool,
    /// Token of a leadership that is to end.
    pub(super) steps_down: Option<FencingToken>,
}

impl CandidacyState {
    pub(super) fn new(name: Arc<str>, options: Options) -> Self {
        Self {
            name,
            options,
            status: watch::Sender::default(),
            intent: watch::Sender::default(),
            obstacle: watch::Sender::default(),
            degraded: parking_lot::Mutex::default(),
            interrupted: Arc::default(),
        }
    }

    /// Reports that a request has failed, unless the previous one has failed in the same way. `step` names the request.
    pub(super) fn block(&self, kv: &kv::Kv, step: &str, error: &kv::Error) {
        let reason = format!("the candidate for {:?} cannot {step}: {error}", self.name);
        *self.degraded.lock() = kv.degrade("election", reason);
        self.obstacle.send_if_modified(|obstacle| {
            if obstacle.as_ref().map(discriminant) == Some(discriminant(error)) {
                return false;
            }
            tracing::warn!(election = &*self.name, %error, "the candidate cannot {step}, so it is not elected; retrying");
            if obstacle.replace(error.clone()).is_none() {
                ::metrics::gauge!(metrics::BLOCKED).increment(1.0);
            }
            true
        });
    }

    /// Reports that no error keeps the candidate from being elected.
    pub(super) fn unblock(&self) {
        *self.degraded.lock() = None;
        if self.obstacle.send_if_modified(|obstacle| obstacle.take().is_some()) {
            ::metrics::gauge!(metrics::BLOCKED).decrement(1.0);
        }
    }

    /// Publishes a new leadership.
    pub(super) fn elect(&self, leadership: Leadership) {
        ::metrics::counter!(metrics::CHANGES, "change" => "elected").increment(1);
        ::metrics::gauge!(metrics::LEADS).increment(1.0);
        self.status.send_modify(|status| status.current = Some(leadership));
    }

    /// Ends the current leadership. If its beginning was not reported yet, neither is its end.
    pub(super) fn depose(&self, reason: LossReason) {
        self.status.send_if_modified(|status| {
            let Some(current) = status.current.take() else { return false };
            current.term().end(reason);
            ::metrics::counter!(metrics::CHANGES, "change" => reason.name()).increment(1);
            ::metrics::gauge!(metrics::LEADS).decrement(1.0);
            true
        });
    }

    /// Ends the leadership under this token at once, whether or not a driver runs.
    pub(super) fn step_down(&self, token: FencingToken) {
        if let Some(current) = &self.status.borrow().current
            && current.token() == token
        {
            current.term().end(LossReason::Resigned);
        }
        self.intent.send_modify(|intent| intent.steps_down = Some(token));
    }

    /// Leaves the election, and ends the leadership at once.
    pub(super) fn leave(&self) {
        if let Some(current) = &self.status.borrow().current {
            current.term().end(LossReason::Resigned);
        }
        self.intent.send_modify(|intent| intent.leaves = true);
    }

    pub(super) fn close(&self) {
        self.depose(LossReason::Resigned);
        self.status.send_modify(|status| status.is_closed = true);
    }

    /// Returns the token of the current leadership, or the reason why it has ended.
    pub(super) fn check(&self) -> Option<Result<FencingToken, LeaderDeposed>> {
        self.status.borrow().current.as_ref().map(Leadership::check)
    }
}
