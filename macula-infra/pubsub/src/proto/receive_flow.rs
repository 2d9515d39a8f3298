//! Subscriber's end of one flow of a session: received entries that are not delivered yet.

use std::collections::{BTreeMap, VecDeque};

use super::super::message::{PAYLOAD_LEN_MAX, Qos};
use super::ids::{FlowId, Ticket};
use super::message::{
    BATCH_ENTRIES_MAX, DeliveryFailure, FlowBatch, FlowEntry, FlowReceipt, FlowReport,
    RoutedMessage, Window,
};
use super::receipt::{ReceiptLog, UNSETTLED_MAX};

/// The receiving end of a flow.
#[derive(Debug, Default)]
pub(crate) struct SessionReceiveQueue {
    id: FlowId,
    /// Next position to receive.
    received: u64,
    /// Next position to deliver. At most `received`.
    done: u64,
    /// Entries at the positions from `done` to `received`.
    buffer: VecDeque<FlowEntry>,
    /// Number of positions in the buffer.
    buffer_count: usize,
    /// Length of the buffer, in bytes.
    buffer_len: usize,
    /// Failed entries that the publisher may not know of.
    failures: BTreeMap<u64, DeliveryFailure>,
    /// Position from which the publisher was last asked to send again.
    resend_from: Option<u64>,
    /// Number of entries processed since the last report.
    unreported: usize,
    is_changed: bool,
    /// Set if the publisher gets receipts. For a publisher of an earlier release, the reported
    /// position stays at the first message of a queue group that its member is not done with.
    sends_receipts: bool,
    receipts: ReceiptLog,
}

/// Result of receiving a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BatchResult {
    /// Batch accepted: it continues the flow, or is a duplicate.
    Accepted,
    /// Earlier entries are missing.
    Gap,
    /// Batch beyond the publisher's credit.
    Overrun,
}

impl SessionReceiveQueue {
    pub(crate) fn new(id: FlowId, wants_receipts: bool) -> Self {
        let sends_receipts = wants_receipts && id.qos() == Qos::AtLeastOnce;
        Self { id, sends_receipts, ..Self::default() }
    }

    pub(crate) const fn received(&self) -> u64 {
        self.received
    }

    /// Returns the number of entries processed since the last report.
    pub(crate) const fn unreported(&self) -> usize {
        self.unreported
    }

    /// Adds the new entries of a batch.
    pub(crate) fn take(&mut self, batch: FlowBatch, window: Window) -> BatchResult {
        // The publisher knows the outcomes before `batch.known`, so reports need not repeat them.
        if !self.failures.is_empty() {
            self.failures = self.failures.split_off(&batch.known.min(self.done));
        }

        if batch.first > self.received {
            // All batches after a lost one find the same gap, and only the first causes a report.
            if self.resend_from != Some(self.received) {
                self.resend_from = Some(self.received);
                self.is_changed = true;
            }
            return BatchResult::Gap;
        }

        let known = usize::try_from(self.received - batch.first).unwrap_or(usize::MAX);
        let count_max = usize::try_from(window.messages).unwrap_or(usize::MAX) + BATCH_ENTRIES_MAX;
        let entries = without_first(batch.entries, known);
        let fresh: usize = entries.iter().map(FlowEntry::count).sum();
        // The last message under way may go beyond the credit.
        let len_max = usize::try_from(window.bytes).unwrap_or(usize::MAX) + PAYLOAD_LEN_MAX;
        let fresh_len: usize = entries.iter().map(FlowEntry::payload_len).sum();
        if self.buffer_count + fresh > count_max
            || self.buffer_len + fresh_len > len_max
            || self.receipts.unconfirmed() > 4 * UNSETTLED_MAX
        {
            return BatchResult::Overrun;
        }

        self.buffer_count += fresh;
        self.buffer_len += fresh_len;
        self.resend_from = None;
        // A publisher that sends again does not know what has arrived.
        self.is_changed = true;
        self.received += u64::try_from(fresh).unwrap_or(0);
        self.buffer.extend(entries);
        BatchResult::Accepted
    }

    /// Returns the number of entries that wait for delivery.
    pub(crate) const fn buffered(&self) -> usize {
        self.buffer_count
    }

    /// Takes the next entry to deliver. The caller completes its positions, and puts back the
    /// others.
    pub(crate) fn next(&mut self) -> Option<FlowEntry> {
        let next = self.buffer.pop_front()?;
        self.buffer_count -= next.count();
        self.buffer_len -= next.payload_len();
        Some(next)
    }

    /// Puts an entry back to the front, because it has to wait.
    pub(crate) fn put_back(&mut self, entry: FlowEntry) {
        self.buffer_count += entry.count();
        self.buffer_len += entry.payload_len();
        self.buffer.push_front(entry);
    }

    /// Records an entry as delivered or failed.
    pub(crate) fn complete(&mut self, failure: Option<DeliveryFailure>) {
        let Some(failure) = failure else { return self.complete_many(1, None) };
        self.failures.insert(self.done, failure);
        self.advance(1);
    }

    /// Records the first messages of a run as delivered, or as queued with a ticket.
    pub(crate) fn complete_many(&mut self, count: usize, ticket: Option<Ticket>) {
        if self.sends_receipts && count > 0 {
            let position = self.done;
            let count = u64::try_from(count).unwrap_or(u64::MAX);
            match ticket {
                Some(ticket) => self.receipts.open(ticket, position, count),
                None => self.receipts.push(FlowReceipt { position, count, failure: None }),
            }
        }
        self.advance(count);
    }

    /// Records a message as queued for a member of a queue group.
    pub(crate) fn complete_job(&mut self, ticket: Ticket) {
        self.receipts.open(ticket, self.done, 1);
        self.advance(1);
    }

    fn advance(&mut self, count: usize) {
        self.done += u64::try_from(count).unwrap_or(u64::MAX);
        self.unreported += count;
        self.is_changed |= count > 0;
    }

    /// Returns `true` if the publisher waits for the messages of a ticket.
    pub(crate) fn expects(&self, ticket: Ticket) -> bool {
        self.receipts.is_open(ticket)
    }

    /// Records that subscribers are done with the next messages of a ticket. Returns `false` if the
    /// publisher does not wait for them.
    pub(crate) fn settle(
        &mut self,
        ticket: Ticket,
        count: u64,
        failure: Option<DeliveryFailure>,
    ) -> bool {
        let Some(position) = self.receipts.close(ticket, count) else { return false };
        if self.sends_receipts {
            self.receipts.push(FlowReceipt { position, count, failure });
        } else if failure.is_some() {
            // This failure makes an earlier release select another member.
            self.failures.insert(position, DeliveryFailure::Unsubscribed);
        }

        self.is_changed = true;
        true
    }

    /// Processes the confirmation of receipts. Returns `true` if another report is due.
    pub(crate) fn confirm(&mut self, upto: u64) -> bool {
        self.is_changed |= self.receipts.confirm(upto);
        self.is_changed
    }

    /// Returns `true` if the publisher may not know of an outcome yet.
    pub(crate) fn is_unconfirmed(&self) -> bool {
        self.is_changed || self.receipts.unconfirmed() > 0
    }

    /// Returns the first message of a run that was taken, and puts back the others.
    pub(crate) fn take_first(&mut self, mut run: RoutedMessage) -> RoutedMessage {
        if run.more.is_empty() {
            return run;
        }

        let first = run.first();
        run.skip(1);
        self.put_back(FlowEntry::Message(run));
        first
    }

    /// Returns a report for the publisher, if anything has changed since the last one.
    pub(crate) fn report(&mut self) -> Option<FlowReport> {
        if !std::mem::take(&mut self.is_changed) {
            return None;
        }

        self.unreported = 0;
        let first_open = if self.sends_receipts { None } else { self.receipts.first_open() };
        Some(FlowReport {
            flow: self.id,
            received: self.received,
            done: first_open.unwrap_or(self.done),
            failures: self.failures.clone().into_iter().collect(),
            again: self.resend_from.is_some(),
            receipts: self.sends_receipts.then(|| self.receipts.report()),
        })
    }

    /// Repeats the last report, which may be lost.
    pub(crate) const fn resend_report(&mut self) {
        self.is_changed = true;
        self.resend_from = None;
    }
}

/// Returns entries without their first `count` positions.
fn without_first(mut entries: Vec<FlowEntry>, mut count: usize) -> Vec<FlowEntry> {
    if count > 0 {
        entries.retain_mut(|entry| {
            let skipped = count.min(entry.count());
            count -= skipped;
            entry.skip(skipped)
        });
    }
    entries
}
