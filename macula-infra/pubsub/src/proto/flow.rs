//! Publisher's end of one flow of a session: queued entries, entries in flight, and their outcomes.
//!
//! Entries have consecutive positions. The subscriber's node processes them in order. It reports up
//! to which position it has received them, and up to which it has delivered them. From the first
//! missing position on, entries are sent again (go-back-N), and the receiver discards duplicates.
//! So an entry is delivered at most once while both ends know the session. A run of messages is one
//! entry with a position for each message.
//!
//! A delivered entry frees its credit. An at-least-once message is *unsettled* then, until a receipt
//! reports that its subscribers are done with it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use macula_core::identity::NodeId;
use macula_core::topic::Topic;

use super::super::message::{DeliveryOutcome, GapReason, Qos};
use super::ids::{FlowId, SubId, TopicId};
use super::message::{
    DeliveryFailure, DeliveryTarget, FlowBatch, FlowEntry, FlowReceipt, FlowReport,
    MissingMessages, RoutedMessage, Window,
};
use super::receipt::UNSETTLED_MAX;
use super::stored::{ENTRY_LEN, MessageRun};

/// Target length of a batch, in bytes.
const BATCH_LEN: usize = 24 * 1024;

/// Length from which a message is sent alone, in bytes, because it does not fit into a frame. Above
/// `BATCH_LEN`.
const LONG_LEN: usize = 32 * 1024;

/// Maximum number of topics with a pending gap notification: as many as a node publishes to.
pub(crate) const MISSING_MAX: usize = 65_536;

/// Maximum length of the unsettled messages of a flow: 64 MiB. Further messages wait.
const UNSETTLED_LEN_MAX: usize = 64 << 20;

/// Deliveries that a subscriber's node has reported, each with its failure.
pub(crate) type ReportedDeliveries = Vec<(QueuedDelivery, Option<DeliveryFailure>)>;

/// Attempts to have a message handled by a member of its queue group.
#[derive(Debug, Clone, Default)]
pub(crate) struct JobAttempts {
    /// Node that has the message, and since when.
    pub(crate) assigned: Option<(NodeId, Instant)>,
    /// Number of members that were lost or have stopped with the message.
    pub(crate) moves: u32,
    /// Number of failures of subscribers.
    pub(crate) failures: u32,
    /// Number of members that could not decode the message, and the time of the first one.
    pub(crate) undecoded: Option<(u32, Instant)>,
    /// Nodes that have not handled the message, in ascending order. Other nodes are preferred.
    pub(crate) avoided: Vec<NodeId>,
}

/// Delivery of a message, or of a run of messages, to one node.
#[derive(Debug, Clone)]
pub(crate) struct QueuedDelivery {
    pub(crate) run: MessageRun,
    pub(crate) target: DeliveryTarget,
    /// Set if an earlier incarnation of the subscriber's end may have delivered the message.
    pub(crate) may_be_delivered: bool,
    /// Attempts of an at-least-once message for a queue group.
    pub(crate) attempts: Option<Box<JobAttempts>>,
}

impl QueuedDelivery {
    pub(crate) fn new(run: impl Into<MessageRun>, target: DeliveryTarget) -> Self {
        Self { run: run.into(), target, may_be_delivered: false, attempts: None }
    }

    /// Returns `true` if the message may be delivered by any member of its queue group, and must be
    /// by one.
    pub(crate) fn is_for_any_member(&self) -> bool {
        self.run.stored.qos == Qos::AtLeastOnce && !self.target.groups.is_empty()
    }

    /// Returns the length that counts for the limits, in bytes.
    pub(crate) fn len(&self) -> usize {
        let groups: usize = self.target.groups.iter().map(|group| group.len()).sum();
        self.run.len() + groups
    }

    /// Removes the first `count` messages, and returns them. `None` if no others would be left.
    fn take_front(&mut self, count: usize) -> Option<Self> {
        let run = self.run.front(count);
        let target = self.target.clone();
        self.run.skip(count).then(|| Self { run, target, attempts: None, ..*self })
    }

    /// Returns the deliveries of the messages one by one.
    pub(crate) fn singles(self) -> impl Iterator<Item = Self> {
        let Self { run, target, may_be_delivered, attempts } = self;
        run.singles().map(move |stored| Self {
            run: stored.into(),
            target: target.clone(),
            may_be_delivered,
            attempts: attempts.clone(),
        })
    }
}

/// Queued entry, with or without a position.
#[derive(Debug, Clone)]
enum SessionQueueItem {
    Delivery(QueuedDelivery),
    /// Delivery that expired before it was acknowledged.
    Expired(QueuedDelivery),
    Missing(MissingMessages),
    ReplayEnd(SubId),
}

impl SessionQueueItem {
    fn len(&self) -> usize {
        match self {
            Self::Delivery(delivery) => delivery.len(),
            Self::Expired(QueuedDelivery { run, .. }) => {
                run.stored.topic.as_str().len() + ENTRY_LEN
            }
            Self::Missing(missing) => missing.topic.as_str().len() + ENTRY_LEN,
            Self::ReplayEnd(_) => ENTRY_LEN,
        }
    }

    /// Returns the number of positions.
    const fn count(&self) -> usize {
        if let Self::Delivery(delivery) = self { delivery.run.count() } else { 1 }
    }

    /// Removes the first `count` messages of a run, and returns them. `None` if no others would be
    /// left.
    fn take_front(&mut self, count: usize) -> Option<Self> {
        match self {
            Self::Delivery(delivery) if count < delivery.run.count() => {
                delivery.take_front(count).map(Self::Delivery)
            }
            _ => None,
        }
    }

    /// Removes the first messages that have at most these numbers of messages and bytes. The last
    /// one may exceed the number of bytes. `None` if no others would be left.
    fn take_fitting(&mut self, count_max: usize, len_max: usize) -> Option<Self> {
        let Self::Delivery(delivery) = &*self else { return None };
        if delivery.run.count() == 1 {
            return None;
        }
        let count = delivery.run.fitting(count_max, len_max);
        self.take_front(count)
    }

    fn entry(&self) -> FlowEntry {
        match self {
            Self::Delivery(QueuedDelivery { run, target, .. }) => {
                FlowEntry::Message(RoutedMessage::new(run, target.clone()))
            }
            Self::Expired(QueuedDelivery { run, .. }) => {
                FlowEntry::Expired(MissingMessages::of(run, GapReason::Expired))
            }
            Self::Missing(missing) => FlowEntry::Missing(missing.clone()),
            Self::ReplayEnd(sub) => FlowEntry::ReplayEnd(*sub),
        }
    }
}

/// Returns a number of entries as a distance between positions.
fn position(count: usize) -> u64 {
    u64::try_from(count).unwrap_or(u64::MAX)
}

/// The sending end of a flow.
///
/// # Invariants
///
/// - The positions are in order: `done <= received <= cursor <= done + in_flight_count`.
/// - Only `cursor` ever goes back, to send entries again.
/// - A message is in one of `waiting`, `in_flight` and `unsettled`, which it passes in this order.
///   The `_count` and `_len` fields are the sums of their positions and bytes.
#[derive(Debug, Default)]
pub(crate) struct SessionSendQueue {
    id: FlowId,
    waiting: VecDeque<SessionQueueItem>,
    waiting_count: usize,
    waiting_len: usize,
    /// Entries with a position that are not delivered. The first has the position `done`.
    in_flight: VecDeque<SessionQueueItem>,
    in_flight_count: usize,
    in_flight_len: usize,
    /// First position that the subscriber's node has not reported as delivered.
    done: u64,
    /// Next position to send.
    cursor: u64,
    /// First position that was never sent.
    sent: u64,
    /// First position that the subscriber's node has not reported as received.
    received: u64,
    /// Position of a long message. Later entries wait until it has arrived, because they could
    /// overtake it.
    long: Option<u64>,
    /// Gap notifications that have no position yet.
    missing: BTreeMap<Topic, MissingMessages>,
    /// Delivered messages without a receipt, by position.
    unsettled: BTreeMap<u64, QueuedDelivery>,
    unsettled_count: usize,
    unsettled_len: usize,
}

impl SessionSendQueue {
    pub(crate) fn new(id: FlowId) -> Self {
        Self { id, ..Self::default() }
    }

    /// Returns the number of queued entries, and their length in bytes.
    pub(crate) const fn waiting(&self) -> (usize, usize) {
        (self.waiting_count, self.waiting_len)
    }

    /// Returns the number of entries that are not delivered.
    pub(crate) const fn outstanding(&self) -> usize {
        self.waiting_count + self.in_flight_count
    }

    /// Returns the number of delivered messages without a receipt.
    pub(crate) const fn unsettled(&self) -> usize {
        self.unsettled_count
    }

    /// Returns `true` if a message of a topic is on its way to subscribers outside of queue groups.
    pub(crate) fn is_sending(&self, topic: TopicId) -> bool {
        self.in_flight.iter().chain(&self.waiting).any(|item| {
            matches!(item, SessionQueueItem::Delivery(delivery)
                if delivery.run.stored.topic_id == topic && !delivery.is_for_any_member())
        })
    }

    /// Returns `true` if another entry could be sent at once, within this credit.
    pub(crate) fn has_credit(&self, window: Window) -> bool {
        let is_below = |used, max| u32::try_from(used).is_ok_and(|used: u32| used < max);
        is_below(self.outstanding(), window.messages)
            && is_below(self.waiting_len + self.in_flight_len, window.bytes)
    }

    /// Returns `true` if a sent entry is not known to have arrived.
    pub(crate) const fn is_unacknowledged(&self) -> bool {
        self.cursor > self.received
    }

    /// Queues a delivery.
    pub(crate) fn push(&mut self, delivery: QueuedDelivery) {
        self.enqueue(SessionQueueItem::Delivery(delivery));
    }

    /// Queues the end of the replay to a subscription.
    pub(crate) fn end_replay(&mut self, sub: SubId) {
        self.enqueue(SessionQueueItem::ReplayEnd(sub));
    }

    /// Returns `true` if the last queued entry completes another batch, approximately.
    pub(crate) fn has_one_more_batch(&self) -> bool {
        let last = self.waiting.back().map_or(0, SessionQueueItem::len);
        self.waiting_len / BATCH_LEN != self.waiting_len.saturating_sub(last) / BATCH_LEN
    }

    /// Returns `true` if the queued entries fill a batch.
    pub(crate) const fn has_full_batch(&self) -> bool {
        self.waiting_len >= BATCH_LEN
    }

    fn enqueue(&mut self, item: SessionQueueItem) {
        self.waiting_count += item.count();
        self.waiting_len += item.len();
        self.waiting.push_back(item);
    }

    /// Records that the subscriber misses messages, for the next gap notification.
    pub(crate) fn record_missing(&mut self, run: &MessageRun, reason: GapReason) {
        self.add_missing(MissingMessages::of(run, reason));
    }

    /// Adds missing messages to the next gap notification.
    pub(crate) fn add_missing(&mut self, missing: MissingMessages) {
        match self.missing.get_mut(&missing.topic) {
            Some(before) => before.add(&missing),
            None => drop(self.missing.insert(missing.topic.clone(), missing)),
        }

        if self.missing.len() > MISSING_MAX {
            self.missing.pop_last();
        }
    }

    /// Returns the next entries that may be sent. Adds expired deliveries to `ended`.
    pub(crate) fn batch(
        &mut self,
        now: Instant,
        window: Window,
        entries_max: usize,
        ended: &mut Vec<(QueuedDelivery, DeliveryOutcome)>,
    ) -> Option<FlowBatch> {
        let awaits_long =
            self.long.is_some_and(|long| (self.received..self.cursor).contains(&long));
        if awaits_long {
            return None;
        }
        self.long = None;

        let first = self.cursor;
        let mut count = 0;
        let mut len = 0;
        let mut at = self.index_of(first);
        let mut entries = Vec::new();
        while count < entries_max && len < BATCH_LEN {
            let count_max = entries_max - count;
            let len_max = BATCH_LEN - len;
            // Entries that have a position go first. After a rewind, these are sent again.
            if at >= self.in_flight.len()
                && !self.start_next(now, window, count_max, len_max, ended)
            {
                break;
            }

            // A run that exceeds the batch is split, and its rest stays for the next one.
            if let Some(front) =
                self.in_flight.get_mut(at).and_then(|item| item.take_fitting(count_max, len_max))
            {
                self.in_flight.insert(at, front);
            }

            // An expired message keeps its position, as a placeholder without the payload.
            let Some(item) = self.in_flight.get_mut(at) else { break };
            let before = item.len();
            if let SessionQueueItem::Delivery(delivery) = item
                && delivery.run.stored.is_expired(now)
            {
                *item = SessionQueueItem::Expired(delivery.clone());
            }
            self.in_flight_len -= before - item.len();

            // A long message is sent alone: it begins a batch, and fills it.
            if item.len() > LONG_LEN {
                if !entries.is_empty() {
                    break;
                }
                self.long = Some(self.cursor);
            }

            len += item.len();
            count += item.count();
            entries.push(item.entry());
            self.cursor += position(item.count());
            at += 1;
        }

        self.sent = self.sent.max(self.cursor);
        if entries.is_empty() {
            return None;
        }
        Some(FlowBatch { flow: self.id, first, known: self.done, entries })
    }

    /// Returns the index of the entry at a position. A run that begins before it is split there.
    fn index_of(&mut self, at: u64) -> usize {
        let mut left = usize::try_from(at.saturating_sub(self.done)).unwrap_or(usize::MAX);
        if left >= self.in_flight_count {
            return self.in_flight.len();
        }

        for (index, item) in self.in_flight.iter_mut().enumerate() {
            if left == 0 {
                return index;
            }
            if left >= item.count() {
                left -= item.count();
            } else if let Some(front) = item.take_front(left) {
                self.in_flight.insert(index, front);
                return index + 1;
            }
        }
        self.in_flight.len()
    }

    /// Assigns positions to the next queued entry, as far as the credit allows it, and at most to
    /// these numbers of messages and bytes.
    fn start_next(
        &mut self,
        now: Instant,
        window: Window,
        count_max: usize,
        len_max: usize,
        ended: &mut Vec<(QueuedDelivery, DeliveryOutcome)>,
    ) -> bool {
        let free = |max: u32, used| usize::try_from(max).unwrap_or(usize::MAX).saturating_sub(used);
        let credit = free(window.messages, self.in_flight_count);
        let credit_len = free(window.bytes, self.in_flight_len);
        let is_full =
            self.unsettled_count >= UNSETTLED_MAX || self.unsettled_len >= UNSETTLED_LEN_MAX;
        if credit == 0 || credit_len == 0 || is_full {
            return false;
        }

        loop {
            // Gap notifications go first, because later messages follow the gap.
            if let Some((_, missing)) = self.missing.pop_first() {
                self.mark_in_flight(SessionQueueItem::Missing(missing));
                return true;
            }

            let Some(next) = self.waiting.front_mut() else { return false };
            let front = next.take_fitting(credit.min(count_max), credit_len.min(len_max));
            let Some(item) = front.or_else(|| self.waiting.pop_front()) else { return false };
            self.waiting_count -= item.count();
            self.waiting_len -= item.len();

            match item {
                SessionQueueItem::Delivery(delivery) if delivery.run.stored.is_expired(now) => {
                    self.record_missing(&delivery.run, GapReason::Expired);
                    ended.push((delivery, DeliveryOutcome::Expired));
                }
                item => {
                    self.mark_in_flight(item);
                    return true;
                }
            }
        }
    }

    fn mark_in_flight(&mut self, item: SessionQueueItem) {
        self.in_flight_count += item.count();
        self.in_flight_len += item.len();
        self.in_flight.push_back(item);
    }

    /// Removes the first entry in flight, or the first `count` messages of its run.
    fn take_in_flight(&mut self, count: usize) -> Option<SessionQueueItem> {
        let front = self.in_flight.front_mut()?.take_front(count);
        let item = front.or_else(|| self.in_flight.pop_front())?;
        self.in_flight_count -= item.count();
        self.in_flight_len -= item.len();
        Some(item)
    }

    /// Marks entries before `position` as received, and sends the others again.
    pub(crate) fn rewind(&mut self, position: u64) {
        let position = position.max(self.done).max(self.received);
        if position < self.cursor {
            self.cursor = position;
            self.long = None;
        }
    }

    /// Processes a report of the subscriber's node. Returns `false` if the report is invalid.
    pub(crate) fn report(&mut self, report: &FlowReport, ended: &mut ReportedDeliveries) -> bool {
        let sent = self.done + position(self.in_flight_count);
        if report.received > sent || report.done > report.received {
            return false;
        }

        self.received = self.received.max(report.received);
        self.cursor = self.cursor.max(self.received);

        let failures: BTreeMap<u64, DeliveryFailure> = report.failures.iter().copied().collect();
        while self.done < report.done {
            // A failed message ends alone. The messages of a run up to the next failure end together.
            let (same, failure) = match failures.range(self.done..).next() {
                Some((at, failure)) if *at == self.done => (1, Some(*failure)),
                Some((at, _)) => (at.min(&report.done) - self.done, None),
                None => (report.done - self.done, None),
            };
            let same = usize::try_from(same).unwrap_or(usize::MAX);
            let Some(item) = self.take_in_flight(same) else { return false };
            let at = self.done;
            self.done += position(item.count());

            if let SessionQueueItem::Delivery(delivery) | SessionQueueItem::Expired(delivery) = item
            {
                let awaits_receipt = failure.is_none() && report.receipts.is_some();
                if awaits_receipt {
                    self.unsettled_count += delivery.run.count();
                    self.unsettled_len += delivery.len();
                    self.unsettled.insert(at, delivery);
                } else {
                    ended.push((delivery, failure));
                }
            }
        }

        for receipt in report.receipts.iter().flat_map(|receipts| &receipts.list) {
            self.settle(*receipt, ended);
        }
        if report.again {
            self.rewind(report.received);
        }
        true
    }

    /// Ends the unsettled messages of a receipt. A repeated receipt finds none.
    fn settle(&mut self, receipt: FlowReceipt, ended: &mut ReportedDeliveries) {
        let first = receipt.position;
        let end = receipt.position.saturating_add(receipt.count);
        self.split_unsettled(first);
        self.split_unsettled(end);
        for (_, delivery) in self.unsettled.extract_if(first..end, |_, _| true) {
            self.unsettled_count -= delivery.run.count();
            self.unsettled_len -= delivery.len();
            ended.push((delivery, receipt.failure));
        }
    }

    /// Splits the unsettled run that has messages before a position and from it on.
    fn split_unsettled(&mut self, at: u64) {
        let Some((first, delivery)) = self.unsettled.range_mut(..at).next_back() else { return };
        let count = usize::try_from(at - first).unwrap_or(usize::MAX);
        if count < delivery.run.count()
            && let Some(front) = delivery.take_front(count)
        {
            let rest = std::mem::replace(delivery, front);
            self.unsettled.insert(at, rest);
        }
    }

    /// Resets the flow when the session is over, and returns the messages in flight and the queued
    /// ones. Gap notifications stay pending, though the subscriber may have received some.
    pub(crate) fn abandon(&mut self) -> (Vec<QueuedDelivery>, Vec<QueuedDelivery>) {
        let mut old = std::mem::replace(self, Self::new(self.id));

        // Entries with a position that were never sent are not in flight.
        let sent = old.index_of(old.sent);
        let mut in_flight = old.in_flight;
        let unsent = in_flight.split_off(sent);

        let unsettled = old.unsettled.into_values().map(SessionQueueItem::Delivery);
        let in_flight = self.take_deliveries(unsettled.chain(in_flight));
        let rest = self.take_deliveries(unsent.into_iter().chain(old.waiting));
        old.missing.into_values().for_each(|missing| self.add_missing(missing));
        (in_flight, rest)
    }

    /// Returns the deliveries among some entries, one for each message. Their gap notifications
    /// stay pending.
    fn take_deliveries(
        &mut self,
        items: impl IntoIterator<Item = SessionQueueItem>,
    ) -> Vec<QueuedDelivery> {
        let delivery = |item| match item {
            SessionQueueItem::Delivery(delivery) | SessionQueueItem::Expired(delivery) => {
                Some(delivery)
            }
            SessionQueueItem::Missing(missing) => {
                self.add_missing(missing);
                None
            }
            SessionQueueItem::ReplayEnd(_) => None,
        };
        items.into_iter().filter_map(delivery).flat_map(QueuedDelivery::singles).collect()
    }

    /// Removes and returns the pending gap notifications.
    pub(crate) fn take_missing(&mut self) -> BTreeMap<Topic, MissingMessages> {
        std::mem::take(&mut self.missing)
    }
}
