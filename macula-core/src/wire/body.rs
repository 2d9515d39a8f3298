//! Bodies: MessagePack with named fields, written straight into a buffer and read with caps.

use std::cell::Cell;
use std::io::Write;

use bytes::{BufMut as _, Bytes, BytesMut};
use rmp_serde::Serializer;
use serde::{Deserialize, Serialize};

use super::error::{BodyError, EncodeError, SerializeError};
use super::exact::Exact;
use super::frame::{FixedHeader, HEADER_LEN, HeaderFlags, MessageKind, VERSION};
use super::limits::Limits;
use super::scan::{DEPTH_CAP, check_single_value, split_first, validate};
use super::stack::{StackMeasurement, StackPosition, TOO_DEEP};
use crate::escape::is_hidden;

/// Capacity of [`SCRATCH`], in bytes. Most bodies fit.
const SCRATCH_LEN: usize = 1_024;

/// Maximum length of the text of a decoding error, in characters.
pub(super) const REASON_CHARS_MAX: usize = 256;

thread_local! {
    /// Empty buffer in which this thread encodes its next value.
    static SCRATCH: Cell<BytesMut> = Cell::default();
}

/// Destination of encoded bytes.
///
/// Most writes have a few bytes, and the compiler knows their number. They compile to single instructions
/// here, and to calls of `memcpy` with the writer of `bytes`.
enum BodySink<'a> {
    Buffer(&'a mut BytesMut),
    /// Number of bytes so far.
    Count(&'a mut usize),
}

/// Writer that fails before the stack overflows. Each level of a value writes its marker before its content.
struct BodyWriter<'a> {
    sink: BodySink<'a>,
    stack: StackPosition,
}

impl Write for BodyWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        if self.stack.is_exhausted() {
            return Err(std::io::ErrorKind::OutOfMemory.into());
        }

        match &mut self.sink {
            BodySink::Buffer(out) => out.extend_from_slice(bytes),
            BodySink::Count(len) => **len += bytes.len(),
        }
        Ok(())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Writes a value in MessagePack with named fields.
fn append<T: Serialize + ?Sized>(sink: BodySink<'_>, value: &T) -> Result<(), SerializeError> {
    let writer = BodyWriter { sink, stack: StackPosition::here() };
    value.serialize(&mut Serializer::new(writer).with_struct_map()).map_err(serialize_error)
}

fn serialize_error(error: rmp_serde::encode::Error) -> SerializeError {
    match error {
        // The writer has no other failure.
        rmp_serde::encode::Error::InvalidValueWrite(_) => SerializeError(TOO_DEEP.to_owned()),
        error => SerializeError(error.to_string()),
    }
}

/// Returns the length of a value in MessagePack with named fields, in bytes. No limit is checked.
///
/// # Errors
///
/// [`SerializeError`] if the value has no form in MessagePack.
pub fn body_len<T: Serialize + ?Sized>(value: &T) -> Result<usize, SerializeError> {
    let mut len = 0;
    append(BodySink::Count(&mut len), value)?;
    Ok(len)
}

/// Appends a frame: a header, and `body` in MessagePack with named fields. Returns the number of
/// appended bytes.
///
/// # Errors
///
/// [`EncodeError`] if the body exceeds the limits or has no form in MessagePack. `out` is
/// unchanged.
///
/// # Panics
///
/// If `body` panics while it is encoded. `out` is unchanged.
pub fn encode_frame<T: Serialize + ?Sized>(
    out: &mut BytesMut,
    kind: MessageKind,
    flags: HeaderFlags,
    id: u64,
    body: &T,
    limits: &Limits,
) -> Result<usize, EncodeError> {
    let mut frame = UncommittedFrame { committed_len: out.len(), out };
    frame.out.put_bytes(0, HEADER_LEN);
    append(BodySink::Buffer(frame.out), body)?;
    let (header_bytes, body) =
        frame.out.split_at_mut(frame.committed_len).1.split_at_mut(HEADER_LEN);
    header_bytes.copy_from_slice(&header(kind, flags, id, body.len(), limits)?);
    check(body, limits)?;
    let appended = HEADER_LEN + body.len();
    frame.committed_len += appended;
    Ok(appended)
}

/// Frame at the end of a buffer with other content. The frame is removed again on an error, and
/// when a value panics while it is encoded.
struct UncommittedFrame<'a> {
    out: &'a mut BytesMut,
    /// Number of bytes that stay in the buffer.
    committed_len: usize,
}

impl Drop for UncommittedFrame<'_> {
    fn drop(&mut self) {
        self.out.truncate(self.committed_len);
    }
}

/// Appends a frame with an encoded body. Returns the number of appended bytes.
///
/// # Errors
///
/// [`EncodeError::TooLong`] if the body is longer than [`Limits::frame_len_max`]. `out` is
/// unchanged.
pub fn encode_raw(
    out: &mut BytesMut,
    kind: MessageKind,
    flags: HeaderFlags,
    id: u64,
    body: &[u8],
    limits: &Limits,
) -> Result<usize, EncodeError> {
    let header = header(kind, flags, id, body.len(), limits)?;
    out.reserve(HEADER_LEN + body.len());
    out.put_slice(&header);
    out.put_slice(body);
    Ok(HEADER_LEN + body.len())
}

fn header(
    kind: MessageKind,
    flags: HeaderFlags,
    id: u64,
    len: usize,
    limits: &Limits,
) -> Result<[u8; HEADER_LEN], EncodeError> {
    let max = limits.frame_len_max;
    let body_len = match u32::try_from(len) {
        Ok(body_len) if len <= max => body_len,
        _ => return Err(EncodeError::TooLong { len, max }),
    };
    Ok(FixedHeader { version: VERSION, kind, flags, id, body_len }.encode())
}

/// Checks that a reader with the same limits accepts a body. A body that is too short to exceed the
/// depth or the number of elements is not scanned.
fn check(body: &[u8], limits: &Limits) -> Result<(), EncodeError> {
    if body.len() <= limits.depth_max.min(limits.count_max).min(DEPTH_CAP) {
        return Ok(());
    }
    validate(body, limits).map_err(|error| match error {
        BodyError::TooDeep { max, .. } => EncodeError::TooDeep { max },
        BodyError::TooMany { max, .. } => EncodeError::TooMany { max },
        error => EncodeError::Body(error.to_string()),
    })
}

/// Encodes a body in MessagePack with named fields, within the limits for `len_max` bytes
/// ([`Limits::for_body`]).
///
/// # Errors
///
/// [`EncodeError`] if the body exceeds the limits or has no form in MessagePack.
pub fn to_body<T: Serialize + ?Sized>(value: &T, len_max: usize) -> Result<Bytes, EncodeError> {
    to_body_within(value, &Limits::for_body(len_max))
}

/// Encodes a body as [`to_body`] does, within these limits.
///
/// # Errors
///
/// As [`to_body`].
pub fn to_body_within<T: Serialize + ?Sized>(
    value: &T,
    limits: &Limits,
) -> Result<Bytes, EncodeError> {
    let mut out = take_scratch();
    write_body(&mut out, value, limits)?;
    Ok(release_scratch(out).freeze())
}

/// Returns an empty buffer for one value. A value that is encoded meanwhile, as a part of that one, gets a new buffer.
fn take_scratch() -> BytesMut {
    let mut scratch = SCRATCH.try_with(Cell::take).unwrap_or_default();
    scratch.reserve(SCRATCH_LEN);
    scratch
}

/// Returns the content of the scratch buffer.
///
/// A short value is copied into one allocation of its exact length, which becomes [`Bytes`] without a second one. A long
/// value takes the buffer with it, so that the thread keeps no large buffer.
fn release_scratch(mut scratch: BytesMut) -> BytesMut {
    if scratch.len() > SCRATCH_LEN {
        return scratch;
    }

    let content = BytesMut::from(&*scratch);
    scratch.clear();
    // A thread that ends needs no buffer any more.
    SCRATCH.try_with(|own| own.set(scratch)).ok();
    content
}

/// Encodes a body as [`to_body`] does, into a buffer whose content is replaced.
///
/// # Errors
///
/// As [`to_body`].
pub fn write_body<T: Serialize + ?Sized>(
    out: &mut BytesMut,
    value: &T,
    limits: &Limits,
) -> Result<(), EncodeError> {
    out.clear();
    append(BodySink::Buffer(out), value)?;
    let max = limits.frame_len_max;
    if out.len() > max {
        return Err(EncodeError::TooLong { len: out.len(), max });
    }
    check(out, limits)
}

/// Encodes a value in MessagePack with named fields, into memory of exactly its length. No limit is checked.
///
/// # Errors
///
/// As [`body_len`].
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Bytes, SerializeError> {
    // The length is not counted first, because some values can be serialized only once.
    let mut out = take_scratch();
    append(BodySink::Buffer(&mut out), value)?;
    Ok(Vec::from(release_scratch(out)).into_boxed_slice().into())
}

/// Decodes a body, after its [validation](validate).
///
/// Unknown fields are skipped. A field that was added later needs `#[serde(default)]`.
///
/// # Errors
///
/// [`BodyError`] with the offset if the body exceeds a limit or is malformed, and
/// [`BodyError::Invalid`] if it is not a `T`.
pub fn from_body<'a, T: Deserialize<'a>>(body: &'a [u8], limits: &Limits) -> Result<T, BodyError> {
    validate(body, limits)?;
    read(body)
}

/// Decodes exactly one MessagePack value from bytes whose length the caller has capped, such as a
/// stored value or a body that was read whole.
///
/// Use [`from_body`] for what peers send: it also caps depth and number of elements.
///
/// # Errors
///
/// [`BodyError::Trailing`] if bytes are left over, and as [`from_body`] otherwise.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, BodyError> {
    check_single_value(bytes)?;
    read(bytes)
}

/// Decodes the first of several values, and removes its bytes.
///
/// # Errors
///
/// As [`from_body`]; `bytes` is unchanged.
pub fn decode_next<'a, T: Deserialize<'a>>(bytes: &mut &'a [u8]) -> Result<T, BodyError> {
    let (first, rest) = split_first(bytes)?;
    let value = read(first)?;
    *bytes = rest;
    Ok(value)
}

/// Decodes bytes that the scan has accepted.
#[expect(clippy::disallowed_methods, reason = "the scan has found the end of the value")]
fn read<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, BodyError> {
    let _stack = StackMeasurement::begin();
    let mut reader = rmp_serde::Deserializer::from_read_ref(bytes);
    T::deserialize(Exact(&mut reader)).map_err(|error| BodyError::Invalid(reason(&error)))
}

/// Returns the reader's error text, cut and without hidden characters. The error may quote the
/// body, and a peer must determine neither its length nor its line breaks.
fn reason(error: &rmp_serde::decode::Error) -> String {
    let plain = |c: char| if is_hidden(c) { char::REPLACEMENT_CHARACTER } else { c };
    error.to_string().chars().take(REASON_CHARS_MAX).map(plain).collect()
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::{
        BodySink, BodyWriter, BytesMut, SCRATCH, SCRATCH_LEN, StackPosition, TOO_DEEP, body_len,
        decode, encode, to_body,
    };

    #[test]
    fn short_body_has_no_spare_capacity_and_long_body_leaves_no_buffer() {
        let short = to_body("short", usize::MAX).unwrap();
        assert_eq!(Vec::from(short).capacity(), 6);

        to_body(&"x".repeat(100 * SCRATCH_LEN), usize::MAX).unwrap();
        assert_eq!(SCRATCH.take().capacity(), 0);
    }

    #[test]
    fn value_may_encode_another_while_it_is_encoded() {
        struct NestedEncoding;

        impl serde::Serialize for NestedEncoding {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_bytes(&encode("inner").unwrap())
            }
        }

        let outer = encode(&("outer", NestedEncoding)).unwrap();
        let (name, inner): (&str, &[u8]) = decode(&outer).unwrap();
        assert_eq!((name, decode::<&str>(inner).unwrap()), ("outer", "inner"));
    }

    #[test]
    fn body_sink_takes_all_bytes_of_one_write() {
        let (mut out, mut len) = (BytesMut::from("a"), 1);
        for sink in [BodySink::Buffer(&mut out), BodySink::Count(&mut len)] {
            let mut writer = BodyWriter { sink, stack: StackPosition::here() };
            assert_eq!(writer.write(b"bcd").unwrap(), 3);
            writer.flush().unwrap();
        }
        assert_eq!((out, len), (BytesMut::from("abcd"), 4));
    }

    #[test]
    fn encoding_of_deep_value_overflows_no_stack() {
        /// List with this number of levels.
        struct NestedList(u32);

        impl serde::Serialize for NestedList {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_seq(self.0.checked_sub(1).map(Self))
            }
        }

        assert_eq!(body_len(&NestedList(100)).unwrap(), 101);
        assert_eq!(body_len(&NestedList(1_000_000)).unwrap_err().0, TOO_DEEP);
        assert!(encode(&NestedList(1_000_000)).is_err());
    }
}
