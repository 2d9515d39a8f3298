//! Handlers, reminders and messages when something fails. The comments name reports of the same failure in other systems.

use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::network::RequestHandler as _;
use macula_core::wire;
use macula_platform_storage::harness::node;
use test_needs::needs;
use tokio::time::sleep;

use super::account::{AccountOp, address, call, request, send};
use super::cluster::{AccountCluster, ClusterSetup};
use crate::limits::{MESSAGES_MAX, PAGE_ROWS, REQUEST_LEN_MAX};
use crate::rows::record::EntityRecord;
use crate::wire::{Request, Response};
use crate::{
    Config, EntityMessage, EntityRequest, EntityService, Error, KindOptions, TurnActions, rows,
};

const SECOND: Duration = Duration::from_secs(1);

pub(super) fn slow(ms: u64, op: AccountOp) -> AccountOp {
    AccountOp::Slow(ms, Box::new(op))
}

fn forward(to: &str, op: AccountOp) -> AccountOp {
    AccountOp::Forward(to.to_owned(), Box::new(op))
}

pub(super) fn failing(cluster: &AccountCluster) -> Vec<String> {
    let kinds = cluster.hosts.values().flat_map(|host| host.runtime.local_kinds());
    kinds.flat_map(|kind| kind.failing).map(|(entity, why)| format!("{entity}: {why}")).collect()
}

#[tokio::test(start_paused = true)]
async fn failed_handler_commits_nothing_and_queued_requests_stay() {
    let cluster = AccountCluster::of(1).await;
    let on = |op| call(&cluster.caller, "a", op);
    // Without `biased`, the order of the calls depends on how often they are polled before they leave.
    let all = tokio::join!(
        biased;
        on(AccountOp::Append(1)),
        on(AccountOp::Fail(2)),
        on(AccountOp::Panic(3)),
        on(slow(40_000, AccountOp::Read))
    );
    assert_eq!((all.0, all.1), (Ok((1, Some(1))), Err(Error::Failed("as requested".to_owned()))));
    assert!(matches!(&all.2, Err(Error::Failed(why)) if why.contains("request 3")), "{:?}", all.2);
    assert!(matches!(all.3, Err(Error::Unknown(_))), "{:?}", all.3);
    let waiting = on(AccountOp::Append(4)).await;
    assert_eq!(
        waiting,
        Err(Error::Unavailable(
            "account/a fails: the actor of account/a has ended: panic: request 3".to_owned()
        ))
    );
    sleep(15 * SECOND).await;
    assert_eq!(on(AccountOp::Append(5)).await, Ok((2, Some(5))));
}

/// dapr#4500.
#[tokio::test(start_paused = true)]
async fn ticks_missed_during_outage_are_merged() {
    let mut cluster = AccountCluster::of(1).await;
    call(&cluster.caller, "a", AccountOp::Every { period_ms: 10_000 }).await.unwrap();
    cluster.kill(11);
    sleep(101 * SECOND).await;
    cluster.add_host().await;
    sleep(5 * SECOND).await;
    assert_eq!(cluster.stored("a").await.fired, 1);
    sleep(5 * SECOND).await;
    assert_eq!(cluster.stored("a").await.fired, 2);
}

/// dapr#8194, dapr#10088.
#[tokio::test(start_paused = true)]
async fn reminder_survives_failed_delivery_and_crash_and_fires_once_on_new_owner() {
    let mut cluster = AccountCluster::of(2).await;
    cluster.probe.lock().is_poisoned = true;
    call(&cluster.caller, "a", AccountOp::Remind { token: 1, delay_ms: 500 }).await.unwrap();
    sleep(5 * SECOND).await;
    assert_eq!(
        failing(&cluster),
        ["account/a: the reminder \"1\" is repeated until it succeeds: poisoned"]
    );
    assert!(cluster.probe.lock().runs < 10, "the reminder has no back-off");
    assert_eq!(call(&cluster.caller, "a", AccountOp::Append(2)).await, Ok((2, Some(2))));
    cluster.kill(cluster.owner("a").await);
    cluster.probe.lock().is_poisoned = false;
    sleep(10 * SECOND).await;
    let runs = cluster.probe.lock().runs;
    sleep(60 * SECOND).await;
    assert_eq!(
        (cluster.stored("a").await.fired, cluster.probe.lock().runs, failing(&cluster)),
        (1, runs, Vec::new())
    );
}

/// orleans#2574.
#[tokio::test(start_paused = true)]
async fn reminder_waits_for_running_request() {
    let cluster = AccountCluster::of(1).await;
    call(&cluster.caller, "a", AccountOp::Remind { token: 1, delay_ms: 100 }).await.unwrap();
    call(&cluster.caller, "a", slow(1_000, AccountOp::Append(2))).await.unwrap();
    sleep(SECOND).await;
    let account = cluster.stored("a").await;
    assert_eq!((account.fired, account.log, cluster.probe.lock().overlaps), (1, vec![1, 2], 0));
}

#[tokio::test(start_paused = true)]
async fn failing_message_keeps_its_place_and_blocks_no_call() {
    let cluster = AccountCluster::of(2).await;
    cluster.probe.lock().is_poisoned = true;
    for token in 0..300 {
        call(&cluster.caller, "a", AccountOp::Transfer { token, to: "b".to_owned(), amount: 1 })
            .await
            .unwrap();
    }
    assert_eq!(call(&cluster.caller, "b", AccountOp::Append(1)).await, Ok((1, Some(1))));
    assert_eq!(
        cluster.caller.stored(&address("b")).await.unwrap().unwrap().messages.len(),
        PAGE_ROWS
    );
    cluster.probe.lock().is_poisoned = false;
    sleep(10 * SECOND).await;
    let account = cluster.stored("b").await;
    assert_eq!((account.balance, account.violations), (300, Vec::new()));
}

/// orleans#5456, orleans#8984.
#[tokio::test(start_paused = true)]
async fn cycle_in_one_chain_fails_at_once_and_is_named() {
    let cluster = AccountCluster::of(2).await;
    let cycle =
        |ids: &[&str]| Err(Error::Cycle(ids.iter().map(|id| format!("account/{id}")).collect()));
    let began = TokioClock.now();
    assert_eq!(call(&cluster.caller, "a", forward("a", AccountOp::Read)).await, cycle(&["a", "a"]));
    let around = forward("a", forward("b", forward("c", forward("a", AccountOp::Read))));
    assert_eq!(call(&cluster.caller, "start", around).await, cycle(&["a", "b", "c", "a"]));
    assert!(TokioClock.now() - began < SECOND / 10);
}

#[tokio::test(start_paused = true)]
async fn cycle_between_independent_calls_fails_one_without_effect() {
    let cluster = AccountCluster::of(3).await;
    let began = TokioClock.now();
    let ask =
        |from, to, ms| call(&cluster.caller, from, slow(ms, forward(to, AccountOp::Append(1))));
    let outcomes =
        <[_; 3]>::from(tokio::join!(ask("a", "b", 20), ask("b", "c", 50), ask("c", "a", 110)));
    assert!(TokioClock.now() - began < SECOND / 4);
    let cycles = outcomes
        .iter()
        .filter(|outcome| matches!(outcome, Err(Error::Cycle(cycle)) if cycle.len() == 4));
    assert_eq!(cycles.count(), 1, "{outcomes:?}");
    for (outcome, callee) in outcomes.iter().zip(["b", "c", "a"]) {
        assert_eq!(cluster.stored(callee).await.log.len(), usize::from(outcome.is_ok()));
    }
    // A call that only waits is no cycle.
    let (first, second) =
        tokio::join!(ask("a", "b", 10), call(&cluster.caller, "b", slow(3_000, AccountOp::Read)));
    assert!(first.is_ok() && second.is_ok());
}

/// Akka.Persistence.Azure#386.
#[needs(slow_tier)]
#[tokio::test(start_paused = true)]
async fn undecodable_entity_is_named_and_kept_and_affects_no_other() {
    let cluster = AccountCluster::of(1).await;
    let mut wrong_state = EntityRecord::default();
    wrong_state.state = Some(wire::encode("no account").unwrap());
    let rows = [("a", wire::encode(&wrong_state).unwrap()), ("b", "no record".into())];
    cluster.memory.rows.lock().extend(rows.map(|(id, value)| (rows::state(&address(id)), value)));
    let before = cluster.memory.rows.lock().clone();
    for id in ["a", "b"] {
        assert!(matches!(
            call(&cluster.caller, id, AccountOp::Append(1)).await,
            Err(Error::Undecodable(_))
        ));
    }
    let reads = cluster.rates.lock().rows_read;
    sleep(60 * SECOND).await;
    assert_eq!((failing(&cluster).len(), cluster.rates.lock().rows_read), (2, reads));
    sleep(70 * SECOND).await;
    assert_eq!((&*cluster.memory.rows.lock(), failing(&cluster)), (&before, Vec::new()));
    assert_eq!(call(&cluster.caller, "c", AccountOp::Append(1)).await, Ok((1, Some(1))));
}

#[tokio::test(start_paused = true)]
async fn reply_to_key_is_repeated_by_next_owner_until_its_ttl() {
    let options = KindOptions { once_ttl: 30 * SECOND, ..KindOptions::default() };
    let mut cluster =
        AccountCluster::start(2, ClusterSetup { options, ..ClusterSetup::default() }).await;
    let keyed =
        EntityRequest { once: Some("key".to_owned()), ..request("a", &AccountOp::Append(1)) };
    assert_eq!(send(&cluster.caller, keyed.clone()).await, Ok((1, Some(1))));
    call(&cluster.caller, "a", AccountOp::Append(2)).await.unwrap();
    cluster.kill(cluster.owner("a").await);
    assert_eq!(send(&cluster.caller, keyed.clone()).await, Ok((1, Some(1))));
    let mut other = keyed.clone();
    other.message.name = "Other".to_owned();
    assert!(matches!(send(&cluster.caller, other).await, Err(Error::Conflict(_))));
    let other = EntityRequest { once: keyed.once.clone(), ..request("a", &AccountOp::Append(9)) };
    assert!(matches!(send(&cluster.caller, other).await, Err(Error::Conflict(_))));
    sleep(30 * SECOND).await;
    assert_eq!(send(&cluster.caller, keyed).await, Ok((3, Some(1))));
}

#[needs(slow_tier)]
#[tokio::test(start_paused = true)]
async fn expired_entity_leaves_no_row_and_no_actor() {
    let options = KindOptions { idle: SECOND, ..KindOptions::default() };
    let cluster =
        AccountCluster::start(1, ClusterSetup { options, ..ClusterSetup::default() }).await;
    for op in [
        AccountOp::Every { period_ms: 2_000 },
        AccountOp::Append(1),
        AccountOp::Expire { delay_ms: 5_000 },
    ] {
        call(&cluster.caller, "a", op).await.unwrap();
    }
    sleep(Duration::from_millis(4_900)).await;
    assert_eq!(cluster.stored("a").await.fired, 2);
    sleep(SECOND / 5).await;
    assert_eq!(cluster.caller.stored(&address("a")).await, Ok(None));
    assert!(cluster.caller.list("account", "", None, 10).await.unwrap().ids.is_empty());
    sleep(600 * SECOND).await;
    assert_eq!(cluster.memory.rows.lock().keys().next(), None);
    assert_eq!(cluster.instances(), 0);
    assert_eq!(cluster.hosts[&11].tree.snapshot().await.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn reminder_before_the_expiry_fires_although_both_are_overdue() {
    let mut cluster = AccountCluster::of(2).await;
    call(&cluster.caller, "a", AccountOp::Remind { token: 1, delay_ms: 500 }).await.unwrap();
    call(&cluster.caller, "a", AccountOp::Expire { delay_ms: 1_000 }).await.unwrap();
    cluster.kill(cluster.owner("a").await);
    sleep(5 * SECOND).await;
    assert_eq!(cluster.caller.stored(&address("a")).await, Ok(None));
    assert_eq!(cluster.probe.lock().runs, 3);
}

#[tokio::test(start_paused = true)]
async fn failing_reminder_keeps_its_back_off_without_idle_time_and_loses_it_when_replaced() {
    let options = KindOptions { idle: Duration::ZERO, ..KindOptions::default() };
    let cluster =
        AccountCluster::start(1, ClusterSetup { options, ..ClusterSetup::default() }).await;
    cluster.probe.lock().is_poisoned = true;
    let remind = || call(&cluster.caller, "a", AccountOp::Remind { token: 1, delay_ms: 100 });
    remind().await.unwrap();
    sleep(60 * SECOND).await;
    assert!(
        cluster.rates.lock().rows_read < 20,
        "{} rows were read",
        cluster.rates.lock().rows_read
    );
    cluster.probe.lock().is_poisoned = false;
    remind().await.unwrap();
    sleep(SECOND).await;
    assert_eq!(cluster.stored("a").await.fired, 1);
}

#[tokio::test(start_paused = true)]
async fn call_whose_reply_waits_for_a_slow_commit_closes_no_cycle() {
    let cluster =
        AccountCluster::start(1, ClusterSetup { is_embedded: true, ..ClusterSetup::default() })
            .await;
    let host = &cluster.hosts[&11].runtime;
    for id in ["a", "b"] {
        call(host, id, AccountOp::Read).await.unwrap();
    }
    (1..=3).for_each(|voter| cluster.world.group.wires.slow_pair(11, voter, SECOND / 5, 1 << 30));
    let back = async {
        sleep(SECOND / 100).await;
        call(host, "b", forward("a", AccountOp::Read)).await
    };
    let (forth, back) = tokio::join!(call(host, "a", forward("b", AccountOp::Append(1))), back);
    assert_eq!((forth, back), (Ok((0, None)), Ok((1, Some(1)))));
}

#[tokio::test(start_paused = true)]
async fn reminders_follow_steps_of_the_wall_clock() {
    let cluster = AccountCluster::start(
        1,
        ClusterSetup {
            config: Config { entities_max: 1, ..Config::default() },
            ..ClusterSetup::default()
        },
    )
    .await;
    // Only the second one stays in memory.
    for id in ["a", "b"] {
        call(&cluster.caller, id, AccountOp::Remind { token: 1, delay_ms: 20_000 }).await.unwrap();
    }
    let fired = async || [cluster.stored("a").await.fired, cluster.stored("b").await.fired];
    *cluster.wall_start.lock() -= 50 * SECOND;
    sleep(30 * SECOND).await;
    assert_eq!(fired().await, [0, 0]);
    *cluster.wall_start.lock() += 50 * SECOND;
    sleep(SECOND).await;
    assert_eq!(fired().await, [1, 1]);
}

#[needs(slow_tier)]
#[tokio::test(start_paused = true)]
async fn call_names_the_failing_store_whenever_its_time_ends() {
    let cluster = AccountCluster::of(1).await;
    call(&cluster.caller, "a", AccountOp::Read).await.unwrap();
    cluster.rates.lock().store = 1.0;
    for timeout in (500..800).map(Duration::from_millis) {
        let request = EntityRequest { timeout, ..request("b", &AccountOp::Append(1)) };
        let error = send(&cluster.caller, request).await.unwrap_err();
        assert!(
            matches!(&error, Error::Unavailable(why) if why.contains("store")),
            "{timeout:?}: {error}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn node_without_host_is_no_owner_and_refuses_invalid_requests() {
    let cluster = AccountCluster::of(0).await;
    let service = EntityService(cluster.caller.clone());
    let waiters = wire::encode(&Request::Waiters(address("a"))).unwrap();
    let response = service.serve(node(1), waiters).await.unwrap();
    assert_eq!(wire::decode::<Response>(&response).unwrap(), Response::NotOwner);
    service.serve(node(1), "invalid".into()).await.unwrap_err();
}

#[test]
fn actions_refuse_zero_period_and_too_many_messages() {
    let message = |len| EntityMessage { name: "Op".to_owned(), body: vec![0; len].into() };
    let refused = TurnActions::default().remind("tick", SECOND, Some(Duration::ZERO), message(0));
    assert_eq!(refused.unwrap_err().to_string(), r#"the period of the reminder "tick" is zero"#);
    for (count, len) in [(MESSAGES_MAX, 0), (2, REQUEST_LEN_MAX / 2)] {
        let mut actions = TurnActions::default();
        (0..count).for_each(|_| actions.tell(address("a"), message(len)).unwrap());
        assert!(matches!(actions.tell(address("a"), message(1)), Err(Error::Invalid(_))));
    }
}

#[test]
fn missing_right_to_the_store_is_not_reported_as_outage() {
    let error = Error::from(macula_platform_store::kv::Error::Forbidden("no rule".to_owned()));
    assert_eq!(error, Error::Forbidden("no rule".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn call_names_the_failing_store_of_a_distant_owner() {
    let cluster = AccountCluster::of(1).await;
    call(&cluster.caller, "a", AccountOp::Read).await.unwrap();
    let (owner, latency) = (cluster.owner("b").await, Duration::from_millis(20));
    cluster.world.group.wires.slow_pair(super::cluster::CALLER, owner, latency, 1 << 30);
    cluster.rates.lock().store = 1.0;
    for timeout in (500..800).step_by(3).map(Duration::from_millis) {
        let request = EntityRequest { timeout, ..request("b", &AccountOp::Append(1)) };
        let error = send(&cluster.caller, request).await.unwrap_err();
        assert!(
            matches!(&error, Error::Unavailable(why) if why.contains("store")),
            "{timeout:?}: {error}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn corrected_clock_delays_no_reminder() {
    for (idle, is_replaced) in [(60 * SECOND, false), (Duration::ZERO, false), (SECOND, true)] {
        let options = KindOptions { idle, ..KindOptions::default() };
        let mut cluster =
            AccountCluster::start(1, ClusterSetup { options, ..ClusterSetup::default() }).await;
        call(&cluster.caller, "a", AccountOp::Every { period_ms: 5_000 }).await.unwrap();
        call(&cluster.caller, "b", AccountOp::Later(5_000, AccountOp::Append(1).into()))
            .await
            .unwrap();
        if is_replaced {
            cluster.stop(11).await;
        }
        *cluster.wall_start.lock() -= 3_600 * SECOND;
        if is_replaced {
            cluster.add_host().await;
        }
        for count in [0, 1] {
            sleep(4 * SECOND).await;
            let fired =
                (cluster.stored("a").await.fired, cluster.stored("b").await.log.iter().sum());
            assert_eq!(fired, (count, count), "{idle:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn reminder_whose_commit_is_refused_backs_off_and_is_named() {
    let cluster = AccountCluster::of(1).await;
    call(&cluster.caller, "a", AccountOp::Remind { token: 1, delay_ms: 100 }).await.unwrap();
    cluster.rates.lock().is_full = true;
    sleep(25 * SECOND).await;
    let (runs, named) = (cluster.probe.lock().runs, failing(&cluster).concat());
    assert!(runs < 12 && named.contains("its commit has failed"), "{runs} runs: {named}");
    let shown = cluster.caller.stored(&address("a")).await.unwrap().unwrap().problem;
    assert!(shown.unwrap().contains("its commit has failed"));
    cluster.rates.lock().is_full = false;
    sleep(33 * SECOND).await;
    assert_eq!((cluster.stored("a").await.fired, failing(&cluster)), (1, Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn clock_that_is_behind_for_a_while_causes_no_early_reminder() {
    let cluster = AccountCluster::of(1).await;
    call(&cluster.caller, "a", AccountOp::Later(8_000, AccountOp::Append(1).into())).await.unwrap();
    *cluster.wall_start.lock() -= 3_600 * SECOND;
    sleep(2 * SECOND).await;
    *cluster.wall_start.lock() += 3_600 * SECOND;
    for count in [0, 1] {
        sleep(4 * SECOND).await;
        assert_eq!(cluster.stored("a").await.log.len(), count);
    }
}

#[tokio::test(start_paused = true)]
async fn corrected_clock_delays_no_reminder_that_is_longer_than_the_step() {
    let cluster = AccountCluster::of(1).await;
    call(&cluster.caller, "a", AccountOp::Later(9_000, AccountOp::Append(1).into())).await.unwrap();
    *cluster.wall_start.lock() -= 5 * SECOND;
    for (seconds, count) in [(8, 0), (2, 1)] {
        sleep(seconds * SECOND).await;
        assert_eq!(cluster.stored("a").await.log.len(), count);
    }
}
