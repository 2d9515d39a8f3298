//! Batches, reports, receipts and interest updates at the subscriber's end of a session.

use super::super::ids::{FLOWS, SessionId, SubId, Ticket};
use super::super::message::InterestState::{Gone, Open, Paused};
use super::super::message::{
    BATCH_ENTRIES_MAX, DeliveryFailure, FlowBatch, FlowEntry, FlowReceipt, FlowReport,
    InterestEntry, RECEIPTS_MAX, SessionMessage, Window,
};
use super::super::receipt::{ReaderReceipt, ReceiptQueue, UNSETTLED_MAX};
use super::super::receive_flow::BatchResult::{Accepted, Gap, Overrun};
use super::super::receive_flow::SessionReceiveQueue;
use super::super::receiver::ReceiverSession;
use super::entries::plain;
use super::scripted::{FIRST, flow, flow_report, interest};
use super::sender_session::replay;
use crate::message::PAYLOAD_LEN_MAX;

const WINDOW: Window = Window { messages: 10, bytes: 100 };

/// Returns a batch of one run, whose sequence numbers are its positions.
fn batch(first: u64, count: usize, payload_len: usize) -> FlowBatch {
    let entries = vec![FlowEntry::Message(plain(first, count, payload_len))];
    FlowBatch { flow: flow(), first, known: 0, entries }
}

/// Returns a flow that has received and reported some messages of ten bytes.
fn receiving(count: usize, wants_receipts: bool) -> SessionReceiveQueue {
    let mut queue = SessionReceiveQueue::new(flow(), wants_receipts);
    assert_eq!(queue.take(batch(0, count, 10), WINDOW), Accepted);
    queue.report().unwrap();
    queue
}

/// Adds receipts that cannot merge, because unfinished messages lie between them.
fn add_receipts(queue: &mut SessionReceiveQueue, count: usize) {
    for _ in 0..count {
        queue.complete_many(1, None);
        queue.complete_job(Ticket(1));
    }
}

fn session() -> ReceiverSession {
    ReceiverSession::new(SessionId(1), FIRST, false)
}

/// Returns the entries of the next interest updates.
fn updates(receiver: &mut ReceiverSession) -> Vec<Vec<InterestEntry>> {
    let entries = |message| match message {
        SessionMessage::Interest(update) => Some(update.entries),
        _ => None,
    };
    receiver.next_messages().into_iter().filter_map(entries).collect()
}

#[test]
fn receive_queue_discards_repeated_part_of_batch() {
    let (mut queue, mut repeated) = (receiving(4, false), batch(1, 1, 10));
    queue.next().unwrap();
    repeated.entries.extend([plain(2, 4, 10), plain(6, 1, 10)].map(FlowEntry::Message));
    assert_eq!(queue.take(repeated, WINDOW), Accepted);
    assert_eq!((queue.received(), queue.buffered()), (7, 3));
    let entries: Vec<_> = std::iter::from_fn(|| queue.next()).collect();
    assert_eq!(entries, [plain(4, 2, 10), plain(6, 1, 10)].map(FlowEntry::Message));
}

#[test]
fn receive_queue_requests_missing_entries_once() {
    let mut queue = receiving(2, false);
    for (first, expected) in [
        (3, (Gap, Some(FlowReport { again: true, ..flow_report(2, 0) }))),
        (4, (Gap, None)),
        (2, (Accepted, Some(flow_report(3, 0)))),
    ] {
        assert_eq!((queue.take(batch(first, 1, 0), WINDOW), queue.report()), expected);
    }
}

#[test]
fn receive_queue_buffers_at_most_one_batch_or_payload_beyond_credit() {
    for (count, len, result) in [
        (BATCH_ENTRIES_MAX + 7, 0, Accepted),
        (BATCH_ENTRIES_MAX + 8, 0, Overrun),
        (1, PAYLOAD_LEN_MAX + 70, Accepted),
        (1, PAYLOAD_LEN_MAX + 71, Overrun),
    ] {
        // Three messages of ten bytes stay in the buffer.
        let mut queue = receiving(4, false);
        let Some(FlowEntry::Message(run)) = queue.next() else { panic!("the run is missing") };
        assert_eq!(queue.take_first(run), plain(0, 1, 10));
        assert_eq!(queue.take(batch(4, count, len), WINDOW), result, "{count} of {len}");
    }
}

#[test]
fn receive_queue_rejects_publisher_that_never_confirms_receipts() {
    let mut queue = receiving(1, true);
    for (count, result) in [(4 * UNSETTLED_MAX, Accepted), (1, Overrun)] {
        add_receipts(&mut queue, count);
        assert_eq!(queue.take(batch(queue.received(), 1, 0), WINDOW), result);
    }
}

#[test]
fn receive_queue_repeats_failure_until_publisher_knows_it() {
    let mut queue = receiving(2, false);
    queue.complete(None);
    queue.complete(Some(DeliveryFailure::Slow));
    let failed = FlowReport { failures: vec![(1, DeliveryFailure::Slow)], ..flow_report(2, 2) };
    assert_eq!(queue.report().as_ref(), Some(&failed));
    for (known, report) in [(1, failed), (2, flow_report(2, 2))] {
        queue.take(FlowBatch { known, ..batch(1, 1, 10) }, WINDOW);
        assert_eq!(queue.report(), Some(report));
    }
}

#[test]
fn receive_queue_sends_receipts_as_subscribers_finish_parts_of_run() {
    let (mut queue, failure) = (receiving(8, true), Some(DeliveryFailure::Returned));
    queue.complete_many(0, None);
    assert!(!queue.is_unconfirmed());
    queue.complete(None);
    queue.complete_many(7, Some(Ticket(1)));
    for (count, failure) in [(2, failure), (4, None), (1, None)] {
        assert!(queue.expects(Ticket(1)) && queue.settle(Ticket(1), count, failure));
    }
    assert!(!queue.expects(Ticket(1)));
    let receipts = queue.report().unwrap().receipts.unwrap();
    let receipt = |(position, count, failure)| FlowReceipt { position, count, failure };
    assert_eq!(receipts.list, [(0, 1, None), (1, 2, failure), (3, 5, None)].map(receipt));
    assert!(queue.is_unconfirmed());
    assert!(!queue.confirm(receipts.upto) && !queue.is_unconfirmed());
}

#[test]
fn receive_queue_reports_remaining_receipts_after_confirmation() {
    let mut queue = receiving(1, true);
    add_receipts(&mut queue, RECEIPTS_MAX + 1);
    for (count, is_due) in [(RECEIPTS_MAX, true), (1, false)] {
        let receipts = queue.report().unwrap().receipts.unwrap();
        assert_eq!((receipts.list.len(), queue.confirm(receipts.upto)), (count, is_due));
    }
}

#[test]
fn receipt_queue_merges_consecutive_receipts_of_ticket_and_notifies_once() {
    let receipt = |(ticket, count)| ReaderReceipt {
        sub: SubId(1),
        ticket: Ticket(ticket),
        count,
        failure: None,
    };
    let (queue, mut notifications) = (ReceiptQueue::default(), 0);
    for next in [(1, 3), (1, 2), (2, 1), (1, 1)].map(receipt) {
        queue.push(next, || notifications += 1);
    }
    assert_eq!(queue.take(), [(1, 5), (2, 1), (1, 1)].map(receipt));
    assert_eq!(notifications, 1);
}

#[test]
fn receiver_reports_changed_flows_once_and_all_flows_on_request() {
    let mut receiver = session();
    let queue = receiver.flow(flow()).unwrap();
    queue.take(batch(0, 2, 0), WINDOW);
    queue.take(batch(2, 3, 0), WINDOW);
    queue.next().unwrap();
    queue.complete_many(2, None);
    assert_eq!(receiver.received(), [0, 0, 0, 0, 0, 5, 0, 0]);
    assert_eq!(
        (receiver.buffered(), receiver.unreported(), receiver.is_unconfirmed()),
        (3, 2, true)
    );
    let report = SessionMessage::Report { incarnation: FIRST, flows: vec![flow_report(5, 2)] };
    assert_eq!([receiver.report(FIRST), receiver.report(FIRST)], [Some(report), None]);
    assert_eq!((receiver.unreported(), receiver.is_unconfirmed()), (0, false));
    receiver.resend_report();
    let Some(SessionMessage::Report { flows, .. }) = receiver.report(FIRST) else {
        panic!("the report is missing")
    };
    assert_eq!(flows.len(), FLOWS);
}

#[test]
fn receiver_follows_only_requested_prefixes() {
    let mut receiver = session();
    receiver.add_requested(&"a".into());
    assert!(receiver.is_requested("a") && !receiver.is_requested("b"));
}

#[test]
fn receiver_sends_ended_interests_last() {
    let mut receiver = session();
    let entries = [("b", Open), ("a", Gone)]
        .map(|(pattern, state)| InterestEntry::new(interest(pattern, None), state));
    entries.iter().for_each(|entry| receiver.record_change(&entry.key(), entry.state));
    assert!(receiver.has_more());
    assert_eq!(updates(&mut receiver), [entries]);
    assert!(!receiver.has_more());
}

#[test]
fn receiver_sends_only_last_state_of_interest_after_backlog() {
    let (mut receiver, key) = (session(), interest("a", None));
    (0..16).for_each(|sub| receiver.queue_replay(replay(sub)));
    receiver.record_change(&key, Paused);
    assert!(updates(&mut receiver).is_empty());
    receiver.record_change(&key, Open);
    assert_eq!(updates(&mut receiver), [[InterestEntry::new(key, Open)]]);
}

#[test]
fn receiver_counts_replay_as_sent_once_it_leaves_queue() {
    let mut receiver = session();
    receiver.replaying.insert(SubId(1));
    receiver.queue_replay(replay(1));
    assert!(receiver.has_more() && receiver.sent_replays().is_empty());
    assert_eq!(receiver.next_messages(), [SessionMessage::Replay(replay(1))]);
    assert_eq!(receiver.sent_replays(), receiver.replaying);
}

#[test]
fn receiver_splits_interests_by_length_of_patterns_and_groups() {
    // Each entry counts 96 bytes, so that 256 fill a portion of 24 KiB.
    let (mut receiver, key) = (session(), interest(&"p".repeat(20), Some(&"g".repeat(12))));
    receiver.queue_interests(Vec::new(), vec![(key, Open); 257]);
    assert_eq!(updates(&mut receiver).iter().map(Vec::len).collect::<Vec<_>>(), [256, 1]);
}
