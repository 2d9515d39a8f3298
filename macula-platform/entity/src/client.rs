//! Calls to entities: each goes to the owner of its shard, and is repeated until it has an outcome.

mod batches;
mod contact;
mod cycles;
pub(crate) mod follow;
mod pacing;

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::backoff::exponential_delay;
use macula_core::clock::{Clock as _, TokioClock, deadline_after, format_duration};
use tokio::sync::watch;
use tokio::time::{sleep_until, timeout_at};

use crate::address::EntityAddress;
use crate::error::Error;
use crate::limits::{RETRY_WINDOW, millis};
use crate::metrics::CALL_ERRORS;
use crate::placement::directory::{TableView, owner_in};
use crate::placement::table::ShardAssignment;
use crate::runtime::{EntityRuntime, EntityRuntimeInternals as _};
use crate::turn::CALLER;
use crate::wire::{
    CallAttempt, EntityCallId, EntityMessage, IDEMPOTENT_SERIAL, REPAIR_REQUEST, Response,
    STATE_REQUEST,
};

/// Shortest delay between two attempts, unless the placement changes.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(2);

/// Longest such delay.
const RETRY_DELAY_MAX: Duration = Duration::from_millis(250);

/// Time without an outcome after which a caller refreshes its copy of the placement.
const REFRESH_DELAY: Duration = Duration::from_secs(1);

/// Time for which a response may still come from an owner that has handed its shard over.
const MOVE_GRACE: Duration = Duration::from_millis(50);

/// Part of the time limit that is kept for the way back, so that the owner can say that a call has not run.
const RESPONSE_MARGIN: Duration = Duration::from_millis(200);

/// Call to an entity.
#[derive(Debug, Clone)]
pub struct EntityRequest {
    /// The entity.
    pub to: EntityAddress,
    /// The request.
    pub message: EntityMessage,
    /// Key under which the reply is stored.
    pub once: Option<String>,
    /// Time limit. The call of a handler also ends with the call that it handles.
    pub timeout: Duration,
}

/// Origin of a call outside of the mesh.
#[derive(Debug, Clone)]
pub struct CallOrigin {
    /// The encoded user.
    pub user: Arc<str>,
    /// Identity of the call, if the user's client can resend it.
    pub session: Option<SessionCall>,
}

/// Identity of a call in the session of a client outside of the mesh. All attempts with it commit at most once, through any node.
///
/// An entity keeps the reply for ten minutes, unless the client has received it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionCall {
    id: EntityCallId,
    done_below: u64,
    is_resend: bool,
}

impl SessionCall {
    /// Returns a first attempt. No other client has the number `session`, and `serial` grows with each call of the client.
    #[must_use]
    pub fn new(session: u64, serial: u64) -> Self {
        let id = EntityCallId { client: session, serial: serial.min(IDEMPOTENT_SERIAL - 1) };
        Self { id, done_below: 0, is_resend: false }
    }

    /// States that the client no longer waits for its calls with a lower serial, so that entities can drop their replies.
    #[must_use]
    pub fn done_below(self, serial: u64) -> Self {
        Self { done_below: serial.min(self.id.serial), ..self }
    }

    /// States whether the client has sent the call before.
    #[must_use]
    pub const fn resend(self, is_resend: bool) -> Self {
        Self { is_resend, ..self }
    }
}

/// Caller of entities, with encoded requests and replies.
#[derive(Debug, Clone, Copy)]
pub struct EntityClient<'a> {
    runtime: &'a EntityRuntime,
    /// Time for which the owner may park a call. Meanwhile its silence is no sign of an outdated placement.
    expected_silence: Duration,
}

impl<'a> EntityClient<'a> {
    /// Returns a caller with the sessions and the rights of a node.
    #[must_use]
    pub const fn new(runtime: &'a EntityRuntime) -> Self {
        Self { runtime, expected_silence: Duration::ZERO }
    }

    /// Returns a caller for requests that their entity [parks](crate::CallParking) for at most this time.
    #[doc(hidden)]
    #[must_use]
    pub const fn for_parked_calls(runtime: &'a EntityRuntime, wait: Duration) -> Self {
        Self { runtime, expected_silence: wait }
    }

    /// Calls an entity, and returns its encoded reply.
    ///
    /// # Errors
    ///
    /// [`Error`], which says whether the request may have been committed.
    pub async fn call(self, request: EntityRequest) -> Result<Bytes, Error> {
        self.call_from(None, request).await
    }

    /// As [`call`](Self::call), on behalf of a user if there is an origin.
    ///
    /// # Errors
    ///
    /// As [`call`](Self::call).
    pub async fn call_from(
        self,
        origin: Option<Box<CallOrigin>>,
        request: EntityRequest,
    ) -> Result<Bytes, Error> {
        if request.message.name == REPAIR_REQUEST {
            return Err(Error::Invalid(format!("the name {REPAIR_REQUEST} is reserved")));
        }
        let result = self.call_with_retries(origin, request).await;
        if let Err(error) = &result {
            metrics::counter!(CALL_ERRORS, "code" => error.code().to_string()).increment(1);
        }
        result
    }

    /// Makes a call that may be handled any number of times. The owner stores no reply, and no error is `Unknown`.
    ///
    /// # Errors
    ///
    /// As [`call`](Self::call).
    pub async fn call_idempotent(
        self,
        to: EntityAddress,
        message: EntityMessage,
        timeout: Duration,
    ) -> Result<Bytes, Error> {
        self.runtime.check_access(&to)?;
        let id = EntityCallId { client: self.runtime.0.parts.client, serial: IDEMPOTENT_SERIAL };
        let mut attempt = CallAttempt::new(to, message, id);
        let began = TokioClock.now();
        attempt.check()?;
        self.attempts(&mut attempt, began, deadline_after(began, timeout)).await
    }

    pub(crate) async fn call_with_retries(
        self,
        origin: Option<Box<CallOrigin>>,
        request: EntityRequest,
    ) -> Result<Bytes, Error> {
        let EntityRequest { to, message, once, timeout } = request;
        self.runtime.check_access(&to)?;

        // Within a handler, the call continues the chain of that handler, and ends with its call.
        let (chain, outer_deadline) =
            CALLER.try_with(|turn| (turn.chain(), turn.deadline)).unwrap_or_default();
        if let Some(first) = chain.iter().position(|waiting| *waiting == to) {
            return Err(Error::Cycle(
                chain.iter().skip(first).chain([&to]).map(ToString::to_string).collect(),
            ));
        }

        let began = TokioClock.now();
        let deadline = deadline_after(began, timeout);
        let deadline = outer_deadline.map_or(deadline, |outer| outer.min(deadline));
        let ticket =
            timeout_at(deadline.into(), self.runtime.0.sessions.begin(&to, message.len())).await;
        let (user, session) = match origin {
            Some(origin) => (Some(origin.user), origin.session),
            None => (None, None),
        };
        let is_retry = session.is_some_and(|session| session.is_resend);
        let ticket = ticket.map_err(|_elapsed| {
            let reason = format!("{to} was busy with earlier calls of this node");
            if is_retry { Error::Unknown(reason) } else { Error::Unavailable(reason) }
        })?;

        // The call of an outside client keeps its identity, so that the client can resend it through another node.
        let id = session.map_or(ticket.id, |session| session.id);
        let done_below = session.map_or(ticket.done_below, |session| session.done_below);
        let caller = chain.last().cloned();
        let mut attempt = CallAttempt {
            done_below,
            once,
            chain,
            user,
            is_retry,
            ..CallAttempt::new(to.clone(), message, id)
        };
        let deadline = if is_retry { deadline.min(began + RETRY_WINDOW) } else { deadline };
        attempt.check()?;

        let attempts = pin!(self.attempts(&mut attempt, began, deadline));
        match caller {
            None => attempts.await,
            Some(caller) => tokio::select! {
                biased;
                outcome = attempts => outcome,
                never = Box::pin(cycles::break_cycles(self.runtime, caller, &to, id)) => match never {},
            },
        }
    }

    /// Repeats a call until it has an outcome. Once an attempt may have had an effect, giving up is [`Error::Unknown`].
    async fn attempts(
        self,
        attempt: &mut CallAttempt,
        began: Instant,
        mut deadline: Instant,
    ) -> Result<Bytes, Error> {
        let mut view = self.runtime.0.directory.subscribe();
        let mut failures = 0;
        let margin = RESPONSE_MARGIN.min(deadline.saturating_duration_since(began) / 10);
        loop {
            if self.runtime.0.pacers.is_active() {
                Box::pin(pacing::wait(self.runtime, attempt, began, deadline - margin)).await?;
            }
            let sent = TokioClock.now();
            let owner = owner_in(&view.borrow_and_update(), &attempt.to);
            let response = match owner {
                Ok(assignment) => {
                    let left = deadline.saturating_duration_since(sent);
                    attempt.timeout_ms = millis(left.saturating_sub(margin));
                    self.attempt(attempt, assignment, &mut view, sent, deadline).await
                }
                Err(Error::Unavailable(reason)) => Response::Retry { reason, may_have_run: false },
                Err(error) => Response::Refused(error),
            };

            let reason = match response {
                Response::Done(outcome) => return outcome,
                Response::Refused(error) if attempt.is_retry => {
                    return Err(Error::Unknown(error.to_string()));
                }
                Response::Refused(error) => return Err(error),
                Response::Retry { reason, may_have_run } => {
                    // The owner stores the reply to a retry, which a read of the state does not need.
                    let has_effect = may_have_run
                        && attempt.message.name != STATE_REQUEST
                        && !attempt.is_idempotent();
                    if has_effect && !attempt.is_retry {
                        attempt.is_retry = true;
                        // The stored reply expires, and an attempt after that would run again.
                        deadline = deadline.min(sent + RETRY_WINDOW);
                    }
                    Some(reason)
                }
                Response::NotOwner
                | Response::Waiters(_)
                | Response::Accepted
                | Response::Outcomes(..) => None,
            };

            failures += 1;
            let resume =
                TokioClock.now() + exponential_delay(RETRY_DELAY_MIN, RETRY_DELAY_MAX, failures);
            drop(timeout_at(resume.min(deadline).into(), view.changed()).await);

            let now = TokioClock.now();
            // Without time for its response, a further attempt could only have an unknown outcome.
            if now + margin >= deadline {
                // The next call learns the cause, even if its time limit is short.
                self.runtime.0.directory.refresh();
                let reason = self.with_cause(&attempt.to, reason);
                let reason = format!(
                    "no reply from {} within {}: {reason}",
                    attempt.to,
                    format_duration(deadline.saturating_duration_since(began))
                );
                return Err(if attempt.is_retry {
                    Error::Unknown(reason)
                } else {
                    Error::Unavailable(reason)
                });
            }
            if now >= began + REFRESH_DELAY {
                self.runtime.0.directory.refresh();
            }
        }
    }

    /// Completes the reason of the last attempt by the failure of the voters, or by the problem that the owner reports.
    fn with_cause(self, to: &EntityAddress, reason: Option<String>) -> String {
        let reported = || {
            let table = self.runtime.0.directory.view().ok()?;
            let owner = table.assignment(to.shard())?.node;
            table.kinds.get(to.kind())?.hosts.get(&owner)?.offer.problem.clone()
        };
        match (reason, self.runtime.0.directory.failure().or_else(reported)) {
            (Some(reason), Some(cause)) if !reason.contains(&cause) => format!("{reason}; {cause}"),
            (reason, cause) => reason.or(cause).unwrap_or_else(|| "its shard moves".to_owned()),
        }
    }

    /// Sends one attempt, and waits for its response while the shard has no other owner.
    async fn attempt(
        self,
        attempt: &CallAttempt,
        assignment: ShardAssignment,
        view: &mut watch::Receiver<TableView>,
        sent: Instant,
        deadline: Instant,
    ) -> Response {
        let silence = async {
            let mut refresh_at = sent + self.expected_silence + REFRESH_DELAY;
            while refresh_at < deadline {
                sleep_until(refresh_at.into()).await;
                self.runtime.0.directory.refresh();
                // The watch brings a move. A refresh only guards against a voter that is behind, so it becomes rare.
                let now = TokioClock.now();
                refresh_at = now + REFRESH_DELAY.max((now - sent) / 2);
            }
            sleep_until(deadline.into()).await;
        };
        let has_moved =
            |view: &TableView| owner_in(view, &attempt.to).is_ok_and(|owner| owner != assignment);
        let moved = async {
            let is_moved = view.changed().await.is_ok() && view.wait_for(has_moved).await.is_ok();
            tokio::time::sleep(MOVE_GRACE).await;
            is_moved
        };

        let reason = tokio::select! {
            biased;
            response = batches::send_attempt(self.runtime, assignment.node, attempt, deadline) => return response,
            true = moved => "has lost the shard",
            () = silence => "has not responded",
        };
        Response::Retry {
            reason: format!("its owner {} {reason}", assignment.node.short()),
            may_have_run: true,
        }
    }
}
