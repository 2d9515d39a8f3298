//! State machine of one call: its attempts, and the end.
//!
//! # Invariants
//!
//! - Each attempt is in `in_flight` until the load balancer learns its end, which happens once.
//! - `attempts` never exceeds the maximum. An attempt that was skipped, or that has not reached its
//!   provider, is subtracted again.
//! - A provider gets the request a second time only if it was missing, and so has not taken it.
//! - While an attempt is under way, and once one may have run, only idempotent providers get the
//!   request.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use smallvec::SmallVec;

use super::balance::Balance;
use super::load_balancer::{
    AttemptReason, CallCandidates, CallOutcome, CandidateProvider, LoadBalancer, Pick,
    SILENT_AFTER, SelectError,
};

/// Delay before other providers are tried again, after none was available.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Procedure to call, with the options.
#[derive(Debug, Clone, Default)]
pub(crate) struct CallPlan {
    /// Name of the procedure.
    pub(crate) procedure: Arc<str>,
    /// Providers of the procedure.
    pub(crate) candidates: CallCandidates,
    pub(crate) balance: Balance,
    /// Maximum number of providers that are tried, without those that are skipped or not reached.
    pub(crate) attempts_max: usize,
    /// True if a second provider is tried when the first is slow and repetition is allowed.
    pub(crate) hedges: bool,
}

/// Result of one attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttemptResult {
    /// The provider has sent the response.
    Answered,
    /// The call has failed, and would fail at any provider, so no other is tried. An attempt that
    /// is under way is awaited: it may have handled the request, or may respond.
    Final,
    /// The provider did not respond before the deadline, and may have handled the request. The
    /// provider is at fault if the wait was long enough.
    Late,
    /// The provider does not respond, but another might.
    Failed {
        /// The provider may have handled the request.
        may_have_run: bool,
        /// True if the provider is at fault, and not just overloaded.
        is_fault: bool,
    },
    /// The handler has panicked or has dropped the request, which it may have handled.
    Crashed,
    /// The provider has not taken the request, and has had no work with it.
    Skipped {
        /// True if the provider may take the request soon, for example after the restart of its actor.
        is_temporary: bool,
    },
    /// The provider is unreachable, and no longer works on the call.
    Lost {
        /// True if the provider may have handled the request.
        may_have_run: bool,
    },
}

impl AttemptResult {
    /// Returns the outcome for the load balancer, and true if the provider may have handled a request that failed.
    const fn outcome(self) -> (CallOutcome, bool) {
        match self {
            Self::Answered => (CallOutcome::Succeeded, false),
            Self::Failed { is_fault: true, may_have_run } => (CallOutcome::Failed, may_have_run),
            Self::Failed { is_fault: false, may_have_run } => (CallOutcome::Declined, may_have_run),
            Self::Crashed => (CallOutcome::Crashed, true),
            Self::Skipped { .. } => (CallOutcome::Skipped, false),
            Self::Lost { may_have_run } => (CallOutcome::Lost, may_have_run),
            Self::Late => (CallOutcome::Late, true),
            Self::Final => (CallOutcome::Unknown, false),
        }
    }
}

/// Next action for the caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallStep {
    /// Send the request to this node too.
    Ask(NodeId),
    /// Nothing.
    Wait,
    /// Return the last result, unless the call can [resume](CallAttempts::resume).
    Return,
    /// Fail, because no provider can be tried.
    Refuse(SelectError),
}

/// State of one call. If the call does not run to its end, it has to be [abandoned](Self::cancel).
#[derive(Debug, Default)]
pub(crate) struct CallAttempts {
    plan: CallPlan,
    /// Most calls have one attempt, which needs no allocation here and in `in_flight`.
    tried: SmallVec<NodeId, 1>,
    /// Providers that were missing. They are tried again if a repeated lookup has no others.
    missing: BTreeSet<NodeId>,
    /// Number of attempts that count towards the maximum.
    attempts: usize,
    /// Reason of the next attempt. `None` while no provider has taken the request.
    next_reason: Option<AttemptReason>,
    in_flight: SmallVec<Pick, 1>,
    /// Time of the next hedged request, or of the next check for silent providers.
    hedge_at: Option<Instant>,
    /// True if a second provider may be tried while the first is under way.
    may_hedge: bool,
    /// True if the hedged request was sent, or had no budget.
    is_hedged: bool,
    may_have_run: bool,
    /// True if no further provider is tried.
    is_final: bool,
}

impl CallAttempts {
    pub(crate) fn new(plan: CallPlan) -> Self {
        Self { plan, ..Self::default() }
    }

    /// Starts the call.
    pub(crate) fn start(&mut self, now: Instant, balancer: &mut LoadBalancer) -> CallStep {
        let reason = self.next_reason.unwrap_or(AttemptReason::First);
        let node = match self.start_attempt(now, balancer, reason, self.may_have_run) {
            Ok(node) => node,
            Err(error) => return CallStep::Refuse(error),
        };

        let is_idempotent = self.plan.candidates.iter().all(|one| one.is_idempotent);
        self.may_hedge = self.plan.hedges && is_idempotent;
        // A call with a fixed provider moves only if that provider is silent.
        self.is_hedged |= matches!(self.plan.balance, Balance::Sticky(_) | Balance::First);
        if self.may_hedge && self.attempts < self.plan.attempts_max {
            let after = balancer.slow_after(&self.plan.procedure);
            self.hedge_at = Some(now + after.unwrap_or(SILENT_AFTER));
        }

        CallStep::Ask(node)
    }

    /// Returns true if a call that has run out of providers may go on with further ones.
    pub(crate) const fn may_resume(&self) -> bool {
        !self.is_final && self.attempts < self.plan.attempts_max
    }

    /// Goes on with the providers of a repeated lookup, after the call has run out of providers.
    pub(crate) fn resume(
        &mut self,
        now: Instant,
        balancer: &mut LoadBalancer,
        found: CallCandidates,
    ) -> CallStep {
        if found.iter().all(|one| self.tried.contains(&one.node)) {
            self.tried.retain(|node| !self.missing.contains(node));
        }
        self.plan.candidates = found;
        self.start(now, balancer)
    }

    /// Adds providers that became known while the call waits. Only idempotent ones can get a request that is under way.
    pub(crate) fn add_candidates(&mut self, found: CallCandidates) {
        for new in found.into_iter().filter(|new| new.is_idempotent) {
            if self.plan.candidates.iter().all(|known| known.node != new.node) {
                self.plan.candidates.push(new);
            }
        }
    }

    /// Handles the result of an attempt.
    pub(crate) fn ended(
        &mut self,
        now: Instant,
        balancer: &mut LoadBalancer,
        node: NodeId,
        result: AttemptResult,
    ) -> CallStep {
        let index = self.in_flight.iter().position(|pick| pick.node == node);
        let Some(index) = index else { return CallStep::Wait };
        let pick = self.in_flight.remove(index);

        let (mut outcome, may_have_run) = result.outcome();
        let is_unreached = result == AttemptResult::Lost { may_have_run: false };
        let is_missing = is_unreached || result == AttemptResult::Skipped { is_temporary: true };
        if !is_missing {
            self.missing.remove(&node);
        } else if !self.missing.insert(node) {
            // A call counts against a provider once.
            outcome = CallOutcome::Unknown;
        }

        if is_unreached || matches!(result, AttemptResult::Skipped { .. }) {
            // The provider has had no work. If no other has had any, the next attempt is a first
            // one again.
            self.attempts -= 1;
            if self.next_reason.is_some() {
                self.next_reason = Some(AttemptReason::Move);
            }
        } else if matches!(result, AttemptResult::Lost { .. }) {
            self.next_reason = Some(AttemptReason::Move);
        } else {
            self.next_reason = Some(AttemptReason::Retry);
        }

        balancer.ended(now, &self.plan.procedure, &pick, outcome);
        if result == AttemptResult::Answered {
            self.end_all(now, balancer, CallOutcome::Overtaken);
            self.is_final = true;
            return CallStep::Return;
        }

        self.may_have_run |= may_have_run;
        let is_refused = matches!(result, AttemptResult::Failed { is_fault: false, .. });
        // The providers of `Balance::First` have a state, so a refusal moves no call to another one.
        let must_stay = is_refused && self.plan.balance == Balance::First;
        self.is_final |= result == AttemptResult::Final || must_stay;

        if !self.in_flight.is_empty() {
            if self.is_final {
                self.hedge_at = None;
            }
            return CallStep::Wait;
        }
        self.hedge_at = None;
        if self.is_final {
            return CallStep::Return;
        }

        // A request that may have run is repeated only if both providers are idempotent: this one
        // and the next.
        let repeats_all = planted!(balancer.bug, super::bug::BalancerDefect::RepeatsAll);
        let only_idempotent = self.may_have_run && !repeats_all;
        if may_have_run && only_idempotent && !self.is_idempotent(node) {
            self.is_final = true;
            return CallStep::Return;
        }

        let Some(reason) = self.next_reason else { return self.start(now, balancer) };
        let next = self.start_attempt(now, balancer, reason, only_idempotent);
        self.schedule_check(now, balancer);
        next.map_or(CallStep::Return, CallStep::Ask)
    }

    /// Tries a second provider if the first is slow, and further ones if all that were tried are
    /// silent.
    pub(crate) fn handle_timeout(&mut self, now: Instant, balancer: &mut LoadBalancer) -> CallStep {
        if self.hedge_at.is_none_or(|at| now < at) {
            return CallStep::Wait;
        }

        let hedge = if self.is_hedged {
            Err(SelectError::NoProvider)
        } else {
            self.is_hedged = true;
            self.start_attempt(now, balancer, AttemptReason::Hedge, true)
        };
        let is_silent = self.silent_at(balancer).is_none_or(|at| at <= now);
        let asked = match hedge {
            Err(_none) if is_silent => self.start_attempt(now, balancer, AttemptReason::Move, true),
            hedge => hedge,
        };

        self.schedule_check(now, balancer);
        asked.map_or(CallStep::Wait, CallStep::Ask)
    }

    /// Schedules the next check for silent providers, if another one may be tried.
    fn schedule_check(&mut self, now: Instant, balancer: &LoadBalancer) {
        let may_try_another = !self.in_flight.is_empty() && self.attempts < self.plan.attempts_max;
        let silent_at = self.silent_at(balancer).filter(|at| *at > now);
        self.hedge_at =
            (self.may_hedge && may_try_another).then(|| silent_at.unwrap_or(now + RETRY_DELAY));
    }

    /// Returns the time of the next check whether to try another provider.
    pub(crate) const fn poll_timeout(&self) -> Option<Instant> {
        self.hedge_at
    }

    /// Time at which all providers under way count as silent, unless one answers before.
    fn silent_at(&self, balancer: &LoadBalancer) -> Option<Instant> {
        let asked = self.in_flight.iter().map(|pick| pick.node);
        asked.filter_map(|node| balancer.silent_at(&self.plan.procedure, node)).max()
    }

    /// Returns true while an attempt has not ended.
    pub(crate) fn is_under_way(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Abandons the attempts that are under way.
    pub(crate) fn cancel(&mut self, now: Instant, balancer: &mut LoadBalancer) {
        self.end_all(now, balancer, CallOutcome::Unknown);
    }

    fn end_all(&mut self, now: Instant, balancer: &mut LoadBalancer, outcome: CallOutcome) {
        self.hedge_at = None;
        for pick in std::mem::take(&mut self.in_flight) {
            balancer.ended(now, &self.plan.procedure, &pick, outcome);
        }
    }

    /// Returns the number of providers that can still respond: those under way, and those that can
    /// still be tried.
    pub(crate) fn left(&self) -> usize {
        let untried = self.plan.candidates.iter().filter(|one| !self.tried.contains(&one.node));
        let attempts = self.plan.attempts_max.saturating_sub(self.attempts);
        untried.count().min(attempts) + self.in_flight.len()
    }

    /// Returns true if a request that this provider may have handled may be repeated.
    fn is_idempotent(&self, node: NodeId) -> bool {
        self.plan.candidates.iter().any(|one| one.node == node && one.is_idempotent)
    }

    fn start_attempt(
        &mut self,
        now: Instant,
        balancer: &mut LoadBalancer,
        reason: AttemptReason,
        only_idempotent: bool,
    ) -> Result<NodeId, SelectError> {
        if self.attempts >= self.plan.attempts_max {
            return Err(SelectError::NoProvider);
        }

        let is_eligible = |one: &CandidateProvider| {
            !self.tried.contains(&one.node) && (one.is_idempotent || !only_idempotent)
        };
        let CallPlan { procedure, balance, candidates, .. } = &self.plan;
        // A first attempt usually may go to all candidates, and then needs no copy of them.
        let untried = if candidates.iter().all(is_eligible) {
            candidates
        } else {
            &candidates.iter().copied().filter(is_eligible).collect()
        };
        let pick = balancer.choose(now, procedure, balance, untried, reason)?;

        self.tried.push(pick.node);
        self.attempts += 1;
        self.in_flight.push(pick);
        Ok(pick.node)
    }
}
