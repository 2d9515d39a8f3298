//! Leaders that were deposed, and send what their log has since.

use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use macula_platform_storage::harness::node;
use openraft::network::RPCOption;
use openraft::raft::AppendEntriesRequest;
use openraft::{CommittedLeaderId, EntryPayload, RaftNetwork as _, Snapshot};

use super::Sum;
use crate::Config;
use crate::harness::{Group, Lane, SETTLED};
use crate::types::{Command, LogId, RaftEntry, SnapshotMeta, Types, Vote};
use crate::wire::{self, RaftRequest, RaftRequestBody, SnapshotChunk};

/// A group whose first leader follows another one since: the first leader, another member, and the vote of the
/// first leader.
async fn deposed() -> (Group<Sum>, u8, u8, Vote) {
    let group = Group::<Sum>::of(3, Config::default()).await;
    group.propose(1).await;
    let old = group.leader().await;
    let vote = group.members[&old].vote();
    group.wires.isolated.lock().insert(node(old));
    let next = group.leader().await;
    group.propose(2).await;
    group.wires.isolated.lock().clear();
    let follows = async {
        while group.members[&old].vote() != group.members[&next].vote() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(SETTLED, follows).await.unwrap();
    let other = (1..=3).find(|number| ![old, next].contains(number)).unwrap();
    (group, old, other, vote)
}

#[tokio::test(start_paused = true)]
async fn deposed_leader_sends_no_entries() {
    let (group, old, other, vote) = deposed().await;
    let mut way = group.members[&old].network.client_for(group.members[&other].id());
    let append = |vote| AppendEntriesRequest::<Types> {
        vote,
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    };
    let asked = group.wires.asked(node(other), Lane::Raft);
    let sent = way.append_entries(append(vote), RPCOption::new(SETTLED)).await;
    assert!(sent.is_err(), "entries were sent under an old vote: {sent:?}");
    assert_eq!(group.wires.asked(node(other), Lane::Raft), asked);
}

#[tokio::test(start_paused = true)]
async fn deposed_leader_sends_no_snapshot() {
    let (group, old, other, vote) = deposed().await;
    let member = &group.members[&old];
    member.snapshot(SETTLED).await.unwrap();
    let snapshot: Snapshot<Types> = member.raft.get_snapshot().await.unwrap().unwrap();
    let mut way = member.network.client_for(group.members[&other].id());
    let sent = way.full_snapshot(vote, snapshot, pending(), RPCOption::new(SETTLED)).await;
    let sent = sent.unwrap_err().to_string();
    assert!(sent.contains("was deposed"), "{sent}");
}

#[tokio::test(start_paused = true)]
async fn follower_rejects_entries_and_snapshots_newer_than_leader_vote() {
    let group = Group::<Sum>::of(3, Config::default()).await;
    group.propose(1).await;
    let leader = group.leader().await;
    let follower = &group.members[&(leader % 3 + 1)];
    let (from, to, vote) =
        (group.members[&leader].id(), follower.id(), group.members[&leader].vote());
    let last = group.members[&leader].last_log().unwrap();
    let later = CommittedLeaderId::new(vote.leader_id().term + 1, to);
    let (log_id, payload) =
        (LogId::new(later, last.index + 1), EntryPayload::Normal(Command(Bytes::new())));
    let append = |prev_log_id, entries| {
        RaftRequestBody::Append(AppendEntriesRequest {
            vote,
            prev_log_id,
            entries,
            leader_commit: None,
        })
    };
    let meta = SnapshotMeta { last_log_id: Some(log_id), ..SnapshotMeta::default() };
    let chunk =
        SnapshotChunk { vote, meta, index: 0, count: 2, bytes: Bytes::from_static(b"part") };
    let refused = [
        append(Some(last), vec![RaftEntry { log_id, payload }]),
        append(Some(log_id), Vec::new()),
        RaftRequestBody::Chunk(chunk),
    ];
    for body in refused {
        let question =
            wire::write(&RaftRequest { from, to, group: None, generations: None, body }).unwrap();
        let answer = follower.serve().serve(node(leader), question).await.unwrap_err();
        assert!(answer.contains("later leader"), "{answer}");
    }
    assert_eq!(follower.last_log(), Some(last));
}
