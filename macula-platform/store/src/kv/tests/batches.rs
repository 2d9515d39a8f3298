//! Concurrent reads and writes of a node share requests, and keep their own results.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use macula_core::features::{Feature, FeatureSet, Rollout};
use macula_platform_raft::harness::Lane;
use macula_platform_raft::{self as raft, timer};
use macula_platform_storage::harness::node;

use crate::kv::command::{Command, Compare, KvRejection, KvSessionRequest, NO_SESSION, Txn, TxnOp};
use crate::kv::harness::{World, answered};
use crate::kv::limits::VALUE_LEN_MAX;
use crate::kv::wire::{self, BATCH_COUNT_MAX, Consistency, KvErrorResponse, KvRequest, KvResponse};
use crate::kv::{Kv, StoreClientInternals as _};

const COUNT: u64 = 60;

/// Returns three voters with their leader, and a client with an open session.
async fn cluster() -> (World, u8, Kv) {
    let mut world = World::of(3, raft::Config::default()).await;
    let kv = world.client();
    kv.put("first", "1").await.unwrap();
    let leader = world.leader().await;
    (world, leader, kv)
}

/// Writes and reads many keys concurrently, and returns the number of requests to the leader.
async fn requests_of_load(world: &World, leader: u8, kv: &Kv) -> u64 {
    let before = world.group.wires.asked(node(leader), Lane::Kv);
    let key = |number| format!("key/{number}");
    let written = join_all((0..COUNT).map(|number| kv.put(key(number), number.to_string()))).await;
    let revisions: Vec<u64> = written.into_iter().map(Result::unwrap).collect();
    assert_eq!(BTreeSet::from_iter(&revisions).len(), revisions.len(), "writes share a revision");
    let found = join_all((0..COUNT).map(|number| kv.get(key(number)))).await;
    for ((number, found), revision) in (0..COUNT).zip(found).zip(revisions) {
        let item = found.unwrap().unwrap();
        assert_eq!((item.value, item.modified), (number.to_string().into(), revision));
    }
    world.group.wires.asked(node(leader), Lane::Kv) - before
}

#[tokio::test(start_paused = true)]
async fn requests_are_batched_only_while_all_voters_announce_the_feature() {
    let (world, leader, kv) = cluster().await;
    assert_eq!(requests_of_load(&world, leader, &kv).await, 4);
    let follower = node(leader % 3 + 1);
    world.group.wires.features.lock().insert(follower, FeatureSet::NONE);
    assert_eq!(kv.rollout(Feature::KvBatches), Rollout::Waiting(vec![follower]));
    assert_eq!(requests_of_load(&world, leader, &kv).await, 2 * COUNT);
}

#[tokio::test(start_paused = true)]
async fn requests_to_distant_leader_wait_for_no_earlier_response() {
    let (world, leader, _) = cluster().await;
    let (kv, round_trip) = (world.client_at(50, false), Duration::from_millis(100));
    kv.put("first", "1").await.unwrap();
    world.group.wires.slow_pair(50, leader, round_trip / 2, u64::MAX);
    let timed = |number: u32| {
        let kv = &kv;
        async move {
            tokio::time::sleep(Duration::from_millis(5) * number).await;
            let began = timer::now();
            kv.put("key", "1").await.unwrap();
            timer::now() - began
        }
    };
    let longest = join_all((0..30).map(timed)).await.into_iter().max().unwrap();
    assert!(longest < round_trip * 5 / 4, "{longest:?}");
}

#[tokio::test(start_paused = true)]
async fn results_that_exceed_the_response_of_a_batch_arrive_alone_and_once() {
    let (_world, _, kv) = cluster().await;
    let (keys, large) = (["a", "b", "c", "d", "e"], Bytes::from(vec![7; VALUE_LEN_MAX]));
    for key in keys {
        kv.put(key, large.clone()).await.unwrap();
    }
    for found in join_all(keys.map(|key| kv.get(key))).await {
        assert_eq!(found.unwrap().unwrap().value, large);
    }
    // A second deletion would find no value.
    for deleted in join_all(keys.map(|key| kv.delete(key))).await {
        assert_eq!(deleted.unwrap().unwrap().value, large);
    }
}

#[tokio::test(start_paused = true)]
async fn writes_of_a_batch_fail_separately_and_are_applied_once_across_a_failover() {
    let (mut world, leader, kv) = cluster().await;
    let (valid, no_lease, later) =
        tokio::join!(kv.put("a", "1"), kv.put("b", "1").lease(u64::MAX), kv.put("c", "1"));
    assert!(valid.is_ok() && later.is_ok());
    assert_eq!(no_lease, Err(KvRejection::NoLease(u64::MAX).into()));
    // The batch is committed, and its response is lost.
    world.group.wires.one_way_cuts.lock().insert((node(leader), node(102)));
    let create = |number| kv.compare_and_set(format!("key/{number}"), Compare::Absent, "1");
    let killed = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(world.group.members[&leader].state().get(b"key/1").is_some());
        world.kill(leader).await;
    };
    let (created, ()) = tokio::join!(join_all((0..COUNT).map(create)), killed);
    assert!(created.iter().all(|result| matches!(result, Ok(Ok(_)))), "{created:?}");
}

#[tokio::test(start_paused = true)]
async fn voter_applies_only_ordinary_transactions_of_a_batch_within_its_limit() {
    let (world, leader, _) = cluster().await;
    let service = &world.services[&leader];
    let command = Command::Grant { ttl_ms: 1_000 };
    let grant =
        KvSessionRequest { session: NO_SESSION, opened: 0, serial: 0, done_below: 0, command };
    let commands = vec![wire::write(&grant).unwrap(), Bytes::from_static(b"\xc1")];
    let response = answered(service, 50, KvRequest::Writes { commands, group: None }).await;
    let KvResponse::Batch(responses) = response else { panic!("{response:?}") };
    assert!(matches!(
        responses[..],
        [
            KvResponse::Deferred,
            KvResponse::Declined(KvErrorResponse::Refused(KvRejection::Unreadable(_)))
        ]
    ));
    let keys = vec![Bytes::from_static(b"key"); BATCH_COUNT_MAX + 1];
    let response =
        answered(service, 50, KvRequest::Reads { keys, level: Consistency::Lease, group: None })
            .await;
    assert!(matches!(
        response,
        KvResponse::Declined(KvErrorResponse::Refused(KvRejection::TooMany { .. }))
    ));
}

#[tokio::test(start_paused = true)]
async fn all_writes_of_a_batch_are_unknown_when_first_is_not_committed_in_time() {
    let mut config = raft::Config::default();
    // A leader without a quorum steps down after three leases, which is longer than the timeout of a write.
    config.elections.lease = Duration::from_secs(2);
    let world = World::of(2, config).await;
    let leader = world.leader().await;
    world.part(leader);
    let encode = |key: &'static str| {
        let then = vec![TxnOp::Put { key: key.into(), value: "1".into(), lease: None }];
        let command = Command::Txn(Txn { then, ..Txn::default() });
        let put =
            KvSessionRequest { session: NO_SESSION, opened: 0, serial: 0, done_below: 0, command };
        wire::write(&put).unwrap()
    };
    let writes = KvRequest::Writes { commands: vec![encode("a"), encode("b")], group: None };
    let response = answered(&world.services[&leader], 50, writes).await;
    let reason = "the command was not committed in time".to_owned();
    let unknown = KvResponse::Declined(KvErrorResponse::Unknown { reason, leader: None });
    assert_eq!(response, KvResponse::Batch(vec![unknown; 2]));
}
