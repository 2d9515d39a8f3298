//! Links that carry less than a request in a lease.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use macula_platform_storage::harness::node;
use test_needs::needs;

use super::Sum;
use crate::harness::Group;
use crate::{Config, timer};

/// 10 Mbit/s.
const RATE: u64 = 1_250_000;

/// A group whose log is sent, and no snapshot.
async fn group(rate: u64) -> Group<Sum> {
    let config =
        Config { snapshot_entries: 1_000_000, snapshot_len: u64::MAX, ..Config::default() };
    let group = Group::<Sum>::of(3, config).await;
    slow_down(&group, rate);
    group
}

fn slow_down(group: &Group<Sum>, rate: u64) {
    for (one, other) in [(1, 2), (1, 3), (2, 3)] {
        group.wires.slow_pair(one, other, Duration::from_millis(10), rate);
    }
}

/// Proposes `count` values of a length concurrently, and waits for all.
async fn propose_all(group: &Group<Sum>, at: u8, count: usize, len: usize) {
    let member = &group.members[&at];
    let proposed = join_all((0..count).map(|_| member.propose(Bytes::from(vec![7; len])))).await;
    proposed.into_iter().for_each(|proposed| drop(proposed.unwrap()));
}

#[tokio::test(start_paused = true)]
async fn cluster_replicates_values_that_take_longer_than_a_lease() {
    let group = group(RATE).await;
    let leader = group.leader().await;
    let (member, term) = (Arc::clone(&group.members[&leader]), group.members[&leader].term());
    let has_lease = Arc::clone(&member);
    let watching = tokio::spawn(async move {
        loop {
            assert!(has_lease.leads(Config::default().elections.lease), "the lease was lost");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    for _ in 0..5 {
        let began = timer::now();
        propose_all(&group, leader, 1, 1 << 20).await;
        let took = timer::now() - began;
        assert!(took < Duration::from_millis(1_200), "{took:?}");
    }
    assert!(!watching.is_finished());
    watching.abort();
    assert_eq!((group.leader().await, member.term()), (leader, term));
    assert!(group.members.values().all(|other| other.leader() == Some(member.id())));
}

#[needs(slow_tier)]
#[tokio::test(start_paused = true)]
async fn voter_catches_up_on_10_000_entries_during_writes() {
    let group = group(RATE).await;
    let leader = group.leader().await;
    let behind = leader % 3 + 1;
    group.wires.isolated.lock().insert(node(behind));
    for _ in 0..10 {
        propose_all(&group, leader, 1_000, 1_000).await;
    }
    let term = group.members[&leader].term();
    group.wires.isolated.lock().clear();
    // 10 MB take 8 s.
    let until = timer::now() + Duration::from_secs(20);
    while group.members[&behind].state().0 < 10_000_000 {
        assert!(timer::now() < until, "it has {} bytes", group.members[&behind].state().0);
        propose_all(&group, leader, 1, 100).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!((group.leader().await, group.members[&leader].term()), (leader, term));
}

#[tokio::test(start_paused = true)]
async fn new_leader_is_elected_quickly_when_leader_stops_during_long_request() {
    let mut group = group(RATE).await;
    let leader = group.leader().await;
    let member = Arc::clone(&group.members[&leader]);
    let long = tokio::spawn(async move { member.propose(Bytes::from(vec![7; 4 << 20])).await });
    tokio::time::sleep(Duration::from_secs(2)).await;
    let began = timer::now();
    group.kill(leader).await;
    drop(long.await);
    group.leader().await;
    let took = timer::now() - began;
    assert!(took < Duration::from_millis(1_200), "{took:?}");
}

#[needs(slow_tier)]
#[tokio::test(start_paused = true)]
async fn new_leader_commits_without_sending_entries_that_followers_have() {
    for (count, len) in [(1_000, 1_000), (10, 100_000), (1, 1_000_000)] {
        let mut group = group(RATE).await;
        let leader = group.leader().await;
        // Half of them take 4 s.
        for _ in 0..10 {
            propose_all(&group, leader, count, len).await;
        }
        group.all_applied(leader).await;
        let began = timer::now();
        group.kill(leader).await;
        let next = group.leader().await;
        propose_all(&group, next, 1, 100).await;
        let took = timer::now() - began;
        assert!(took < Duration::from_millis(1_200), "{took:?} with values of {len} bytes");
    }
}
