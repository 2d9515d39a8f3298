//! Receipts: reports of subscribers that they are done with at-least-once messages.
//!
//! A queued message carries a [`Ticket`]. The reader of the subscription returns the ticket in a
//! [`ReaderReceipt`]. Once all subscriptions of the node have done so, the publisher's node gets a
//! [`FlowReceipt`]. Each report of a flow repeats its receipts until the publisher confirms them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;

use super::ids::{SubId, Ticket};
use super::message::{DeliveryFailure, FlowReceipt, FlowReceipts, RECEIPTS_MAX};

/// Maximum number of messages of a flow whose receipts a publisher waits for.
pub(crate) const UNSETTLED_MAX: usize = 65_536;

/// Receipt of a subscription for the next messages of a ticket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReaderReceipt {
    pub(crate) sub: SubId,
    pub(crate) ticket: Ticket,
    pub(crate) count: u64,
    /// Reason why the messages were not handled.
    pub(crate) failure: Option<DeliveryFailure>,
}

/// Receipts on their way from readers to the actor. The queues of the subscriptions limit their
/// number. Clones share the receipts.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReceiptQueue(Arc<Mutex<Vec<ReaderReceipt>>>);

impl ReceiptQueue {
    /// Queues a receipt. Calls `notify` for the first one, before any other thread queues one.
    pub(crate) fn push(&self, receipt: ReaderReceipt, notify: impl FnOnce()) {
        let mut receipts = self.0.lock();
        match receipts.last_mut() {
            Some(last) if *last == (ReaderReceipt { count: last.count, ..receipt }) => {
                last.count += receipt.count;
            }
            Some(_) => receipts.push(receipt),
            None => {
                receipts.push(receipt);
                notify();
            }
        }
    }

    /// Takes all receipts.
    pub(crate) fn take(&self) -> Vec<ReaderReceipt> {
        std::mem::take(&mut self.0.lock())
    }
}

/// Receipts of one flow at the subscriber's end.
#[derive(Debug, Default)]
pub(crate) struct ReceiptLog {
    /// Position and number of the messages of each ticket that subscribers are not done with.
    open: BTreeMap<Ticket, (u64, u64)>,
    unconfirmed: VecDeque<FlowReceipt>,
    /// Number of receipts that the publisher has confirmed.
    confirmed: u64,
    /// Number of unconfirmed receipts that were sent, and so cannot grow any more.
    sent: usize,
}

impl ReceiptLog {
    /// Records queued messages at a position.
    pub(crate) fn open(&mut self, ticket: Ticket, position: u64, count: u64) {
        self.open.insert(ticket, (position, count));
    }

    /// Returns the position of the first message that a subscriber is not done with.
    pub(crate) fn first_open(&self) -> Option<u64> {
        self.open.first_key_value().map(|(_, (position, _))| *position)
    }

    pub(crate) fn is_open(&self, ticket: Ticket) -> bool {
        self.open.contains_key(&ticket)
    }

    /// Closes the next messages of a ticket, and returns the position of the first one.
    pub(crate) fn close(&mut self, ticket: Ticket, count: u64) -> Option<u64> {
        let (position, left) = self.open.remove(&ticket)?;
        if left > count {
            self.open(ticket, position + count, left - count);
        }
        Some(position)
    }

    /// Adds a receipt for the publisher.
    pub(crate) fn push(&mut self, receipt: FlowReceipt) {
        let is_unsent = self.unconfirmed.len() > self.sent;
        match self.unconfirmed.back_mut() {
            Some(last)
                if is_unsent
                    && last.position + last.count == receipt.position
                    && last.failure == receipt.failure =>
            {
                last.count += receipt.count;
            }
            _ => self.unconfirmed.push_back(receipt),
        }
    }

    /// Returns the number of receipts that the publisher has not confirmed.
    pub(crate) fn unconfirmed(&self) -> usize {
        self.unconfirmed.len()
    }

    /// Returns the receipts for the next report.
    pub(crate) fn report(&mut self) -> FlowReceipts {
        let list: Vec<_> = self.unconfirmed.iter().take(RECEIPTS_MAX).copied().collect();
        self.sent = list.len();
        FlowReceipts { upto: self.confirmed + u64::try_from(self.sent).unwrap_or(0), list }
    }

    /// Removes the receipts that the publisher has confirmed. Returns `true` if others wait for
    /// their first report.
    pub(crate) fn confirm(&mut self, upto: u64) -> bool {
        let count = usize::try_from(upto.saturating_sub(self.confirmed)).unwrap_or(usize::MAX);
        // A confirmation of receipts that were never sent is ignored.
        if count <= self.sent {
            self.unconfirmed.drain(..count);
            self.sent -= count;
            self.confirmed = self.confirmed.max(upto);
        }
        self.unconfirmed.len() > self.sent
    }
}

#[cfg(test)]
mod tests {
    use super::{FlowReceipt, RECEIPTS_MAX, ReceiptLog};

    fn handled(position: u64) -> FlowReceipt {
        FlowReceipt { position, count: 1, failure: None }
    }

    #[test]
    fn receipt_log_repeats_receipts_unchanged_until_confirmation() {
        let mut log = ReceiptLog::default();
        [0, 1].map(handled).into_iter().for_each(|receipt| log.push(receipt));
        let first = log.report();
        assert_eq!(first.list, [FlowReceipt { count: 2, ..handled(0) }]);
        log.push(handled(2));
        assert_eq!(log.report().list, [first.list[0], handled(2)]);
        assert!(!log.confirm(first.upto) && !log.confirm(first.upto) && !log.confirm(99));
        assert_eq!(log.report().list, [handled(2)]);
    }

    #[test]
    fn receipt_log_reports_receipts_beyond_limit_after_confirmation() {
        let mut log = ReceiptLog::default();
        (0..).step_by(2).take(RECEIPTS_MAX + 1).for_each(|position| log.push(handled(position)));
        let first = log.report();
        assert_eq!(first.list.len(), RECEIPTS_MAX);
        assert!(log.confirm(first.upto));
        assert_eq!(log.report().list.len(), 1);
    }
}
