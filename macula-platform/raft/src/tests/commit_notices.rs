//! Commit notices delay no entries, reach each follower that waits for them, and prove no leadership.

use std::time::Duration;

use bytes::Bytes;
use macula_platform_storage::harness::node;

use super::{AWAITED, Sum};
use crate::harness::{Group, LATENCY, Lane, SETTLED, until};
use crate::{Config, ConsensusNode, timer};

/// Returns a cluster of three voters whose links have this latency, and its leader.
async fn cluster(latency: Duration) -> (Group<Sum>, u8) {
    let group = Group::<Sum>::of(3, Config::default()).await;
    for (one, other) in [(1, 2), (1, 3), (2, 3)] {
        group.wires.slow_pair(one, other, latency, u64::MAX);
    }
    let leader = group.leader().await;
    group.all_applied(leader).await;
    (group, leader)
}

async fn write(group: &Group<Sum>, leader: u8) -> u64 {
    group.members[&leader].propose(Bytes::from_static(AWAITED)).await.unwrap().0
}

/// Commits a command for which nothing waits, right after a heartbeat.
async fn write_unawaited(group: &Group<Sum>, leader: u8) -> u64 {
    after_heartbeat(group, leader).await;
    group.members[&leader].propose(Bytes::from_static(b"x")).await.unwrap().0
}

/// Waits until a heartbeat of an idle leader has its response.
async fn after_heartbeat(group: &Group<Sum>, leader: u8) {
    tokio::time::sleep(Config::default().elections.lease).await;
    let requests = || group.wires.asked(node(leader % 3 + 1), Lane::Raft);
    for _ in 0..2 {
        let before = requests();
        until(|| requests() > before).await;
    }
    tokio::time::sleep(2 * LATENCY).await;
}

/// Returns the time that a member takes from now to apply an entry.
async fn time_to_apply(member: &ConsensusNode<Sum>, index: u64) -> Duration {
    let began = timer::now();
    member.applied().wait_for(|applied| *applied >= index).await.unwrap();
    timer::now() - began
}

fn notices(group: &Group<Sum>) -> u64 {
    group.wires.notices.lock().values().sum()
}

#[tokio::test(start_paused = true)]
async fn follower_without_waiter_learns_of_commit_by_heartbeat() {
    let group = Group::<Sum>::of(3, Config::default()).await;
    let leader = group.leader().await;
    after_heartbeat(&group, leader).await;
    let before = notices(&group);

    let index = write_unawaited(&group, leader).await;
    let follower = &group.members[&(leader % 3 + 1)];
    assert!(time_to_apply(follower, index).await <= Config::default().elections.heartbeat);
    follower.request_commit();
    assert_eq!(notices(&group), before);

    let index = write(&group, leader).await;
    assert_eq!(time_to_apply(follower, index).await, LATENCY);
    assert_eq!(notices(&group), before + 2);
}

#[tokio::test(start_paused = true)]
async fn waiter_that_comes_after_commit_gets_notice_in_one_round_trip() {
    let group = Group::<Sum>::of(3, Config::default()).await;
    let leader = group.leader().await;
    let index = write_unawaited(&group, leader).await;
    tokio::time::sleep(10 * LATENCY).await;

    let (follower, before) = (&group.members[&(leader % 3 + 1)], notices(&group));
    follower.request_commit();
    follower.request_commit();
    assert_eq!(time_to_apply(follower, index).await, 2 * LATENCY);
    assert_eq!(notices(&group), before + 2, "expected one request, and one notice");
}

#[tokio::test(start_paused = true)]
async fn waiter_that_comes_before_response_gets_notice_with_commit() {
    let group = Group::<Sum>::of(3, Config::default()).await;
    let leader = group.leader().await;
    let follower = &group.members[&(leader % 3 + 1)];
    let last = follower.last_log();
    let wait = async {
        while follower.last_log() == last {
            tokio::time::sleep(LATENCY).await;
        }
        follower.request_commit();
    };

    let (index, ()) = tokio::join!(write_unawaited(&group, leader), wait);
    assert!(time_to_apply(follower, index).await <= 2 * LATENCY);
}

#[tokio::test(start_paused = true)]
async fn distant_follower_gets_each_notice() {
    let latency = Duration::from_millis(25);
    let (group, leader) = cluster(latency).await;
    for _ in 0..5 {
        let index = write_unawaited(&group, leader).await;
        let follower = &group.members[&(leader % 3 + 1)];
        assert!(time_to_apply(follower, index).await <= latency + 2 * LATENCY);
    }
}

#[tokio::test(start_paused = true)]
async fn follower_that_is_rolled_back_gets_each_notice() {
    let mut group = Group::<Sum>::of(3, Config::default()).await;
    let leader = group.leader().await;
    let follower = leader % 3 + 1;
    write_unawaited(&group, leader).await;

    group.kill(follower).await;
    group.wires.without_frames.lock().insert(node(follower));
    group.start(follower).await;
    group.all_applied(leader).await;
    tokio::time::sleep(SETTLED).await;
    let index = write_unawaited(&group, leader).await;
    assert!(time_to_apply(&group.members[&follower], index).await <= 2 * LATENCY);
}

#[tokio::test(start_paused = true)]
async fn sequential_writes_take_one_round_trip_each() {
    let round_trip = Duration::from_millis(40);
    let (group, leader) = cluster(round_trip / 2).await;
    let began = timer::now();
    for _ in 0..20 {
        // The notice of the last write is under way.
        tokio::time::sleep(Duration::from_millis(1)).await;
        write(&group, leader).await;
    }
    let each = (timer::now() - began) / 20;
    assert!((round_trip..round_trip * 3 / 2).contains(&each), "{each:?}");
}

#[tokio::test(start_paused = true)]
async fn followers_apply_last_write_of_a_sequence_without_a_heartbeat() {
    let group = Group::<Sum>::of(3, Config::default()).await;
    let leader = group.leader().await;
    for count in 1..=10 {
        let mut last = 0;
        for _ in 0..count {
            last = write(&group, leader).await;
        }
        tokio::time::sleep(Config::default().elections.heartbeat / 10).await;
        for member in group.members.values() {
            assert_eq!(*member.applied().borrow(), last, "after {count} writes");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn sequence_of_writes_needs_one_request_for_each() {
    let group = Group::<Sum>::of(3, Config::default()).await;
    let leader = group.leader().await;
    let requests = || group.wires.asked(node(leader % 3 + 1), Lane::Raft);
    let before = requests();
    for _ in 0..100 {
        write(&group, leader).await;
    }
    assert!((100..120).contains(&(requests() - before)), "{}", requests() - before);
}

#[tokio::test(start_paused = true)]
async fn notice_does_not_wait_for_client_that_waits_for_follower() {
    let group = Group::<Sum>::of(3, Config::default()).await;
    let leader = group.leader().await;
    let mut applied = group.members[&(leader % 3 + 1)].applied();
    for _ in 0..5 {
        write(&group, leader).await;
    }
    let mut times = Vec::new();
    for _ in 0..9 {
        let index = write(&group, leader).await;
        let began = timer::now();
        applied.wait_for(|applied| *applied >= index).await.unwrap();
        times.push(timer::now() - began);
        // The event reaches the client, and its next write the leader.
        tokio::time::sleep(2 * LATENCY).await;
    }
    times.sort();
    assert_eq!(times[times.len() / 2], LATENCY, "{times:?}");
}

#[tokio::test(start_paused = true)]
async fn lost_notice_confirms_neither_read_nor_lease() {
    let (group, leader) = cluster(Duration::from_millis(20)).await;
    let (member, began) = (&group.members[&leader], timer::now());
    write(&group, leader).await;
    group.wires.isolated.lock().insert(node(leader));
    member.read_index().await.unwrap_err();
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(!member.leads(timer::now() - began - Duration::from_millis(10)));
}
