//! Version of an encoded state.
//!
//! A state of version 1 is its value alone. Any other version has a *tag*: the state is a map with one entry, such as
//! `{"macula.v2": VALUE}`. So the version is part of the bytes, and each copy, export and backup has it.

use bytes::Bytes;

/// Beginning of the key of a tag. The version follows in decimal digits.
const TAG_PREFIX: &str = "macula.v";

/// Header of a map with one entry, in MessagePack.
const SINGLE_ENTRY: u8 = 0x81;

/// Header of the empty text. A text of up to 31 bytes adds its length.
const SHORT_TEXT: u8 = 0xa0;

/// Encoded state, divided into its version and its value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VersionedState<'a> {
    /// Version of the value's type.
    pub version: u32,
    /// The value, in MessagePack.
    pub value: &'a [u8],
}

impl<'a> VersionedState<'a> {
    /// Divides a state. Only its first bytes are read.
    #[must_use]
    pub fn parse(state: &'a [u8]) -> Self {
        parse_tagged(state).unwrap_or(Self { version: 1, value: state })
    }

    /// Returns true if a state has a tag.
    #[must_use]
    pub fn is_tagged(state: &[u8]) -> bool {
        parse_tagged(state).is_some()
    }

    /// Returns the state that has a version and a value.
    #[must_use]
    pub fn join(version: u32, value: Bytes) -> Bytes {
        // A value may be a map whose keys users choose. If it looks like a tag, it needs a real one.
        if version == 1 && !Self::is_tagged(&value) {
            return value;
        }

        let key = format!("{TAG_PREFIX}{version}");
        let header = [SINGLE_ENTRY, SHORT_TEXT + u8::try_from(key.len()).unwrap_or_default()];
        [header.as_slice(), key.as_bytes(), &*value].concat().into()
    }
}

fn parse_tagged(state: &[u8]) -> Option<VersionedState<'_>> {
    let [SINGLE_ENTRY, header @ SHORT_TEXT..=0xbf, rest @ ..] = state else { return None };
    let (key, value) = rest.split_at_checked(usize::from(*header - SHORT_TEXT))?;
    let digits = key.strip_prefix(TAG_PREFIX.as_bytes())?;
    let version = str::from_utf8(digits).ok()?.parse().ok()?;
    Some(VersionedState { version, value })
}
