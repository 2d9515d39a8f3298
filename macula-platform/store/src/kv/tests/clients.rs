//! Clients that find the leader, and go on when it is another one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::network::RequestHandler as _;
use macula_platform_raft as raft;
use macula_platform_raft::harness::{Lane, until};
use macula_platform_storage::harness::node;
use test_needs::needs;

use crate::kv::command::{Compare, KvRejection, Txn, TxnCondition, TxnOp};
use crate::kv::harness::{Skewed, World, answered};
use crate::kv::limits::{KEY_LEN_MAX, PAGE_MAX, VALUE_LEN_MAX};
use crate::kv::wire::{KvErrorResponse, KvRequest, KvResponse};
use crate::kv::{Config, Consistency, Error};

fn base() -> raft::Config {
    raft::Config::default()
}

#[tokio::test(start_paused = true)]
async fn single_voter_supports_all_client_requests() {
    let mut world = World::of(1, base()).await;
    let kv = world.client();
    assert_eq!(kv.get("a").await.unwrap(), None);
    let first = kv.put("a", "1").await.unwrap();
    let item = kv.get("a").await.unwrap().unwrap();
    assert_eq!((item.value.as_ref(), item.created, item.version), (&b"1"[..], first, 1));
    let second = kv.compare_and_set("a", Compare::ModifiedAt(first), "2").await.unwrap().unwrap();
    assert!(second > first);
    let there = kv.compare_and_set("a", Compare::Absent, "3").await.unwrap().unwrap_err();
    assert_eq!(there.unwrap().value, "2");
    let conditions = vec![TxnCondition { key: "b".into(), holds: Compare::Absent }];
    let put = |key: &'static str| TxnOp::Put { key: key.into(), value: "x".into(), lease: None };
    let txn = Txn { conditions, then: vec![put("b"), put("c")], otherwise: vec![] };
    assert!(kv.txn(txn.clone()).await.unwrap().held);
    assert!(!kv.txn(txn).await.unwrap().held);
    assert_eq!(kv.delete("b").await.unwrap().unwrap().value, "x");
    assert_eq!(kv.delete("b").await.unwrap(), None);
    let page = kv.range("a", None, 10, Consistency::Stale).await.unwrap();
    assert_eq!(page.items.iter().map(|(key, _)| key.as_ref()).collect::<Vec<_>>(), [b"a", b"c"]);
    #[expect(deprecated, reason = "the released form is covered too")]
    let typed = kv.typed::<(u8, String)>();
    let value = (7, "seven".to_owned());
    let revision = typed.put("typed", &value).await.unwrap();
    assert_eq!(typed.get("typed").await.unwrap(), Some((value.clone(), revision)));
    assert_eq!(typed.compare_and_set("typed", None, &value).await.unwrap(), None);
    assert!(typed.compare_and_set("typed", Some(revision), &value).await.unwrap().is_some());
    assert!(matches!(typed.get("a").await, Err(Error::Decode { .. })));
}

#[tokio::test(start_paused = true)]
async fn prefix_read_returns_all_keys_in_pages() {
    let mut world = World::of(1, base()).await;
    let kv = world.client();
    for some in 0..25_usize {
        let then = (0..100).map(|number| TxnOp::Put {
            key: format!("key/{:04}", some * 100 + number).into(),
            value: "x".into(),
            lease: None,
        });
        kv.txn(Txn { then: then.collect(), ..Txn::default() }).await.unwrap();
    }
    kv.put("other", "x").await.unwrap();
    let (mut pages, mut sizes, mut keys) = (kv.prefix("key/"), vec![], vec![]);
    while let Some(page) = pages.next().await.unwrap() {
        sizes.push(page.items.len());
        keys.extend(page.items.into_iter().map(|(key, _)| key));
    }
    assert_eq!(sizes, [PAGE_MAX, PAGE_MAX, 500]);
    assert!(keys.is_sorted() && keys.iter().all(|key| key.starts_with(b"key/")));
}

#[tokio::test(start_paused = true)]
async fn client_rejects_oversized_requests_before_sending() {
    let mut world = World::of(1, base()).await;
    let kv = world.client();
    let (long_key, long_value) = (vec![0; KEY_LEN_MAX + 1], vec![0; VALUE_LEN_MAX + 1]);
    let many = Txn { then: vec![TxnOp::Get("k".into()); 129], ..Txn::default() };
    let asked = world.group.wires.asked(node(1), Lane::Kv);
    let told = [
        kv.get(long_key.clone()).await.unwrap_err(),
        kv.put("k", long_value).await.unwrap_err(),
        kv.txn(many).await.unwrap_err(),
        kv.grant(Duration::from_millis(1)).await.unwrap_err(),
        kv.watch(long_key, None).await.unwrap_err(),
    ];
    assert!(told.iter().all(|error| matches!(error, Error::Refused(_)) && !error.may_have_run()));
    assert_eq!(world.group.wires.asked(node(1), Lane::Kv), asked);
    // Only the cluster can reject an unknown lease.
    let refused = kv.put("k", "v").lease(77).await.unwrap_err();
    assert_eq!(refused, Error::Refused(KvRejection::NoLease(77)));
}

#[tokio::test(start_paused = true)]
async fn client_follows_redirect_and_stays_with_leader() {
    let mut world = World::of(3, base()).await;
    let leader = world.leader().await;
    let kv = world.client();
    kv.put("a", "1").await.unwrap();
    let asked = |number| world.group.wires.asked(node(number), Lane::Kv);
    let before: Vec<u64> = (1..=3).map(asked).collect();
    for _ in 0..10 {
        kv.put("a", "2").await.unwrap();
        kv.get("a").await.unwrap();
    }
    for number in 1..=3_u8 {
        let more = asked(number) - before[usize::from(number) - 1];
        assert_eq!(more, if number == leader { 20 } else { 0 }, "{number}, {leader} leads");
    }
    // A voter's own client does not use the network.
    let before = asked(leader);
    let own = world.client_at(leader, true);
    own.put("a", "3").await.unwrap();
    assert_eq!(own.get("a").await.unwrap().unwrap().value, "3");
    assert_eq!(asked(leader), before);
    let other = (1..=3).find(|number| *number != leader).unwrap();
    let follower = world.client_at(other, true);
    assert_eq!(
        follower.get("a").consistency(Consistency::Stale).await.unwrap().unwrap().version,
        12
    );
    assert_eq!(asked(leader), before);
    assert_eq!(follower.get("a").await.unwrap().unwrap().value, "3");
    assert_eq!(asked(leader), before + 1);
}

#[needs(slow_tier)]
#[tokio::test(start_paused = true)]
async fn writes_apply_exactly_once_during_leader_failures() {
    const WRITERS: u64 = 3;
    let mut world = World::of(3, base()).await;
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..WRITERS {
        let kv = world.client();
        writers.spawn(async move {
            for _ in 0..1_000 {
                kv.put(format!("writer/{writer}"), "x").await.unwrap();
                tokio::time::sleep(Duration::from_millis(3)).await;
            }
        });
    }
    for round in 0..6 {
        tokio::time::sleep(Duration::from_millis(700)).await;
        let leader = world.leader().await;
        if round % 2 == 0 {
            world.kill(leader).await;
            tokio::time::sleep(Duration::from_millis(700)).await;
            world.start(leader).await.unwrap();
        } else {
            world.cut(leader);
            tokio::time::sleep(Duration::from_millis(1_500)).await;
            world.mend();
        }
    }
    while let Some(written) = writers.join_next().await {
        written.unwrap();
    }
    let kv = world.client();
    for writer in 0..WRITERS {
        let item = kv.get(format!("writer/{writer}")).await.unwrap().unwrap();
        assert_eq!(item.version, 1_000, "writer {writer}");
    }
}

#[tokio::test(start_paused = true)]
async fn client_leaves_silent_leader_when_another_voter_leads() {
    let mut world = World::of(3, base()).await;
    let kv = world.client();
    for _ in 0..5 {
        kv.put("a", "x").await.unwrap();
        let leader = world.leader().await;
        // The leader accepts commands, and cannot commit them.
        world.part(leader);
        let began = raft::timer::now();
        kv.put("a", "x").await.unwrap();
        let took = raft::timer::now() - began;
        assert!(took < Duration::from_millis(1_500), "{took:?}");
        world.mend();
    }
    assert_eq!(kv.get("a").await.unwrap().unwrap().version, 10);
}

#[tokio::test(start_paused = true)]
async fn error_reports_if_request_may_have_been_applied() {
    let mut world = World::of(3, base()).await;
    world.config.within_ms = 3_000;
    let (kv, stranger) = (world.client(), world.client());
    kv.put("a", "1").await.unwrap();
    let leader = world.leader().await;
    // The request arrives, and its response does not.
    let isolated = async {
        tokio::time::sleep(Duration::from_micros(1_500)).await;
        (1..=3).for_each(|number| world.cut(number));
    };
    let (unknown, ()) = tokio::join!(kv.put("a", "2"), isolated);
    let unknown = unknown.unwrap_err();
    assert!(matches!(unknown, Error::Unknown(_)) && unknown.may_have_run(), "{unknown:?}");
    // No voter is reachable.
    let not_done = stranger.put("b", "1").await.unwrap_err();
    assert!(matches!(not_done, Error::NotDone(_)) && !not_done.may_have_run(), "{not_done:?}");
    world.mend();
    assert_eq!(kv.get("b").await.unwrap(), None);
    assert!(world.group.members.contains_key(&leader));
}

#[tokio::test(start_paused = true)]
async fn concurrent_reads_share_read_index_rounds() {
    let mut world = World::of(3, base()).await;
    let leader = world.leader().await;
    let member = Arc::clone(&world.group.members[&leader]);
    let kv = world.client();
    kv.put("a", "1").await.unwrap();
    let before = member.read_rounds();
    let mut reads = tokio::task::JoinSet::new();
    for _ in 0..200 {
        let kv = kv.clone();
        reads.spawn(async move { kv.get("a").await.unwrap().unwrap().version });
    }
    while let Some(read) = reads.join_next().await {
        assert_eq!(read.unwrap(), 1);
    }
    let rounds = member.read_rounds() - before;
    assert!((1..=2).contains(&rounds), "{rounds} rounds");
    // A cancelled read does not block the other one.
    let gone = tokio::time::timeout(Duration::from_millis(1), member.read_index());
    let (gone, stays) = tokio::join!(gone, member.read_index());
    assert!(gone.is_err() && stays.is_ok());
}

#[tokio::test(start_paused = true)]
async fn lease_read_skips_quorum_only_while_lease_is_valid() {
    let mut world = World::of(3, base()).await;
    let leader = world.leader().await;
    let kv = world.client();
    kv.put("a", "1").await.unwrap();
    kv.get("a").await.unwrap();
    let member = Arc::clone(&world.group.members[&leader]);
    let before = member.read_rounds();
    for _ in 0..50 {
        assert!(kv.get("a").consistency(Consistency::Lease).await.unwrap().is_some());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(member.read_rounds(), before);
    // Cut off it believes for less than the lease that it leads; before another one can.
    world.cut(leader);
    let lease_end = member.lease_until().unwrap();
    assert!(lease_end - member.now() < Duration::from_millis(450));
    until(|| member.lease_until().is_none_or(|until| until <= member.now())).await;
    assert!(
        world
            .group
            .members
            .values()
            .all(|other| { other.id() == member.id() || other.leader() != Some(other.id()) })
    );
    let service = world.services[&leader].clone();
    let ask = KvRequest::Get { key: "a".into(), level: Consistency::Lease, group: None };
    let reply = answered(&service, leader, ask).await;
    assert!(matches!(reply, KvResponse::Declined(KvErrorResponse::NotLeader(_))), "{reply:?}");
}

#[tokio::test(start_paused = true)]
async fn lease_read_confirms_leadership_after_process_suspension() {
    let world = World::empty(base()).grown(3).await;
    let leader = world.leader().await;
    let member = Arc::clone(&world.group.members[&leader]);
    member.read_index().await.unwrap();
    let before = member.read_rounds();
    let looks = std::sync::atomic::AtomicU32::new(0);
    // The process is suspended during the read: the clock advances, and the lease expires.
    let look = |_: &_| {
        let looks = looks.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        if looks == 0 {
            let pass = std::pin::pin!(tokio::time::advance(Duration::from_secs(10)));
            let mut context = std::task::Context::from_waker(std::task::Waker::noop());
            // No other task runs meanwhile.
            let _passed = Future::poll(pass, &mut context);
        }
        looks
    };
    let seen = crate::kv::server::read(&member, Consistency::Lease, look).await;
    // Either the leader was confirmed and the read repeated, or the member no longer leads.
    assert_ne!(seen.ok(), Some(0));
    assert!(member.read_rounds() > before);
}

#[tokio::test(start_paused = true)]
async fn overload_is_rejected_with_specific_errors_and_clients_recover() {
    let mut world = World::empty(base());
    world.config =
        Config { requests_max: 1, watches_max: 2, asks_per_s_max: 10, ..Config::default() };
    let mut world = world.grown(1).await;
    let service = world.services[&1].clone();
    let get = || KvRequest::Get { key: "a".into(), level: Consistency::Linearizable, group: None };
    let batch =
        KvRequest::Reads { keys: vec!["a".into(); 11], level: Consistency::Stale, group: None };
    assert!(matches!(answered(&service, 9, batch).await, KvResponse::Deferred));
    let (first, second) = tokio::join!(answered(&service, 1, get()), answered(&service, 1, get()));
    assert!(matches!(first, KvResponse::Got { .. }), "{first:?}");
    assert!(matches!(second, KvResponse::Declined(KvErrorResponse::Busy(_))), "{second:?}");
    let wait = || {
        let (prefix, after, max, wait_ms) = ("a".into(), 0, 1, 1_000);
        answered(
            &service,
            1,
            KvRequest::Events { prefix, after, max, wait_ms, wants_progress: false, group: None },
        )
    };
    let (first, second, third) = tokio::join!(wait(), wait(), wait());
    assert!(matches!((first, second), (KvResponse::Events(_), KvResponse::Events(_))));
    assert!(matches!(third, KvResponse::Declined(KvErrorResponse::Busy(_))), "{third:?}");
    // A client of another node exceeds its rate limit, and waits.
    let kv = world.client();
    for _ in 0..30 {
        kv.put("a", "x").await.unwrap();
    }
    let mut answers = Vec::new();
    for _ in 0..15 {
        answers.push(answered(&service, 50, get()).await);
    }
    let refused = |reply: &&KvResponse| {
        matches!(reply, KvResponse::Declined(KvErrorResponse::RateLimited { .. }))
    };
    assert_eq!(answers.iter().filter(refused).count(), 5);
    let nonsense = service.serve(node(60), Bytes::from_static(b"nonsense")).await;
    assert!(nonsense.is_err());
}

#[tokio::test(start_paused = true)]
async fn leader_lease_ends_in_time_with_fast_or_slow_clock() {
    for rate in [900, 1_100] {
        let mut world = World::empty(base());
        world.group.timers.insert(1, Skewed::new(rate));
        let mut world = world.grown(3).await;
        let kv = world.client();
        kv.operator().transfer(node(1)).await.ok();
        until(|| world.group.members[&1].leader() == Some(world.group.members[&1].id())).await;
        let member = Arc::clone(&world.group.members[&1]);
        member.read_index().await.unwrap();
        world.cut(1);
        let mut ended = None;
        let began = raft::timer::now();
        until(|| {
            let now = raft::timer::now();
            if ended.is_none() && member.lease_until().is_none_or(|until| until <= member.now()) {
                ended = Some(now);
            }
            let others = world.group.members.values().filter(|other| other.id() != member.id());
            others.into_iter().any(|other| other.leader() == Some(other.id()))
        })
        .await;
        let ended = ended.expect("the lease ends before another one leads") - began;
        assert!(ended <= Duration::from_millis(505), "{rate}: {ended:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn write_succeeds_once_if_each_commit_takes_longer_than_an_attempt() {
    let mut world = World::of(3, base()).await;
    for (one, other) in [(1, 2), (1, 3), (2, 3)] {
        world.group.wires.slow_pair(one, other, Duration::from_millis(80), 1 << 30);
    }
    world.config.attempt_ms = 50;
    let revision = world.client().put("a", "1").await.unwrap();
    world.mend();
    let item = world.client().get("a").await.unwrap().unwrap();
    assert_eq!((item.modified, item.version), (revision, 1));
}
