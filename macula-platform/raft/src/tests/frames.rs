//! Replication in bare frames: their format, their checks, and members that take none.

use bytes::Bytes;
use macula_core::network::Caller;
use macula_platform_storage::harness::node;
use openraft::raft::AppendEntriesRequest;
use openraft::{CommittedLeaderId, EntryPayload, Membership};

use super::Sum;
use crate::Config;
use crate::frames::{self, AppendHead, ReceivedFrame};
use crate::generations::GenerationPair;
use crate::harness::{Group, SETTLED};
use crate::types::{Command, LogId, MemberId, RaftEntry, Types, Vote};
use crate::wire::{self, RaftRequest, RaftRequestBody};

/// Returns a request with each kind of entry, of its own leader and of an earlier one.
fn sample() -> (AppendHead, AppendEntriesRequest<Types>) {
    let (from, to) = (MemberId::new(node(1), 11), MemberId::new(node(2), 12));
    let id = |term, leader, index| LogId::new(CommittedLeaderId::new(term, leader), index);
    let command = |bytes| EntryPayload::Normal(Command(Bytes::from_static(bytes)));
    let members = EntryPayload::Membership(Membership::new(vec![[from, to].into()], ()));
    let entries = [
        (id(2, to, 8), members),
        (id(3, from, 9), EntryPayload::Blank),
        (id(3, from, 10), command(b"plain")),
        (id(3, from, 11), command(Command::EXTENDED_V2)),
    ];
    let request = AppendEntriesRequest {
        vote: Vote::new_committed(3, from),
        prev_log_id: Some(id(2, to, 7)),
        entries: entries.map(|(log_id, payload)| RaftEntry { log_id, payload }).into(),
        leader_commit: Some(id(3, from, 9)),
    };
    let generations = GenerationPair { own: 4, seen: 5 };
    (AppendHead { from, to, group: Some(to), generations }, request)
}

#[test]
fn frame_has_the_same_content_as_a_call() {
    let (head, request) = sample();
    let frame = frames::write_append(head, &request).unwrap();
    let Some(ReceivedFrame::Append(received)) = frames::read(&frame, node(1), head.to) else {
        panic!("the frame is unreadable");
    };

    let AppendHead { from, to, group, generations } = head;
    let body = RaftRequestBody::Append(request);
    let call = RaftRequest { from, to, group, generations: Some(generations), body };
    assert_eq!(wire::write(&received).unwrap(), wire::write(&call).unwrap());
    for len in 0..frame.len() {
        assert!(frames::read(&frame[..len], node(1), to).is_none(), "cut at {len}");
    }
}

#[test]
fn frame_format_is_stable() {
    let (mut head, mut request) = sample();
    head.group = None;
    request.prev_log_id = request.leader_commit;
    request.entries = vec![request.entries.swap_remove(2)];
    let append = b"\x81\xa6Append\x98\x0b\x0c\xc0\x92\x04\x05\x03\x93\x03\xc0\x09\x93\x03\xc0\x09\
                   \x91\x92\x93\x03\xc0\x0a\x81\xa6Normal\xc4\x05plain";
    assert_eq!(frames::write_append(head, &request).unwrap(), append);
    assert_eq!(frames::write_await(head.to, 10).unwrap(), b"\x81\xa5Await\x92\x0c\x0a");

    let response = openraft::raft::AppendEntriesResponse::Success;
    let outcome = frames::AppendOutcome { response, is_awaited: true };
    assert_eq!(frames::write_outcome(&outcome).unwrap(), b"\x92\xa7Success\xc3");
}

#[tokio::test(start_paused = true)]
async fn frame_is_declined_for_wrong_sender_receiver_cluster_or_generation() {
    let group = Group::<Sum>::of(2, Config::default()).await;
    let (leader, follower) = (&group.members[&1], &group.members[&2]);
    let is_answered = async |head: AppendHead| {
        let heartbeat = wire::heartbeat(Vote::new_committed(leader.term(), head.from));
        let frame = frames::write_append(head, &heartbeat).unwrap();
        let caller = Caller::unrestricted(head.from.node().unwrap());
        follower.serve().serve_frame(caller, frame.into()).await.is_some()
    };

    let generations = GenerationPair::default();
    let valid =
        AppendHead { from: leader.id(), to: follower.id(), group: leader.group(), generations };
    assert!(is_answered(valid).await);
    for invalid in [
        AppendHead { from: MemberId::new(node(9), leader.id().incarnation()), ..valid },
        AppendHead { from: MemberId::new(node(1), 99), ..valid },
        AppendHead { to: MemberId::new(node(2), 99), ..valid },
        AppendHead { group: Some(follower.id()), ..valid },
        AppendHead { generations: GenerationPair { own: 0, seen: 1_000 }, ..valid },
    ] {
        assert!(!is_answered(invalid).await, "{invalid:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn entries_need_calls_only_if_they_are_long_or_a_member_takes_no_frames() {
    let group = Group::<Sum>::of(3, Config::default()).await;
    group.wires.without_frames.lock().insert(node(3));
    tokio::time::sleep(SETTLED).await;
    let calls_for_writes = async |len: usize| {
        group.wires.calls.lock().clear();
        for _ in 0..20 {
            group.members[&1].propose(vec![7; len].into()).await.unwrap();
        }
        group.all_applied(1).await;
        [2, 3].map(|number| group.wires.calls.lock().get(&node(number)).copied().unwrap_or(0))
    };

    // The other two voters also report their generations, once a second.
    let [new, old] = calls_for_writes(100).await;
    assert!(new <= 2 && old >= 20, "{new} and {old} calls");
    let [new, _old] = calls_for_writes(100_000).await;
    assert!(new >= 20, "{new} calls");

    // A leader of the earlier release replicates to the later one.
    group.members[&1].transfer(group.members[&3].id(), SETTLED).await.unwrap();
    group.members[&3].propose(Bytes::from_static(b"x")).await.unwrap();
    group.all_applied(3).await;
}
