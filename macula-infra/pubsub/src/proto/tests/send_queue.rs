//! Batches, credit and outcomes at the publisher's end of a flow.

use std::sync::Arc;
use std::time::Instant;

use macula_core::clock::{Clock as _, TokioClock};

use super::super::flow::{MISSING_MAX, QueuedDelivery, SessionSendQueue};
use super::super::message::{
    DeliveryFailure, DeliveryTarget, FlowEntry, FlowReceipt, FlowReceipts, FlowReport,
    MissingMessages, Window,
};
use super::super::receipt::UNSETTLED_MAX;
use super::entries::{expired, run};
use super::scripted::{flow, flow_report};
use super::world::ms;
use crate::message::{DeliveryOutcome, GapReason};

/// Length that an entry of the topic `feed` counts besides its payload.
const OVERHEAD: usize = 68;
pub(super) const BATCH_LEN: usize = 24 * 1024;
pub(super) const UNLIMITED: Window = Window { messages: u32::MAX, bytes: u32::MAX };

/// Returns a run whose messages each count `len` bytes for the limits.
pub(super) fn delivery(sequence: u64, count: usize, len: usize) -> QueuedDelivery {
    QueuedDelivery::new(run(sequence, count, len - OVERHEAD), DeliveryTarget::PLAIN)
}

pub(super) fn with_receipts(done: u64, list: &[FlowReceipt]) -> FlowReport {
    let receipts = Some(FlowReceipts { upto: 0, list: list.to_vec() });
    FlowReport { receipts, ..flow_report(done, done) }
}

/// A flow and its limits. The sequence number of each message is its position.
struct SendingFlow {
    queue: SessionSendQueue,
    now: Instant,
    window: Window,
    entries_max: usize,
    ended: Vec<(QueuedDelivery, DeliveryOutcome)>,
}

impl SendingFlow {
    /// Queues runs, each with its number of messages and their length.
    fn new(runs: &[(usize, usize)]) -> Self {
        let mut queue = SessionSendQueue::new(flow());
        for (count, len) in runs {
            queue.push(delivery(queue.outstanding() as u64, *count, *len));
        }
        Self {
            queue,
            now: TokioClock.now(),
            window: UNLIMITED,
            entries_max: 512,
            ended: Vec::new(),
        }
    }

    /// Queues a message of 100 bytes that expires in a millisecond.
    fn expiring() -> Self {
        let (mut flow, mut message) = (Self::new(&[]), delivery(0, 1, 100));
        Arc::make_mut(&mut message.run.stored).until = Some(flow.now + ms(1));
        flow.queue.push(message);
        flow
    }

    fn batch(&mut self) -> Option<Vec<FlowEntry>> {
        self.queue
            .batch(self.now, self.window, self.entries_max, &mut self.ended)
            .map(|batch| batch.entries)
    }

    /// Sends all that may be sent, and returns the sequence numbers of each batch.
    fn send(&mut self) -> Vec<Vec<u64>> {
        let sequences = |entry: &FlowEntry| match entry {
            FlowEntry::Message(run) => (run.sequence..).take(run.count()),
            other => panic!("unexpected {other:?}"),
        };
        std::iter::from_fn(|| Some(self.batch()?.iter().flat_map(sequences).collect())).collect()
    }

    /// Returns the runs that a report ends: first sequence number, count and failure.
    fn report(&mut self, report: &FlowReport) -> Vec<(u64, usize, Option<DeliveryFailure>)> {
        let mut ended = Vec::new();
        assert!(self.queue.report(report, &mut ended));
        ended.iter().map(|(of, reason)| (of.run.stored.sequence, of.run.count(), *reason)).collect()
    }

    #[track_caller]
    fn assert_credit_used(&self, messages: u32, bytes: u32) {
        assert!(!self.queue.has_credit(Window { messages, ..UNLIMITED }));
        assert!(!self.queue.has_credit(Window { bytes, ..UNLIMITED }));
        assert!(self.queue.has_credit(Window { messages: messages + 1, bytes: bytes + 1 }));
    }
}

#[test]
fn delivery_length_includes_names_of_groups() {
    let mut job = delivery(0, 1, 100);
    job.target.groups = vec!["ab".into(), "cde".into()];
    assert_eq!(job.len(), 105);
}

#[test]
fn send_queue_regains_credit_on_delivery_and_not_on_arrival() {
    for window in [Window { messages: 3, ..UNLIMITED }, Window { bytes: 201, ..UNLIMITED }] {
        let mut flow = SendingFlow { window, ..SendingFlow::new(&[(8, 100)]) };
        assert_eq!(flow.send(), [[0, 1, 2]]);
        assert_eq!((flow.queue.waiting(), flow.queue.is_unacknowledged()), ((5, 500), true));
        assert_eq!(flow.report(&flow_report(3, 0)), []);
        assert_eq!((flow.batch(), flow.queue.is_unacknowledged()), (None, false));
        flow.assert_credit_used(8, 800);
        assert_eq!(flow.report(&flow_report(3, 2)), [(0, 2, None)]);
        flow.assert_credit_used(6, 600);
        assert_eq!(flow.send(), [[3, 4]]);
    }
}

#[test]
fn send_queue_splits_runs_at_limits_of_batch() {
    for (entries_max, len) in [(3, 100), (512, BATCH_LEN / 3)] {
        let mut flow = SendingFlow { entries_max, ..SendingFlow::new(&[(1, len), (5, len)]) };
        assert_eq!(flow.send(), [[0, 1, 2], [3, 4, 5]]);
        flow.queue.rewind(2);
        assert_eq!(flow.send(), [vec![2, 3, 4], vec![5]]);
        flow.queue.rewind(4);
        assert_eq!(flow.send(), [[4, 5]]);
    }
}

#[test]
fn send_queue_signals_each_completed_batch_once() {
    let mut queue = SessionSendQueue::new(flow());
    for expected in [(false, false), (true, true), (true, false), (true, true)] {
        queue.push(delivery(0, 1, BATCH_LEN / 2));
        assert_eq!((queue.has_full_batch(), queue.has_one_more_batch()), expected);
    }
}

#[test]
fn send_queue_sends_long_message_alone_and_waits_for_its_arrival() {
    let around = |len| SendingFlow::new(&[(1, 100), (1, len), (1, 100)]);
    assert_eq!(around(32 * 1024).send(), [vec![0, 1], vec![2]]);
    let mut flow = around(32 * 1024 + 1);
    assert_eq!(flow.send(), [[0], [1]]);
    flow.report(&flow_report(1, 0));
    assert_eq!(flow.batch(), None);
    flow.report(&FlowReport { again: true, ..flow_report(1, 0) });
    assert_eq!(flow.send(), [[1]]);
    flow.report(&flow_report(2, 0));
    assert_eq!(flow.send(), [[2]]);
}

#[test]
fn send_queue_replaces_expired_unsent_message_by_gap() {
    let mut flow = SendingFlow::expiring();
    flow.now += ms(1);
    assert_eq!(flow.batch().unwrap(), [FlowEntry::Missing(expired("feed", 0))]);
    assert!(matches!(flow.ended[..], [(_, DeliveryOutcome::Expired)]));
    flow.assert_credit_used(1, 68);
}

#[test]
fn send_queue_resends_placeholder_of_expired_message() {
    let mut flow = SendingFlow::expiring();
    assert_eq!(flow.send(), [[0]]);
    flow.now += ms(1);
    flow.queue.rewind(0);
    assert_eq!(flow.batch().unwrap(), [FlowEntry::Expired(expired("feed", 0))]);
    assert!(flow.ended.is_empty(), "the first copy may still be delivered");
    flow.assert_credit_used(1, 68);
}

#[test]
fn send_queue_merges_gaps_of_topic_with_latest_reason() {
    let mut queue = SessionSendQueue::new(flow());
    queue.record_missing(&run(2, 2, 0), GapReason::SlowSubscriber);
    queue.record_missing(&run(7, 3, 0), GapReason::Expired);
    let gaps: Vec<_> = queue.take_missing().into_values().collect();
    assert_eq!(gaps, [MissingMessages { to: 9, count: 5, ..expired("feed", 2) }]);
    assert!(queue.take_missing().is_empty());
}

#[test]
fn send_queue_drops_gap_of_last_topic_at_limit() {
    let mut queue = SessionSendQueue::new(flow());
    for number in 0..=MISSING_MAX {
        queue.add_missing(expired(&format!("t{number:05}"), 1));
    }
    let gaps = queue.take_missing();
    assert_eq!(gaps.len(), MISSING_MAX);
    assert_eq!(gaps.values().next_back(), Some(&expired(&format!("t{:05}", MISSING_MAX - 1), 1)));
}

#[test]
fn send_queue_ends_only_reported_part_of_run_and_isolates_failures() {
    let (mut flow, slow) = (SendingFlow::new(&[(9, 100)]), DeliveryFailure::Slow);
    flow.send();
    assert_eq!(flow.report(&flow_report(9, 1)), [(0, 1, None)]);
    let report = FlowReport { failures: vec![(3, slow)], ..flow_report(9, 6) };
    assert_eq!(flow.report(&report), [(1, 2, None), (3, 1, Some(slow)), (4, 2, None)]);
    assert_eq!(flow.report(&report), []);
}

#[test]
fn send_queue_settles_messages_once_in_order_of_receipts() {
    let (mut flow, failure) =
        (SendingFlow::new(&[(1, 100), (6, 100)]), Some(DeliveryFailure::Returned));
    flow.send();
    assert_eq!(flow.report(&with_receipts(7, &[])), []);
    assert_eq!((flow.queue.outstanding(), flow.queue.unsettled()), (0, 7));
    let middle = FlowReceipt { position: 3, count: 2, failure };
    assert_eq!(flow.report(&with_receipts(7, &[middle])), [(3, 2, failure)]);
    let front = FlowReceipt { position: 0, count: 3, failure: None };
    assert_eq!(flow.report(&with_receipts(7, &[middle, front])), [(0, 1, None), (1, 2, None)]);
    assert_eq!(flow.queue.unsettled(), 2);
}

#[test]
fn send_queue_pauses_at_limits_of_unsettled_messages() {
    for (limit, len) in [(UNSETTLED_MAX, 100), (64, 1 << 20)] {
        let (mut flow, mut done) = (SendingFlow::new(&[(limit, len)]), 0);
        while let Some(entries) = flow.batch() {
            done += entries[0].count() as u64;
            flow.report(&with_receipts(done, &[]));
        }
        assert_eq!(flow.queue.unsettled(), limit);
        for position in 0..2 {
            flow.queue.push(delivery(done, 1, len));
            assert_eq!(flow.batch(), None);
            flow.report(&with_receipts(done, &[FlowReceipt { position, count: 1, failure: None }]));
            assert_eq!(flow.send(), [[done]]);
            done += 1;
            flow.report(&with_receipts(done, &[]));
        }
    }
}
