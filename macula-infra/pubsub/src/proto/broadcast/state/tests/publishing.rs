//! Node 0 as the publisher of broadcasts.

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::super::super::super::ids::TopicId;
use super::super::super::super::message::SessionMessage;
use super::super::super::super::stored::StoredMessage;
use super::super::super::super::tests::scripted::stored;
use super::super::super::super::topics::{Recipients, TopicState, TopicTable};
use super::super::super::message::{
    HyParViewMessage, PlumtreeMessage, TreeDecline, TreeId, TreeInvite, UndeliveredCounts,
};
use super::super::super::signature::SignatureVerifier;
use super::super::super::tests::{content, flow, ms, node, topic};
use super::super::BroadcastKey;
use super::super::TopicDeliveryMode::{self, Broadcast, Direct, Waiting};
use super::TreeEffect::{self, Redirected, Reported, Sent, Started};
use super::{TreeHost, invitation, leave};
use crate::message::Qos::{self, AtLeastOnce, AtMostOnce};
use crate::message::{DeliveryReport, DropReason};

const TOPIC: TopicId = TopicId(1);

/// Returns a topic with subscribers on these nodes.
fn audience(nodes: &[usize]) -> TopicState {
    let mut table = TopicTable::default();
    table.open(TOPIC, topic());
    let plain = nodes.iter().map(|number| (node(*number), true)).collect();
    let recipients = Arc::new(Recipients { plain, ..Recipients::default() });
    TopicState { recipients, ..table.close(TOPIC).unwrap() }
}

fn mode(host: &mut TreeHost, topic: TopicId, qos: Qos, nodes: &[usize]) -> TopicDeliveryMode {
    host.broadcasts.mode(
        host.now,
        BroadcastKey { topic, flow: flow(qos) },
        &audience(nodes),
        || false,
    )
}

/// Starts a broadcast to nodes 1 and 2.
fn publisher(qos: Qos) -> (TreeHost, TreeId) {
    let mut host = TreeHost::new(0);
    assert_eq!(mode(&mut host, TOPIC, qos, &[0, 1, 2]), Broadcast);
    let id = host.broadcasts.get(TOPIC, flow(qos)).unwrap().id;
    assert_eq!(host.effects(), [Started(id), invited(1, id, 1, 0), invited(2, id, 1, 0)]);
    (host, id)
}

/// Publishes messages without signing the last batch. Message n expires after n seconds.
fn queue(host: &mut TreeHost, id: TreeId, sequences: RangeInclusive<u64>) {
    for sequence in sequences {
        let stored = StoredMessage {
            topic_id: TOPIC,
            qos: id.flow().qos(),
            until: Some(host.now + ms(sequence * 1_000)),
            ..stored("feed", sequence, 10)
        };
        assert_eq!(host.broadcasts.publish(host.now, &stored), 2);
    }
}

fn publish(host: &mut TreeHost, id: TreeId, sequences: RangeInclusive<u64>) {
    queue(host, id, sequences);
    host.broadcasts.sign_all(host.now);
}

fn update_members(host: &mut TreeHost, nodes: &[usize]) -> Vec<TreeEffect> {
    host.broadcasts.update_members(host.now, TOPIC, &audience(nodes));
    host.effects()
}

fn ack(id: TreeId, upto: u64, expired: u64) -> PlumtreeMessage {
    let failed = UndeliveredCounts { expired, ..UndeliveredCounts::default() };
    PlumtreeMessage::Ack { origin: id.origin(), from: 1, upto, failed }
}

fn invited(to: usize, id: TreeId, from: u64, lost: u64) -> TreeEffect {
    Sent(
        to,
        SessionMessage::TreeInvite(TreeInvite {
            lost,
            contacts: vec![node(0)],
            ..invitation(id, from)
        }),
    )
}

fn ended(delivered: u64, expired: u64) -> TreeEffect {
    Reported(DeliveryReport { delivered, expired, ..DeliveryReport::default() })
}

fn dropped(reason: DropReason, count: u64) -> TreeEffect {
    Reported(DeliveryReport { dropped: [(reason, count)].into(), ..DeliveryReport::default() })
}

#[test]
fn broadcast_starts_beyond_direct_limit_once_direct_messages_have_arrived() {
    let mut host = TreeHost::new(0);
    assert_eq!(mode(&mut host, TOPIC, AtLeastOnce, &[0, 1]), Direct);
    let key = BroadcastKey { topic: TOPIC, flow: flow(AtLeastOnce) };
    assert_eq!(host.broadcasts.mode(host.now, key, &audience(&[1, 2]), || true), Waiting);
    assert_eq!(host.effects(), []);
    assert_eq!(mode(&mut host, TOPIC, AtLeastOnce, &[1, 2]), Broadcast);
}

#[test]
fn broadcast_continues_for_all_flows_of_its_topic_when_audience_shrinks() {
    let (mut host, _) = publisher(AtLeastOnce);
    assert_eq!(mode(&mut host, TOPIC, AtLeastOnce, &[1]), Broadcast);
    assert_eq!(mode(&mut host, TOPIC, AtMostOnce, &[1]), Broadcast);
    assert_eq!(mode(&mut host, TopicId(2), AtLeastOnce, &[1]), Direct);
}

#[test]
fn publisher_at_shared_limit_waits_until_nothing_is_in_flight() {
    let (mut host, id) = publisher(AtLeastOnce);
    publish(&mut host, id, 1..=1);
    host.receive(1, id, ack(id, 1, 0));
    for (acked, free, expected) in [(0, 1, Broadcast), (0, 0, Waiting), (1, 0, Broadcast)] {
        host.receive(2, id, ack(id, acked, 0));
        host.fill(free);
        assert_eq!(mode(&mut host, TOPIC, AtLeastOnce, &[1, 2]), expected);
    }
}

#[test]
fn publisher_at_shared_limit_discards_messages_that_all_have_acknowledged() {
    for (free, stored) in [(1, [true, true]), (0, [false, true])] {
        let (mut host, id) = publisher(AtLeastOnce);
        publish(&mut host, id, 1..=2);
        host.fill(free);
        host.receive(1, id, ack(id, 2, 0));
        host.receive(2, id, ack(id, 1, 0));
        let tree = host.broadcasts.tree(id).unwrap();
        assert_eq!([1, 2].map(|sequence| tree.stored(sequence).is_some()), stored);
    }
}

#[test]
fn publisher_signs_and_sends_batch_when_full_or_at_end_of_turn() {
    let (mut host, id) = publisher(AtLeastOnce);
    host.receive(1, id, PlumtreeMessage::View(HyParViewMessage::Join));
    for (sequences, sent) in [(1..=15, 0), (16..=16, 16), (17..=18, 16)] {
        queue(&mut host, id, sequences);
        assert_eq!(host.broadcasts.sent_payloads(), sent);
    }
    host.broadcasts.sign_all(host.now);
    let (effects, mut verifier) = (host.effects(), SignatureVerifier::default());
    assert_eq!(effects.len(), 18);
    for (effect, expected) in effects.iter().zip(1..) {
        let Sent(1, SessionMessage::TreeMessage { message, .. }) = effect else {
            panic!("{effect:?}")
        };
        let PlumtreeMessage::Gossip { sequence, left_ms, payload, proof, .. } = message else {
            panic!("{message:?}")
        };
        assert_eq!((*sequence, payload), (expected, &content(expected, 10)));
        assert!(verifier.verify(id, *sequence, *left_ms, payload, proof));
    }
}

#[test]
fn publisher_reports_each_acknowledged_outcome_once() {
    let (mut host, id) = publisher(AtLeastOnce);
    publish(&mut host, id, 1..=9);
    assert_eq!(host.receive(1, id, ack(id, 5, 2)), [ended(3, 2)]);
    assert_eq!(host.receive(1, id, ack(id, 5, 2)), []);
    assert_eq!(host.receive(1, id, ack(id, 4, 1)), []);
    assert_eq!(host.receive(1, id, ack(id, 9, 3)), [ended(3, 1)]);
}

#[test]
fn publisher_repeats_invitation_each_second_until_response() {
    let (mut host, id) = publisher(AtLeastOnce);
    for _ in 0..2 {
        assert_eq!(host.advance(999), []);
        assert_eq!(host.advance(1), [invited(1, id, 1, 0), invited(2, id, 1, 0)]);
    }
    host.receive(1, id, ack(id, 0, 0));
    assert!(matches!(host.advance(1_000)[..], [Sent(2, SessionMessage::TreeInvite(_))]));
}

#[test]
fn publisher_drops_unacknowledged_messages_of_former_members() {
    let (mut host, id) = publisher(AtLeastOnce);
    publish(&mut host, id, 1..=5);
    host.receive(1, id, ack(id, 2, 0));
    let expected = [leave(1, id), dropped(DropReason::Unsubscribed, 3), invited(3, id, 6, 0)];
    assert_eq!(update_members(&mut host, &[2, 3]), expected);
    host.broadcasts.remove_node(host.now, node(2));
    assert_eq!(host.effects(), [leave(2, id), dropped(DropReason::NodeLost, 5)]);
}

#[test]
fn restarted_member_gets_unacknowledged_at_least_once_messages_again() {
    let (mut host, id) = publisher(AtLeastOnce);
    publish(&mut host, id, 1..=5);
    host.receive(1, id, ack(id, 2, 0));
    host.broadcasts.restart_node(node(1));
    assert_eq!(host.effects(), [invited(1, id, 3, 0)]);
    assert_eq!(host.receive(1, id, ack(id, 4, 0)), [], "counted an outdated acknowledgement");
}

#[test]
fn restarted_member_is_notified_of_all_lost_at_most_once_messages() {
    let (mut host, id) = publisher(AtMostOnce);
    publish(&mut host, id, 1..=5);
    host.receive(1, id, ack(id, 2, 0));
    assert_eq!(host.receive_leave(1, id), [dropped(DropReason::NodeLost, 3), invited(1, id, 6, 3)]);
    publish(&mut host, id, 6..=9);
    assert_eq!(host.broadcasts.unacknowledged(node(1)).collect::<Vec<_>>(), [(TOPIC, 7)]);
    assert_eq!(
        host.receive_leave(1, id),
        [dropped(DropReason::NodeLost, 4), invited(1, id, 10, 7)]
    );
}

#[test]
fn member_with_too_many_trees_gets_unexpired_messages_directly() {
    let (mut host, id) = publisher(AtLeastOnce);
    publish(&mut host, id, 1..=3);
    host.broadcasts.on_decline(host.now + ms(1_000), node(1), id, TreeDecline::Full);
    assert_eq!(host.effects(), [Redirected(1, 2), Redirected(1, 3), ended(0, 1)]);
    let sender = host.broadcasts.get(TOPIC, id.flow()).unwrap();
    assert!(sender.is_direct(node(1)) && !sender.has_member(node(1)));
    assert!(!sender.is_direct(node(2)) && sender.has_member(node(2)));
}

#[test]
fn node_that_declined_is_invited_again_only_after_new_subscription() {
    for reason in [TreeDecline::Full, TreeDecline::Forbidden] {
        let (mut host, id) = publisher(AtLeastOnce);
        host.broadcasts.on_decline(host.now, node(1), id, reason);
        host.effects();
        assert_eq!(update_members(&mut host, &[1, 2]), []);
        assert_eq!(update_members(&mut host, &[2]), []);
        assert_eq!(update_members(&mut host, &[1, 2]), [invited(1, id, 1, 0)]);
    }
}
