//! Fragmentation of messages that are longer than a frame.
//!
//! A frame is a type byte, and then a whole message or a fragment. A fragment has the name of the
//! message (its hash), the number of fragments, its index, and its bytes. Fragments are stored
//! until all have arrived, so that a repeated message replaces the lost ones, or until they expire.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::codec::hash;

const WHOLE: u8 = 0;
const PART: u8 = 1;

/// Header length of a fragment in bytes: type, name, number and index.
const PART_HEAD_LEN: usize = 1 + 8 + 4 + 4;

/// Maximum number of incomplete messages of one sender. Beyond it the oldest is dropped.
const MESSAGES_MAX: usize = 3;

/// Splits a message into frames of `frame_len_max` bytes at most.
pub(super) fn split(message: &[u8], frame_len_max: usize) -> Vec<Bytes> {
    if message.len() < frame_len_max {
        return vec![Bytes::from([&[WHOLE], message].concat())];
    }

    let part_len_max = frame_len_max.saturating_sub(PART_HEAD_LEN).max(1);
    let parts = u32::try_from(message.len().div_ceil(part_len_max)).unwrap_or(u32::MAX);
    let name: [u8; 8] = hash(&[message]);
    let frame = |(index, part): (u32, &[u8])| {
        let head = [&[PART], &name[..], &parts.to_be_bytes(), &index.to_be_bytes()].concat();
        Bytes::from([&head, part].concat())
    };
    (0..parts).zip(message.chunks(part_len_max)).map(frame).collect()
}

/// Message of which parts are missing.
#[derive(Debug)]
struct Partial {
    name: [u8; 8],
    parts: Vec<Option<Bytes>>,
    missing: usize,
    len: usize,
    /// True if no new fragment has arrived since the last call of [`Fragments::expire`].
    is_idle: bool,
}

/// Incomplete messages of one sender.
#[derive(Debug, Default)]
pub(super) struct Fragments {
    partial: VecDeque<Partial>,
}

/// Invalid frame, or frame of a message that is too long.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct InvalidCrdtFrame;

impl Fragments {
    /// Adds a frame. Returns a message once it is complete.
    pub(super) fn take(
        &mut self,
        frame: &Bytes,
        frame_len_max: usize,
        message_len_max: usize,
    ) -> Result<Option<Bytes>, InvalidCrdtFrame> {
        let (&kind, rest) = frame.split_first().ok_or(InvalidCrdtFrame)?;
        match kind {
            WHOLE if rest.len() <= message_len_max => return Ok(Some(frame.slice_ref(rest))),
            PART => {}
            _ => return Err(InvalidCrdtFrame),
        }

        let (&name, rest) = rest.split_first_chunk().ok_or(InvalidCrdtFrame)?;
        let (parts, rest) = rest.split_first_chunk().ok_or(InvalidCrdtFrame)?;
        let (index, part) = rest.split_first_chunk().ok_or(InvalidCrdtFrame)?;
        let number = |bytes: &[u8; 4]| usize::try_from(u32::from_be_bytes(*bytes));
        let Ok(parts) = number(parts) else { return Err(InvalidCrdtFrame) };
        let Ok(index) = number(index) else { return Err(InvalidCrdtFrame) };
        let part_len_max = frame_len_max.saturating_sub(PART_HEAD_LEN).max(1);
        if index >= parts || parts > message_len_max.div_ceil(part_len_max).saturating_add(1) {
            return Err(InvalidCrdtFrame);
        }

        let at = self.find_or_begin(name, parts);

        let partial = self.partial.get_mut(at).ok_or(InvalidCrdtFrame)?;
        let slot = partial.parts.get_mut(index).ok_or(InvalidCrdtFrame)?;
        if slot.is_none() {
            partial.len += part.len();
            partial.missing -= 1;
            partial.is_idle = false;
            // A slice would keep the whole buffer of its request alive.
            *slot = Some(Bytes::copy_from_slice(part));
        }

        if partial.len > message_len_max {
            self.partial.remove(at);
            return Err(InvalidCrdtFrame);
        }
        if partial.missing > 0 {
            return Ok(None);
        }

        let partial = self.partial.remove(at).ok_or(InvalidCrdtFrame)?;
        let parts: Vec<Bytes> = partial.parts.into_iter().flatten().collect();
        let message = parts.concat();
        if hash::<8>(&[&message]) == name {
            Ok(Some(message.into()))
        } else {
            Err(InvalidCrdtFrame)
        }
    }

    /// Returns the index of an incomplete message. A new one may replace the oldest.
    fn find_or_begin(&mut self, name: [u8; 8], parts: usize) -> usize {
        if let Some(index) = self.partial.iter().position(|partial| partial.name == name) {
            return index;
        }

        if self.partial.len() >= MESSAGES_MAX {
            self.partial.pop_front();
        }
        self.partial.push_back(Partial {
            name,
            parts: vec![None; parts],
            missing: parts,
            len: 0,
            is_idle: false,
        });
        self.partial.len() - 1
    }

    /// Returns the size in bytes, which is 0 without incomplete messages.
    pub(super) fn weight(&self) -> usize {
        self.partial.iter().map(|partial| partial.len + size_of_val(&*partial.parts)).sum()
    }

    /// Drops the messages of which no new fragment has arrived since the last call.
    pub(super) fn expire(&mut self) {
        self.partial.retain_mut(|partial| !std::mem::replace(&mut partial.is_idle, true));
    }
}

#[cfg(test)]
mod tests {
    use super::{Fragments, InvalidCrdtFrame, split};
    use bytes::Bytes;
    use proptest::prelude::*;

    const FRAME_LEN_MAX: usize = 64;
    const MESSAGE_LEN_MAX: usize = 4096;

    proptest! {
        /// However its parts come, doubled and in any order, a message is put together once.
        #[test]
        fn fragments_reassemble_message_in_any_order(
            message in prop::collection::vec(any::<u8>(), 0..2000),
            order in any::<prop::sample::Index>(),
        ) {
            let mut frames = split(&message, FRAME_LEN_MAX);
            prop_assert!(frames.iter().all(|frame| frame.len() <= FRAME_LEN_MAX));
            let at = order.index(frames.len());
            frames.rotate_left(at);
            let mut fragments = Fragments::default();
            let (mut whole, last) = (None, frames.len() - 1);
            for (n, frame) in frames.iter().enumerate() {
                prop_assert!(whole.is_none());
                if n < last {
                    prop_assert_eq!(fragments.take(frame, FRAME_LEN_MAX, MESSAGE_LEN_MAX), Ok(None));
                }
                whole = fragments.take(frame, FRAME_LEN_MAX, MESSAGE_LEN_MAX).unwrap();
            }
            prop_assert_eq!(whole, Some(Bytes::from(message)));
        }

        #[test]
        fn fragments_survive_random_bytes(frame in prop::collection::vec(any::<u8>(), 0..80)) {
            let mut fragments = Fragments::default();
            drop(fragments.take(&Bytes::from(frame), FRAME_LEN_MAX, MESSAGE_LEN_MAX));
        }
    }

    #[test]
    fn fragments_reject_oversized_message_before_buffering() {
        let message = vec![7; 5000];
        let frames = split(&message, FRAME_LEN_MAX);
        assert_eq!(
            Fragments::default().take(&frames[0], FRAME_LEN_MAX, MESSAGE_LEN_MAX),
            Err(InvalidCrdtFrame)
        );
        assert_eq!(
            Fragments::default().take(&Bytes::new(), FRAME_LEN_MAX, MESSAGE_LEN_MAX),
            Err(InvalidCrdtFrame)
        );
    }

    #[test]
    fn fragments_reject_damaged_or_slightly_oversized_message() {
        let mut damaged = split(&[7; 100], FRAME_LEN_MAX);
        damaged[0].truncate(40);
        for frames in [damaged, split(&[7; MESSAGE_LEN_MAX + 1], FRAME_LEN_MAX)] {
            let (mut fragments, (last, others)) =
                (Fragments::default(), frames.split_last().unwrap());
            assert!(others.iter().all(|frame| fragments.take(
                frame,
                FRAME_LEN_MAX,
                MESSAGE_LEN_MAX
            ) == Ok(None)));
            assert_eq!(fragments.take(last, FRAME_LEN_MAX, MESSAGE_LEN_MAX), Err(InvalidCrdtFrame));
            assert!(fragments.partial.is_empty());
        }
    }

    #[test]
    fn fragments_reject_whole_frame_beyond_message_limit() {
        for (len, is_taken) in [(MESSAGE_LEN_MAX, true), (MESSAGE_LEN_MAX + 1, false)] {
            let frame = split(&vec![7; len], usize::MAX).remove(0);
            let taken = Fragments::default().take(&frame, FRAME_LEN_MAX, MESSAGE_LEN_MAX);
            assert_eq!(taken.is_ok(), is_taken, "{len} bytes");
        }
    }

    #[test]
    fn fragments_drop_oldest_of_too_many_partial_messages() {
        let mut fragments = Fragments::default();
        let mut completes = |byte, part: usize| {
            fragments
                .take(&split(&[byte; 80], FRAME_LEN_MAX)[part], FRAME_LEN_MAX, MESSAGE_LEN_MAX)
                .unwrap()
                .is_some()
        };
        assert_eq!([0, 1, 2, 3].map(|byte| completes(byte, 0)), [false; 4]);
        assert_eq!([3, 2, 1, 0].map(|byte| completes(byte, 1)), [true, true, true, false]);
    }
}
