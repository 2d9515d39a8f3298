//! Lists and counters in the messages of a tree.

use super::super::message::{GossipDigest, HyParViewMessage, PlumtreeMessage, UndeliveredCounts};
use super::{node, tree_id};
use crate::message::{DeliveryOutcome, DropReason, Qos};

fn heartbeat(trees: &[Qos]) -> PlumtreeMessage {
    let digest =
        |qos: &Qos| GossipDigest { origin: tree_id(*qos).origin(), oldest: 1, have: 1, seen: 1 };
    PlumtreeMessage::Heartbeat { digests: trees.iter().map(digest).collect() }
}

fn have(trees: &[Qos]) -> PlumtreeMessage {
    PlumtreeMessage::Have {
        messages: trees.iter().map(|qos| (tree_id(*qos).origin(), 1)).collect(),
    }
}

#[test]
fn tree_message_filter_removes_entries_of_other_trees() {
    let (own, other) = (Qos::AtLeastOnce, Qos::AtMostOnce);
    let origin = tree_id(own).origin();
    assert_eq!(heartbeat(&[other, own]).only(origin), Some(heartbeat(&[own])));
    assert_eq!(have(&[other, own]).only(origin), Some(have(&[own])));
}

#[test]
fn tree_message_length_counts_entries_of_each_list() {
    let (qos, known) = (Qos::AtMostOnce, vec![node(1); 3]);
    for message in [
        heartbeat(&[qos; 3]),
        have(&[qos; 3]),
        PlumtreeMessage::Graft { origin: tree_id(qos).origin(), messages: vec![1, 2, 3] },
        PlumtreeMessage::View(HyParViewMessage::ShuffleReply { known: known.clone() }),
        PlumtreeMessage::View(HyParViewMessage::Shuffle { node: node(2), walk: 1, known }),
    ] {
        assert_eq!(message.len(), 3, "{message:?}");
    }
    assert_eq!(PlumtreeMessage::Prune.len(), 0);
}

#[test]
fn undelivered_counts_reach_publisher_with_their_reason() {
    use DropReason::{Failed, Forbidden, OutOfReach, SlowSubscriber, Unsubscribed};
    let dropped = [SlowSubscriber, Unsubscribed, Forbidden, OutOfReach, Failed];
    for outcome in
        dropped.map(DeliveryOutcome::Dropped).into_iter().chain([DeliveryOutcome::Expired])
    {
        let mut counts = UndeliveredCounts::default();
        counts.add(outcome, 2);
        counts.add(DeliveryOutcome::Delivered, 9);
        counts.add(outcome, 3);
        let bytes = macula_core::wire::encode(&counts).unwrap();
        let received: UndeliveredCounts = macula_core::wire::decode(&bytes).unwrap();
        for (reason, count) in received.outcomes() {
            assert_eq!(
                count,
                if reason == outcome { 5 } else { 0 },
                "{reason:?} after {outcome:?}"
            );
        }
    }
}
