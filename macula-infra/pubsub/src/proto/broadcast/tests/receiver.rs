//! Queue between a tree and the local subscribers: gaps, expiry and limits.

use std::time::Instant;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;

use super::super::super::api::Output;
use super::super::super::ids::Ticket;
use super::super::message::PlumtreeMessage;
use super::super::plumtree::{Input, Plumtree, STORED_LEN_MAX};
use super::super::receiver::{BroadcastReceiver, MESSAGE_LEN, WAITING_MAX};
use super::ReadEvent::{Gap, Message};
use super::{content, ms, node, read, subscription, topic, tree_id, unsigned};
use crate::message::GapReason::{Expired, OutOfReach};
use crate::message::{DeliveryOutcome, Qos};

fn member() -> (BroadcastReceiver, Instant) {
    let (id, now) = (tree_id(Qos::AtLeastOnce), TokioClock.now());
    let mut tree = Plumtree::new(node(1), id.origin(), SeededRng::from_seed(1));
    tree.handle(now, Input::Begin { from: 1, is_at_least_once: true });
    (BroadcastReceiver::new(id, <_>::default(), topic(), tree, 1), now)
}

/// Receives a message of the publisher. Returns `false` if the member reports a violation.
fn accepts(member: &mut BroadcastReceiver, now: Instant, message: PlumtreeMessage) -> bool {
    member.tree.handle(now, Input::Received { from: node(0), message });
    match member.poll_output(now) {
        None => true,
        Some(Output::Misbehaved { peer, .. }) if peer == node(0) => false,
        Some(other) => panic!("unexpected {other:?}"),
    }
}

#[test]
fn receiver_numbers_gap_after_messages_and_gaps_that_still_wait() {
    let ((mut member, now), mut subscribers) = (member(), subscription(10));
    for message in [
        unsigned(1, None, content(41, 0)),
        PlumtreeMessage::LowWatermark { origin: tree_id(Qos::AtLeastOnce).origin(), oldest: 4 },
        unsigned(4, Some(0), vec![7; 32].into()),
        unsigned(5, None, content(45, 0)),
    ] {
        assert!(accepts(&mut member, now, message));
    }
    member.deliver(now, &mut subscribers);
    let expected = [Message(41), Gap(42, 43, OutOfReach), Gap(44, 44, Expired), Message(45)];
    assert_eq!(read(&mut subscribers), expected);
}

#[test]
fn receiver_numbers_gap_without_overflow_after_highest_sequence_number() {
    let ((mut member, now), mut subscribers) = (member(), subscription(10));
    for message in
        [unsigned(1, None, content(u64::MAX, 0)), unsigned(2, Some(0), vec![7; 32].into())]
    {
        assert!(accepts(&mut member, now, message));
        member.deliver(now, &mut subscribers);
    }
    assert_eq!(read(&mut subscribers), [Message(u64::MAX), Gap(u64::MAX, u64::MAX, Expired)]);
}

#[test]
fn receiver_delivers_waiting_message_only_before_its_expiry() {
    for (after_ms, event) in [(499, Message(41)), (500, Gap(41, 41, Expired))] {
        let ((mut member, now), mut subscribers) = (member(), subscription(10));
        assert!(accepts(&mut member, now, unsigned(1, Some(500), content(41, 10))));
        assert_eq!((member.next_expires(), member.waiting_len), (Some(true), 10 + 64));
        member.deliver(now + ms(after_ms), &mut subscribers);
        assert_eq!(read(&mut subscribers), [event]);
        assert_eq!((member.next_expires(), member.waiting_len), (None, 0));
    }
}

#[test]
fn receiver_reports_publisher_beyond_limit_of_waiting_messages() {
    let (mut member, now) = member();
    for sequence in 1..=WAITING_MAX as u64 + 12 {
        let message = unsigned(sequence, None, content(sequence, 0));
        assert_eq!(
            accepts(&mut member, now, message),
            sequence <= WAITING_MAX as u64,
            "{sequence}"
        );
    }
    assert_eq!(member.waiting_len, (WAITING_MAX + 1) * MESSAGE_LEN, "the excess is one gap");
}

#[test]
fn receiver_reports_publisher_beyond_limit_of_waiting_bytes() {
    for (len, is_accepted) in [(100, true), (101, false)] {
        let (mut member, now) = member();
        let first = content(1, STORED_LEN_MAX - 64 - 108);
        assert!(accepts(&mut member, now, unsigned(1, None, first)));
        assert_eq!(accepts(&mut member, now, unsigned(2, None, content(2, len))), is_accepted);
    }
}

#[test]
fn receiver_is_done_with_messages_only_in_their_order() {
    let ((mut member, now), mut subscribers) = (member(), subscription(10));
    for sequence in [1, 2] {
        assert!(accepts(&mut member, now, unsigned(sequence, None, content(sequence, 0))));
    }
    member.deliver(now, &mut subscribers);
    for (ticket, is_known, done) in [(2, false, 0), (1, true, 0), (0, true, 2), (0, false, 2)] {
        assert_eq!(member.settle(Ticket(ticket), DeliveryOutcome::Delivered), is_known);
        member.deliver(now, &mut subscribers);
        assert_eq!(member.done, done);
    }
}
