//! The quota of the store, and the disk space of a voter.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use macula_platform_raft as raft;
use macula_platform_raft::harness::until;
use macula_platform_raft::snapshots::Snapshots;
use macula_platform_raft::types::SnapshotMeta;
use macula_platform_storage::harness::faulty::Faulty;
use macula_platform_storage::harness::node;
use test_needs::needs;

use crate::kv::command::{Compare, KvRejection, Txn, TxnCondition, TxnOp};
use crate::kv::harness::World;
use crate::kv::limits::PRESENCE;
use crate::kv::{Error, Kv, StoreSize};

const MB: usize = 1_000_000;

async fn single_voter(size: StoreSize) -> (World, Kv) {
    let mut world = World::of(1, raft::Config::default()).await;
    world.services[&1].limit_size(size);
    let kv = world.client();
    (world, kv)
}

fn value(len: usize) -> Bytes {
    vec![7; len].into()
}

/// Returns the length of all files of the first voter.
fn files_len(world: &World) -> usize {
    world.group.disks[&1].files_len()
}

#[tokio::test(start_paused = true)]
async fn store_at_its_quota_refuses_growth_and_works_again_after_deletion() {
    let (_world, kv) = single_voter(StoreSize { quota_kib: 64, ..StoreSize::default() }).await;
    kv.put("a", value(65_535)).await.unwrap();
    let refused = kv.put("b", "1").await.unwrap_err();
    assert!(matches!(refused, Error::Refused(KvRejection::Full { max: 65_536, .. })), "{refused}");
    assert!(refused.to_string().contains("consensus.quota_kib") && !refused.may_have_run());
    kv.put(format!("{PRESENCE}lobby/one"), "1").await.unwrap();
    assert_eq!(kv.delete_prefix(PRESENCE).await.unwrap(), 1);
    kv.put("a", value(65_535)).await.unwrap();
    assert_eq!(kv.delete_prefix("a").await.unwrap(), 1);
    kv.put("b", "1").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn member_cannot_fill_the_reserve_that_elections_need() {
    let (mut world, greedy) =
        single_voter(StoreSize { quota_kib: 64, ..StoreSize::default() }).await;
    let (other, ttl) = (world.client(), Duration::from_secs(600));
    let lease = greedy.grant(ttl).await.unwrap().lease;
    for len in [MB, 200_000, 20_000, 2_000] {
        for (prefix, lease) in [("a/", None), (PRESENCE, None), (PRESENCE, Some(lease))] {
            let put = |number| TxnOp::Put {
                key: format!("{prefix}{lease:?}/{len}/{number}").into(),
                value: value(len),
                lease,
            };
            join_all(
                (0..12).map(|number| greedy.txn(Txn { then: vec![put(number)], ..Txn::default() })),
            )
            .await;
        }
    }
    let len = world.group.members[&1].state().len();
    assert!(len > 2 << 20, "the member has used only {len} bytes");
    let lease = other.grant(ttl).await.unwrap().lease;
    other.put("macula/election/job", value(500_000)).lease(lease).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn concurrent_writes_neither_pass_the_quota_nor_keep_elections_from_the_reserve() {
    let (mut world, greedy) =
        single_voter(StoreSize { quota_kib: 1_000, ..StoreSize::default() }).await;
    let (other, ttl) = (world.client(), Duration::from_secs(600));
    let lease = other.grant(ttl).await.unwrap().lease;
    greedy.put("flag", value(MB)).await.unwrap();
    let conditions =
        vec![TxnCondition { key: "flag".into(), holds: Compare::Is(vec![8; MB].into()) }];
    let then = vec![TxnOp::Put { key: "more".into(), value: value(MB), lease: None }];
    let overwrites = join_all((0..8).map(|_| greedy.put("flag", vec![8; MB])));
    let conditional = greedy.txn(Txn { conditions, then, otherwise: Vec::new() });
    let (_, conditional, elected) = tokio::join!(
        overwrites,
        conditional,
        other.put("macula/election/job", value(100_000)).lease(lease)
    );
    assert!(
        matches!(conditional, Err(Error::Refused(KvRejection::Full { .. }))),
        "{conditional:?}"
    );
    elected.unwrap();
}

#[tokio::test(start_paused = true)]
async fn leader_keeps_the_configured_history_and_at_most_a_quarter_more() {
    let (world, kv) = single_voter(StoreSize { history_kib: 100, ..StoreSize::default() }).await;
    for count in 1..=200 {
        kv.put("k", value(4_095)).await.unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
        let len = world.group.members[&1].state().events_len();
        assert!(((count << 12).min(100 << 10)..=125 << 10).contains(&len), "{len} after {count}");
    }
}

#[needs(slow_tier)]
#[tokio::test(start_paused = true)]
async fn files_stay_small_under_rewriting_and_shrink_after_deletion() {
    let (mut world, kv) =
        single_voter(StoreSize { history_kib: 1_024, ..StoreSize::default() }).await;
    for _ in 0..3 {
        try_join_all((0..32).map(|_writer| kv.put("document", value(MB)))).await.unwrap();
        assert!(files_len(&world) < 60 * MB, "{} bytes", files_len(&world));
    }
    for number in 0..30 {
        kv.put(format!("key/{number}"), value(MB)).await.unwrap();
    }
    kv.operator().snapshot(Some(node(1))).await.unwrap();
    let snapshots_len = |world: &World| world.group.disks[&1].bytes("snapshots.redb").len();
    assert!(snapshots_len(&world) > 30 * MB);
    for number in 0..30 {
        kv.delete(format!("key/{number}")).await.unwrap();
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    until(|| snapshots_len(&world) < 12 * MB).await;
    world.kill(1).await;
    world.start(1).await.unwrap();
    assert_eq!(kv.get("document").await.unwrap().unwrap().value, value(MB));
    assert_eq!(kv.get("key/1").await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn space_of_replaced_snapshot_is_returned_after_its_last_reader() {
    let disk = Faulty::new(1);
    let snapshots = Snapshots::open(&disk).unwrap();
    let install = |chunks| {
        let mut writer = snapshots.begin();
        (0..chunks).try_for_each(|_chunk| writer.add(value(MB))).unwrap();
        writer.end().unwrap().install(&SnapshotMeta::default()).unwrap();
    };
    install(20);
    let reader = snapshots.current().unwrap().1;
    install(1);
    assert_eq!(reader.chunk(19).unwrap(), value(MB));
    drop(reader);
    tokio::select! {
        () = snapshots.clone().reclaim_when_released() => unreachable!(),
        () = until(|| disk.files_len() < 8 * MB) => {}
    }
}

#[tokio::test(start_paused = true)]
async fn voter_reports_progress_while_it_copies_the_store() {
    let mut world = World::of(1, raft::Config { kept_entries: 0, ..raft::Config::default() }).await;
    let kv = world.client();
    for number in 0..10 {
        kv.put(format!("key/{number}"), value(60_000)).await.unwrap();
    }
    kv.operator().snapshot(Some(node(1))).await.unwrap();
    world.start(2).await.unwrap();
    world.group.wires.slow_pair(1, 2, Duration::from_millis(5), 500_000);
    let (operator, member) = (kv.operator(), &world.group.members[&2]);
    let halfway =
        until(|| member.copy_percent().is_some_and(|percent| (40..60).contains(&percent)));
    tokio::join!(operator.add_learner(node(2)), halfway).0.unwrap();
    assert_eq!(member.copy_percent(), None);
}

#[tokio::test(start_paused = true)]
async fn restore_beyond_quota_changes_no_key() {
    let (_source, large) = single_voter(StoreSize::default()).await;
    large.put("large", value(100_000)).await.unwrap();
    let backup = large.backup().await.unwrap();
    let (_world, kv) = single_voter(StoreSize { quota_kib: 64, ..StoreSize::default() }).await;
    let revision = kv.put("live", "1").await.unwrap();
    let refused = kv.restore(&backup).force().await.unwrap_err();
    assert!(matches!(refused, Error::Refused(KvRejection::Full { len: 100_005, .. })), "{refused}");
    assert_eq!(kv.get("live").await.unwrap().unwrap().modified, revision);
}
