//! Flow control of one side of a stream, with its received items and its end.
//!
//! Each side may send a limited number of items and bytes ahead of the reader, and gets new credit
//! as the other side reads. An item may be sent while one byte of credit is left, so at most one
//! item exceeds the granted bytes.

use std::collections::VecDeque;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Maximum number of items sent ahead of the reader. Short items need many to keep a connection
/// busy while a grant is under way.
pub(crate) const ITEMS_AHEAD_MAX: u32 = 2_048;

/// Number of unread items from which short ones are copied. Otherwise each could keep the memory of
/// all data that was received with it.
const COPY_AT: usize = 256;

/// Maximum length of a copied item, in bytes.
const COPY_LEN_MAX: usize = 4_096;

/// Memory that an unread item takes besides its content, in bytes.
const ITEM_OVERHEAD: usize = 64;

/// Maximum number of bytes sent ahead of the reader.
pub(crate) const BYTES_AHEAD_MAX: u32 = 256 * 1024;

/// Number of grants that return the whole credit. With only two, the sender and the reader often wait for each other.
const GRANTS: u32 = 4;

/// Credit that one side grants the other: further items and bytes that may be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CreditGrant {
    /// Number of items.
    pub items: u32,
    pub(crate) bytes: u32,
}

impl CreditGrant {
    /// Adds further credit.
    pub(crate) const fn add(&mut self, more: Self) {
        self.items = self.items.saturating_add(more.items);
        self.bytes = self.bytes.saturating_add(more.bytes);
    }
}

/// Initial credit.
pub const WINDOW: CreditGrant = CreditGrant { items: ITEMS_AHEAD_MAX, bytes: BYTES_AHEAD_MAX };

/// Reason why an item cannot be sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StreamSendError<E> {
    /// Not now: the other side has not read enough.
    NotNow,
    /// Not any more: the stream has ended so, or this side has finished.
    Over(Result<(), E>),
}

/// Next item to read, or the end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StreamReadResult<E> {
    /// An item, and what may be granted for it.
    Item(Bytes, Option<CreditGrant>),
    /// Nothing yet.
    Nothing,
    /// Nothing any more.
    Over(Result<(), E>),
}

/// The other side has sent more than it may.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Overrun;

/// Credit left in one direction. An item is within the credit while one byte of it is left.
#[derive(Debug, Default)]
struct CreditWindow {
    items: u64,
    bytes: i64,
}

impl CreditWindow {
    fn grant(&mut self, more: CreditGrant) {
        self.items = self.items.saturating_add(more.items.into());
        self.bytes = self.bytes.saturating_add(more.bytes.into());
    }

    const fn has_credit(&self) -> bool {
        self.items > 0 && self.bytes > 0
    }

    /// Spends the credit of an item. Returns false if no credit is left.
    fn spend(&mut self, len: usize) -> bool {
        let has_credit = self.has_credit();
        if has_credit {
            self.items -= 1;
            self.bytes = self.bytes.saturating_sub(i64::try_from(len).unwrap_or(i64::MAX));
        }
        has_credit
    }

    /// Restores the credit of an item.
    fn restore(&mut self, len: usize) {
        self.items += 1;
        self.bytes = self.bytes.saturating_add(i64::try_from(len).unwrap_or(i64::MAX));
    }
}

/// State of one side of a stream. `E` is the error of a failed stream.
#[derive(Debug)]
pub(crate) struct StreamSide<E> {
    /// Credit of this side.
    sending: CreditWindow,
    /// True after this side has finished sending.
    has_finished: bool,
    /// Credit of the other side.
    receiving: CreditWindow,
    /// Items and bytes read since the last grant.
    read: CreditGrant,
    inbox: VecDeque<Bytes>,
    /// Length of the items in the inbox, in bytes.
    inbox_len: usize,
    /// True after the other side has finished sending.
    has_peer_finished: bool,
    /// True after the other side has accepted the stream.
    is_accepted: bool,
    end: Option<Result<(), E>>,
}

impl<E: Clone> StreamSide<E> {
    /// Creates a side with the credit that the other side has granted.
    pub(crate) fn new(granted: Option<CreditGrant>) -> Self {
        let mut side = Self {
            sending: CreditWindow::default(),
            has_finished: false,
            receiving: CreditWindow::default(),
            read: CreditGrant::default(),
            inbox: VecDeque::new(),
            inbox_len: 0,
            has_peer_finished: false,
            is_accepted: false,
            end: None,
        };
        side.receiving.grant(WINDOW);
        if let Some(granted) = granted {
            side.granted(granted);
        }
        side
    }

    /// Adds credit that the other side has granted.
    pub(crate) fn granted(&mut self, more: CreditGrant) {
        self.is_accepted = true;
        self.sending.grant(more);
    }

    /// Returns true if the other side has accepted the stream.
    pub(crate) const fn is_accepted(&self) -> bool {
        self.is_accepted
    }

    /// Spends the credit for sending an item of `len` bytes.
    ///
    /// # Errors
    ///
    /// [`StreamSendError`]; nothing changed.
    pub(crate) fn send(&mut self, len: usize) -> Result<(), StreamSendError<E>> {
        if let Some(end) = &self.end {
            return Err(StreamSendError::Over(end.clone()));
        }
        if self.has_finished {
            return Err(StreamSendError::Over(Ok(())));
        }
        if self.sending.spend(len) { Ok(()) } else { Err(StreamSendError::NotNow) }
    }

    /// Returns true if an item may be sent, or never again.
    pub(crate) const fn may_send(&self) -> bool {
        self.sending.has_credit() || self.has_finished || self.end.is_some()
    }

    /// Restores the credit of an item that could not be sent.
    pub(crate) fn unsend(&mut self, len: usize) {
        self.sending.restore(len);
    }

    /// Finishes sending. Returns true if this side had not finished before and the stream is still
    /// open.
    pub(crate) const fn finish(&mut self) -> bool {
        let was_sending = !self.has_finished;
        self.has_finished = true;
        was_sending && self.end.is_none()
    }

    /// Adds an item from the other side.
    ///
    /// # Errors
    ///
    /// [`Overrun`]; the item is not added.
    pub(crate) fn arrived(&mut self, item: Bytes) -> Result<(), Overrun> {
        if self.end.is_some() {
            return Ok(());
        }
        if self.has_peer_finished || !self.receiving.spend(item.len()) {
            return Err(Overrun);
        }

        self.inbox_len += item.len();
        let is_copied = self.inbox.len() >= COPY_AT && item.len() <= COPY_LEN_MAX;
        self.inbox.push_back(if is_copied { Bytes::copy_from_slice(&item) } else { item });
        Ok(())
    }

    /// Returns the next item or the end. Items that have arrived are read before the end.
    pub(crate) fn next(&mut self) -> StreamReadResult<E> {
        let Some(item) = self.inbox.pop_front() else {
            return match &self.end {
                Some(end) => StreamReadResult::Over(end.clone()),
                None if self.has_peer_finished => StreamReadResult::Over(Ok(())),
                None => StreamReadResult::Nothing,
            };
        };

        self.inbox_len -= item.len();
        self.read.items += 1;
        let len = u32::try_from(item.len()).unwrap_or(u32::MAX);
        self.read.bytes = self.read.bytes.saturating_add(len);

        let is_due =
            self.read.items >= WINDOW.items / GRANTS || self.read.bytes >= WINDOW.bytes / GRANTS;
        let expects_items = self.end.is_none() && !self.has_peer_finished;
        if !is_due || !expects_items {
            return StreamReadResult::Item(item, None);
        }

        let grant = std::mem::take(&mut self.read);
        self.receiving.grant(grant);
        StreamReadResult::Item(item, Some(grant))
    }

    /// Returns the memory that the unread items take, in bytes.
    pub(crate) fn unread_len(&self) -> usize {
        self.inbox_len + self.inbox.len() * ITEM_OVERHEAD
    }

    /// Notes that the other side has finished sending.
    pub(crate) const fn finished(&mut self) {
        self.has_peer_finished = true;
    }

    /// Ends the stream. Returns false if it had ended before: the first end counts.
    pub(crate) fn ended(&mut self, end: Result<(), E>) -> bool {
        let is_first = self.end.is_none();
        if is_first {
            self.end = Some(end);
        }
        is_first
    }

    /// Returns the end of the stream, if it has ended.
    pub(crate) const fn end(&self) -> Option<&Result<(), E>> {
        self.end.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::{
        BYTES_AHEAD_MAX, COPY_AT, COPY_LEN_MAX, CreditGrant, ITEMS_AHEAD_MAX, Overrun,
        StreamReadResult, StreamSendError, StreamSide, WINDOW,
    };
    use bytes::Bytes;
    use proptest::prelude::*;

    fn item(len: usize) -> Bytes {
        Bytes::from(vec![7; len])
    }

    fn pair() -> (StreamSide<()>, StreamSide<()>) {
        (StreamSide::new(Some(WINDOW)), StreamSide::new(Some(WINDOW)))
    }

    #[test]
    fn stream_sender_waits_for_item_and_byte_credit() {
        let (mut one, mut other) = pair();
        for _ in 0..ITEMS_AHEAD_MAX {
            one.send(1).unwrap();
            other.arrived(item(1)).unwrap();
        }
        assert_eq!(one.send(1), Err(StreamSendError::NotNow));
        assert_eq!(other.arrived(item(1)), Err(Overrun));
        let mut granted = 0;
        for _ in 0..ITEMS_AHEAD_MAX {
            if let StreamReadResult::Item(_, Some(grant)) = other.next() {
                granted += grant.items;
                one.granted(grant);
            }
        }
        assert_eq!(granted, ITEMS_AHEAD_MAX);
        let long = usize::try_from(BYTES_AHEAD_MAX).unwrap();
        one.send(long + 5).unwrap();
        other.arrived(item(long + 5)).unwrap();
        assert_eq!(one.send(0), Err(StreamSendError::NotNow), "one item goes beyond");
        let StreamReadResult::Item(_, Some(grant)) = other.next() else { panic!("much was read") };
        one.granted(grant);
        one.send(0).unwrap();
        one.unsend(0);
        one.send(0).unwrap();
    }

    #[test]
    fn stream_delivers_received_items_before_first_end() {
        let (mut one, mut other) = pair();
        other.arrived(item(1)).unwrap();
        assert!(other.ended(Err(())) && !other.ended(Ok(())));
        other.arrived(item(2)).unwrap();
        assert_eq!(other.next(), StreamReadResult::Item(item(1), None));
        assert_eq!(other.next(), StreamReadResult::Over(Err(())), "what comes later is not wanted");
        assert_eq!(other.send(1), Err(StreamSendError::Over(Err(()))));
        assert!(one.finish() && !one.finish());
        assert_eq!(one.send(1), Err(StreamSendError::Over(Ok(()))));
        assert_eq!(one.next(), StreamReadResult::Nothing, "the other side may go on");
        one.finished();
        assert_eq!(
            (one.next(), one.arrived(item(1))),
            (StreamReadResult::Over(Ok(())), Err(Overrun))
        );
    }

    #[test]
    fn stream_is_accepted_by_first_grant_and_open_until_its_end() {
        let mut side = StreamSide::new(None);
        assert_eq!((side.is_accepted(), side.may_send()), (false, false));
        side.granted(WINDOW);
        assert_eq!((side.is_accepted(), side.end()), (true, None));
        side.ended(Err("reset"));
        assert_eq!(side.end(), Some(&Err("reset")));
    }

    #[test]
    fn stream_sender_regains_exact_credit_of_unsent_item() {
        for (items, bytes) in [(1, 100), (100, 10)] {
            let mut side = StreamSide::<()>::new(Some(CreditGrant { items, bytes }));
            for _ in 0..2 {
                assert_eq!([side.send(10), side.send(0)], [Ok(()), Err(StreamSendError::NotNow)]);
                side.unsend(10);
            }
        }
    }

    #[test]
    fn stream_reader_grants_credit_after_quarter_of_either_window() {
        for (items, len) in [(512, 1_u16), (4, 16_384)] {
            let (mut side, _) = pair();
            let (content, grant) =
                (item(len.into()), CreditGrant { items, bytes: items * u32::from(len) });
            for read in 1..=2 * items {
                side.arrived(content.clone()).unwrap();
                let expected = read.is_multiple_of(items).then_some(grant);
                assert_eq!(side.next(), StreamReadResult::Item(content.clone(), expected));
            }
        }
    }

    #[test]
    fn stream_counts_memory_of_unread_items_with_overhead() {
        let (mut side, _) = pair();
        side.arrived(item(10)).unwrap();
        side.arrived(item(200)).unwrap();
        for expected in [210 + 2 * 64, 200 + 64, 0] {
            assert_eq!(side.unread_len(), expected);
            side.next();
        }
    }

    #[test]
    fn stream_releases_receive_buffer_of_short_item_behind_long_backlog() {
        for (backlog, len, is_released) in [
            (COPY_AT - 1, COPY_LEN_MAX, false),
            (COPY_AT, COPY_LEN_MAX, true),
            (COPY_AT, COPY_LEN_MAX + 1, false),
        ] {
            let ((mut side, _), buffer) = (pair(), item(2 * COPY_LEN_MAX));
            (0..backlog).for_each(|_| side.arrived(item(1)).unwrap());
            side.arrived(buffer.slice(..len)).unwrap();
            assert_eq!(buffer.is_unique(), is_released, "{len} bytes behind {backlog} items");
        }
    }

    proptest! {
        /// For any order of sending and reading: no item is lost, the order is kept, and the queue
        /// is bounded. A reader that reads everything lets the sender go on.
        #[test]
        fn stream_keeps_order_and_credit_limits(
            steps in proptest::collection::vec((any::<bool>(), 0..40_000_usize), 1..400),
        ) {
            let (mut one, mut other) = pair();
            let (mut sent, mut read, mut waiting) = (0_u32, 0_u32, 0);
            for (sends, len) in steps {
                if sends {
                    let len = len.max(4);
                    if one.send(len).is_ok() {
                        let mut bytes = vec![0; len];
                        bytes[..4].copy_from_slice(&sent.to_be_bytes());
                        other.arrived(Bytes::from(bytes)).unwrap();
                        (sent, waiting) = (sent + 1, waiting + len);
                    }
                } else if let StreamReadResult::Item(item, grant) = other.next() {
                    prop_assert_eq!(&item[..4], &read.to_be_bytes());
                    (read, waiting) = (read + 1, waiting - item.len());
                    if let Some(grant) = grant {
                        one.granted(grant);
                    }
                }
                prop_assert!(sent - read <= ITEMS_AHEAD_MAX);
                prop_assert!(waiting < usize::try_from(BYTES_AHEAD_MAX).unwrap() + 40_000);
            }
            while let StreamReadResult::Item(_, grant) = other.next() {
                read += 1;
                grant.into_iter().for_each(|grant| one.granted(grant));
            }
            prop_assert_eq!(sent, read);
            prop_assert!(one.send(1).is_ok());
        }
    }
}
