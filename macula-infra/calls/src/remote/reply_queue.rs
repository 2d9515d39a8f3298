//! Responses that wait for capacity on the lane.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use macula_core::wire::{HeaderFlags, MessageKind};
use parking_lot::Mutex;

/// Maximum number of frames queued on one connection. A peer that exceeds it is disconnected,
/// because it keeps sending requests without reading why they are refused.
const FRAMES_MAX: usize = 32_768;

/// Queued frame.
#[derive(Debug, Clone)]
pub(super) struct QueuedFrame {
    pub(super) head: (MessageKind, HeaderFlags, u64),
    pub(super) body: Bytes,
    /// True if the frame ends the request with its correlation id.
    pub(super) ends: bool,
}

/// Result of queueing a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplyEnqueueResult {
    /// The frame is queued, and a task is already sending the queue.
    Waits,
    /// The frame is queued, and the caller has to start a task that sends the queue.
    First,
    /// The queue is full.
    Full,
}

/// Responses of one connection that its lane has not accepted yet.
#[derive(Debug)]
pub(super) struct ReplyQueue {
    /// Length of queued frames and long bodies from which on requests are refused, in bytes.
    len_max: usize,
    /// Length of queued frames and long bodies, in bytes.
    len: AtomicUsize,
    frames: Mutex<Frames>,
    /// Number of queued frames, which can be read without the lock.
    count: AtomicUsize,
}

#[derive(Debug, Default)]
struct Frames {
    queue: VecDeque<QueuedFrame>,
    /// True while a task sends the queue.
    is_sending: bool,
}

impl ReplyQueue {
    pub(super) fn new(len_max: usize) -> Self {
        Self {
            len_max,
            len: AtomicUsize::new(0),
            frames: Mutex::default(),
            count: AtomicUsize::new(0),
        }
    }

    /// Returns true if no frame is queued, so that a new one overtakes none.
    pub(super) fn is_empty(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// Returns true if the queue is too long to accept further requests.
    pub(super) fn is_high(&self) -> bool {
        self.len.load(Ordering::Relaxed) >= self.len_max
    }

    /// Returns true if a response of `len` bytes fits. The first one always fits. Responses to
    /// accepted requests may exceed the limit by half.
    pub(super) fn has_capacity(&self, len: usize) -> bool {
        let queued = self.len.load(Ordering::Relaxed);
        queued == 0 || queued.saturating_add(len) <= self.len_max.saturating_add(self.len_max / 2)
    }

    /// Counts the bytes of a response that waits for a stream of its own.
    pub(super) fn reserve(&self, len: usize) {
        self.len.fetch_add(len, Ordering::Relaxed);
    }

    /// Releases the bytes of such a response.
    pub(super) fn release(&self, len: usize) {
        self.len.fetch_sub(len, Ordering::Relaxed);
    }

    pub(super) fn push(&self, frame: QueuedFrame) -> ReplyEnqueueResult {
        let mut frames = self.frames.lock();
        if frames.queue.len() >= FRAMES_MAX {
            return ReplyEnqueueResult::Full;
        }

        self.len.fetch_add(frame.body.len(), Ordering::Relaxed);
        self.count.fetch_add(1, Ordering::Release);
        frames.queue.push_back(frame);

        if std::mem::replace(&mut frames.is_sending, true) {
            ReplyEnqueueResult::Waits
        } else {
            ReplyEnqueueResult::First
        }
    }

    /// Returns the next frame to send. `None` means that the sending task ends.
    pub(super) fn first(&self) -> Option<QueuedFrame> {
        let mut frames = self.frames.lock();
        let first = frames.queue.front().cloned();
        if first.is_none() {
            // The queue is rarely used, so it keeps no memory of a burst.
            *frames = Frames::default();
        }
        first
    }

    /// Removes the first frame, which the lane has accepted.
    pub(super) fn pop(&self) {
        let first = self.frames.lock().queue.pop_front();
        if let Some(frame) = first {
            self.len.fetch_sub(frame.body.len(), Ordering::Relaxed);
            self.count.fetch_sub(1, Ordering::Release);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{FRAMES_MAX, QueuedFrame, ReplyEnqueueResult, ReplyQueue};
    use bytes::Bytes;
    use macula_core::wire::{HeaderFlags, MessageKind};

    fn frame(id: u64, len: usize) -> QueuedFrame {
        let head = (MessageKind(0x11), HeaderFlags::default(), id);
        QueuedFrame { head, body: Bytes::from(vec![0; len]), ends: true }
    }

    #[test]
    fn reply_queue_keeps_order_with_one_sender() {
        let queue = ReplyQueue::new(100);
        assert_eq!(queue.push(frame(1, 10)), ReplyEnqueueResult::First);
        assert_eq!(queue.push(frame(2, 10)), ReplyEnqueueResult::Waits);
        for id in [1, 2] {
            assert_eq!(queue.first().unwrap().head.2, id);
            assert!(!queue.is_empty(), "a frame waits until the lane has taken it");
            queue.pop();
        }
        assert!(queue.is_empty());
        assert!(queue.first().is_none());
        assert_eq!(queue.frames.lock().queue.capacity(), 0);
        assert_eq!(queue.push(frame(3, 10)), ReplyEnqueueResult::First, "no task sends the queue");
    }

    #[test]
    fn reply_queue_limits_bytes_and_frames() {
        let queue = ReplyQueue::new(100);
        assert!(queue.has_capacity(1_000), "the first response always fits");
        queue.reserve(1_000);
        assert!(queue.is_high() && !queue.has_capacity(1));
        queue.release(1_000);
        assert_eq!(queue.push(frame(1, 99)), ReplyEnqueueResult::First);
        assert!(!queue.is_high() && queue.has_capacity(51) && !queue.has_capacity(52));
        queue.reserve(1);
        assert!(queue.is_high());
        queue.release(1);
        for id in 2..=FRAMES_MAX {
            assert_eq!(queue.push(frame(u64::try_from(id).unwrap(), 0)), ReplyEnqueueResult::Waits);
        }
        assert_eq!(queue.push(frame(0, 0)), ReplyEnqueueResult::Full);
    }

    #[test]
    fn reply_queue_without_frames_keeps_its_counts_after_pop() {
        let queue = ReplyQueue::new(100);
        queue.reserve(100);
        queue.pop();
        assert!(queue.is_empty() && queue.is_high());
    }
}
