//! Bounded queue of received datagrams, between the task that receives them and an event loop.

use core::task::{Context, Poll};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;

use super::datagrams::{DatagramAddresses, OnDatagram};

/// Maximum length of the queued datagrams, in bytes. Further ones are lost.
const QUEUE_LEN_MAX: usize = 8 * 1024 * 1024;

/// Maximum number of queued datagrams.
const DATAGRAMS_MAX: usize = 16_384;

/// Capacity that a buffer keeps after a burst, in bytes.
const IDLE_CAPACITY: usize = 16 * 1024;

/// Queue with any number of writers and one reader.
#[derive(Debug, Default)]
pub(super) struct DatagramQueue {
    queued: Mutex<QueuedDatagrams>,
    reader: AtomicWaker,
}

#[derive(Debug, Default)]
struct QueuedDatagrams {
    bytes: Vec<u8>,
    /// Envelope and length of each datagram in `bytes`.
    envelopes: Vec<(DatagramAddresses, usize)>,
}

impl DatagramQueue {
    /// Adds a datagram, or loses it if the queue is full. [`wake`](Self::wake) notifies the reader.
    pub(super) fn push(&self, envelope: DatagramAddresses, payload: &[u8]) {
        let mut queued = self.queued.lock();
        if queued.bytes.len() < QUEUE_LEN_MAX && queued.envelopes.len() < DATAGRAMS_MAX {
            queued.bytes.extend_from_slice(payload);
            queued.envelopes.push((envelope, payload.len()));
        }
    }

    /// Notifies the reader if there are datagrams.
    pub(super) fn wake(&self) {
        if !self.is_empty() {
            self.reader.wake();
        }
    }

    fn is_empty(&self) -> bool {
        self.queued.lock().envelopes.is_empty()
    }

    /// Polls for a datagram, and registers the waker of the reader.
    pub(super) fn poll_readable(&self, cx: &Context<'_>) -> Poll<()> {
        self.reader.register(cx.waker());
        if self.is_empty() { Poll::Pending } else { Poll::Ready(()) }
    }

    /// Passes all datagrams to a callback. Writers continue in the memory of `buffer` meanwhile. Returns false if
    /// there was none.
    pub(super) fn drain(&self, buffer: &mut Vec<u8>, on_datagram: OnDatagram<'_>) -> bool {
        // A buffer shrinks slowly, so that a transfer does not allocate it again and again.
        if buffer.len() < buffer.capacity() / 64 {
            buffer.shrink_to(IDLE_CAPACITY.max(buffer.capacity() / 2));
        }
        buffer.clear();

        let mut queued = self.queued.lock();
        std::mem::swap(&mut queued.bytes, buffer);
        let envelopes = std::mem::take(&mut queued.envelopes);
        drop(queued);

        let mut rest = buffer.as_mut_slice();
        for (envelope, len) in &envelopes {
            let (payload, more) = rest.split_at_mut(*len);
            on_datagram(*envelope, payload);
            rest = more;
        }
        !envelopes.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::{DatagramAddresses, DatagramQueue, QUEUE_LEN_MAX};

    #[test]
    fn datagram_queue_keeps_order_and_loses_datagrams_beyond_its_limit() {
        let (queue, envelope) =
            (DatagramQueue::default(), DatagramAddresses::of(([10, 0, 0, 1], 1).into()));
        let half = vec![7; QUEUE_LEN_MAX / 2];
        for payload in [&[1, 2][..], &half, &half, &[3]] {
            queue.push(envelope, payload);
        }
        let (mut buffer, mut received) = (Vec::new(), Vec::new());
        assert!(
            queue.drain(&mut buffer, &mut |_, payload| received.push((payload[0], payload.len())))
        );
        assert_eq!(received, [(1, 2), (7, half.len()), (7, half.len())]);
        assert!(!queue.drain(&mut buffer, &mut |_, _| panic!("the queue is empty")));
    }
}
