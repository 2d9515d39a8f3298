//! Calls that share their requests to an owner.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::settings::{ms, secs};
use macula_platform_raft::harness::{Lane, Link};
use macula_platform_storage::harness::node;

use super::account::{AccountOp, call};
use super::cluster::{AccountCluster, CALLER};

/// Appends a token to 200 accounts at once, and returns the number of requests to their owner.
async fn append_to_all(cluster: &AccountCluster, token: u8) -> u64 {
    call(&cluster.caller, "a", AccountOp::Read).await.unwrap();
    let asked = &cluster.world.group.wires.asked;
    asked.lock().clear();
    let append = async |id: u32| {
        let token_of_id = u64::from(token) + u64::from(id);
        let end = call(&cluster.caller, &id.to_string(), AccountOp::Append(token_of_id)).await;
        assert_eq!(end, Ok((token.into(), Some(token_of_id))));
    };
    join_all((0..200).map(append)).await;
    asked.lock()[&(node(11), Lane::Application as u8)]
}

#[tokio::test(start_paused = true)]
async fn concurrent_calls_share_requests_unless_their_owner_is_far() {
    let cluster = AccountCluster::of(1).await;
    let requests = append_to_all(&cluster, 1).await;
    assert!(requests <= 20, "{requests} requests");
    let link = Link::new(ms(30), 1 << 30);
    let mut open =
        Box::pin(call(&cluster.caller, "slow", AccountOp::Slow(2_000, Box::new(AccountOp::Read))));
    assert_eq!((&mut open).now_or_never(), None);
    append_to_all(&cluster, 2).await;
    cluster.world.group.wires.links.lock().insert((node(CALLER), node(11)), link);
    assert!(
        append_to_all(&cluster, 3).await <= 20,
        "a long round trip under load ends the batches"
    );
    open.await.unwrap();
    assert_eq!(append_to_all(&cluster, 4).await, 200);
}

#[tokio::test(start_paused = true)]
async fn calls_within_another_call_are_sent_alone() {
    let cluster = AccountCluster::of(1).await;
    *cluster.world.group.wires.call_ends.lock() = Some((TokioClock.now() + secs(60)).into());
    assert_eq!(append_to_all(&cluster, 1).await, 200);
}

#[tokio::test(start_paused = true)]
async fn calls_of_a_refused_batch_are_sent_alone() {
    let cluster = AccountCluster::of(1).await;
    let batches = &cluster.hosts[&11].runtime.0.batches;
    let _budget: Vec<_> = std::iter::from_fn(|| batches.open(node(CALLER), 1)).collect();
    assert!(append_to_all(&cluster, 1).await > 200);
}

#[tokio::test(start_paused = true)]
async fn calls_of_lost_and_late_batches_are_committed_once() {
    let cluster = AccountCluster::of(1).await;
    cluster.rates.lock().calls = 0.4;
    for token in 1..=8 {
        append_to_all(&cluster, token).await;
    }
}

#[tokio::test(start_paused = true)]
async fn slow_entities_hold_back_no_reply_of_their_batch() {
    let cluster = AccountCluster::of(1).await;
    append_to_all(&cluster, 1).await;
    let (began, runs) = (TokioClock.now(), cluster.probe.lock().runs);
    let read = async |id: u64| {
        let delay_s = id % 3 * 4;
        let op = AccountOp::Slow(delay_s * 1_000, Box::new(AccountOp::Read));
        call(&cluster.caller, &id.to_string(), op).await.unwrap();
        TokioClock.now() - began - secs(delay_s)
    };
    let delays: Vec<Duration> = join_all((0..30).map(read)).await;
    assert!(delays.iter().all(|delay| *delay <= ms(5)), "{delays:?}");
    assert_eq!(cluster.probe.lock().runs, runs + 30);
}
