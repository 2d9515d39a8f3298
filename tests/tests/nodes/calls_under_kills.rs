//! Ten thousand calls are answered while transport, pool and connections are killed under them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::random::SeededRng;
use macula_core::supervision::Mailbox;
use macula_tests::nodes::{Request, responder, start_node};
use macula_workload::identity::EphemeralRealm;
use macula_workload::remote::{CallError, RemoteHandle};
use macula_workload::{Config, Node};
use tokio::task::JoinSet;

const CALLERS: u64 = 64;
const KILLS: usize = 50;

/// Calls that are answered between two kills. Failed calls do not count: callers try again at once,
/// so their number depends on how long an outage lasts on this machine.
const ANSWERS_BETWEEN_KILLS: u64 = 200;

/// Timeout of a call. A call that is under way when something is killed ends earlier.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum delay after the timeout, on a machine that is busy with other things.
const GRACE: Duration = Duration::from_secs(5);

/// Maximum median time until the service is back after a kill. This is about recovery, and depends
/// little on the speed of the machine.
const RECOVERY_MEDIAN_MAX: Duration = Duration::from_secs(1);

/// Maximum time until the service is back after any kill.
const RECOVERY_MAX: Duration = Duration::from_secs(30);

/// Number of times that each request was handled.
type Handled = Arc<Mutex<BTreeMap<u64, u32>>>;

/// Starts a node whose supervisors have a very high restart intensity.
async fn node(realm: &EphemeralRealm) -> Node {
    let sets: Vec<String> = ["root", "infrastructure", "infrastructure/transport"]
        .into_iter()
        .chain(["infrastructure/pool", "infrastructure/peers"])
        .map(|path| format!("supervision.\"{path}\".intensity=10000"))
        .collect();
    start_node(realm, Config::load(None, [], &sets).unwrap()).await
}

/// Kills a random part of a node.
fn kill(node: &Node, rng: &mut SeededRng) -> &'static str {
    let parts = node.infrastructure();
    let link = node.mesh().links().first().cloned();
    let supervisor = |handle: &macula_core::supervision::SupervisorHandle| {
        if let Some(cell) = handle.cell() {
            cell.kill();
        }
    };
    match rng.gen_range(6) {
        0 => {
            if let Some(actor) = parts.endpoint.actor_ref() {
                actor.kill();
            }
            "endpoint"
        }
        1 => {
            if let Some(actor) = parts.policy.actor_ref() {
                actor.kill();
            }
            "policy"
        }
        2 => {
            supervisor(&parts.transport);
            "transport and all after it"
        }
        3 => {
            supervisor(&parts.pool);
            "pool and all after it"
        }
        _ => {
            if let Some(link) = link {
                link.kill();
            }
            "link"
        }
    }
}

/// Result of one call.
struct Outcome {
    number: u64,
    answer: Result<u64, CallError>,
    took: Duration,
}

/// State shared by the callers and the killer.
#[derive(Default)]
struct Load {
    next: AtomicU64,
    answered: AtomicU64,
    answer: tokio::sync::Notify,
    over: AtomicBool,
}

async fn caller(echo: RemoteHandle<u64, u64>, load: Arc<Load>) -> Vec<Outcome> {
    let mut outcomes = Vec::new();
    while !load.over.load(Ordering::Relaxed) {
        let number = load.next.fetch_add(1, Ordering::Relaxed);
        let begin = TokioClock.now();
        let echo = echo.timeout(TIMEOUT);
        let call = echo.call(&number);
        // A call that does not end in time counts as lost, and is no longer awaited.
        if let Ok(answer) = tokio::time::timeout(TIMEOUT + GRACE, call).await {
            if answer.is_ok() {
                load.answered.fetch_add(1, Ordering::Relaxed);
                load.answer.notify_one();
            } else {
                // A call that fails at once waits for nothing.
                tokio::task::yield_now().await;
            }
            outcomes.push(Outcome { number, answer, took: TokioClock.now() - begin });
        }
    }
    outcomes
}

/// Kills one part after another, each after enough calls were answered, and waits until a call is
/// answered again. Returns the recovery times.
async fn killer(
    nodes: [&Node; 2],
    echo: RemoteHandle<u64, u64>,
    load: Arc<Load>,
) -> Vec<(&'static str, Duration)> {
    let (mut rng, mut gaps) = (SeededRng::from_seed(7), Vec::new());
    for _ in 0..KILLS {
        let next = load.answered.load(Ordering::Relaxed) + ANSWERS_BETWEEN_KILLS;
        while load.answered.load(Ordering::Relaxed) < next {
            load.answer.notified().await;
        }
        let [one, two] = nodes;
        let victim = if rng.gen_bool(0.5) { one } else { two };
        let part = kill(victim, &mut rng);
        let begin = TokioClock.now();
        let back = async {
            // No other caller uses this number.
            while echo.timeout(TIMEOUT).call(&u64::MAX).await.is_err() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(RECOVERY_MAX, back).await.unwrap();
        gaps.push((part, TokioClock.now() - begin));
    }
    load.over.store(true, Ordering::Relaxed);
    gaps
}

/// Checks the guarantees of the ended calls. Returns the number of responses, and of the errors of each kind.
fn check_outcomes(
    ended: &[Outcome],
    requested: u64,
    handled: &BTreeMap<u64, u32>,
) -> (u64, BTreeMap<&'static str, u32>) {
    let numbers: BTreeSet<u64> = ended.iter().map(|outcome| outcome.number).collect();
    assert_eq!(numbers.len(), ended.len(), "a call ended twice");
    let lost: Vec<u64> = (0..requested).filter(|number| !numbers.contains(number)).collect();
    assert!(lost.is_empty(), "calls that did not end within {TIMEOUT:?} and {GRACE:?}: {lost:?}");
    let (mut answered, mut kinds) = (0, BTreeMap::new());
    for Outcome { number, answer, took } in ended {
        let times = handled.get(number).copied().unwrap_or(0);
        assert!(times <= 1, "question {number} was handled {times} times");
        assert!(*took <= TIMEOUT + GRACE, "{number} ended after {took:?}");
        match answer {
            Ok(answer) => {
                assert_eq!((answer, times), (number, 1), "an answer to nothing that was handled");
                answered += 1;
            }
            Err(error) => {
                assert!(times == 0 || error.may_have_run(), "{number} was handled: {error}");
                *kinds.entry(error.kind()).or_insert(0_u32) += 1;
            }
        }
    }
    (answered, kinds)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_ends_once_during_continuous_kills() {
    let realm = EphemeralRealm::new().unwrap();
    let (one, two) = (node(&realm).await, node(&realm).await);
    one.mesh().add_address(two.id(), two.mesh().listening());
    two.mesh().add_address(one.id(), one.mesh().listening());
    let handled = Handled::default();
    let counts = Arc::clone(&handled);
    let worker = responder("clerk", move |number| {
        *counts.lock().unwrap().entry(number).or_insert(0) += 1;
        number
    });
    let worker = worker.mailbox(Mailbox { capacity: 100_000, ..Mailbox::default() });
    let actor = two.spawn(worker).await.unwrap();
    two.register("workload/clerk", &actor, Request).scoped().unwrap().keep();
    let echo = one.remote(two.id()).handle::<u64, u64>("workload/clerk").wait_for_ready();

    let load = Arc::new(Load::default());
    let mut callers = JoinSet::new();
    for _ in 0..CALLERS {
        callers.spawn(caller(echo.clone(), Arc::clone(&load)));
    }
    let gaps = killer([&one, &two], echo.clone(), Arc::clone(&load)).await;
    let mut ended = Vec::new();
    while let Some(outcomes) = callers.join_next().await {
        ended.extend(outcomes.unwrap());
    }
    let requested = load.next.load(Ordering::Relaxed);
    let (answered, kinds) = check_outcomes(&ended, requested, &handled.lock().unwrap());
    let mut waits: Vec<Duration> = gaps.iter().map(|(_, gap)| *gap).collect();
    waits.sort_unstable();
    let median = waits[waits.len() / 2];
    println!(
        "{KILLS} kills, {answered} answers, errors {kinds:?}; back after {median:?} in the median, {:?} at most",
        waits.last().unwrap()
    );
    println!("{gaps:?}");
    assert!(median <= RECOVERY_MEDIAN_MAX, "service was back after {median:?} in the median");
    one.shutdown().await.unwrap();
    two.shutdown().await.unwrap();
}
