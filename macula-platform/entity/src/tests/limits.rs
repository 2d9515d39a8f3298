//! Limits, batches, and the isolation of tenants.

use std::time::Duration;

use futures_util::FutureExt as _;
use macula_core::clock::{Clock as _, TokioClock};
use test_needs::needs;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::account::{AccountOp, LogEnd, call, request, send};
use super::cluster::{AccountCluster, ClusterSetup};
use crate::limits::{HOST_INPUTS_MAX, RECORD_LEN_MAX, REMINDERS_MAX};
use crate::runtime::session::ENTITY_CALLS_MAX;
use crate::{Config, EntityRequest, Error, KindOptions};

const SECOND: Duration = Duration::from_secs(1);

fn spawn_calls(
    cluster: &AccountCluster,
    calls: impl Iterator<Item = (String, AccountOp)>,
) -> JoinSet<Result<LogEnd, Error>> {
    let spawn = |(id, op): (String, AccountOp)| {
        let caller = cluster.caller.clone();
        async move { call(&caller, &id, op).await }
    };
    calls.map(spawn).collect()
}

async fn with(config: Config, options: KindOptions) -> AccountCluster {
    AccountCluster::start(1, ClusterSetup { config, options, ..ClusterSetup::default() }).await
}

#[tokio::test(start_paused = true)]
async fn changes_share_commits_and_reads_need_none() {
    let cluster = AccountCluster::of(1).await;
    let commits = async |calls: Vec<(String, AccountOp)>| {
        cluster.rates.lock().commits = 0;
        assert!(
            spawn_calls(&cluster, calls.into_iter()).join_all().await.iter().all(Result::is_ok)
        );
        cluster.rates.lock().commits
    };
    let many = |op: AccountOp| (0..500).map(move |id| (id.to_string(), op.clone())).collect();
    assert!(commits(many(AccountOp::Append(1))).await <= 12);
    assert_eq!(commits(many(AccountOp::Read)).await, 0);
    assert_eq!(
        commits((0..100).map(|token| ("one".to_owned(), AccountOp::Append(token))).collect()).await,
        2
    );
}

#[tokio::test(start_paused = true)]
async fn volatile_kind_writes_only_its_reminders_and_loses_its_state_when_idle() {
    let cluster = with(
        Config::default(),
        KindOptions { is_volatile: true, idle: SECOND, ..KindOptions::default() },
    )
    .await;
    call(&cluster.caller, "a", AccountOp::Append(1)).await.unwrap();
    assert!(call(&cluster.caller, "a", AccountOp::Fail(2)).await.is_err());
    assert_eq!(call(&cluster.caller, "a", AccountOp::Append(3)).await, Ok((2, Some(3))));
    assert_eq!(cluster.rates.lock().commits, 0);
    call(&cluster.caller, "a", AccountOp::Remind { token: 4, delay_ms: 5_000 }).await.unwrap();
    sleep(6 * SECOND).await;
    assert_eq!(cluster.probe.lock().runs, 5);
    assert_eq!(call(&cluster.caller, "a", AccountOp::Read).await, Ok((0, None)));
}

#[tokio::test(start_paused = true)]
async fn node_keeps_its_limit_of_entities_and_refuses_only_if_all_are_busy() {
    let cluster =
        with(Config { entities_max: 4, ..Config::default() }, KindOptions::default()).await;
    for round in 1..=2 {
        for id in 0..20 {
            assert_eq!(
                call(&cluster.caller, &id.to_string(), AccountOp::Append(7)).await,
                Ok((round, Some(7)))
            );
        }
    }
    assert_eq!(cluster.instances(), 4);
    assert_eq!(cluster.hosts[&11].tree.snapshot().await.len(), 3 + 4);
    let busy = spawn_calls(
        &cluster,
        (0..5).map(|id| (id.to_string(), AccountOp::Slow(100, Box::new(AccountOp::Read)))),
    );
    let refused: Vec<_> = busy.join_all().await.into_iter().filter_map(Result::err).collect();
    assert!(
        matches!(&refused[..], [Error::Overloaded(why)] if why.contains("entities_max")),
        "{refused:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn request_beyond_a_limit_of_the_entity_changes_nothing() {
    let cluster =
        AccountCluster::start(1, ClusterSetup { is_embedded: true, ..ClusterSetup::default() })
            .await;
    let on = |op| call(&cluster.caller, "a", op);
    for token in (0..).take(REMINDERS_MAX) {
        on(AccountOp::Remind { token, delay_ms: u64::MAX }).await.unwrap();
    }
    assert!(matches!(on(AccountOp::Remind { token: 99, delay_ms: 1 }).await, Err(Error::Full(_))));
    assert!(matches!(on(AccountOp::Pad(RECORD_LEN_MAX)).await, Err(Error::Full(_))));
    let largest = spawn_calls(
        &cluster,
        (0..5).map(|id| (id.to_string(), AccountOp::Pad(RECORD_LEN_MAX - 200))),
    );
    assert!(largest.join_all().await.iter().all(Result::is_ok));
    assert_eq!(on(AccountOp::Read).await, Ok((REMINDERS_MAX, Some(63))));
}

#[tokio::test(start_paused = true)]
async fn full_store_refuses_writes_and_still_serves_reads() {
    let cluster = AccountCluster::of(1).await;
    call(&cluster.caller, "a", AccountOp::Append(1)).await.unwrap();
    cluster.rates.lock().is_full = true;
    let on = |id, op| call(&cluster.caller, id, op);
    let (one, other, read) = tokio::join!(
        on("a", AccountOp::Append(2)),
        on("b", AccountOp::Append(2)),
        on("a", AccountOp::Read)
    );
    assert!(
        matches!((&one, &other), (Err(Error::Full(_)), Err(Error::Full(_)))),
        "{one:?} {other:?}"
    );
    assert_eq!(read, Ok((1, Some(1))));
    cluster.rates.lock().is_full = false;
    assert_eq!(on("a", AccountOp::Append(3)).await, Ok((2, Some(3))));
}

#[tokio::test(start_paused = true)]
async fn flood_of_one_tenant_leaves_capacity_for_another() {
    let cluster = with(Config { calls_max: 64, ..Config::default() }, KindOptions::default()).await;
    let slow = AccountOp::Slow(1_000, Box::new(AccountOp::Read));
    let flood = spawn_calls(&cluster, (0..200).map(|id| (format!("loud/{id}"), slow.clone())));
    sleep(SECOND / 10).await;
    assert_eq!(call(&cluster.caller, "quiet/1", AccountOp::Append(1)).await, Ok((1, Some(1))));
    let refused = flood
        .join_all()
        .await
        .into_iter()
        .filter(|result| matches!(result, Err(Error::Overloaded(_))));
    assert_eq!(refused.count(), 200 - 56);
}

#[tokio::test(start_paused = true)]
async fn busy_entities_of_one_tenant_leave_memory_for_another() {
    let cluster =
        with(Config { entities_max: 16, ..Config::default() }, KindOptions::default()).await;
    let slow = AccountOp::Slow(1_000, Box::new(AccountOp::Read));
    let _flood = spawn_calls(&cluster, (0..200).map(|id| (format!("loud/{id}"), slow.clone())));
    sleep(SECOND / 10).await;
    assert_eq!(call(&cluster.caller, "quiet/1", AccountOp::Append(1)).await, Ok((1, Some(1))));
}

#[needs(slow_tier)]
#[tokio::test(start_paused = true)]
async fn backlog_of_one_tenant_does_not_delay_reminder_of_another() {
    let mut cluster =
        with(Config { entities_max: 16, ..Config::default() }, KindOptions::default()).await;
    for id in (0..1_000).map(|id| format!("loud/{id}")).chain(["quiet/1".to_owned()]) {
        call(&cluster.caller, &id, AccountOp::Remind { token: 1, delay_ms: 20_000 }).await.unwrap();
    }
    cluster.kill(11);
    sleep(30 * SECOND).await;
    cluster.add_host().await;
    cluster.probe.lock().runs = 0;
    let began = TokioClock.now();
    while cluster
        .memory
        .rows
        .lock()
        .keys()
        .any(|key| key.starts_with("due/") && key.ends_with("quiet/1"))
    {
        assert!(TokioClock.now() - began < 5 * SECOND);
        sleep(Duration::from_millis(1)).await;
    }
    assert!(cluster.probe.lock().runs < 300, "{} reminders came first", cluster.probe.lock().runs);
    sleep(5 * SECOND).await;
    assert_eq!(cluster.probe.lock().runs, 1_001);
}

#[tokio::test(start_paused = true)]
async fn takeover_reads_no_entity_without_work() {
    let mut cluster = AccountCluster::of(2).await;
    spawn_calls(&cluster, (0..1_000).map(|id| (id.to_string(), AccountOp::Append(1))))
        .join_all()
        .await;
    cluster.kill(11);
    cluster.rates.lock().rows_read = 0;
    sleep(10 * SECOND).await;
    assert_eq!((cluster.shards().await, cluster.rates.lock().rows_read), (vec![128], 0));
}

#[tokio::test(start_paused = true)]
async fn cancelled_local_calls_do_not_fill_memory_while_the_host_does_not_run() {
    let cluster = AccountCluster::of(1).await;
    let runtime = &cluster.hosts[&cluster.owner("a").await].runtime;
    for _ in 0..HOST_INPUTS_MAX + 100 {
        assert_eq!(call(runtime, "flood/a", AccountOp::Read).now_or_never(), None);
    }
    assert_eq!(runtime.0.host.read().as_ref().unwrap().len(), HOST_INPUTS_MAX);
    assert_eq!(call(runtime, "other/a", AccountOp::Append(1)).await, Ok((1, Some(1))));
}

#[tokio::test(start_paused = true)]
async fn callers_of_one_entity_leave_capacity_for_its_tenant() {
    // First the owner refuses calls, and then the caller holds them back.
    for (calls_max, is_refused) in [(64, true), (2 * ENTITY_CALLS_MAX, false)] {
        let cluster = with(Config { calls_max, ..Config::default() }, KindOptions::default()).await;
        let slow = ("hot".to_owned(), AccountOp::Slow(1_000, Box::new(AccountOp::Read)));
        let mut flood = spawn_calls(&cluster, std::iter::repeat_n(slow, calls_max));
        sleep(SECOND / 10).await;
        assert_eq!(call(&cluster.caller, "quiet", AccountOp::Append(1)).await, Ok((1, Some(1))));
        assert_eq!(flood.try_join_next().is_some(), is_refused);
    }
}

#[needs(slow_tier)]
#[tokio::test(start_paused = true)]
async fn replies_beside_the_largest_state_survive_a_crash_and_leave_no_row() {
    let options = KindOptions { once_ttl: 30 * SECOND, ..KindOptions::default() };
    let mut cluster = with(Config::default(), options).await;
    let caller = cluster.caller.clone();
    let append_all = async || {
        for (len, token) in (1..).zip(0..300) {
            let once = Some(token.to_string());
            let keyed = EntityRequest { once, ..request("a", &AccountOp::Append(token)) };
            assert_eq!(send(&caller, keyed).await, Ok((len, Some(token))));
        }
    };
    append_all().await;
    call(&caller, "a", AccountOp::Pad(RECORD_LEN_MAX - 1_000)).await.unwrap();
    cluster.kill(11);
    cluster.add_host().await;
    append_all().await;
    assert!(cluster.memory.rows.lock().len() > 290);
    sleep(100 * SECOND).await;
    assert_eq!(Vec::from_iter(cluster.memory.rows.lock().keys()), ["state/account/a"]);
}

#[tokio::test(start_paused = true)]
async fn tenant_at_its_quota_cannot_grow_and_disturbs_no_other() {
    let config = Config { tenant_quota_kib: 100, ..Config::default() };
    let cluster =
        AccountCluster::start(2, ClusterSetup { config, ..ClusterSetup::default() }).await;
    let pad = async |id: &str, len| call(&cluster.caller, id, AccountOp::Pad(len)).await;
    let mut stored = 0;
    for id in 0..130 {
        // The record and the stored reply make up the rest of 1 KiB.
        match pad(&format!("acme/{id}"), 630).await {
            Ok(_) => stored += 1,
            Err(error) => {
                assert!(matches!(&error, Error::Full(why) if why.contains("quota")), "{error}");
            }
        }
    }
    assert!((95..=108).contains(&stored), "{stored} entities of 1 KiB");
    pad("zeta/1", 50_000).await.unwrap();
    pad("without-tenant", 200_000).await.unwrap();
    for id in 0..30 {
        pad(&format!("acme/{id}"), 0).await.unwrap();
    }
    sleep(2 * SECOND).await;
    pad("acme/new", 15_000).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn replies_with_a_key_count_against_the_quota_until_they_expire() {
    // Beside the larger state, the replies have rows of their own.
    for (state_len, tenant_quota_kib) in [(900, 5), (RECORD_LEN_MAX - 600, 980)] {
        let options = KindOptions { once_ttl: 20 * SECOND, ..KindOptions::default() };
        let cluster = with(Config { tenant_quota_kib, ..Config::default() }, options).await;
        let keyed = async |key: u32, op| {
            let once = Some(format!("{key:0>200}"));
            send(&cluster.caller, EntityRequest { once, ..request("acme/a", &op) }).await
        };
        keyed(100, AccountOp::Pad(state_len)).await.unwrap();
        for key in 0..20 {
            assert!(keyed(key, AccountOp::Read).await.is_ok() || key >= 10, "{key}");
        }
        sleep(2 * SECOND).await;
        assert!(matches!(keyed(20, AccountOp::Read).await, Err(Error::Full(_))));
        keyed(21, AccountOp::Pad(state_len - 1)).await.unwrap();
        sleep(20 * SECOND).await;
        keyed(22, AccountOp::Read).await.unwrap();
    }
}
