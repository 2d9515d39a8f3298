//! Checks of JSON from outside, for what its parser would change or not survive.

use serde::Deserialize;
use serde::de::Error as _;

/// Prefix of the keys under which a `serde_json::Value` parses a text as further JSON, if any crate enables the feature `raw_value`.
/// The nesting of such texts has no limit, so they can overflow the stack.
pub const RESERVED_KEY: &str = "$serde_json::private";

/// Memory of a `serde_json::Value` without its content, in bytes.
const VALUE_LEN: usize = 32;

/// Memory of the first node of a `BTreeMap` of such values, which has space for eleven entries, in bytes.
const OBJECT_LEN: usize = 640;

/// JSON that a recursive parser must not get.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JsonNestingError {
    /// Arrays and objects have more than this number of levels.
    #[error("the JSON has more than {0} levels")]
    TooDeep(usize),
    /// A key would make the parser read its value as further JSON.
    #[error("a key begins with {RESERVED_KEY}, which is reserved")]
    ReservedKey,
}

/// Parses JSON of which a user or a peer may have chosen a part. The parser's limit of 127 levels holds for the result.
///
/// # Errors
///
/// If the JSON is malformed, is no `T`, or fails [`check_nesting`].
pub fn parse<'a, T: Deserialize<'a>>(json: &'a [u8]) -> serde_json::Result<T> {
    check_nesting(json, usize::MAX).map_err(serde_json::Error::custom)?;
    serde_json::from_slice(json)
}

/// Estimates the memory that JSON takes as a `serde_json::Value`, in bytes. Small objects take a hundred times their text.
#[must_use]
pub fn decoded_len(json: &[u8]) -> usize {
    let len_of = |token: &[u8]| match token {
        b"{" => VALUE_LEN + OBJECT_LEN,
        // A `Vec` begins with space for four values.
        b"[" => 4 * VALUE_LEN,
        b"}" | b"]" | b"," | b":" => 0,
        _ => VALUE_LEN + token.len(),
    };
    tokens(json).map(len_of).fold(0, usize::saturating_add)
}

/// Checks that JSON has at most `depth_max` levels, and hides no further ones in its texts.
///
/// # Errors
///
/// [`JsonNestingError`]. Malformed JSON is left to the parser.
pub fn check_nesting(json: &[u8], depth_max: usize) -> Result<(), JsonNestingError> {
    // An escape can spell the reserved prefix, so a key that begins with `$` or an escape is
    // decoded.
    let is_reserved = |key: &[u8]| {
        matches!(key, [b'"', b'$' | b'\\', ..])
            && serde_json::from_slice(key).is_ok_and(|key: String| key.starts_with(RESERVED_KEY))
    };

    let mut depth = 0_usize;
    let mut last: &[u8] = &[];
    for token in tokens(json) {
        match token {
            b":" if is_reserved(last) => return Err(JsonNestingError::ReservedKey),
            b"[" | b"{" if depth == depth_max => return Err(JsonNestingError::TooDeep(depth_max)),
            b"[" | b"{" => depth += 1,
            b"]" | b"}" => depth = depth.saturating_sub(1),
            _ => {}
        }
        last = token;
    }
    Ok(())
}

/// Returns the integers as they are written. The parser rounds those beyond 64 bits to floats.
pub fn integers(json: &[u8]) -> impl Iterator<Item = &str> {
    let is_integer = |token: &&[u8]| {
        *token != b"-" && token.strip_prefix(b"-").unwrap_or(token).iter().all(u8::is_ascii_digit)
    };
    tokens(json).filter(is_integer).filter_map(|token| str::from_utf8(token).ok())
}

/// Returns the texts with their quotes, the numbers and words, and each other character.
fn tokens(mut json: &[u8]) -> impl Iterator<Item = &[u8]> {
    let is_in_word = |byte: &u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
    std::iter::from_fn(move || {
        json = json.trim_ascii_start();
        let mut is_escaped = false;
        let ends_text = |byte: &u8| {
            let is_end = *byte == b'"' && !is_escaped;
            is_escaped = *byte == b'\\' && !is_escaped;
            is_end
        };

        let len = match json.split_first()? {
            // The length of a text includes both quotes.
            (b'"', rest) => rest.iter().position(ends_text)? + 2,
            _ => json.iter().take_while(|byte| is_in_word(byte)).count().max(1),
        };
        json.split_off(..len)
    })
}
