//! The store works whenever a majority of its voters does: with cut links, hanging disks and distant voters.

use std::time::Duration;

use macula_core::features::{Feature, FeatureSet};
use macula_platform_raft::harness::Lane;
use macula_platform_raft::{self as raft, timer};
use macula_platform_storage::harness::node;
use test_needs::needs;

use crate::kv::harness::{World, answered};
use crate::kv::state::LeaseOwner;
use crate::kv::wire::{Forwarded, KvErrorResponse, KvRequest, KvResponse};
use crate::kv::{Consistency, Kv};

/// Longest time without writes.
const OUTAGE_MAX: Duration = Duration::from_secs(3);

const CLIENT: u8 = 50;

/// Returns three voters with their leader, and a client that has used them.
async fn cluster() -> (World, u8, Kv) {
    let world = World::of(3, raft::Config::default()).await;
    let kv = world.client_at(CLIENT, false);
    kv.put("key", "first").await.unwrap();
    let leader = world.leader().await;
    (world, leader, kv)
}

/// Asserts that a write and a read succeed in time.
async fn assert_available(kv: &Kv, within: Duration) {
    let began = timer::now();
    let revision = kv.put("key", "next").await.unwrap();
    assert_eq!(kv.get("key").await.unwrap().unwrap().modified, revision);
    let took = timer::now() - began;
    assert!(took < within, "a write and a read took {took:?}");
}

#[tokio::test(start_paused = true)]
async fn client_that_is_cut_off_from_leader_only_reads_and_writes() {
    for (loses_requests, loses_responses) in [(true, false), (false, true), (false, false)] {
        let (world, leader, kv) = cluster().await;
        let wires = &world.group.wires;
        let (client, to) = (node(CLIENT), node(leader));
        wires.one_way_cuts.lock().extend(loses_requests.then_some((client, to)));
        wires.one_way_cuts.lock().extend(loses_responses.then_some((to, client)));
        wires.cut_pair(CLIENT, leader, !loses_requests && !loses_responses);
        assert_available(&kv, Duration::from_secs(1)).await;
        for _ in 0..30 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            assert_available(&kv, Duration::from_millis(100)).await;
        }
        let lease = kv.grant(Duration::from_secs(60)).await.unwrap().lease;
        kv.keep_alive(lease).await.unwrap();
        let owner = world.group.members[&leader].state().lease_owner(lease);
        assert_eq!(owner, LeaseOwner::Node(client.into()));
        world.mend();
        for _ in 0..2 {
            tokio::time::sleep(Duration::from_secs(2)).await;
            kv.get("key").await.unwrap();
        }
        let asked = || (1..=3).map(|number| wires.asked(node(number), Lane::Kv)).sum::<u64>();
        let before = asked();
        kv.get("key").await.unwrap();
        assert_eq!(asked() - before, 1, "the request is still forwarded");
    }
}

#[tokio::test(start_paused = true)]
async fn voter_that_is_cut_off_from_leader_only_reads_and_writes() {
    let (world, leader, _) = cluster().await;
    let follower = leader % 3 + 1;
    let kv = world.client_at(follower, true);
    kv.put("key", "before").await.unwrap();
    world
        .group
        .wires
        .one_way_cuts
        .lock()
        .extend([(node(leader), node(follower)), (node(follower), node(leader))]);
    assert_available(&kv, Duration::from_secs(1)).await;
    assert_eq!(world.leader().await, leader);
}

#[needs(slow_tier)]
#[tokio::test(start_paused = true)]
async fn watch_on_voter_that_is_cut_off_from_leader_only_gets_events_in_time() {
    // Each follower tries the other voters in another order.
    for (step, leader_number) in
        [1, 2].into_iter().flat_map(|step| [1, 2, 3].map(|number| (step, number)))
    {
        let (world, _, writer) = cluster().await;
        writer.operator().transfer(node(leader_number)).await.unwrap();
        let leader = world.leader().await;
        let follower = (leader + step - 1) % 3 + 1;
        let mut watch = world.client_at(follower, true).watch("key", None).await.unwrap();
        let cuts = [(node(leader), node(follower)), (node(follower), node(leader))];
        world.group.wires.one_way_cuts.lock().extend(cuts);
        for _ in 0..20 {
            let revision = writer.put("key", "next").await.unwrap();
            let event = tokio::time::timeout(OUTAGE_MAX, watch.next()).await;
            assert_eq!(event.expect("the watch stalls").unwrap().revision, revision);
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn client_that_forwards_follows_the_next_leader() {
    let (mut world, leader, kv) = cluster().await;
    world.group.wires.cut_pair(CLIENT, leader, true);
    assert_available(&kv, Duration::from_secs(1)).await;
    world.kill(leader).await;
    assert_available(&kv, Duration::from_millis(1_200)).await;
}

#[tokio::test(start_paused = true)]
async fn nothing_is_forwarded_while_a_voter_lacks_the_feature() {
    let (world, leader, kv) = cluster().await;
    let held = FeatureSet::ALL.without(&[Feature::KvForwarding]);
    world.group.wires.features.lock().insert(node(leader), held);
    world.group.wires.cut_pair(CLIENT, leader, true);
    assert!(!kv.put("key", "next").await.unwrap_err().may_have_run());
    world.group.wires.features.lock().clear();
    assert_available(&kv, Duration::from_secs(1)).await;
}

#[tokio::test(start_paused = true)]
async fn leader_accepts_forwarded_requests_only_from_voters_and_only_once() {
    let (world, leader, _) = cluster().await;
    let forwarded = |request| {
        let (origin, request) = (node(CLIENT).into(), Box::new(request));
        KvRequest::Forwarded(Forwarded { origin, may_change_leases: true, request })
    };
    let get =
        || KvRequest::Get { key: "key".into(), level: Consistency::Linearizable, group: None };
    let (service, voter) = (&world.services[&leader], leader % 3 + 1);
    assert!(matches!(
        answered(service, voter, forwarded(get())).await,
        KvResponse::Got { item: Some(_), .. }
    ));
    let refused = answered(service, 51, forwarded(get())).await;
    assert!(
        matches!(refused, KvResponse::Declined(KvErrorResponse::Unavailable(_))),
        "{refused:?}"
    );
    for nested in [forwarded(get()), KvRequest::Snapshot] {
        let refused = answered(service, voter, forwarded(nested)).await;
        assert!(
            matches!(refused, KvResponse::Declined(KvErrorResponse::NoChange(_))),
            "{refused:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn leader_that_hears_no_voter_is_replaced() {
    let (world, leader, kv) = cluster().await;
    let others = (1..=3).filter(|number| *number != leader);
    world.group.wires.one_way_cuts.lock().extend(others.map(|other| (node(other), node(leader))));
    assert_available(&kv, OUTAGE_MAX).await;
    let next = world.leader().await;
    assert_ne!(next, leader);
    // The former leader returns as a follower.
    world.mend();
    tokio::time::sleep(OUTAGE_MAX).await;
    assert_eq!(
        world.group.members[&leader].leader_in_contact(),
        Some(world.group.members[&next].id())
    );
}

#[needs(slow_tier)]
#[tokio::test(flavor = "multi_thread")]
async fn leader_whose_disk_hangs_is_replaced_unless_all_disks_hang() {
    let (world, leader, kv) = cluster().await;
    let term = world.group.members[&leader].term();
    world.group.disks.values().for_each(|disk| disk.stall(true));
    let resumed = async {
        tokio::time::sleep(OUTAGE_MAX).await;
        world.group.disks.values().for_each(|disk| disk.stall(false));
    };
    tokio::join!(kv.put("key", "slow"), resumed).0.unwrap();
    assert_eq!(world.group.members[&leader].term(), term);
    world.group.disks[&leader].stall(true);
    // A member with a hanging disk ends by itself only after this timeout.
    let began = timer::now();
    // Reads make the leader send heartbeats, whose responses say nothing about its disk.
    let reads = async {
        loop {
            drop(tokio::time::timeout(Duration::from_millis(100), kv.get("key")).await);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let written = tokio::select! {
        written = kv.put("key", "next") => written,
        () = reads => unreachable!("the reads never end"),
    };
    world.group.disks[&leader].stall(false);
    written.unwrap();
    assert!(timer::now() - began < OUTAGE_MAX, "the write took {:?}", timer::now() - began);
    assert_ne!(world.leader().await, leader);
}

#[tokio::test(start_paused = true)]
async fn voters_600_ms_apart_elect_leaders_and_transfer_leadership() {
    for round_trip in [250, 600].map(Duration::from_millis) {
        let (mut world, leader, kv) = cluster().await;
        for (one, other) in [(1, 2), (1, 3), (2, 3), (CLIENT, 1), (CLIENT, 2), (CLIENT, 3)] {
            world.group.wires.slow_pair(one, other, round_trip / 2, u64::MAX);
        }
        let term = world.group.members[&leader].term();
        for _ in 0..20 {
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert_available(&kv, round_trip * 6).await;
            assert!(
                world.group.members.values().all(|member| member.leader_in_contact().is_some())
            );
        }
        assert_eq!(world.group.members[&leader].term(), term);
        let next = leader % 3 + 1;
        kv.operator().transfer(node(next)).await.unwrap();
        assert_eq!(world.leader().await, next);
        world.kill(next).await;
        assert_available(&kv, Duration::from_secs(1) + round_trip * 14).await;
    }
}

#[tokio::test(start_paused = true)]
async fn transfer_of_leadership_waits_for_half_a_lease_only_beside_earlier_release() {
    let half_lease = raft::Config::default().elections.lease / 2;
    for count in [3, 5] {
        let mut world = World::of(count, raft::Config::default()).await;
        let kv = world.client();
        let transfer = async |to| {
            let began = timer::now();
            kv.operator().transfer(node(to)).await.unwrap();
            kv.put("key", "value").await.unwrap();
            timer::now() - began
        };
        let took = transfer(2).await;
        assert!(took < half_lease / 2, "{count} voters took {took:?}");
        world.group.wires.features.lock().insert(node(1), FeatureSet::NONE);
        let took = transfer(3).await;
        assert!(took > half_lease, "{count} voters took {took:?}");
    }
}

#[needs(slow_tier)]
#[tokio::test(start_paused = true)]
async fn writes_continue_soon_after_each_transfer_of_leadership() {
    let (mut world, _, kv) = cluster().await;
    let operator = world.client().operator();
    for to in [2, 3, 1].repeat(8) {
        let writes = async {
            for _ in 0..30 {
                let began = timer::now();
                kv.put("key", "value").await.unwrap();
                let took = timer::now() - began;
                assert!(took < Duration::from_millis(140), "a write took {took:?}");
            }
        };
        tokio::join!(operator.transfer(node(to)), writes).0.unwrap();
    }
}
