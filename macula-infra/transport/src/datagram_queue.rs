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
    /// Envelopes of the last [`drain`](Self::drain), in whose memory writers continue after the next one.
    drained: Mutex<Vec<(DatagramAddresses, usize)>>,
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
        let mut envelopes = self.drained.lock();
        recycle(&mut envelopes);
        recycle(buffer);

        let mut queued = self.queued.lock();
        std::mem::swap(&mut queued.bytes, buffer);
        std::mem::swap(&mut queued.envelopes, &mut envelopes);
        drop(queued);

        let mut rest = buffer.as_mut_slice();
        for (envelope, len) in envelopes.iter() {
            let (payload, more) = rest.split_at_mut(*len);
            on_datagram(*envelope, payload);
            rest = more;
        }
        !envelopes.is_empty()
    }
}

/// Empties a buffer for its next use. A buffer shrinks slowly, so that a transfer does not allocate it again and again.
fn recycle<T>(buffer: &mut Vec<T>) {
    if buffer.len() < buffer.capacity() / 64 {
        let idle_capacity = IDLE_CAPACITY / size_of::<T>();
        buffer.shrink_to(idle_capacity.max(buffer.capacity() / 2));
    }
    buffer.clear();
}

#[cfg(test)]
mod tests {
    use super::{DATAGRAMS_MAX, DatagramAddresses, DatagramQueue, IDLE_CAPACITY, QUEUE_LEN_MAX};

    #[test]
    fn datagram_queue_reuses_its_buffers_and_shrinks_them_after_a_burst() {
        let queue = DatagramQueue::default();
        let envelope = DatagramAddresses::of(([10, 0, 0, 1], 1).into());
        let mut buffer = Vec::new();
        for count in [DATAGRAMS_MAX; 2].into_iter().chain([1; 32]) {
            (0..count).for_each(|_| queue.push(envelope, &[0; 100]));
            assert!(queue.drain(&mut buffer, &mut |_, _| {}));
        }

        let queued = queue.queued.lock();
        let envelopes_len = queued.envelopes.capacity() * size_of::<(DatagramAddresses, usize)>();
        for len in [buffer.capacity(), queued.bytes.capacity(), envelopes_len] {
            assert!((1..=IDLE_CAPACITY).contains(&len), "a buffer has {len} bytes");
        }
    }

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
