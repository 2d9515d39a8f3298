//! Single steps, and how calls are spread.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;

use super::super::attempts::{AttemptResult, CallAttempts, CallPlan, CallStep};
use super::super::balance::Balance;
use super::super::breaker::Breaker;
use super::super::load_balancer::{
    AttemptReason, CallOutcome, CandidateProvider, LoadBalancer, SelectError,
};
use super::{balancer, candidates, node, plan, procedure};

const FAULT: AttemptResult = AttemptResult::Failed { may_have_run: true, is_fault: true };
const REFUSED: AttemptResult = AttemptResult::Failed { may_have_run: false, is_fault: false };

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Makes calls one after the other, which take as long as `latency` says. Returns the number of
/// calls to each provider.
fn spread(
    balancer: &mut LoadBalancer,
    balance: &Balance,
    candidates: &[CandidateProvider],
    latency: impl Fn(NodeId) -> Duration,
) -> BTreeMap<NodeId, u32> {
    let (mut now, mut asked) = (TokioClock.now(), BTreeMap::new());
    let procedure = procedure();
    for _ in 0..1000 {
        let pick =
            balancer.choose(now, &procedure, balance, candidates, AttemptReason::First).unwrap();
        *asked.entry(pick.node).or_default() += 1;
        now += latency(pick.node);
        balancer.ended(now, &procedure, &pick, CallOutcome::Succeeded);
    }
    asked
}

#[test]
fn round_robin_is_even_after_loss_of_provider() {
    let mut balancer = balancer(1);
    let all = candidates(4, false);
    let asked = spread(&mut balancer, &Balance::RoundRobin, &all, |_| ms(1));
    assert!(asked.len() == 4 && asked.values().all(|count| *count == 250), "{asked:?}");
    let asked = spread(&mut balancer, &Balance::RoundRobin, &all[..3], |_| ms(1));
    assert!(asked.len() == 3 && asked.values().all(|count| count.abs_diff(333) <= 1), "{asked:?}");
}

#[test]
fn nearest_balancing_prefers_lowest_latency_and_local_node() {
    let mut balancer = balancer(1);
    let mut all = candidates(4, false);
    let near = node(3);
    let latency = |of| if of == near { ms(1) } else { ms(20) };
    let asked = spread(&mut balancer, &Balance::Nearest, &all, latency);
    assert_eq!(asked[&near], 994, "each other one is called twice: {asked:?}");
    all.push(CandidateProvider { node: node(0), is_idempotent: false });
    let asked = spread(&mut balancer, &Balance::Nearest, &all, latency);
    assert_eq!(asked[&node(0)], 1000);
}

#[test]
fn power_of_two_balances_equal_providers_and_avoids_slow_provider() {
    let all = candidates(8, false);
    let even = spread(&mut balancer(1), &Balance::PowerOfTwo, &all, |_| ms(5));
    assert!(even.len() == 8 && even.values().all(|count| (60..200).contains(count)), "{even:?}");
    let slow = node(2);
    let latency = |of| if of == slow { ms(5_000) } else { ms(500) };
    let uneven = spread(&mut balancer(1), &Balance::PowerOfTwo, &all, latency);
    assert!(uneven[&slow] < 40, "{uneven:?}");
    // A provider that was not called for long is tried again, because its latency decays.
    assert!(uneven[&slow] > 1, "{uneven:?}");
}

/// The load of the fullest of many, when none has ended: with one choice it would be far more
/// than the mean.
#[test]
fn power_of_two_keeps_maximum_load_near_mean() {
    let (mut balancer, now, procedure) = (balancer(7), TokioClock.now(), procedure());
    let all = candidates(20, false);
    let mut asked: BTreeMap<NodeId, u32> = BTreeMap::new();
    for _ in 0..400 {
        let pick = balancer
            .choose(now, &procedure, &Balance::PowerOfTwo, &all, AttemptReason::First)
            .unwrap();
        *asked.entry(pick.node).or_default() += 1;
    }
    let fullest = asked.values().max().unwrap();
    assert!(*fullest <= 23, "20 is the mean: {asked:?}");
    assert_eq!(balancer.outstanding(), 400);
}

#[test]
fn sticky_balancing_moves_only_keys_of_lost_provider() {
    let (mut balancer, now, procedure) = (balancer(1), TokioClock.now(), procedure());
    let all = candidates(5, false);
    let mut places = BTreeMap::new();
    let mut ask = |key: u32, among: &[CandidateProvider]| {
        let balance = Balance::Sticky(key.to_string().into());
        balancer.choose(now, &procedure, &balance, among, AttemptReason::First).unwrap().node
    };
    let mut load: BTreeMap<NodeId, u32> = BTreeMap::new();
    for key in 0..1000 {
        let place = ask(key, &all);
        assert_eq!(place, ask(key, &all));
        *load.entry(place).or_default() += 1;
        places.insert(key, place);
    }
    assert!(load.values().all(|count| (140..260).contains(count)), "{load:?}");
    let gone = all[2].node;
    let left: Vec<CandidateProvider> = all.into_iter().filter(|one| one.node != gone).collect();
    for (key, place) in places {
        let now_at = ask(key, &left);
        assert!(place == gone || now_at == place, "key {key} has moved");
    }
}

/// Fails a provider until its circuit opens.
fn open(balancer: &mut LoadBalancer, now: Instant, one: CandidateProvider) {
    let procedure = procedure();
    for _ in 0..5 {
        let pick =
            balancer.choose(now, &procedure, &Balance::RoundRobin, &[one], AttemptReason::First);
        balancer.ended(now, &procedure, &pick.unwrap(), CallOutcome::Failed);
    }
}

#[test]
fn open_circuit_is_skipped_and_probed_with_one_call() {
    let (mut balancer, now, procedure) = (balancer(1), TokioClock.now(), procedure());
    let all = candidates(2, false);
    open(&mut balancer, now, all[0]);
    let balance = Balance::PowerOfTwo;
    for _ in 0..20 {
        let pick = balancer.choose(now, &procedure, &balance, &all, AttemptReason::First).unwrap();
        assert_eq!(pick.node, all[1].node);
        balancer.ended(now, &procedure, &pick, CallOutcome::Succeeded);
    }
    open(&mut balancer, now, all[1]);
    let none = balancer.choose(now, &procedure, &balance, &all, AttemptReason::First).unwrap_err();
    let later = now + Duration::from_secs(1);
    assert_eq!(none, SelectError::Open(Some(later)));
    let mut probes = Vec::new();
    for _ in 0..2 {
        probes.push(
            balancer.choose(later, &procedure, &balance, &all, AttemptReason::First).unwrap(),
        );
    }
    assert_ne!(probes[0].node, probes[1].node);
    let none =
        balancer.choose(later, &procedure, &balance, &all, AttemptReason::First).unwrap_err();
    assert_eq!(none, SelectError::Open(None));
    balancer.ended(later, &procedure, &probes[0], CallOutcome::Succeeded);
    let second = balancer.choose(later, &procedure, &balance, &all, AttemptReason::First).unwrap();
    balancer.ended(later, &procedure, &second, CallOutcome::Succeeded);
    let circuit = balancer.breaker(&procedure, probes[0].node);
    assert_eq!(circuit, Some(Breaker::Closed { failures: 0 }));
}

#[test]
fn retries_and_hedges_share_a_budget_for_each_provider() {
    let (mut balancer, now, procedure) = (balancer(1), TokioClock.now(), procedure());
    let (one, other) = (candidates(1, true), candidates(2, true)[1..].to_vec());
    let balance = Balance::RoundRobin;
    let mut granted = |among: &[CandidateProvider], why| {
        let pick = balancer.choose(now, &procedure, &balance, among, why);
        pick.map(|pick| balancer.ended(now, &procedure, &pick, CallOutcome::Unknown))
    };
    for _ in 0..10 {
        granted(&one, AttemptReason::Retry).unwrap();
    }
    assert_eq!(granted(&one, AttemptReason::Hedge), Err(SelectError::NoBudget));
    granted(&other, AttemptReason::Hedge).unwrap();
    for _ in 0..100 {
        granted(&one, AttemptReason::First).unwrap();
    }
    for _ in 0..10 {
        granted(&one, AttemptReason::Retry).unwrap();
    }
    assert_eq!(
        granted(&one, AttemptReason::Retry),
        Err(SelectError::NoBudget),
        "10 % of the calls"
    );
}

#[test]
fn hedges_leave_part_of_the_budget_for_retries() {
    let (mut balancer, now, procedure) = (balancer(1), TokioClock.now(), procedure());
    let (one, balance) = (candidates(1, true), Balance::RoundRobin);
    let mut granted = |why| {
        let pick = balancer.choose(now, &procedure, &balance, &one, why);
        pick.map(|pick| balancer.ended(now, &procedure, &pick, CallOutcome::Unknown))
    };
    for _ in 0..5 {
        granted(AttemptReason::Hedge).unwrap();
    }
    assert_eq!(granted(AttemptReason::Hedge), Err(SelectError::NoBudget));
    for _ in 0..5 {
        granted(AttemptReason::Retry).unwrap();
    }
    assert_eq!(granted(AttemptReason::Retry), Err(SelectError::NoBudget));
}

#[test]
fn possibly_handled_request_is_retried_only_when_idempotent() {
    let now = TokioClock.now();
    for (is_idempotent, verdict, goes_on) in
        [(false, FAULT, false), (false, REFUSED, true), (true, FAULT, true)]
    {
        let mut balancer = balancer(3);
        let mut call = CallAttempts::new(plan(candidates(3, is_idempotent)));
        let CallStep::Ask(first) = call.start(now, &mut balancer) else { panic!("it begins") };
        let next = call.ended(now, &mut balancer, first, verdict);
        assert_eq!(matches!(next, CallStep::Ask(node) if node != first), goes_on, "{next:?}");
        assert_eq!(next == CallStep::Return, !goes_on);
        call.cancel(now, &mut balancer);
        assert_eq!(balancer.outstanding(), 0);
    }
    let mut balancer = balancer(3);
    let mut call = CallAttempts::new(plan(candidates(9, true)));
    let CallStep::Ask(mut node) = call.start(now, &mut balancer) else { panic!("it begins") };
    for _ in 0..2 {
        let CallStep::Ask(next) = call.ended(now, &mut balancer, node, FAULT) else {
            panic!("again")
        };
        node = next;
    }
    assert_eq!(call.ended(now, &mut balancer, node, FAULT), CallStep::Return, "three at most");
    let empty = CallAttempts::new(plan(candidates(0, false))).start(now, &mut balancer);
    assert_eq!(empty, CallStep::Refuse(SelectError::NoProvider));
}

#[test]
fn hedge_is_sent_after_p95_latency_and_first_response_wins() {
    let mut now = TokioClock.now();
    for is_idempotent in [true, false] {
        let mut balancer = balancer(5);
        spread(&mut balancer, &Balance::RoundRobin, &candidates(3, is_idempotent), |_| ms(10));
        let mut call = CallAttempts::new(plan(candidates(3, is_idempotent)));
        let CallStep::Ask(first) = call.start(now, &mut balancer) else { panic!("it begins") };
        if !is_idempotent {
            assert_eq!(call.poll_timeout(), None);
            continue;
        }
        assert_eq!(call.poll_timeout(), Some(now + ms(10)));
        assert_eq!(call.handle_timeout(now + ms(9), &mut balancer), CallStep::Wait, "early");
        now += ms(10);
        let CallStep::Ask(second) = call.handle_timeout(now, &mut balancer) else {
            panic!("a hedge")
        };
        assert_ne!(first, second);
        let silent_at = now + Duration::from_secs(1);
        assert_eq!((call.poll_timeout(), balancer.outstanding()), (Some(silent_at), 2));
        assert_eq!(call.ended(now, &mut balancer, first, FAULT), CallStep::Wait, "one goes on");
        let last = call.ended(now, &mut balancer, second, AttemptResult::Answered);
        assert_eq!((last, balancer.outstanding()), (CallStep::Return, 0));
    }
    let mut balancer = balancer(5);
    spread(&mut balancer, &Balance::RoundRobin, &candidates(3, true), |_| ms(10));
    let mut call = CallAttempts::new(CallPlan { hedges: false, ..plan(candidates(3, true)) });
    call.start(now, &mut balancer);
    assert_eq!(call.poll_timeout(), None);
}

#[test]
fn call_with_final_error_waits_for_pending_attempt() {
    for verdict in [FAULT, REFUSED, AttemptResult::Late, AttemptResult::Answered] {
        let (mut balancer, mut now) = (balancer(5), TokioClock.now());
        spread(&mut balancer, &Balance::RoundRobin, &candidates(3, true), |_| ms(10));
        let mut call = CallAttempts::new(plan(candidates(3, true)));
        let CallStep::Ask(first) = call.start(now, &mut balancer) else { panic!("it begins") };
        now += ms(10);
        let CallStep::Ask(second) = call.handle_timeout(now, &mut balancer) else {
            panic!("a hedge")
        };
        let step = call.ended(now, &mut balancer, second, AttemptResult::Final);
        assert_eq!(step, CallStep::Wait, "the first may have handled it");
        assert_eq!(call.poll_timeout(), None, "a third provider would fail too");
        assert_eq!(call.ended(now, &mut balancer, first, verdict), CallStep::Return);
        assert_eq!(balancer.outstanding(), 0);
    }
}

#[test]
fn returned_provider_starts_without_history() {
    let (mut balancer, now) = (balancer(1), TokioClock.now());
    let one = candidates(1, false)[0];
    open(&mut balancer, now, one);
    balancer.gone(one.node);
    assert!(
        balancer.choose(now, &procedure(), &Balance::Nearest, &[one], AttemptReason::First).is_ok()
    );
}

#[test]
fn short_timeouts_do_not_open_circuit() {
    let (mut balancer, procedure, all) = (balancer(1), procedure(), candidates(1, false));
    let mut now = TokioClock.now();
    let mut late_after = |balancer: &mut LoadBalancer, within: Duration| {
        let pick = balancer
            .choose(now, &procedure, &Balance::RoundRobin, &all, AttemptReason::First)
            .unwrap();
        now += within;
        balancer.ended(now, &procedure, &pick, CallOutcome::Late);
        balancer.breaker(&procedure, node(1)).unwrap()
    };
    for _ in 0..100 {
        let breaker = late_after(&mut balancer, ms(2));
        assert_eq!(breaker, Breaker::Closed { failures: 0 });
    }
    let mut breaker = Breaker::default();
    for _ in 0..5 {
        breaker = late_after(&mut balancer, ms(100));
    }
    assert!(matches!(breaker, Breaker::Open { .. }), "{breaker:?}");
}

#[test]
fn unusually_late_provider_opens_circuit_despite_short_timeouts() {
    let (mut balancer, procedure, all) = (balancer(1), procedure(), candidates(1, false));
    spread(&mut balancer, &Balance::RoundRobin, &all, |_| ms(1));
    let mut now = TokioClock.now() + ms(10_000);
    for _ in 0..5 {
        let pick = balancer
            .choose(now, &procedure, &Balance::RoundRobin, &all, AttemptReason::First)
            .unwrap();
        now += ms(20);
        balancer.ended(now, &procedure, &pick, CallOutcome::Late);
    }
    let breaker = balancer.breaker(&procedure, node(1)).unwrap();
    assert!(matches!(breaker, Breaker::Open { .. }), "{breaker:?}");
}

/// Calls of three idempotent providers, of which one never answers. The calls begin at the same time.
/// Gives how long the longest one takes.
fn longest_beside_silent(balance: &Balance, calls: usize) -> Duration {
    let (mut balancer, all) = (balancer(9), candidates(3, true));
    spread(&mut balancer, &Balance::RoundRobin, &all, |_| ms(2));
    let (start, dead) = (TokioClock.now() + Duration::from_secs(60), all[0].node);
    let mut now = start;
    let plan = CallPlan { balance: balance.clone(), ..plan(all) };
    let mut open: Vec<(CallAttempts, Option<(Instant, NodeId)>)> = Vec::new();
    let answer = |now, step| match step {
        CallStep::Ask(node) if node != dead => Some((now + ms(2), node)),
        _ => None,
    };
    for _ in 0..calls {
        let mut call = CallAttempts::new(plan.clone());
        let step = call.start(now, &mut balancer);
        open.push((call, answer(now, step)));
    }
    while !open.is_empty() {
        let next = |(call, answer): &(CallAttempts, Option<(Instant, NodeId)>)| {
            answer.map(|(at, _)| at).into_iter().chain(call.poll_timeout()).min()
        };
        now = open.iter().filter_map(next).min().expect("a call waits for nothing").max(now);
        open.retain_mut(|(call, answered)| {
            if let Some((at, node)) = *answered
                && at <= now
            {
                return call.ended(now, &mut balancer, node, AttemptResult::Answered)
                    != CallStep::Return;
            }
            let step = call.handle_timeout(now, &mut balancer);
            *answered = answered.or(answer(now, step));
            true
        });
    }
    assert_eq!(balancer.outstanding(), 0);
    now - start
}

#[test]
fn call_moves_to_another_provider_within_a_second_when_first_is_silent() {
    for balance in [Balance::PowerOfTwo, Balance::Nearest, Balance::RoundRobin] {
        for calls in [1, 10, 300] {
            let longest = longest_beside_silent(&balance, calls);
            assert!(longest <= ms(1_300), "{balance:?}, {calls} calls: {longest:?}");
        }
    }
}

#[test]
fn calls_move_without_retry_budget_when_provider_is_lost() {
    let (mut balancer, now) = (balancer(3), TokioClock.now());
    let mut calls: Vec<(CallAttempts, NodeId)> = Vec::new();
    for _ in 0..90 {
        let mut call = CallAttempts::new(plan(candidates(3, true)));
        let CallStep::Ask(node) = call.start(now, &mut balancer) else { panic!("a call begins") };
        calls.push((call, node));
    }
    let lost = node(1);
    for (call, _) in calls.iter_mut().filter(|(_, asked)| *asked == lost) {
        let step = call.ended(now, &mut balancer, lost, AttemptResult::Lost { may_have_run: true });
        assert!(matches!(step, CallStep::Ask(_)), "{step:?}");
    }
}

#[test]
fn silent_provider_opens_circuit_after_repeated_hedge_wins() {
    let (mut balancer, procedure, all) = (balancer(1), procedure(), candidates(1, true));
    let mut now = TokioClock.now();
    let mut overtaken_after = |balancer: &mut LoadBalancer, waited: Duration| {
        let pick = balancer
            .choose(now, &procedure, &Balance::RoundRobin, &all, AttemptReason::First)
            .unwrap();
        now += waited;
        balancer.ended(now, &procedure, &pick, CallOutcome::Overtaken);
        balancer.breaker(&procedure, node(1)).unwrap()
    };
    for _ in 0..20 {
        let breaker = overtaken_after(&mut balancer, ms(20));
        assert_eq!(breaker, Breaker::Closed { failures: 0 }, "a slower provider is not at fault");
    }
    let mut breaker = Breaker::default();
    for _ in 0..5 {
        breaker = overtaken_after(&mut balancer, ms(1_000));
    }
    assert!(matches!(breaker, Breaker::Open { .. }), "{breaker:?}");
}

#[test]
fn new_provider_gets_its_share_although_its_first_call_is_slow() {
    let (mut balancer, all) = (balancer(1), candidates(2, false));
    spread(&mut balancer, &Balance::PowerOfTwo, &all[..1], |_| Duration::from_micros(200));
    let is_first = std::cell::Cell::new(true);
    let latency = |of| match of == node(2) {
        true if is_first.replace(false) => ms(50),
        true => Duration::from_micros(300),
        false => Duration::from_micros(200),
    };
    let asked = spread(&mut balancer, &Balance::PowerOfTwo, &all, latency);
    assert!(asked.values().all(|count| (400..600).contains(count)), "{asked:?}");
}

#[test]
fn skipped_providers_cost_no_attempt_and_no_budget() {
    let (mut balancer, now) = (balancer(1), TokioClock.now());
    for _ in 0..100 {
        let mut call = CallAttempts::new(plan(candidates(10, false)));
        let mut step = call.start(now, &mut balancer);
        while step != CallStep::Ask(node(1)) {
            let CallStep::Ask(other) = step else { panic!("the call ended with {step:?}") };
            step = call.ended(
                now,
                &mut balancer,
                other,
                AttemptResult::Skipped { is_temporary: false },
            );
        }
        call.ended(now, &mut balancer, node(1), AttemptResult::Answered);
    }
}

#[test]
fn resumed_call_tries_new_providers_before_missing_ones() {
    let (mut balancer, now, all) = (balancer(1), TokioClock.now(), candidates(2, false));
    let mut call = CallAttempts::new(plan(all[..1].into()));
    assert_eq!(call.start(now, &mut balancer), CallStep::Ask(node(1)));
    call.ended(now, &mut balancer, node(1), AttemptResult::Skipped { is_temporary: true });
    assert_eq!(call.resume(now, &mut balancer, all.clone()), CallStep::Ask(node(2)));
    call.ended(now, &mut balancer, node(2), AttemptResult::Skipped { is_temporary: false });
    assert_eq!(call.resume(now, &mut balancer, all), CallStep::Ask(node(1)));
    assert_eq!(call.ended(now, &mut balancer, node(1), AttemptResult::Crashed), CallStep::Return);
    assert!(!call.may_resume(), "a request that may have been handled is repeated");
}

#[test]
fn call_at_silent_provider_moves_to_one_that_became_known_meanwhile() {
    let (mut balancer, now, all) = (balancer(1), TokioClock.now(), candidates(2, true));
    let mut call = CallAttempts::new(plan(all[..1].into()));
    call.start(now, &mut balancer);
    assert_eq!(call.handle_timeout(call.poll_timeout().unwrap(), &mut balancer), CallStep::Wait);
    call.add_candidates(all);
    let step = call.handle_timeout(call.poll_timeout().unwrap(), &mut balancer);
    assert_eq!(step, CallStep::Ask(node(2)));
}

#[test]
fn sticky_key_stays_with_provider_that_is_slow_or_has_crashed() {
    let (mut balancer, now, all) = (balancer(1), TokioClock.now(), candidates(3, true));
    spread(&mut balancer, &Balance::RoundRobin, &all, |_| ms(10));
    let plan = CallPlan { balance: Balance::Sticky("key".into()), ..plan(all) };
    let mut providers = Vec::new();
    for _ in 0..10 {
        let mut call = CallAttempts::new(plan.clone());
        let CallStep::Ask(provider) = call.start(now, &mut balancer) else { panic!("it begins") };
        assert_eq!(call.handle_timeout(now + ms(500), &mut balancer), CallStep::Wait);
        call.ended(now, &mut balancer, provider, AttemptResult::Crashed);
        call.cancel(now, &mut balancer);
        providers.push(provider);
    }
    assert!(providers.iter().all(|provider| *provider == providers[0]), "{providers:?}");
}

#[test]
fn balancer_forgets_unused_procedures_and_departed_providers() {
    let (mut balancer, start) = (balancer(1), TokioClock.now());
    for minute in 0..100_u8 {
        let (now, one) = (
            start + ms(60_000) * minute.into(),
            [CandidateProvider { node: node(minute), is_idempotent: false }],
        );
        for name in [procedure(), minute.to_string().into()] {
            let pick =
                balancer.choose(now, &name, &Balance::RoundRobin, &one, AttemptReason::First);
            balancer.ended(now, &name, &pick.unwrap(), CallOutcome::Succeeded);
        }
        let (procedures, providers) = balancer.table_lens();
        assert!(procedures <= 11 && providers <= 20, "{procedures} and {providers}");
    }
    (0..100).for_each(|number| balancer.gone(node(number)));
    assert_eq!(balancer.table_lens(), (0, 0));
}

#[test]
fn refusal_ends_call_to_first_provider_and_moves_balanced_call() {
    for (balance, moves) in [(Balance::First, false), (Balance::RoundRobin, true)] {
        let (now, mut balancer) = (TokioClock.now(), balancer(1));
        let plan = CallPlan {
            procedure: procedure(),
            candidates: candidates(2, false),
            balance,
            attempts_max: 3,
            hedges: false,
        };
        let mut call = CallAttempts::new(plan);
        let CallStep::Ask(first) = call.start(now, &mut balancer) else { panic!("no provider") };
        let step = call.ended(now, &mut balancer, first, REFUSED);
        assert_eq!((matches!(step, CallStep::Ask(_)), call.may_resume()), (moves, moves));
    }
}
