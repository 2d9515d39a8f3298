//! The beginning and end of broadcast trees, and members that decline them or miss messages.

use bytes::Bytes;
use macula_core::sim::Address;

use super::super::Config;
use super::super::api::{Input, Output};
use super::super::broadcast::{
    Leaf, PlumtreeMessage, TreeDecline, TreeId, TreeInvite, UndeliveredCounts, sign,
};
use super::super::ids::SubId;
use super::super::message::SessionMessage;
use super::super::subscribers::SubscriberCapacity;
use super::scripted::{FEED, FIRST, Scripted, flow, flow_report, interest, peer};
use super::world::{key, ms};
use crate::message::{DeliveryOutcome, DropReason, PublishOptions, Replay};

/// Returns a publisher that has broadcast one message to two members.
fn broadcasting(options: PublishOptions) -> (Scripted, TreeId) {
    let mut node = Scripted::with(Config { direct_max: 1, ..Config::default() });
    (1..=2).for_each(|number| node.add_subscriber(peer(number), None, 9_000));
    node.publish(1, options);
    let Some(Output::Tree { id, .. }) = node.others.pop() else { panic!("no tree") };
    (node, id)
}

/// Returns a subscriber that peer 1 has invited from a position on.
fn invited(from: u64) -> (Scripted, TreeId) {
    let (mut node, id) = (Scripted::new(), TreeId::new(peer(1), 8, flow()));
    node.subscribe(1, interest("feed", None), 4, Replay::default());
    let invite = TreeInvite {
        number: id.number,
        incarnation: FIRST,
        topic: "feed".parse().unwrap(),
        from,
        lost: 0,
        contacts: Vec::new(),
        is_forbidden: false,
    };
    node.receive(peer(1), SessionMessage::TreeInvite(invite));
    (node, id)
}

fn gossip(node: &mut Scripted, id: TreeId, sequence: u64, payload: &[u8]) {
    let proof = sign(&key(Address(1)), id, &[Leaf::new(sequence, false, payload)]).remove(0);
    let (origin, payload) = (id.origin(), Bytes::copy_from_slice(payload));
    let message = PlumtreeMessage::Gossip { origin, sequence, left_ms: None, payload, proof };
    node.receive(peer(1), SessionMessage::to_member(id, message));
}

#[test]
fn broadcast_begins_after_direct_messages_have_arrived() {
    let mut node = Scripted::with(Config { direct_max: 1, ..Config::default() });
    for number in 1..=2 {
        node.add_subscriber(peer(number), None, 9);
        node.publish(1, PublishOptions::at_least_once());
    }
    assert_eq!(node.take_sent(peer(2)), []);
    node.reported(peer(1), flow_report(1, 1));
    assert!(matches!(node.take_sent(peer(2))[..], [SessionMessage::TreeInvite(_)]));
}

#[test]
fn closed_topic_dismisses_members_and_frees_its_tree() {
    let (mut node, tree) = broadcasting(PublishOptions::at_least_once());
    node.input(Input::Close { id: FEED });
    for member in [peer(1), peer(2)] {
        assert_eq!(node.take_sent(member).pop(), Some(SessionMessage::TreeLeave { tree }));
    }
    node.assert_dropped(DropReason::Unsubscribed, 2);
    assert_eq!(node.others, [Output::Tree { id: tree, topic: None }]);
    let broadcasts = node.state.broadcasts();
    assert_eq!((broadcasts.lens(), broadcasts.next_timeout()), ((0, 0), None));
}

#[test]
fn broadcast_ignores_decline_of_node_that_is_no_member() {
    let (mut node, tree) = broadcasting(PublishOptions::at_least_once());
    node.receive(peer(3), SessionMessage::TreeDecline { tree, reason: TreeDecline::Forbidden });
    node.add_subscriber(peer(3), None, 9);
    assert!(node.state.broadcasts().get(FEED, flow()).unwrap().has_member(peer(3)));
}

#[test]
fn full_member_gets_directly_only_messages_that_are_stored_and_unexpired() {
    let (mut node, tree) = broadcasting(PublishOptions::default());
    node.publish(1, PublishOptions { expiry: Some(ms(10)), ..<_>::default() });
    for upto in [2, 343, 684] {
        let ack =
            PlumtreeMessage::Ack { origin: tree.origin(), from: 1, upto, failed: <_>::default() };
        node.receive(peer(2), SessionMessage::to_member(tree, ack));
        node.publish(341, PublishOptions::default());
    }
    node.wait(ms(10));
    node.receive(peer(1), SessionMessage::TreeDecline { tree, reason: TreeDecline::Full });
    node.assert_dropped(DropReason::OutOfReach, 1);
    assert_eq!(node.report.expired, 1);
    assert_eq!(node.take_sequences(peer(1)), (3..=1_025).collect::<Vec<_>>());
}

#[test]
fn member_ignores_invitation_from_position_zero() {
    assert_eq!(invited(0).0.state.broadcasts().memberships(), []);
}

#[test]
fn member_skips_missing_messages_only_on_low_watermark_of_publisher() {
    let (mut node, id) = invited(1);
    for sequence in [3, 7] {
        gossip(&mut node, id, sequence, &sequence.to_be_bytes());
    }
    let floor = PlumtreeMessage::LowWatermark { origin: id.origin(), oldest: 7 };
    node.receive(peer(2), SessionMessage::to_member(id, floor.clone()));
    assert_eq!(node.events, []);
    node.receive(peer(1), SessionMessage::to_member(id, floor));
    assert_eq!(node.delivered(), [Err(2), Ok(3), Err(3), Ok(7)]);
    node.wait(ms(1_000));
    let failed = UndeliveredCounts { unreached: 2, ..<_>::default() };
    let ack = PlumtreeMessage::Ack { origin: id.origin(), from: 1, upto: 2, failed };
    assert!(node.take_sent(peer(1)).contains(&SessionMessage::to_member(id, ack)));
}

#[test]
fn member_reports_gap_for_broadcast_without_sequence_number() {
    let (mut node, id) = invited(1);
    gossip(&mut node, id, 1, b"short");
    assert_eq!(node.delivered(), [Err(1)]);
    assert_eq!(
        node.violations,
        [(peer(1), "broadcast malformed messages, or more than its limit")]
    );
}

#[test]
fn member_waits_for_full_subscription_while_another_awaits_replay() {
    let (mut node, id) = invited(1);
    node.subscribe(2, interest("feed", None), 9, Replay { last: Some(1), ..<_>::default() });
    for sequence in 1..=5 {
        gossip(&mut node, id, sequence, &sequence.to_be_bytes());
    }
    assert_eq!(node.delivered(), [1, 2, 3, 4].map(Ok));
    node.input(Input::Consumed {
        id: SubId(1),
        freed: SubscriberCapacity { messages: 1, bytes: 0 },
    });
    assert_eq!(node.delivered(), [1, 2, 3, 4, 5].map(Ok));
}

#[test]
fn undelivered_counts_sum_failures_by_reason() {
    use DropReason::{Failed, Forbidden, NodeLost, Undecodable};
    let mut counts = UndeliveredCounts::default();
    for (reason, count) in [(Forbidden, 1), (Failed, 2), (Undecodable, 4), (NodeLost, 8)] {
        counts.add(DeliveryOutcome::Dropped(reason), count);
    }
    assert_eq!(
        counts,
        UndeliveredCounts { forbidden: 1, failed: 6, unreached: 8, ..<_>::default() }
    );
}
