//! Causes of failures in the errors of callers, in the status and in the log.

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::settings::{ms, secs};
use macula_platform_raft::harness::until;
use tokio::time::sleep;

use super::account::{AccountOp, call, request, send};
use super::cluster::AccountCluster;
use super::log::take_log;
use crate::runtime::condition::{HostCondition, HostOperation};
use crate::{
    EntityAddress, EntityRequest, EntityRuntimeInternals as _, HostObstacle, check_spelling,
};

fn count(log: &[String], text: &str) -> usize {
    log.iter().filter(|line| line.contains(text)).count()
}

#[tokio::test(start_paused = true)]
async fn each_failing_operation_is_shown_and_logged_once_until_it_works() {
    let mut cluster = AccountCluster::of(0).await;
    take_log();
    cluster.add_host().await;
    let host = &cluster.hosts[&11].runtime;
    for operation in ["acquire", "commit", "get", "range"] {
        cluster.setup.faults.lock().failing = operation;
        let cause = format!("{operation} is refused");
        let repair = async {
            sleep(ms(2_500)).await;
            let problem = host.store_problem().unwrap_or_default();
            assert!(problem.contains(&cause), "{operation}: {problem}");
            cluster.setup.faults.lock().failing = "";
        };
        tokio::join!(call(&cluster.caller, operation, AccountOp::Append(1)), repair).0.unwrap();
        until(|| host.store_problem().is_none()).await;
        let log = take_log();
        assert_eq!([count(&log, &cause), count(&log, "no longer fail")], [1, 1], "{log:#?}");
    }
}

#[test]
fn failure_of_an_operation_that_is_not_repeated_ends_after_half_a_minute() {
    let (mut condition, now) = (HostCondition::default(), TokioClock.now());
    condition.record(now, HostOperation::Commit, Some("full".to_owned()));
    for (later, is_shown) in [(29, true), (30, false)] {
        condition.record(now + secs(later), HostOperation::Check, None);
        assert_eq!(condition.problem().is_some(), is_shown);
    }
}

#[tokio::test(start_paused = true)]
async fn lost_majority_is_named_with_and_without_a_running_owner() {
    let mut cluster = AccountCluster::of(1).await;
    let caller = cluster.caller.clone();
    let error_within = async |timeout| {
        let request = EntityRequest { timeout, ..request("a", &AccountOp::Read) };
        send(&caller, request).await.unwrap_err().to_string()
    };
    call(&caller, "a", AccountOp::Read).await.unwrap();
    take_log();
    cluster.world.kill_all(&[2, 3]).await;
    sleep(secs(5)).await;
    let of_owner = error_within(ms(500)).await;
    let status = cluster.hosts[&11].runtime.store_problem().unwrap_or_default();
    cluster.kill(11);
    for text in [of_owner, status, take_log().concat(), error_within(secs(5)).await] {
        assert!(text.contains("there is no majority") && !text.contains("moves"), "{text}");
    }
    let new = cluster.add_host().await;
    let obstacles = || cluster.hosts[&new].runtime.obstacles();
    until(|| matches!(&obstacles()[..], [HostObstacle::Waiting(why)] if why.contains("voters")))
        .await;
}

#[tokio::test(start_paused = true)]
async fn unknown_kind_is_named_unless_it_has_stored_rows() {
    let cluster = AccountCluster::of(1).await;
    let caller = &cluster.caller;
    let errors = async |kind| {
        let address = EntityAddress::new(kind, "a").unwrap();
        [
            caller.list(kind, "x", None, 1).await.err(),
            caller.stored(&address).await.err(),
            caller.owner(&address).await.err(),
            check_spelling(caller, kind).await.err(),
        ]
    };
    for error in errors("acount").await {
        let expected = r#"no node hosts the kind "acount", only: account. Nothing is stored for it. Did you mean "account"?"#;
        assert_eq!(error.unwrap().to_string(), expected);
    }
    // The call of another kind waits for its first host.
    assert_eq!(errors("order").await.map(|error| error.is_some()), [true, true, true, false]);
    let rows = ["state/accounts/b", "inbox/Account/000/b"].map(|key| (key.to_owned(), "".into()));
    cluster.memory.rows.lock().extend(rows);
    for kind in ["account", "accounts", "Account"] {
        assert_eq!(errors(kind).await, [const { None }; 4], "{kind}");
    }
}

#[tokio::test(start_paused = true)]
async fn join_logs_one_line_on_each_host() {
    let mut cluster = AccountCluster::of(1).await;
    sleep(secs(2)).await;
    take_log();
    cluster.add_host().await;
    sleep(secs(5)).await;
    let log = take_log();
    assert_eq!((log.len(), count(&log, "shards=64")), (2, 2), "{log:#?}");
}

#[test]
fn outage_soon_after_a_short_one_is_logged_too() {
    let (mut condition, now) = (HostCondition::default(), TokioClock.now());
    take_log();
    for second in 0..100 {
        let failure = (second != 1).then(|| "refused".to_owned());
        condition.record(now + secs(second), HostOperation::Check, failure);
    }
    assert_eq!(count(&take_log(), "refused"), 2);
}
