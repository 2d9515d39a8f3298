//! Frames and bodies: the encoding of messages between nodes.
//!
//! A frame is a header of [`HEADER_LEN`] bytes and a body in [MessagePack] with named fields. The
//! header, in big-endian order:
//!
//! | bytes | field |
//! |---|---|
//! | 0..4 | length of the body |
//! | 4 | version, [`VERSION`] |
//! | 5 | kind |
//! | 6..8 | flags |
//! | 8..16 | correlation id |
//!
//! Frames of other nodes are checked against [`Limits`] before anything is allocated for them. A
//! [`FrameDecoder`] checks lengths. [`validate`] checks the depth of a body, its number of elements
//! and the lengths that it claims, before serde reads it. Trailing bytes are refused.
//!
//! Old and new nodes understand each other: a reader skips unknown fields, and missing fields have
//! their defaults.
//!
//! # Examples
//!
//! A frame is written, sent in two pieces, and read:
//!
//! ```
//! use bytes::BytesMut;
//! use macula_core::wire::{FrameDecoder, HeaderFlags, Limits, MessageKind, encode_frame, from_body};
//!
//! let limits = Limits::default();
//! let mut out = BytesMut::new();
//! encode_frame(&mut out, MessageKind(0x10), HeaderFlags::default(), 7, "hello", &limits)?;
//!
//! let mut decoder = FrameDecoder::new(limits);
//! decoder.push(out.split_to(9).freeze());
//! assert!(decoder.next_frame()?.is_none());
//! decoder.push(out.freeze());
//! let frame = decoder.next_frame()?.expect("the frame is complete");
//! assert_eq!((frame.kind, frame.id), (MessageKind(0x10), 7));
//! assert_eq!(from_body::<&str>(&frame.body, &limits)?, "hello");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! A body that claims more than it has is refused before anything is allocated for it:
//!
//! ```
//! use macula_core::wire::{BodyError, Limits, from_body};
//!
//! let four_gigabytes = [0xc6, 0xff, 0xff, 0xff, 0xff, 1, 2];
//! let refused = from_body::<serde::de::IgnoredAny>(&four_gigabytes, &Limits::default());
//! assert_eq!(refused.unwrap_err(), BodyError::Truncated { offset: 5, missing: 0xffff_fffd });
//! ```
//!
//! [MessagePack]: https://github.com/msgpack/msgpack/blob/master/spec.md

mod body;
mod canonical;
mod decode;
mod error;
mod exact;
mod frame;
#[doc(hidden)]
pub mod leb128;
mod limits;
mod map_key;
mod scan;
mod stack;
mod value;

pub use body::{
    body_len, decode, decode_next, encode, encode_frame, encode_raw, from_body, to_body,
    to_body_within, write_body,
};
pub use decode::FrameDecoder;
pub use error::{BodyError, EncodeError, MalformedFrame, SerializeError};
pub use frame::{FixedHeader, Frame, HEADER_LEN, HeaderFlags, MessageKind, VERSION};
pub use limits::{COUNT_CAP, Limits};
pub use scan::{count_allocations, validate};
#[doc(hidden)]
pub use value::{
    check_options, encode_lossless, encode_over_by_position, list_elements, map_entries,
    matching_by_position,
};
pub use value::{encode_over, encode_readable, encode_sorted, is_all_of, normal_form, normalize};

#[cfg(test)]
mod tests;
