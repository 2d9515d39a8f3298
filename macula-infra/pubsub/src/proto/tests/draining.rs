//! Conditions that a drain and an orderly stop wait for.

use super::super::api::{Input, Output};
use super::super::ids::{SubId, Ticket};
use super::super::message::{DeliveryTarget, SessionMessage};
use super::super::receipt::{ReaderReceipt, ReceiptQueue};
use super::scripted::{
    FIRST, Scripted, WORKERS, flow, flow_report, for_workers, interest, peer, routed,
};
use super::world::ms;
use crate::message::{PublishOptions, Replay};

const DRAIN: Input = Input::Draining { is_draining: true };

fn ticket(index: u64) -> Ticket {
    Ticket(Ticket::first(FIRST).0 + index)
}

/// Reports that the first subscription has handled its first message.
fn finish_first(node: &mut Scripted) {
    let queue = ReceiptQueue::default();
    queue.push(ReaderReceipt { sub: SubId(1), ticket: ticket(0), count: 1, failure: None }, || ());
    node.input(Input::Receipts { queue });
}

#[test]
fn drain_would_wait_for_members_unfinished_messages_and_retained_values() {
    for (group, options, holds) in [
        (None, PublishOptions::default(), false),
        (WORKERS, PublishOptions::default(), true),
        (None, PublishOptions::at_least_once(), true),
        (None, PublishOptions { retain: true, ..<_>::default() }, true),
    ] {
        let mut node = Scripted::new();
        node.subscribe_to_feed(group, 9);
        node.publish(1, options);
        assert_eq!(node.state.holds_drain(), holds, "{group:?}, {options:?}");
    }
}

#[test]
fn drain_waits_only_for_earlier_messages() {
    let mut node = Scripted::new();
    node.subscribe_to_feed(None, 9);
    node.publish(1, PublishOptions::at_least_once());
    node.input(DRAIN);
    node.publish(1, PublishOptions::at_least_once());
    node.wait(ms(5_000));
    assert!(node.state.holds_drain());
    finish_first(&mut node);
    assert!(!node.state.holds_drain());
}

#[test]
fn drain_waits_at_most_one_second_for_confirmation_of_receipts() {
    for is_confirmed in [true, false] {
        let mut node = Scripted::new();
        node.subscribe_to_feed(None, 9);
        node.add_publisher(peer(1));
        node.batch(peer(1), vec![routed("feed", 1, DeliveryTarget::PLAIN)]);
        node.input(DRAIN);
        finish_first(&mut node);
        node.wait(ms(999));
        assert!(node.state.holds_drain());
        if is_confirmed {
            node.receive(peer(1), SessionMessage::Confirm { flow: flow(), upto: 1 });
        } else {
            node.wait(ms(1));
        }
        assert_eq!((node.state.holds_drain(), node.state.sessions()), (false, (0, 1)));
    }
}

#[test]
fn drain_recalls_queued_jobs_of_local_and_remote_publishers() {
    let mut node = Scripted::new();
    node.subscribe_to_feed(WORKERS, 9);
    node.publish(1, PublishOptions::at_least_once());
    node.add_publisher(peer(1));
    node.batch(peer(1), vec![routed("feed", 1, for_workers())]);
    node.input(DRAIN);
    assert_eq!(
        node.others,
        [Output::Recall { from: SubId(1), tickets: vec![ticket(0), ticket(1)] }]
    );
}

#[test]
fn draining_node_refuses_jobs_and_takes_other_messages() {
    let mut node = Scripted::new();
    node.subscribe_to_feed(WORKERS, 9);
    node.subscribe(2, interest("feed", None), 9, Replay::default());
    node.add_publisher(peer(1));
    node.input(DRAIN);
    node.batch(
        peer(1),
        vec![routed("feed", 1, for_workers()), routed("feed", 2, DeliveryTarget::PLAIN)],
    );
    assert_eq!(node.delivered(), [Ok(2)]);
}

#[test]
fn stop_waits_for_delivery_only_while_session_is_open() {
    for is_reported in [true, false] {
        let mut node = Scripted::with_subscriber(None, 9);
        node.publish(1, PublishOptions::at_least_once());
        node.input(Input::Leave);
        assert!(!node.state.has_handed_over());
        if is_reported {
            node.reported(peer(1), flow_report(1, 1));
        } else {
            node.input(Input::Disconnected { node: peer(1) });
        }
        assert!(node.state.has_handed_over());
    }
}
