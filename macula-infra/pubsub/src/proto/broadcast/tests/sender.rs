//! Window and invitations of a broadcast's publisher.

use std::collections::BTreeSet;

use bytes::Bytes;
use macula_core::random::SeededRng;

use super::super::plumtree::Plumtree;
use super::super::sender::{BroadcastSender, WINDOW, WINDOW_LEN};
use super::{node, number_of, topic, tree_id};
use crate::message::Qos;

fn sender(qos: Qos, members: usize) -> BroadcastSender {
    let tree = Plumtree::new(node(0), tree_id(qos).origin(), SeededRng::from_seed(1));
    let mut sender = BroadcastSender::new(tree_id(qos), topic(), tree);
    sender.update_members(&(1..=members).map(node).collect());
    sender
}

fn acknowledge(sender: &mut BroadcastSender, member: usize, upto: u64) {
    sender.members.get_mut(&node(member)).unwrap().acknowledge(1, upto, <_>::default());
}

#[test]
fn sender_window_follows_slowest_member_only_at_least_once() {
    for qos in [Qos::AtLeastOnce, Qos::AtMostOnce] {
        let mut sender = sender(qos, 2);
        for _ in 0..WINDOW {
            assert!(sender.has_capacity());
            sender.publish(Bytes::from_static(b"x"), None);
        }
        assert!(!sender.has_capacity());
        acknowledge(&mut sender, 1, 3);
        assert_eq!((sender.has_capacity(), sender.acked()), (qos == Qos::AtMostOnce, 0));
        acknowledge(&mut sender, 2, 1);
        assert_eq!((sender.has_capacity(), sender.acked()), (true, 1));
    }
}

#[test]
fn sender_window_counts_only_unacknowledged_bytes() {
    let mut sender = sender(Qos::AtLeastOnce, 1);
    sender.publish(vec![0; 100].into(), None);
    acknowledge(&mut sender, 1, 1);
    for (len, has_capacity) in [(WINDOW_LEN / 2, true), (WINDOW_LEN / 2 - 1, true), (1, false)] {
        sender.publish(vec![0; len].into(), None);
        assert_eq!(sender.has_capacity(), has_capacity);
    }
}

/// Returns the contacts for member 1, after the first members have responded.
fn contacts(responded: usize) -> BTreeSet<usize> {
    let mut sender = sender(Qos::AtLeastOnce, 69);
    (1..=responded).for_each(|member| acknowledge(&mut sender, member, 0));
    let invite = sender.invite(node(1), <_>::default(), &mut SeededRng::from_seed(1)).unwrap();
    invite.contacts.into_iter().map(number_of).collect()
}

#[test]
fn invitation_names_only_other_members_that_have_responded() {
    assert_eq!(contacts(1), BTreeSet::from([0]));
    assert_eq!(contacts(3), BTreeSet::from([0, 2, 3]));
}

#[test]
fn invitation_names_publisher_only_in_small_audience() {
    for (others, has_publisher) in [(63, true), (64, false)] {
        let contacts = contacts(others + 1);
        assert_eq!((contacts.len(), contacts.contains(&0)), (3, has_publisher));
    }
}
