//! Writes of different nodes that wait for an entry in flight share the next one.

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use macula_core::features::{Feature, FeatureSet};
use macula_core::wire::decode;
use macula_platform_raft::harness::until;
use macula_platform_raft::{self as raft, timer};
use macula_platform_storage::harness::node;

use crate::kv::command::{
    Command, Compare, KvCommandResult, KvRejection, SessionHeader, Txn, TxnCondition, TxnOp,
};
use crate::kv::harness::{World, answered};
use crate::kv::limits::{HOSTED_ROWS, ROW_FENCES, VALUE_LEN_MAX};
use crate::kv::state::KvMember;
use crate::kv::wire::{KvRequest, KvResponse};
use crate::kv::{Error, Kv, StoreClientInternals as _};

/// Three voters, and clients on different nodes with open sessions.
struct MergingCluster {
    world: World,
    leader: u8,
    clients: [Kv; 4],
    /// Client whose write is in flight while those of the others arrive.
    first: Kv,
}

impl MergingCluster {
    async fn new() -> Self {
        let mut world = World::of(3, raft::Config::default()).await;
        let leader = world.leader().await;
        let clients = [(); 4].map(|()| world.client());
        let first = world.client_at(leader, true);
        for kv in clients.iter().chain([&first]) {
            kv.put("open", "1").await.unwrap();
        }
        Self { world, leader, clients, first }
    }

    /// Returns a cluster whose log has shared entries already.
    async fn sharing() -> Self {
        let cluster = Self::new().await;
        join_all(["a", "b", "c"].map(|key| cluster.first.put(key, "1"))).await;
        assert!(cluster.member().state().has_shared_entries());
        cluster
    }

    fn member(&self) -> &KvMember {
        &self.world.group.members[&self.leader]
    }

    fn last_index(&self) -> u64 {
        self.member().last_entry().unwrap().0
    }

    /// Runs writes that arrive behind an entry in flight. Returns their results, and the number of their entries.
    async fn behind_entry<T>(&self, writes: impl Future<Output = T>) -> (T, u64) {
        let before = self.last_index();
        let (first, results) = tokio::join!(biased; self.first.put("first", "1"), writes);
        first.unwrap();
        (results, self.last_index() - before - 1)
    }
}

fn row(number: usize) -> Bytes {
    format!("{HOSTED_ROWS}state/cart/{number}").into()
}

/// Returns the commit of a host, whose fence may have to exist and does not.
fn commit(number: usize, len: usize, fence: Compare) -> Txn {
    let fence = TxnCondition { key: format!("{ROW_FENCES}cart/{number}").into(), holds: fence };
    let put = TxnOp::Put { key: row(number), value: vec![1; len].into(), lease: None };
    Txn { conditions: vec![fence], then: vec![put], otherwise: Vec::new() }
}

#[tokio::test(start_paused = true)]
async fn commits_of_hosts_share_an_entry_and_keep_their_fences_and_results() {
    let cluster = MergingCluster::new().await;
    let mut refused = commit(2, 1, Compare::Absent);
    refused.then.push(TxnOp::Put { key: "leased".into(), value: "1".into(), lease: Some(1) });
    let txns = [
        commit(0, 1, Compare::Absent),
        commit(1, 1, Compare::Exists),
        refused,
        commit(3, 1, Compare::Absent),
    ];

    let commits = cluster.clients.iter().zip(txns).map(|(kv, txn)| kv.blind_txn(txn));
    let (results, entries) = cluster.behind_entry(join_all(commits)).await;
    assert_eq!(
        results,
        [Ok(true), Ok(false), Err(Error::Refused(KvRejection::NoLease(1))), Ok(true)]
    );
    assert_eq!(entries, 1);

    let members = &cluster.world.group.members;
    until(|| members.values().all(|member| *member.state() == *cluster.member().state())).await;
    let is_stored = |number| cluster.member().state().item(&row(number)).is_some();
    assert_eq!([0, 1, 2, 3].map(is_stored), [true, false, false, true]);
}

#[tokio::test(start_paused = true)]
async fn writes_of_programs_are_merged_only_once_the_log_has_shared_entries() {
    for (cluster, expected) in
        [(MergingCluster::new().await, 4), (MergingCluster::sharing().await, 1)]
    {
        let puts = cluster.clients.iter().map(|kv| kv.put("key", "1"));
        let (revisions, entries) = cluster.behind_entry(join_all(puts)).await;
        assert_eq!(entries, expected);

        let last = revisions.into_iter().map(Result::unwrap).max();
        let item = cluster.first.get("key").await.unwrap().unwrap();
        assert_eq!((item.version, Some(item.modified)), (4, last));
    }
}

#[tokio::test(start_paused = true)]
async fn commits_are_not_merged_while_a_member_lacks_the_feature() {
    let cluster = MergingCluster::new().await;
    let earlier = FeatureSet::ALL.without(&[Feature::KvSharedEntries]);
    cluster.world.group.wires.features.lock().insert(node(cluster.leader % 3 + 1), earlier);

    let commits = cluster.clients.iter().map(|kv| kv.blind_txn(commit(0, 1, Compare::Absent)));
    let (_, entries) = cluster.behind_entry(join_all(commits)).await;
    assert_eq!(entries, 4);
    assert!(!cluster.member().state().has_shared_entries());
}

#[tokio::test(start_paused = true)]
async fn commit_that_is_too_long_for_a_shared_entry_gets_its_own() {
    let cluster = MergingCluster::new().await;
    let lens = [65_000, 65_535, 1, 1];
    let commits = cluster.clients.iter().zip(lens).enumerate();
    let commits =
        commits.map(|(number, (kv, len))| kv.blind_txn(commit(number, len, Compare::Absent)));
    let (results, entries) = cluster.behind_entry(join_all(commits)).await;
    assert_eq!((results, entries), (vec![Ok(true); 4], 2));

    let len_of = |number| cluster.member().state().item(&row(number)).unwrap().value.len();
    assert_eq!([0, 1, 2, 3].map(len_of), lens);
}

#[tokio::test(start_paused = true)]
async fn results_that_exceed_the_response_of_a_merged_entry_need_no_retry() {
    let cluster = MergingCluster::sharing().await;
    let large = Bytes::from(vec![7; VALUE_LEN_MAX]);
    cluster.first.put("large", large.clone()).await.unwrap();
    let service = &cluster.world.services[&cluster.leader];
    let apply = async |header: SessionHeader, command| -> KvCommandResult {
        match answered(service, 50, KvRequest::Apply(header.with(command).into())).await {
            KvResponse::Applied(result) => decode(&result).unwrap(),
            other => panic!("{other:?}"),
        }
    };
    let opening = SessionHeader { session: 7, opened: 0, serial: 1, done_below: 1 };
    let KvCommandResult::Opened { at } = apply(opening, Command::Open).await else { panic!() };

    let delete = Command::Txn(Txn { then: vec![TxnOp::Delete("large".into())], ..Txn::default() });
    let deletion = async {
        tokio::time::sleep(raft::harness::LATENCY).await;
        apply(SessionHeader { opened: at, serial: 2, ..opening }, delete).await
    };
    let (result, _) = cluster.behind_entry(deletion).await;
    let KvCommandResult::Done { found, .. } = result else { panic!("{result:?}") };
    assert_eq!(found[0].as_ref().unwrap().value, large);
}

#[tokio::test(start_paused = true)]
async fn write_waits_for_no_caller_that_is_blocked_or_cancelled() {
    let cluster = MergingCluster::sharing().await;
    let [kv, ..] = &cluster.clients;
    let began = timer::now();
    kv.put("alone", "1").await.unwrap();
    let alone = timer::now() - began;

    // The first write is in flight, and its task never runs again. The second one begins a merged entry.
    let mut blocked = cluster.first.put("blocked", "1");
    assert!((&mut blocked).now_or_never().is_none());
    let before = cluster.last_index();
    while cluster.last_index() == before {
        tokio::task::yield_now().await;
    }
    let service = &cluster.world.services[&cluster.leader];
    let cancelled = SessionHeader::default().with(Command::Txn(commit(0, 1, Compare::Absent)));
    assert!(answered(service, 50, KvRequest::Apply(cancelled.into())).now_or_never().is_none());

    let began = timer::now();
    kv.put("key", "1").await.unwrap();
    assert!(timer::now() - began < 2 * alone);
    assert_eq!(kv.get(row(0)).await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn busy_senders_share_each_entry_and_the_last_one_waits_for_them_only_once() {
    const ROUNDS: u64 = 100;
    let cluster = MergingCluster::sharing().await;
    let [kv, ..] = &cluster.clients;
    let time_of_put = async || {
        let began = timer::now();
        kv.put("key", "1").await.unwrap();
        timer::now() - began
    };
    let alone = time_of_put().await;

    // The senders begin at different times, so each would find the entry of another one in flight.
    let send = async |(kv, number): (&Kv, u32)| {
        tokio::time::sleep(raft::harness::LATENCY * number).await;
        for _ in 0..ROUNDS {
            kv.put("key", "1").await.unwrap();
        }
    };
    let before = cluster.last_index();
    join_all(cluster.clients.iter().zip(0..).map(send)).await;
    let entries = cluster.last_index() - before;
    assert!(entries <= ROUNDS + 10, "{entries} entries for {ROUNDS} rounds");

    time_of_put().await;
    assert_eq!(time_of_put().await, alone);
}

#[tokio::test(start_paused = true)]
async fn writes_wait_for_no_entry_between_distant_voters() {
    let cluster = MergingCluster::sharing().await;
    let wires = &cluster.world.group.wires;
    let entries = async || {
        for _ in 0..5 {
            cluster.first.put("measured", "1").await.unwrap();
        }
        let puts = cluster.clients.iter().map(|kv| kv.put("key", "1"));
        cluster.behind_entry(join_all(puts)).await.1
    };

    for follower in (1..=3).filter(|number| *number != cluster.leader) {
        wires.slow_pair(cluster.leader, follower, Duration::from_millis(25), u64::MAX);
    }
    assert_eq!(entries().await, 4);
    wires.mend();
    assert_eq!(entries().await, 1);
}

#[tokio::test(start_paused = true)]
async fn requests_beyond_the_limits_of_a_merged_entry_share_a_further_one() {
    let cluster = MergingCluster::new().await;
    let service = &cluster.world.services[&cluster.leader];
    for (count, len) in [(5, 60_000), (300, 1)] {
        let send = async |number| {
            tokio::time::sleep(raft::harness::LATENCY).await;
            let command = Command::Txn(commit(number, len, Compare::Absent));
            answered(service, 50, KvRequest::Apply(SessionHeader::default().with(command).into()))
                .await
        };
        let (responses, entries) = cluster.behind_entry(join_all((0..count).map(send))).await;
        assert_eq!(entries, 2, "{count} commits of {len} bytes");

        for (number, response) in responses.iter().enumerate() {
            let KvResponse::Applied(result) = response else { panic!("{response:?}") };
            let Ok(KvCommandResult::Done { revision, .. }) = decode(result) else { panic!() };
            assert_eq!(cluster.member().state().item(&row(number)).unwrap().modified, revision);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn merged_writes_are_applied_once_whenever_their_leader_is_cut_off() {
    // The writes arrive after one latency, wait for another one, and are committed after two more.
    for steps in 0..6 {
        let cluster = MergingCluster::sharing().await;
        let puts = join_all(cluster.clients.iter().map(|kv| kv.put("key", "1")));
        let cut = async {
            tokio::time::sleep(raft::harness::LATENCY * steps).await;
            cluster.world.cut(cluster.leader);
        };
        let first = cluster.first.put("first", "1").timeout(Duration::from_millis(100));
        let (_first, revisions, ()) = tokio::join!(biased; first, puts, cut);

        let last = revisions.into_iter().map(Result::unwrap).max();
        let item = cluster.clients[0].get("key").await.unwrap().unwrap();
        assert_eq!((item.version, Some(item.modified)), (4, last), "cut after {steps} steps");
    }
}
