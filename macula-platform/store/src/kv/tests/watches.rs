//! Watches that continue through all failures of the voters.

use std::time::Duration;

use macula_platform_raft::harness::{LATENCY, Lane, until};
use macula_platform_raft::{self as raft, timer};
use macula_platform_storage::harness::node;

use super::scripted::single;
use crate::kv::command::{Txn, TxnOp};
use crate::kv::harness::World;
use crate::kv::{Consistency, Kv, Watch, WatchError, WatchInternals as _, WatchUpdate};

/// The next events, as numbers.
async fn numbers(watch: &mut Watch, count: usize) -> Vec<u64> {
    let mut numbers = Vec::new();
    while numbers.len() < count {
        match watch.next().await {
            Ok(event) => {
                let value = event.item.unwrap().value;
                numbers.push(std::str::from_utf8(&value).unwrap().parse().unwrap());
            }
            Err(WatchError::NoAnswer(_)) => {}
            Err(error) => panic!("{error}"),
        }
    }
    numbers
}

#[tokio::test(start_paused = true)]
async fn watch_delivers_each_event_once_during_leader_failures() {
    let config = raft::Config { snapshot_entries: 40, kept_entries: 5, ..raft::Config::default() };
    let mut world = World::of(3, config).await;
    let writer = world.client();
    let mut watchers = tokio::task::JoinSet::new();
    for at in 0..6_u8 {
        // Some watches use the network, and some a voter on their own node.
        let kv = if at < 3 { world.client() } else { world.client_at(at - 2, true) };
        let mut watch = kv.watch("key/", None).await.unwrap();
        watchers.spawn(async move { numbers(&mut watch, 150).await });
    }
    let written = tokio::spawn(async move {
        for number in 0..150 {
            writer.put("other", "x").await.unwrap();
            writer.put(format!("key/{}", number % 7), number.to_string()).await.unwrap();
            tokio::time::sleep(Duration::from_millis(40)).await;
        }
    });
    for round in 0..5 {
        tokio::time::sleep(Duration::from_millis(800)).await;
        let leader = world.leader().await;
        match round % 3 {
            0 => {
                world.kill(leader).await;
                // Long enough that it gets a snapshot.
                tokio::time::sleep(Duration::from_millis(1_500)).await;
                world.start(leader).await.unwrap();
            }
            1 => {
                world.part(leader);
                tokio::time::sleep(Duration::from_millis(1_500)).await;
                world.mend();
            }
            _ => {
                let other = world.group.members.keys().find(|number| **number != leader);
                let other = node(*other.unwrap());
                world.client().operator().transfer(other).await.unwrap();
            }
        }
    }
    written.await.unwrap();
    while let Some(seen) = watchers.join_next().await {
        assert_eq!(seen.unwrap(), (0..150).collect::<Vec<u64>>());
    }
}

#[tokio::test(start_paused = true)]
async fn watch_reports_gap_only_after_missed_compacted_events() {
    let mut world = World::of(3, raft::Config::default()).await;
    let kv = world.client();
    let first = kv.put("a", "1").await.unwrap();
    let mut early = kv.watch("", Some(first)).await.unwrap();
    for _ in 0..10 {
        kv.put("a", "2").await.unwrap();
    }
    let middle = kv.get("a").await.unwrap().unwrap().modified;
    let mut late = kv.watch("", Some(middle)).await.unwrap();
    kv.put("a", "3").await.unwrap();
    kv.compact(middle).await.unwrap();
    let gap = early.next().await.unwrap_err();
    assert_eq!(gap, WatchError::Gap { after: first, oldest: middle });
    // The gap is permanent.
    assert_eq!(early.next().await.unwrap_err(), gap);
    assert_eq!(early.revision(), first);
    // A watch that has all events up to the compaction continues.
    assert_eq!(late.next().await.unwrap().item.unwrap().value, "3");
    // A watch for rare events does not fall behind the compaction.
    let mut rare = kv.watch("rare", None).await.unwrap();
    for round in 0..5 {
        let quiet = tokio::time::timeout(Duration::from_secs(11), rare.next()).await;
        assert!(quiet.is_err(), "{quiet:?}");
        let revision = kv.put("a", round.to_string()).await.unwrap();
        let quiet = tokio::time::timeout(Duration::from_secs(11), rare.next()).await;
        assert!(quiet.is_err(), "{quiet:?}");
        kv.compact(revision).await.unwrap();
    }
    kv.put("rare/1", "x").await.unwrap();
    assert_eq!(rare.next().await.unwrap().key, "rare/1");
}

#[tokio::test(start_paused = true)]
async fn watch_continues_with_another_voter_when_local_one_is_disconnected() {
    let mut world = World::of(3, raft::Config::default()).await;
    let leader = world.leader().await;
    let other = (1..=3).find(|number| *number != leader).unwrap();
    let kv = world.client_at(other, true);
    let mut watch = kv.watch("a", None).await.unwrap();
    let writer = world.client();
    writer.put("a", "1").await.unwrap();
    assert_eq!(watch.next().await.unwrap().item.unwrap().value, "1");
    // The node's own member is disconnected, and its client is not.
    world.part(other);
    writer.put("a", "2").await.unwrap();
    let next = tokio::time::timeout(Duration::from_secs(60), watch.next()).await;
    assert_eq!(next.expect("silence").unwrap().item.unwrap().value, "2");
    // If no voter is reachable, the watch reports that and misses no event.
    (1..=3).for_each(|number| world.cut(number));
    let error = tokio::time::timeout(Duration::from_secs(60), watch.next()).await;
    let error = error.expect("silence").unwrap_err();
    assert!(matches!(error, WatchError::NoAnswer(_)), "{error}");
    world.mend();
    writer.put("a", "3").await.unwrap();
    loop {
        match watch.next().await {
            Ok(event) => break assert_eq!(event.item.unwrap().value, "3"),
            Err(error) => assert!(matches!(error, WatchError::NoAnswer(_)), "{error}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn idle_watch_requests_no_events() {
    let mut world = World::of(1, raft::Config::default()).await;
    world.config.watch_events_max = 10;
    let (kv, writer) = (world.client(), world.client());
    let mut watch = kv.watch("", None).await.unwrap();
    for number in 0..500 {
        writer.put("a", number.to_string()).await.unwrap();
    }
    let asked = world.group.wires.asked(node(1), Lane::Kv);
    assert_eq!(numbers(&mut watch, 5).await, (0..5).collect::<Vec<_>>());
    let more = world.group.wires.asked(node(1), Lane::Kv) - asked;
    assert_eq!(more, 1);
    assert_eq!(numbers(&mut watch, 495).await, (5..500).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn watch_resumes_from_progress_without_gap_after_compaction() {
    let mut world = World::of(3, raft::Config::default()).await;
    let kv = world.client();
    let mut watch = kv.watch("rare/", None).await.unwrap();
    let other = kv.put("other", "1").await.unwrap();
    let update = tokio::time::timeout(Duration::from_secs(2), watch.next_update()).await;
    assert_eq!(update, Ok(Ok(WatchUpdate::Progress(other))));
    let idle = tokio::time::timeout(Duration::from_secs(30), watch.next_update()).await;
    assert!(idle.is_err(), "a notice without progress: {idle:?}");

    // The history begins with a revision of two events. No notice comes between them.
    let before = kv.put("other", "2").await.unwrap();
    let put = |key: &'static str| TxnOp::Put { key: key.into(), value: "1".into(), lease: None };
    let then = vec![put("rare/1"), put("rare/2")];
    let both = kv.txn(Txn { then, ..Txn::default() }).await.unwrap().revision;
    let mut watch = kv.watch("rare/", Some(other)).await.unwrap();
    assert!(matches!(watch.next_update().await, Ok(WatchUpdate::Event(_))));
    kv.compact(before).await.unwrap();
    let mut resumed = kv.watch("rare/", Some(watch.revision())).await.unwrap();
    assert_eq!(resumed.next().await.unwrap().key, "rare/1");
    assert!(matches!(watch.next_update().await, Ok(WatchUpdate::Event(_))));
    assert_eq!(watch.next_update().await, Ok(WatchUpdate::Progress(both)));
}

#[tokio::test(start_paused = true)]
async fn watch_request_returns_buffered_events_first() {
    let (_world, kv) = single().await;
    let mut watch = kv.watch("", None).await.unwrap();
    kv.put("a", "1").await.unwrap();
    let second = kv.put("b", "2").await.unwrap();
    assert_eq!(watch.next().await.unwrap().key, "a");
    kv.put("c", "3").await.unwrap();
    let buffered = watch.request(false).await.unwrap();
    assert_eq!(buffered.into_iter().map(|event| event.key).collect::<Vec<_>>(), ["b"]);
    assert_eq!(watch.revision(), second);
}

#[tokio::test(start_paused = true)]
async fn parked_watch_reports_no_gap_for_deleted_events_of_other_keys() {
    let (world, kv) = single().await;
    let mut watch = kv.watch("rare/", None).await.unwrap();
    let event = tokio::spawn(async move { watch.next().await });
    until(|| world.services[&1].watches() == 1).await;

    for _ in 0..2 {
        let other = kv.put("other", "1").await.unwrap();
        kv.compact(other).await.unwrap();
    }
    kv.put("rare/1", "1").await.unwrap();
    assert_eq!(event.await.unwrap().unwrap().key, "rare/1");
}

#[tokio::test(start_paused = true)]
async fn overdue_progress_is_reported_with_the_next_change() {
    let (_world, kv) = single().await;
    let mut watch = kv.watch("rare/", None).await.unwrap();
    let idle = tokio::time::sleep(Duration::from_millis(1_100));
    let (update, (other, written_at)) = tokio::join!(watch.next_update(), async {
        idle.await;
        (kv.put("other", "1").await.unwrap(), timer::now())
    });
    assert_eq!(update, Ok(WatchUpdate::Progress(other)));
    assert!(timer::now() - written_at <= LATENCY);
}

/// Time within which a commit notice has its effect: far less than the interval of heartbeats.
const NOTICE_TIME: Duration = LATENCY.saturating_mul(6);

/// Returns three voters, a follower, its local client, and a client of another node.
async fn with_follower() -> (World, u8, Kv, Kv) {
    let mut world = World::of(3, raft::Config::default()).await;
    let follower = world.leader().await % 3 + 1;
    let (local, writer) = (world.client_at(follower, true), world.client());
    (world, follower, local, writer)
}

#[tokio::test(start_paused = true)]
async fn follower_gets_commit_notices_only_for_the_keys_of_its_watches() {
    let (world, follower, local, writer) = with_follower().await;
    let mut watch = local.watch("watched/", None).await.unwrap();
    let _watching = tokio::spawn(async move { while watch.next().await.is_ok() {} });

    // A heartbeat may bring one commit or another.
    let prompt_count = async |key: &'static str| {
        let mut count = 0;
        for _ in 0..10 {
            let revision = writer.put(key, "1").await.unwrap();
            tokio::time::sleep(NOTICE_TIME).await;
            count += u32::from(world.group.members[&follower].state().revision() == revision);
            tokio::time::sleep(NOTICE_TIME * 4).await;
        }
        count
    };
    assert!(prompt_count("other").await < 5);
    assert_eq!(prompt_count("watched/key").await, 10);
}

#[tokio::test(start_paused = true)]
async fn watch_at_follower_waits_for_no_heartbeat() {
    let (_world, _, local, writer) = with_follower().await;
    for round in 0..5 {
        let lease = writer.grant(Duration::from_secs(60)).await.unwrap().lease;
        let mut watch = local.watch("key", None).await.unwrap();

        // The watch comes after the commit of the put, and before that of the revocation.
        writer.put("key", "1").lease(lease).await.unwrap();
        let put = tokio::time::timeout(NOTICE_TIME, watch.next()).await;
        assert!(matches!(put, Ok(Ok(_))), "round {round}: {put:?}");

        let ((deletion, seen_at), revoked_at) =
            tokio::join!(async { (watch.next().await, timer::now()) }, async {
                tokio::time::sleep(NOTICE_TIME * 4).await;
                writer.revoke(lease).await.unwrap();
                timer::now()
            });
        assert!(deletion.unwrap().item.is_none() && seen_at <= revoked_at + NOTICE_TIME);
    }
}

#[tokio::test(start_paused = true)]
async fn repeated_stale_reads_at_follower_wait_for_no_heartbeat() {
    let (_world, _, local, writer) = with_follower().await;
    let read = || local.get("key").consistency(Consistency::Stale);
    read().await.unwrap();
    for _ in 0..10 {
        let revision = writer.put("key", "1").await.unwrap();
        tokio::time::sleep(NOTICE_TIME).await;
        assert_eq!(read().await.unwrap().map(|item| item.modified), Some(revision));
        tokio::time::sleep(NOTICE_TIME * 4).await;
    }
}
