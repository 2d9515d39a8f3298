//! Entries of flows, their ids, and the counts of a topic's messages.

use std::sync::Arc;

use macula_core::clock::{Clock as _, TokioClock};

use super::super::ids::{FlowId, PublisherIncarnation, SubId, Ticket};
use super::super::message::{
    DeliveryTarget, FlowEntry, InterestKey, MissingMessages, RoutedMessage,
};
use super::super::progress::{MissedByRecipient, TopicProgress};
use super::super::stored::MessageRun;
use super::scripted::{flow, interest, stored};
use super::world::ms;
use crate::message::{GapReason, Priority, Qos};

/// Returns `count` at-least-once messages of the topic `feed`.
pub(super) fn run(sequence: u64, count: usize, payload_len: usize) -> MessageRun {
    let stored = stored("feed", sequence, payload_len);
    let more = vec![stored.payload.clone(); count - 1];
    MessageRun::new(Arc::new(stored), more.into())
}

/// Returns a run for all subscriptions outside of queue groups.
pub(super) fn plain(sequence: u64, count: usize, payload_len: usize) -> RoutedMessage {
    RoutedMessage::new(&run(sequence, count, payload_len), DeliveryTarget::PLAIN)
}

pub(super) fn expired(topic: &str, sequence: u64) -> MissingMessages {
    MissingMessages::one(&topic.parse().unwrap(), sequence, GapReason::Expired)
}

#[test]
fn flow_ids_are_numbered_by_priority_then_qos() {
    let mut flows = FlowId::all().zip(0_u8..);
    for priority in Priority::ALL {
        for qos in [Qos::AtMostOnce, Qos::AtLeastOnce] {
            let (id, number) = flows.next().unwrap();
            assert_eq!((id.priority(), id.qos(), id.index()), (priority, qos, usize::from(number)));
            assert_eq!(FlowId::try_from(number), Ok(FlowId::of(priority, qos)));
            assert_eq!(FlowId::of_low_bits(800 + u64::from(number)), id);
        }
    }
    assert_eq!((flows.next(), FlowId::try_from(8_u8).ok()), (None, None));
    assert_eq!(FlowId::each(FlowId::bit), [1, 2, 4, 8, 16, 32, 64, 128]);
}

#[test]
fn tickets_of_restarted_actor_are_far_beyond_earlier_ones() {
    let first = |actor| Ticket::first(PublisherIncarnation { node: 1, actor }).0;
    assert!(first(2) > first(1) + 10_u64.pow(13));
}

#[test]
fn flow_entry_skips_positions_only_if_one_is_left() {
    let mut entry = FlowEntry::Message(plain(1, 3, 10));
    assert!(entry.skip(0) && !entry.skip(3));
    assert_eq!((entry.count(), entry.payload_len()), (3, 30));
    assert!(entry.skip(2));
    assert_eq!(entry, FlowEntry::Message(plain(3, 1, 10)));
    let mut end = FlowEntry::ReplayEnd(SubId(1));
    assert!(end.skip(0) && !end.skip(1));
    assert_eq!((end.count(), end.payload_len()), (1, 0));
}

#[test]
fn middle_of_run_has_only_its_own_messages() {
    let mut rest = run(1, 6, 10);
    assert!(rest.skip(1));
    let middle = RoutedMessage::new(&rest.front(3), DeliveryTarget::PLAIN);
    assert_eq!((middle.payload_len(), middle.first()), (30, plain(2, 1, 10)));
    assert_eq!(middle, plain(2, 3, 10));
    assert_ne!(middle, plain(2, 4, 10));
}

#[test]
fn covering_interest_matches_everything_below_prefix() {
    assert_eq!(InterestKey::covering("a.b"), Some(interest("a.b.**", None)));
    assert_eq!(InterestKey::covering(""), Some(interest("**", None)));
}

const fn certain(from: u64, count: u64) -> MissedByRecipient {
    MissedByRecipient::Certain { from, count }
}

#[test]
fn progress_reports_messages_since_mark() {
    let (now, mut progress) = (TokioClock.now(), TopicProgress::default());
    progress.add(now, &run(5, 9, 0), 3);
    assert_eq!((progress.sequence, progress.flow), (7, Some(flow())));
    let mut mark = progress.mark(now);
    assert_eq!(progress.missed(now, Some(mark), None), None);
    progress.add(now, &run(8, 2, 0), 2);
    assert_eq!(progress.missed(now, Some(mark), None), Some(certain(8, 2)));
    mark.add_lost(6, 2);
    assert_eq!(progress.missed(now, Some(mark), None), Some(certain(6, 4)));
}

#[test]
fn progress_ignores_mark_for_subscription_that_began_over_four_seconds_later() {
    let (start, mut progress) = (TokioClock.now(), TopicProgress::default());
    let mark = Some(progress.mark(start));
    progress.add(start, &run(1, 2, 0), 2);
    assert_eq!(progress.missed(start + ms(5_000), mark, Some(ms(1_000))), Some(certain(1, 2)));
    let possible = MissedByRecipient::Possible { age: ms(5_000) };
    assert_eq!(progress.missed(start + ms(5_000), mark, Some(ms(999))), Some(possible));
}

#[test]
fn progress_without_mark_counts_skipped_messages_by_age_of_subscription() {
    let start = TokioClock.now();
    let progress = TopicProgress::default();
    for at in [start, start + ms(10_000)] {
        assert!(progress.skipped.try_skip(at));
    }

    let possible = MissedByRecipient::Possible { age: ms(70_000) };
    for (age, missed) in [
        (9_999, None),
        (10_000, Some(possible)),
        (70_000, Some(possible)),
        (70_001, Some(certain(0, 0))),
        (79_999, Some(certain(0, 0))),
        (80_000, Some(certain(0, 2))),
    ] {
        assert_eq!(progress.missed(start + ms(80_000), None, Some(ms(age))), missed, "age {age}");
    }
}
