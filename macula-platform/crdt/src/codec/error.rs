//! Decoding errors.

use super::format::VERSION;

/// Invalid encoding of a state, a context or other data. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidEncoding {
    /// Unsupported version.
    #[error("encoding version {found} is not supported, only version {VERSION}")]
    Version {
        /// Version in the bytes.
        found: u8,
    },
    /// Premature end of the bytes.
    #[error("unexpected end of the data at byte {offset}")]
    Truncated {
        /// Offset in bytes from the start.
        offset: usize,
    },
    /// Unexpected bytes after the end of the data.
    #[error("{len} unexpected bytes after the end of the data, at byte {offset}")]
    Trailing {
        /// Offset in bytes from the start.
        offset: usize,
        /// Number of bytes that follow.
        len: usize,
    },
    /// Data in a form that no encoder writes.
    #[error("invalid encoding at byte {offset}: {what}")]
    Form {
        /// Offset in bytes from the start.
        offset: usize,
        /// Description of the problem.
        what: &'static str,
    },
    /// Item that is too long.
    #[error("{what} at byte {offset} has {len} bytes, and at most {len_max} are allowed")]
    TooLong {
        /// Offset in bytes from the start.
        offset: usize,
        /// Name of the item.
        what: &'static str,
        /// Length in bytes.
        len: usize,
        /// Maximum length in bytes.
        len_max: usize,
    },
    /// Maps that are nested too deep.
    #[error("maps are nested deeper than {depth_max} levels at byte {offset}")]
    TooDeep {
        /// Offset in bytes from the start.
        offset: usize,
        /// Maximum number of levels.
        depth_max: usize,
    },
}
