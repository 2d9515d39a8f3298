//! Messages at their publisher's node.
//!
//! Messages that are published one after another to the same topic with the same options form a
//! [`MessageRun`]. A run is queued, sent and acknowledged as one, so most work is done once for many
//! messages.

use std::fmt::Debug;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use macula_core::topic::Topic;

use super::super::message::{Priority, Qos};
use super::ids::{FlowId, TopicId};
use super::retained::Version;

/// Overhead of a queued entry, in bytes.
pub(crate) const ENTRY_LEN: usize = 64;

/// Message at its publisher's node, shared by all sessions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredMessage {
    pub(crate) topic_id: TopicId,
    pub(crate) topic: Topic,
    pub(crate) payload: Bytes,
    pub(crate) sequence: u64,
    pub(crate) qos: Qos,
    pub(crate) priority: Priority,
    /// Expiry.
    pub(crate) until: Option<Instant>,
    pub(crate) at: Instant,
    /// Version of the topic's value, if the message is retained.
    pub(crate) version: Option<Box<Version>>,
    /// Trace context (`traceparent`), if a trace is recorded.
    pub(crate) trace: Option<Arc<str>>,
}

impl StoredMessage {
    pub(crate) fn is_expired(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| until <= now)
    }

    pub(crate) fn flow(&self) -> FlowId {
        FlowId::of(self.priority, self.qos)
    }
}

/// Payloads in one buffer, to which further ones can be added.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct PayloadBuffer {
    bytes: Vec<u8>,
    /// End of each payload in the bytes.
    ends: Vec<usize>,
}

impl PayloadBuffer {
    pub(crate) fn push(&mut self, payload: &[u8]) {
        self.bytes.extend_from_slice(payload);
        self.ends.push(self.bytes.len());
    }

    pub(crate) const fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns the length of all payloads, in bytes.
    pub(crate) const fn payload_len(&self) -> usize {
        self.bytes.len()
    }
}

#[cfg(test)]
impl<P: AsRef<[u8]>> FromIterator<P> for PayloadBuffer {
    fn from_iter<I: IntoIterator<Item = P>>(payloads: I) -> Self {
        let mut buffer = Self::default();
        payloads.into_iter().for_each(|payload| buffer.push(payload.as_ref()));
        buffer
    }
}

/// Memory of the payloads of a run.
struct SharedPayloads {
    bytes: Bytes,
    /// End of each payload in the bytes.
    ends: Vec<usize>,
}

/// Payloads of the messages of a run after the first one, in one buffer. Clones and parts share the memory.
#[derive(Clone, Default)]
pub(crate) struct FollowingPayloads {
    /// `None` if there were no payloads from the start, which needs no allocation.
    all: Option<Arc<SharedPayloads>>,
    /// Index of the first payload of this part, which ends before `to`.
    from: usize,
    to: usize,
    /// Offset of the payload `from` in the bytes.
    start: usize,
}

impl FollowingPayloads {
    /// Returns the payloads that have these ascending ends in `bytes`.
    pub(crate) fn new(bytes: Bytes, ends: Vec<usize>) -> Self {
        let to = ends.len();
        Self {
            all: (to > 0).then(|| Arc::new(SharedPayloads { bytes, ends })),
            from: 0,
            to,
            start: 0,
        }
    }

    fn ends(&self) -> &[usize] {
        self.all.as_ref().and_then(|all| all.ends.get(self.from..self.to)).unwrap_or_default()
    }

    /// Returns the length of each payload, in bytes.
    pub(crate) fn lens(&self) -> impl Iterator<Item = usize> {
        let mut start = self.start;
        self.ends().iter().map(move |end| end - std::mem::replace(&mut start, *end))
    }

    /// Returns the bytes of all payloads.
    pub(crate) fn bytes(&self) -> &[u8] {
        let range = self.start..self.start + self.payload_len();
        self.all.as_ref().and_then(|all| all.bytes.get(range)).unwrap_or_default()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Bytes> + use<> {
        let mut left = self.clone();
        std::iter::from_fn(move || left.skip(1))
    }

    /// Returns the same payloads in memory of their own.
    pub(crate) fn copied(&self) -> Self {
        let ends = self.ends().iter().map(|end| end - self.start).collect();
        Self::new(Bytes::copy_from_slice(self.bytes()), ends)
    }

    pub(crate) const fn len(&self) -> usize {
        self.to - self.from
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the length of all payloads, in bytes.
    pub(crate) fn payload_len(&self) -> usize {
        self.ends().last().map_or(0, |end| end - self.start)
    }

    /// Returns the first `count` payloads.
    pub(crate) fn front(&self, count: usize) -> Self {
        Self { to: self.from + count.min(self.len()), ..self.clone() }
    }

    /// Removes the first `count` payloads, and returns the last one of them. `None`, without a
    /// change, if there are fewer.
    pub(crate) fn skip(&mut self, count: usize) -> Option<Bytes> {
        let (&end, before) = self.ends().get(..count)?.split_last()?;
        let start = before.last().copied().unwrap_or(self.start);
        let last = self.all.as_ref()?.bytes.slice(start..end);

        self.from += count;
        self.start = end;
        Some(last)
    }
}

impl From<PayloadBuffer> for FollowingPayloads {
    fn from(PayloadBuffer { bytes, ends }: PayloadBuffer) -> Self {
        Self::new(bytes.into(), ends)
    }
}

#[cfg(test)]
impl From<Vec<Bytes>> for FollowingPayloads {
    fn from(payloads: Vec<Bytes>) -> Self {
        PayloadBuffer::from_iter(payloads).into()
    }
}

impl Debug for FollowingPayloads {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl PartialEq for FollowingPayloads {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for FollowingPayloads {}

impl Hash for FollowingPayloads {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.len().hash(state);
        self.iter().for_each(|payload| payload.hash(state));
    }
}

/// Messages of one topic with the same options and consecutive sequence numbers. Several messages
/// have neither an expiry nor a version or trace.
#[derive(Debug, Clone)]
pub(crate) struct MessageRun {
    /// First message.
    pub(crate) stored: Arc<StoredMessage>,
    more: FollowingPayloads,
}

impl From<Arc<StoredMessage>> for MessageRun {
    fn from(stored: Arc<StoredMessage>) -> Self {
        Self { stored, more: FollowingPayloads::default() }
    }
}

impl MessageRun {
    pub(crate) const fn new(stored: Arc<StoredMessage>, more: FollowingPayloads) -> Self {
        Self { stored, more }
    }

    /// Returns the number of messages.
    pub(crate) const fn count(&self) -> usize {
        1 + self.more.len()
    }

    /// Returns the number of messages, for reports.
    pub(crate) fn deliveries(&self) -> u64 {
        u64::try_from(self.count()).unwrap_or(u64::MAX)
    }

    /// Returns the length of each message besides its payload that counts for the limits, in bytes.
    pub(crate) fn overhead(&self) -> usize {
        self.stored.topic.as_str().len() + ENTRY_LEN
    }

    /// Returns the length that counts for the limits, in bytes.
    pub(crate) fn len(&self) -> usize {
        let payload_len = self.stored.payload.len() + self.more.payload_len();
        payload_len + self.count() * self.overhead()
    }

    /// Returns the payloads after the first one.
    pub(crate) const fn more(&self) -> &FollowingPayloads {
        &self.more
    }

    /// Returns how many messages are at most `count_max`, and have at most `len_max` bytes without
    /// the last one. At least 1.
    pub(crate) fn fitting(&self, count_max: usize, len_max: usize) -> usize {
        if self.count() <= count_max && self.len() <= len_max {
            return self.count();
        }

        let mut len = 0_usize;
        let overhead = self.overhead();
        let payloads = std::iter::once(self.stored.payload.len()).chain(self.more.lens());
        let fits = |payload_len: &usize| {
            let is_free = len < len_max;
            len += payload_len + overhead;
            is_free
        };
        payloads.take(count_max).take_while(fits).count().max(1)
    }

    /// Returns the first `count` messages.
    pub(crate) fn front(&self, count: usize) -> Self {
        if count >= self.count() {
            return self.clone();
        }
        Self::new(Arc::clone(&self.stored), self.more.front(count.saturating_sub(1)))
    }

    /// Removes the first `count` messages. Returns `false`, and changes nothing, if none would be
    /// left.
    pub(crate) fn skip(&mut self, count: usize) -> bool {
        let Some(payload) = self.more.skip(count) else { return count == 0 };
        let sequence = self.stored.sequence.saturating_add(u64::try_from(count).unwrap_or(0));
        self.stored =
            Arc::new(StoredMessage { payload, sequence, ..StoredMessage::clone(&self.stored) });
        true
    }

    /// Returns the messages one by one.
    pub(crate) fn singles(mut self) -> impl Iterator<Item = Arc<StoredMessage>> {
        let mut is_left = true;
        std::iter::from_fn(move || {
            if !is_left {
                return None;
            }
            let next = Arc::clone(&self.stored);
            is_left = self.skip(1);
            Some(next)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;

    use super::super::tests::scripted::stored;
    use super::MessageRun;

    /// Messages with payloads of 1, 2, 3 and so on bytes, whose sequence numbers begin at 7.
    fn run(count: usize) -> MessageRun {
        let more: Vec<_> = (2..=count).map(|len| Bytes::from(vec![0; len])).collect();
        MessageRun::new(Arc::new(stored("a", 7, 1)), more.into())
    }

    /// Returns the sequence number and the length of each message.
    fn shown(run: MessageRun) -> Vec<(u64, usize)> {
        run.singles().map(|message| (message.sequence, message.payload.len())).collect()
    }

    #[test]
    fn message_run_is_split_without_loss() {
        for at in 1..5 {
            let (front, mut rest) = (run(5).front(at), run(5));
            assert!(rest.skip(at), "messages are left after {at}");
            assert_eq!((front.count(), rest.count()), (at, 5 - at));
            assert_eq!(front.len() + rest.len(), 15 + 5 * rest.overhead());
            let parts = [shown(front), shown(rest)].concat();
            assert_eq!(parts, [(7, 1), (8, 2), (9, 3), (10, 4), (11, 5)]);
        }
        let mut whole = run(5);
        assert!(!whole.skip(5), "none would be left");
        assert_eq!(whole.front(9).count(), 5);
    }

    #[test]
    fn message_run_fits_limits_except_for_last_message() {
        let run = run(5);
        assert_eq!((run.fitting(9, 1_000), run.fitting(3, 1_000)), (5, 3));
        let two = 1 + 2 + 2 * run.overhead();
        assert_eq!((run.fitting(9, two), run.fitting(9, two + 1)), (2, 3));
        assert_eq!(run.fitting(0, 0), 1);
    }

    #[test]
    fn following_payloads_show_only_their_range() {
        assert_eq!(format!("{:?}", run(3).front(2).more()), r#"[b"\0\0"]"#);
    }

    #[test]
    fn copy_of_following_payloads_has_only_their_range() {
        let mut part = run(6).more().front(4);
        assert_eq!(part.skip(2).unwrap().len(), 3);
        let copy = part.copied();
        assert!(copy.lens().eq([4, 5]));
        assert_eq!(copy.all.unwrap().bytes.len(), 9);
    }
}
