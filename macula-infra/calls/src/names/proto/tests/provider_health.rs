//! State that the load balancer keeps of a provider: silence, crashes, and its expiry.

use std::time::Instant;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::settings::{ms, secs};

use super::super::breaker::Breaker;
use super::super::load_balancer::{AttemptReason, CallOutcome, Pick, SelectError};
use super::{Balance, CandidateProvider, LoadBalancer, balancer, node, procedure};

/// Caller on node 0, which prefers the nearest provider.
struct NearestCaller {
    balancer: LoadBalancer,
    now: Instant,
}

impl NearestCaller {
    fn new() -> Self {
        Self { balancer: balancer(1), now: TokioClock.now() }
    }

    fn choose(&mut self, among: &[u8], reason: AttemptReason) -> Result<Pick, SelectError> {
        let among: Vec<_> = among.iter().copied().map(provider).collect();
        self.balancer.choose(self.now, &procedure(), &Balance::Nearest, &among, reason)
    }

    fn begin(&mut self, among: &[u8]) -> Pick {
        self.choose(among, AttemptReason::First).unwrap()
    }

    fn end(&mut self, pick: Pick, outcome: CallOutcome) {
        self.balancer.ended(self.now, &procedure(), &pick, outcome);
    }

    /// Makes calls that end at once, and checks their provider.
    #[track_caller]
    fn call(&mut self, times: usize, among: &[u8], expected: u8, outcome: CallOutcome) {
        for _ in 0..times {
            let pick = self.begin(among);
            assert_eq!(pick.node, node(expected));
            self.end(pick, outcome);
        }
    }
}

fn provider(number: u8) -> CandidateProvider {
    CandidateProvider { node: node(number), is_idempotent: true }
}

#[test]
fn first_provider_is_called_despite_open_circuit() {
    let mut caller = NearestCaller::new();
    caller.call(5, &[1], 1, CallOutcome::Failed);
    let NearestCaller { mut balancer, now } = caller;
    let both = [1, 2].map(provider);
    let pick = balancer.choose(now, &procedure(), &Balance::First, &both, AttemptReason::First);
    assert_eq!(pick.unwrap().node, node(1));
}

#[test]
fn crashing_provider_is_last_resort_until_it_responds() {
    let mut caller = NearestCaller::new();
    caller.call(5, &[1, 2], 1, CallOutcome::Crashed);
    caller.call(1, &[1, 2], 2, CallOutcome::Unknown);
    caller.call(1, &[1], 1, CallOutcome::Succeeded);
    caller.call(1, &[1, 2], 1, CallOutcome::Succeeded);
}

#[test]
fn failed_provider_gets_one_probe_although_another_is_nearer() {
    for outcome in [CallOutcome::Failed, CallOutcome::Crashed] {
        let mut caller = NearestCaller::new();
        caller.call(2, &[1], 1, CallOutcome::Succeeded);
        caller.call(5, &[1], 1, outcome);
        for (wait, expected) in [(999, 0), (1, 1), (0, 0)] {
            caller.now += ms(wait);
            assert_eq!(caller.begin(&[0, 1]).node, node(expected), "{outcome:?}");
        }
    }
}

#[test]
fn provider_silence_restarts_with_response_and_ends_with_last_timely_call() {
    for (other_calls, wait, outcome, silent_at) in [
        (0, 1_000, CallOutcome::Succeeded, None),
        (1, 400, CallOutcome::Succeeded, Some(1_400)),
        (1, 400, CallOutcome::Declined, Some(1_400)),
        (1, 400, CallOutcome::Unknown, Some(1_000)),
        (0, 999, CallOutcome::Unknown, None),
        (0, 1_000, CallOutcome::Unknown, Some(1_000)),
    ] {
        let mut caller = NearestCaller::new();
        let expected = silent_at.map(|after| caller.now + ms(after));
        let picks: Vec<Pick> = (0..=other_calls).map(|_| caller.begin(&[1])).collect();
        caller.now += ms(wait);
        caller.end(picks[0], outcome);
        let found = caller.balancer.silent_at(&procedure(), node(1));
        assert_eq!(found, expected, "{outcome:?} after {wait} ms");
    }
}

#[test]
fn overtaken_provider_is_not_at_fault_if_it_responds_to_other_calls() {
    for (other_outcome, failures) in [(CallOutcome::Succeeded, 0), (CallOutcome::Overtaken, 1)] {
        let mut caller = NearestCaller::new();
        let slow = caller.begin(&[1]);
        caller.now += secs(1);
        caller.call(1, &[1], 1, other_outcome);
        caller.end(slow, CallOutcome::Overtaken);
        assert_eq!(
            caller.balancer.breaker(&procedure(), node(1)),
            Some(Breaker::Closed { failures })
        );
    }
}

#[test]
fn moved_calls_need_budget_only_at_silent_provider() {
    let mut caller = NearestCaller::new();
    for expected in [20, 10] {
        let moved = (0..20).filter(|_| caller.choose(&[1], AttemptReason::Move).is_ok()).count();
        assert_eq!(moved, expected);
        caller.now += secs(1);
    }
}

#[test]
fn provider_state_is_swept_every_five_minutes_unless_recent_or_busy() {
    let mut caller = NearestCaller::new();
    caller.begin(&[1]);
    caller.call(1, &[2], 2, CallOutcome::Succeeded);
    caller.now += secs(1);
    caller.call(1, &[3], 3, CallOutcome::Succeeded);
    for (wait, expected) in [(298, vec![1, 2, 3]), (1, vec![1, 3]), (299, vec![1, 3]), (1, vec![1])]
    {
        caller.now += secs(wait);
        caller.call(1, &[4], 4, CallOutcome::Succeeded);
        let is_kept = |number: &u8| caller.balancer.breaker(&procedure(), node(*number)).is_some();
        assert_eq!((1..=3).filter(is_kept).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn procedure_state_is_dropped_with_its_last_provider() {
    let mut caller = NearestCaller::new();
    caller.begin(&[1, 2]);
    for (departed, lens) in [(1, (1, 1)), (2, (0, 0))] {
        caller.balancer.gone(node(departed));
        assert_eq!(caller.balancer.table_lens(), lens);
    }
}
