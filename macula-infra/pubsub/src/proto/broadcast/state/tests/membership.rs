//! Node 1 as a member of the broadcasts of others.

use super::super::super::super::ids::{PublisherIncarnation, Ticket};
use super::super::super::super::message::SessionMessage;
use super::super::super::super::subscribers::Settlement;
use super::super::super::message::{
    HyParViewMessage, PlumtreeMessage, TreeId, TreeInvite, UndeliveredCounts,
};
use super::super::super::signature::{Leaf, sign};
use super::super::super::tests::ReadEvent::{Gap, Message};
use super::super::super::tests::{SUB, content, key, node, read, tree_id, unsigned};
use super::super::ReceivedTreeMessage;
use super::TreeEffect::{self, Ended, Misbehaved, Sent, Started};
use super::{TreeHost, invitation, leave};
use crate::message::{GapReason, Qos};

fn invite(host: &mut TreeHost, from: usize, invite: TreeInvite) -> Vec<TreeEffect> {
    host.broadcasts.on_invite(host.now, node(from), invite, &mut host.subscribers);
    host.effects()
}

fn member(qos: Qos) -> (TreeHost, TreeId) {
    let (mut host, id) = (TreeHost::new(1), tree_id(qos));
    assert_eq!(invite(&mut host, 0, invitation(id, 1)), [Started(id)]);
    (host, id)
}

fn signed(id: TreeId, sequence: u64, left_ms: Option<u64>) -> PlumtreeMessage {
    let payload = content(sequence, 10);
    let proof = sign(key(0), id, &[Leaf::new(sequence, left_ms.is_some(), &payload)]).remove(0);
    PlumtreeMessage::Gossip { origin: id.origin(), sequence, left_ms, payload, proof }
}

fn ack(id: TreeId, from: u64, upto: u64, slow: u64) -> TreeEffect {
    let failed = UndeliveredCounts { slow, ..UndeliveredCounts::default() };
    Sent(
        0,
        SessionMessage::to_member(
            id,
            PlumtreeMessage::Ack { origin: id.origin(), from, upto, failed },
        ),
    )
}

#[test]
fn member_gives_up_missing_message_only_at_most_once() {
    let gap = Gap(1, 1, GapReason::OutOfReach);
    for (qos, events) in [(Qos::AtMostOnce, vec![gap]), (Qos::AtLeastOnce, vec![])] {
        let (mut host, id) = member(qos);
        host.receive(0, id, PlumtreeMessage::Have { messages: vec![(id.origin(), 1)] });
        host.advance(200_000);
        assert_eq!(read(&mut host.subscribers), events);
    }
}

#[test]
fn member_answers_repeated_invitation_with_progress_since_latest_one() {
    let (mut host, id) = member(Qos::AtMostOnce);
    host.receive(0, id, signed(id, 1, None));
    host.receive(0, id, signed(id, 2, None));
    for (from, response) in [(1, ack(id, 1, 2, 1)), (3, ack(id, 3, 2, 0)), (1, ack(id, 3, 2, 0))] {
        assert_eq!(invite(&mut host, 0, invitation(id, from)), [response]);
    }
}

#[test]
fn member_reports_messages_lost_in_its_restart_as_gap() {
    let mut host = TreeHost::new(1);
    invite(&mut host, 0, TreeInvite { lost: 3, ..invitation(tree_id(Qos::AtMostOnce), 4) });
    assert_eq!(read(&mut host.subscribers), [Gap(1, 3, GapReason::Restarted)]);
}

#[test]
fn invitation_ends_only_trees_of_earlier_incarnations_of_its_publisher() {
    let (mut host, first) = member(Qos::AtLeastOnce);
    for (from, number, actor, ended) in
        [(2, 1, 1, None), (0, 2, 1, Some(first)), (0, 3, 1, None), (0, 4, 0, None)]
    {
        let id = TreeId { publisher: node(from), number };
        let incarnation = PublisherIncarnation { node: 0, actor };
        let expected: Vec<_> = ended.map(Ended).into_iter().chain([Started(id)]).collect();
        assert_eq!(
            invite(&mut host, from, TreeInvite { incarnation, ..invitation(id, 1) }),
            expected
        );
    }
}

#[test]
fn member_releases_memory_and_timers_when_publisher_removes_it() {
    let (mut host, id) = member(Qos::AtLeastOnce);
    host.receive(0, id, signed(id, 1, None));
    host.receive(0, id, signed(id, 2, None));
    assert_eq!(host.receive_leave(2, id), []);
    let (counted, tracked) = host.broadcasts.lens();
    assert!(counted > 0 && counted == tracked, "{counted} bytes are tracked as {tracked}");
    assert_eq!(host.receive_leave(0, id), [Ended(id)]);
    assert_eq!((host.broadcasts.lens(), host.broadcasts.next_timeout()), ((0, 0), None));
}

#[test]
fn node_answers_only_heartbeat_of_unknown_foreign_tree_with_leave() {
    let (id, heartbeat) =
        (tree_id(Qos::AtLeastOnce), PlumtreeMessage::Heartbeat { digests: vec![] });
    assert_eq!(TreeHost::new(1).receive(2, id, heartbeat.clone()), [leave(0, id), leave(2, id)]);
    assert_eq!(TreeHost::new(1).receive(2, id, PlumtreeMessage::Prune), []);
    assert_eq!(TreeHost::new(0).receive(2, id, heartbeat), []);
}

#[test]
fn member_removes_neighbours_that_forge_lack_permission_or_leave() {
    let (mut host, id) = member(Qos::AtLeastOnce);
    for neighbour in 2..=5 {
        host.receive(neighbour, id, PlumtreeMessage::View(HyParViewMessage::Accept));
    }
    let message = signed(id, 1, None);
    assert_eq!(host.receive(2, id, unsigned(1, None, content(1, 10))), [Misbehaved(2)]);
    let forbidden = ReceivedTreeMessage {
        from: node(3),
        tree: id,
        message: message.clone(),
        is_forbidden: true,
    };
    host.broadcasts.on_message(host.now, forbidden, &mut host.subscribers);
    assert_eq!(host.receive_leave(4, id), []);
    assert_eq!(read(&mut host.subscribers), []);
    assert_eq!(
        host.receive(0, id, message.clone()),
        [Sent(5, SessionMessage::to_member(id, message))]
    );
}

#[test]
fn member_acknowledges_message_once_subscriber_is_done() {
    let (mut host, id) = member(Qos::AtLeastOnce);
    host.receive(0, id, signed(id, 1, None));
    assert_eq!(host.advance(1_000), [ack(id, 1, 0, 0)]);
    host.subscribers.give_back(SUB, None);
    let settlement = host.subscribers.poll_settlement().unwrap();
    assert!(!host.broadcasts.settle(Settlement { ticket: Ticket(99), ..settlement }));
    assert!(host.broadcasts.settle(settlement));
    host.broadcasts.retry(host.now, &mut host.subscribers);
    assert_eq!(host.advance(1_000), [ack(id, 1, 1, 0)]);
}

#[test]
fn member_expires_waiting_message_at_next_periodic_search() {
    for (after_ms, gap) in [(99, None), (100, Some(Gap(2, 2, GapReason::Expired)))] {
        let (mut host, id) = member(Qos::AtLeastOnce);
        host.receive(0, id, signed(id, 1, None));
        host.receive(0, id, signed(id, 2, Some(99)));
        host.advance(after_ms);
        let expected: Vec<_> = [Message(1)].into_iter().chain(gap).collect();
        assert_eq!(read(&mut host.subscribers), expected);
    }
}

#[test]
fn member_at_shared_limit_accepts_message_only_if_none_waits() {
    for (earlier, free, is_accepted) in [(1, 0, true), (2, 1, true), (2, 0, false)] {
        let (mut host, id) = member(Qos::AtLeastOnce);
        for sequence in 1..=earlier {
            host.receive(0, id, signed(id, sequence, None));
        }
        host.fill(free);
        host.receive(0, id, signed(id, earlier + 1, None));
        assert_eq!(host.broadcasts.tree(id).unwrap().has(earlier + 1), is_accepted);
    }
}

#[test]
fn member_at_shared_limit_stores_nothing_for_neighbours() {
    for (free, responses) in [(1, 1), (0, 0)] {
        let (mut host, id) = member(Qos::AtLeastOnce);
        host.fill(free);
        host.receive(0, id, signed(id, 1, None));
        let request = PlumtreeMessage::Graft { origin: id.origin(), messages: vec![1] };
        assert_eq!(host.receive(2, id, request).len(), responses);
    }
}

#[test]
fn member_refuses_invitation_that_leaves_no_sequence_numbers() {
    let (mut host, id) = (TreeHost::new(1), tree_id(Qos::AtLeastOnce));
    for from in [u64::MAX, u64::MAX / 2 + 1] {
        assert_eq!(invite(&mut host, 0, invitation(id, from)), [Misbehaved(0)]);
        assert_eq!(host.receive(0, id, signed(id, from, None)), []);
    }
    let greatest = u64::MAX / 2;
    assert_eq!(invite(&mut host, 0, invitation(id, greatest)), [Started(id)]);
    host.receive(0, id, signed(id, greatest, None));
    assert_eq!(read(&mut host.subscribers), [Message(greatest)]);
}

#[test]
fn member_refuses_low_watermark_that_leaves_no_sequence_numbers() {
    let (mut host, id) = member(Qos::AtLeastOnce);
    let watermark = |oldest| PlumtreeMessage::LowWatermark { origin: id.origin(), oldest };
    for oldest in [u64::MAX, u64::MAX / 2 + 1] {
        let effects = host.receive(0, id, watermark(oldest));
        assert_eq!(host.receive(0, id, signed(id, oldest, None)), []);
        assert_eq!(effects, [Misbehaved(0)]);
    }
    assert_eq!(read(&mut host.subscribers), []);
    let greatest = u64::MAX / 2;
    host.receive(0, id, watermark(greatest));
    assert_eq!(read(&mut host.subscribers), [Gap(1, greatest - 1, GapReason::OutOfReach)]);
}
