//! Limits and accounting of the stored messages.

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};

use super::super::progress::{BufferedTreeMessage, STORED_LEN_MAX, STORED_MAX, TreeMessageBuffer};
use super::ms;

/// Length of a stored message beside its payload: the proof, and a fixed overhead.
const OVERHEAD: usize = 5 + 64;

/// Returns a message that counts as `len` bytes.
fn message(len: usize) -> BufferedTreeMessage {
    let (payload, proof) = (vec![0; len - OVERHEAD].into(), Bytes::from_static(b"proof"));
    BufferedTreeMessage { payload, until: None, proof, is_emptied: false }
}

#[test]
fn buffer_length_excludes_replaced_and_taken_messages() {
    let mut buffer = TreeMessageBuffer::default();
    for (sequence, len, total) in [(1, 100, 100), (2, 200, 300), (2, 400, 500)] {
        buffer.insert(sequence, message(len), 0);
        assert_eq!(buffer.len(), total);
    }
    assert_eq!((buffer.take_before(2).len(), buffer.len()), (1, 400));
}

#[test]
fn buffer_evicts_oldest_delivered_message_beyond_either_limit() {
    for (count, len) in [(STORED_MAX, 100), (4, STORED_LEN_MAX / 4)] {
        let mut buffer = TreeMessageBuffer::default();
        (1..).take(count + 1).for_each(|sequence| buffer.insert(sequence, message(len), 0));
        assert_eq!(buffer.len(), (count + 1) * len, "evicted an undelivered message");
        buffer.remove_old(3);
        assert_eq!((buffer.len(), buffer.get(1).is_none()), (count * len, true));
    }
}

#[test]
fn buffer_frees_capacity_only_as_needed_and_from_delivered_messages() {
    for (len, fits, keeps_first) in
        [(100, true, true), (101, true, false), (200, true, false), (201, false, false)]
    {
        let mut buffer = TreeMessageBuffer::default();
        buffer.insert(1, message(100), 1);
        buffer.insert(3, message(STORED_LEN_MAX - 200), 1);
        assert_eq!(buffer.has_capacity(&message(len), 1, false), fits, "{len}");
        assert_eq!(buffer.get(1).is_some(), keeps_first, "{len}");
    }
}

#[test]
fn buffer_keeps_only_hash_of_payload_from_expiry_on() {
    let (mut buffer, now) = (TreeMessageBuffer::default(), TokioClock.now());
    buffer.insert(1, BufferedTreeMessage { until: Some(now + ms(500)), ..message(1_000) }, 0);
    buffer.insert(2, message(200), 0);
    for (at_ms, len) in [(499, 1_200), (500, 200 + 32 + OVERHEAD)] {
        buffer.empty_expired(now + ms(at_ms));
        assert_eq!(buffer.len(), len);
    }
}
