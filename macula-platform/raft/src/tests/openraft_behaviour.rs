//! Tests of openraft's behaviour that the code relies on and openraft does not document. Its
//! version is pinned: a new one has to pass these tests.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use macula_platform_storage::harness::node;
use macula_platform_storage::media::Memory;
use openraft::error::{Fatal, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{
    EmptyNode, LogState, OptionalSend, Raft, RaftLogReader, RaftNetwork, RaftNetworkFactory,
    Snapshot,
};
use parking_lot::Mutex;

use super::{Sum, open};
use crate::Config;
use crate::config::{OPENRAFT_LEASE, openraft_config};
use crate::harness::{Group, SETTLED};
use crate::log::LogStore;
use crate::machine::StateMachineStore;
use crate::network::RaftPeerError;
use crate::snapshots::Snapshots;
use crate::types::{Command, LogId, MemberId, RaftEntry, StorageError, Types, Vote};

/// Operation of openraft on a log.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Event {
    Vote(Vote),
    Append(LogId),
}

/// Log that records the operations of openraft, and returns nothing for a number of reads.
#[derive(Clone)]
struct Noting {
    log: LogStore,
    events: Arc<Mutex<Vec<Event>>>,
    /// Number of further reads that return nothing.
    empty_reads: Arc<AtomicU32>,
}

impl RaftLogReader<Types> for Noting {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<RaftEntry>, StorageError> {
        self.log.try_get_log_entries(range).await
    }

    async fn limited_get_log_entries(
        &mut self,
        from: u64,
        to: u64,
    ) -> Result<Vec<RaftEntry>, StorageError> {
        let left = |left: u32| left.checked_sub(1);
        if self.empty_reads.try_update(Ordering::Relaxed, Ordering::Relaxed, left).is_ok() {
            return Ok(Vec::new());
        }
        self.log.limited_get_log_entries(from, to).await
    }
}

impl RaftLogStorage<Types> for Noting {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, StorageError> {
        self.log.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        self.events.lock().push(Event::Vote(*vote));
        self.log.save_vote(vote).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        self.log.read_vote().await
    }

    async fn append<I>(&mut self, entries: I, done: LogFlushed<Types>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<RaftEntry> = entries.into_iter().collect();
        self.events.lock().extend(entries.iter().map(|entry| Event::Append(entry.log_id)));
        self.log.append(entries, done).await
    }

    async fn truncate(&mut self, from: LogId) -> Result<(), StorageError> {
        self.log.truncate(from).await
    }

    async fn purge(&mut self, to: LogId) -> Result<(), StorageError> {
        self.log.purge(to).await
    }
}

/// Network without latency between members.
#[derive(Clone, Default)]
struct Direct(Arc<Mutex<BTreeMap<MemberId, Raft<Types>>>>, MemberId);

type Rpc<T> = Result<T, RPCError<MemberId, EmptyNode, RaftError<MemberId>>>;

impl Direct {
    fn target(&self) -> Option<Raft<Types>> {
        self.0.lock().get(&self.1).cloned()
    }
}

fn not_there() -> RPCError<MemberId, EmptyNode, RaftError<MemberId>> {
    RPCError::Unreachable(Unreachable::new(&RaftPeerError::WrongMember))
}

impl RaftNetworkFactory<Types> for Direct {
    type Network = Self;

    async fn new_client(&mut self, target: MemberId, _node: &EmptyNode) -> Self {
        Self(Arc::clone(&self.0), target)
    }
}

impl RaftNetwork<Types> for Direct {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Rpc<AppendEntriesResponse<MemberId>> {
        let failed = |error| RPCError::Unreachable(Unreachable::new(&error));
        self.target().ok_or_else(not_there)?.append_entries(request).await.map_err(failed)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<MemberId>,
        _option: RPCOption,
    ) -> Rpc<VoteResponse<MemberId>> {
        let failed = |error| RPCError::Unreachable(Unreachable::new(&error));
        self.target().ok_or_else(not_there)?.vote(request).await.map_err(failed)
    }

    async fn full_snapshot(
        &mut self,
        _vote: Vote,
        _snapshot: Snapshot<Types>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<MemberId>, StreamingError<Types, Fatal<MemberId>>> {
        Err(cancel.await.into())
    }
}

/// Two voters, of which the first leads.
async fn two_voters() -> (Vec<Raft<Types>>, Vec<Noting>) {
    let (direct, mut rafts, mut logs) = (Direct::default(), Vec::new(), Vec::new());
    for number in 1..=2 {
        let log = Noting {
            log: open(&Memory::default()).unwrap(),
            events: Arc::default(),
            empty_reads: Arc::new(AtomicU32::new(0)),
        };
        let machine =
            StateMachineStore::<Sum>::open(Snapshots::open(&Memory::default()).unwrap(), None)
                .unwrap();
        let (id, config) = (MemberId::from(number), Arc::new(openraft_config(&Config::default())));
        let raft = Raft::new(id, config, direct.clone(), log.clone(), machine).await.unwrap();
        direct.0.lock().insert(id, raft.clone());
        rafts.push(raft);
        logs.push(log);
    }
    let voters = [1, 2].map(|number| (MemberId::from(number), EmptyNode {}));
    rafts[0].initialize(BTreeMap::from(voters)).await.unwrap();
    let leads = rafts[0].wait(Some(SETTLED)).current_leader(1.into(), "the first one leads").await;
    leads.unwrap();
    (rafts, logs)
}

/// A deposed leader is detected by the vote in its log: see `Network::check_vote`.
#[tokio::test(start_paused = true)]
async fn openraft_saves_vote_before_appending_entries_of_its_leader() {
    let (rafts, logs) = two_voters().await;
    rafts[0].client_write(Command(Bytes::from_static(b"one"))).await.unwrap();
    tokio::time::sleep(OPENRAFT_LEASE * 2).await;
    rafts[1].trigger().elect().await.unwrap();
    let leads = rafts[1].wait(Some(SETTLED)).current_leader(2.into(), "the other one leads").await;
    leads.unwrap();
    rafts[1].client_write(Command(Bytes::from_static(b"two"))).await.unwrap();
    for log in logs {
        let events = log.events.lock().clone();
        let appended = events.iter().enumerate().filter_map(|(at, event)| match event {
            // The first entry has no leader.
            Event::Append(log_id) if log_id.index > 0 => Some((at, *log_id)),
            _ => None,
        });
        for (at, log_id) in appended {
            let last = events[..at].iter().rev().find_map(|event| match event {
                Event::Vote(vote) => Some(*vote.leader_id()),
                Event::Append(_) => None,
            });
            assert_eq!(last, Some(log_id.leader_id), "{events:?}");
        }
    }
}

/// The log returns nothing if the requested entries were purged: see
/// `LogStore::limited_get_log_entries`.
#[tokio::test(start_paused = true)]
async fn openraft_continues_after_empty_log_read() {
    let (rafts, logs) = two_voters().await;
    rafts[0].client_write(Command(Bytes::from_static(b"one"))).await.unwrap();
    logs[0].empty_reads.store(5, Ordering::Relaxed);
    let written = rafts[0].client_write(Command(Bytes::from_static(b"two")));
    tokio::time::timeout(SETTLED, written).await.unwrap().unwrap();
}

/// The network decides how long an answer may take: see `openraft_config`.
#[tokio::test(start_paused = true)]
async fn openraft_runs_with_a_heartbeat_interval_longer_than_its_election_timeout() {
    let config = openraft_config(&Config::default());
    assert!(config.heartbeat_interval > config.election_timeout_max);
    let (rafts, _logs) = two_voters().await;
    rafts[0].client_write(Command(Bytes::from_static(b"one"))).await.unwrap();
}

/// The elector is locked meanwhile, and cannot wait: see `driving`.
#[tokio::test(start_paused = true)]
async fn openraft_receives_request_on_first_poll() {
    let (rafts, _logs) = two_voters().await;
    tokio::time::sleep(OPENRAFT_LEASE * 2).await;
    let request = VoteRequest::new(Vote::new(50, 1.into()), Some(super::log_id(50, 50)));
    assert!(rafts[1].vote(request).now_or_never().is_none());
    let waiting = rafts[1].wait(Some(SETTLED));
    waiting.metrics(|now| now.current_term == 50, "it votes").await.unwrap();
    assert!(matches!(rafts[1].trigger().elect().now_or_never(), Some(Ok(()))));
    waiting.metrics(|now| now.current_term == 51, "it stands").await.unwrap();
}

/// A leader that transfers leadership waits this long before another member can get votes: see
/// `OPENRAFT_LEASE`.
#[tokio::test(start_paused = true)]
async fn openraft_denies_votes_for_a_while_after_leader_contact() {
    let (rafts, _logs) = two_voters().await;
    rafts[0].client_write(Command(Bytes::from_static(b"one"))).await.unwrap();
    let request = || VoteRequest::new(Vote::new(50, 1.into()), Some(super::log_id(50, 50)));
    assert!(!rafts[1].vote(request()).await.unwrap().vote_granted);
    tokio::time::sleep(OPENRAFT_LEASE * 2).await;
    assert!(rafts[1].vote(request()).await.unwrap().vote_granted);
}

/// Members of the newest configuration are accepted, whether it is committed or not: see
/// `admission`.
#[tokio::test(start_paused = true)]
async fn openraft_metrics_show_newest_members_at_start_and_before_commit() {
    let mut group = Group::<Sum>::of(3, Config::default()).await;
    let leader = group.leader().await;
    let member = Arc::clone(&group.members[&leader]);
    group.wires.isolated.lock().insert(node(leader));
    let only = member.id();
    let changing = tokio::spawn(async move { member.set_voters([only]).await });
    tokio::time::sleep(Duration::from_millis(50)).await;
    let members = group.members[&leader].members();
    assert!(members.is_changing && !changing.is_finished(), "{members:?}");
    changing.abort();
    group.kill(leader).await;
    group.start(leader).await;
    assert!(!group.members[&leader].members().voters.is_empty());
}

/// So a leader hands over before it is removed: see `kv::changing`.
#[tokio::test(start_paused = true)]
async fn openraft_leader_continues_to_lead_after_removal() {
    let group = Group::<Sum>::of(3, Config::default()).await;
    let member = &group.members[&group.leader().await];
    let others = member.members().voters.into_iter().filter(|voter| *voter != member.id());
    member.set_voters(others.collect::<Vec<_>>()).await.unwrap();
    tokio::time::sleep(Config::default().elections.lease * 2).await;
    assert_eq!(member.leader(), Some(member.id()));
    // The voters no longer respond to it, so it steps down at last.
    tokio::time::sleep(Config::default().elections.lease * 2).await;
    assert_eq!(member.leader(), None);
}
