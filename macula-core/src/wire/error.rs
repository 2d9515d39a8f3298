//! Errors of encoding and decoding.

use super::frame::VERSION;

/// Error from encoding. The buffer is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EncodeError {
    /// The body is longer than the limit.
    #[error("a body of {len} bytes exceeds the limit of {max}; nothing was written")]
    TooLong {
        /// Length of the body, in bytes.
        len: usize,
        /// Maximum length, in bytes.
        max: usize,
    },
    /// The value is nested deeper than the limit.
    #[error("the value is nested deeper than {max} levels; nothing was written")]
    TooDeep {
        /// Maximum number of levels.
        max: usize,
    },
    /// The value has more elements than the limit.
    #[error("the value has more than {max} elements; nothing was written")]
    TooMany {
        /// Maximum number of elements.
        max: usize,
    },
    /// The value has no form in MessagePack.
    #[error("the value cannot be encoded: {0}; nothing was written")]
    Body(String),
}

/// Error of a value that has no form in MessagePack. The text is the serializer's reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SerializeError(pub(super) String);

impl From<SerializeError> for EncodeError {
    fn from(error: SerializeError) -> Self {
        Self::Body(error.0)
    }
}

/// Error in a stream of frames. Nothing more can be read from it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MalformedFrame {
    /// The frame has another version.
    #[error("unsupported frame version {found}, expected {VERSION}")]
    Version {
        /// Version in the header.
        found: u8,
    },
    /// The frame is longer than the limit.
    #[error("a frame with a body of {len} bytes exceeds the limit of {max}")]
    TooLong {
        /// Length of the body according to the header, in bytes.
        len: usize,
        /// Maximum length of a body, in bytes.
        max: usize,
    },
    /// The stream ended in the middle of a frame.
    #[error("the stream ended inside a frame, {missing} bytes are missing")]
    Truncated {
        /// Minimum number of missing bytes: to the end of the header if that is incomplete, or else
        /// to the end of the frame.
        missing: usize,
    },
}

/// Error in a body, of which nothing was decoded. Offsets are in bytes from its beginning.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BodyError {
    /// Body above the maximum length.
    #[error("a body of {len} bytes exceeds the limit of {max}")]
    TooLong {
        /// Length of the body, in bytes.
        len: usize,
        /// Maximum length, in bytes.
        max: usize,
    },
    /// Body above the maximum nesting.
    #[error("byte {offset}: nested deeper than {max} levels")]
    TooDeep {
        /// Offset of the array or map that is too deep.
        offset: usize,
        /// Maximum number of levels.
        max: usize,
    },
    /// Body above the maximum number of elements.
    #[error("byte {offset}: more than {max} elements")]
    TooMany {
        /// Offset of the array or map that has too many.
        offset: usize,
        /// Maximum number of elements.
        max: usize,
    },
    /// Body that claims more bytes than it has.
    #[error("byte {offset}: {missing} bytes are missing")]
    Truncated {
        /// Offset of the bytes that are missing in part or in whole.
        offset: usize,
        /// Minimum number of missing bytes.
        missing: usize,
    },
    /// Bytes after the value.
    #[error("byte {offset}: {len} extra bytes")]
    Trailing {
        /// Offset of the end of the value.
        offset: usize,
        /// Number of bytes that follow.
        len: usize,
    },
    /// The byte that MessagePack never uses.
    #[error("byte {offset}: 0xc1 is not valid in MessagePack")]
    Reserved {
        /// Offset of the byte.
        offset: usize,
    },
    /// Valid MessagePack that does not have the expected form. The reason may quote the body; it
    /// has at most 256 characters, and no control characters.
    #[error("{0}")]
    Invalid(String),
}
