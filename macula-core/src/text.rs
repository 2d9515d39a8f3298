//! Reader of the text files that people write: configurations, tokens, PEM, URLs and JSON.
//!
//! Editors on Windows begin UTF-8 with a byte order mark, and Windows PowerShell writes UTF-16 with one. The mark is no
//! part of the text. A text may be a secret, so buffers are wiped, and errors quote neither the text nor the path.

use std::fs::File;
use std::io::{Error, ErrorKind, Read as _, Result};
use std::path::Path;

use zeroize::Zeroizing;

/// Character with which some programs begin a text.
pub const BYTE_ORDER_MARK: &str = "\u{feff}";

/// Maximum length of a file, in bytes.
pub const FILE_LEN_MAX: usize = 8 << 20;

/// Initial capacity for a file, in bytes. Keys and tokens fit, because a buffer that grows leaves copies behind.
const BUFFER_LEN: usize = 16 << 10;

/// Reads a text file.
///
/// # Errors
///
/// If the file cannot be read, is longer than [`FILE_LEN_MAX`], or is not text.
pub fn read(path: &Path) -> Result<Zeroizing<String>> {
    decode(&read_bytes(File::open(path)?)?)
}

/// Reads a PEM file. Text around the blocks may have any encoding, and files that were joined may each have a mark.
///
/// # Errors
///
/// If the file cannot be read, or is longer than [`FILE_LEN_MAX`].
pub fn read_pem(path: &Path) -> Result<Zeroizing<String>> {
    Ok(decode_pem(&read_bytes(File::open(path)?)?))
}

/// Returns true if a file begins with the byte order mark of UTF-8.
#[must_use]
pub fn has_utf8_mark(path: &Path) -> bool {
    let bytes = File::open(path).and_then(read_bytes);
    bytes.is_ok_and(|bytes| bytes.starts_with(BYTE_ORDER_MARK.as_bytes()))
}

/// Returns a text without the marks at its beginning.
#[must_use]
pub fn unmarked(text: &str) -> &str {
    text.trim_start_matches(BYTE_ORDER_MARK)
}

/// Decodes UTF-8, or UTF-16 with a mark.
///
/// # Errors
///
/// [`ErrorKind::InvalidData`] for other bytes.
pub fn decode(bytes: &[u8]) -> Result<Zeroizing<String>> {
    let wide = from_utf16(bytes);
    let text = wide.as_ref().map_or_else(|| str::from_utf8(bytes), |text| Ok(text.as_str()));
    let text = text.map_err(|error| {
        let at = error.valid_up_to();
        let reason = format!("the text is not valid UTF-8 from byte {at} on: save it as UTF-8");
        Error::new(ErrorKind::InvalidData, reason)
    })?;
    Ok(Zeroizing::new(unmarked(text).to_owned()))
}

pub(crate) fn decode_pem(bytes: &[u8]) -> Zeroizing<String> {
    let lossy = || Zeroizing::new(String::from_utf8_lossy(bytes).into_owned());
    let mut text = from_utf16(bytes).unwrap_or_else(lossy);
    text.retain(|character| !BYTE_ORDER_MARK.contains(character));
    text
}

pub(crate) fn read_bytes(file: File) -> Result<Zeroizing<Vec<u8>>> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(BUFFER_LEN));
    let len = file.take(FILE_LEN_MAX as u64 + 1).read_to_end(&mut bytes)?;
    if len > FILE_LEN_MAX {
        let reason = format!("the file is longer than {FILE_LEN_MAX} bytes");
        return Err(Error::new(ErrorKind::FileTooLarge, reason));
    }
    Ok(bytes)
}

fn from_utf16(bytes: &[u8]) -> Option<Zeroizing<String>> {
    let (units, []) = bytes.as_chunks() else { return None };
    let unit = match units {
        // The mark of UTF-32 begins like that of UTF-16.
        [[0xff, 0xfe], [0, 0], ..] => return None,
        [[0xff, 0xfe], ..] => u16::from_le_bytes,
        [[0xfe, 0xff], ..] => u16::from_be_bytes,
        _ => return None,
    };

    // A unit takes at most three bytes in UTF-8, so the buffer never grows, and leaves no copy
    // behind.
    let mut text = Zeroizing::new(String::with_capacity(3 * units.len()));
    for character in char::decode_utf16(units.iter().copied().map(unit)) {
        text.push(character.ok()?);
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::{decode, decode_pem};

    fn encodings(text: &str) -> [Vec<u8>; 3] {
        let wide = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect();
        [text.into(), wide(u16::to_le_bytes), wide(u16::to_be_bytes)]
    }

    #[test]
    fn text_loses_only_its_leading_marks_in_each_encoding() {
        for bytes in encodings("\u{feff}\u{feff}é\u{feff}𝄞\r\n") {
            assert_eq!(*decode(&bytes).unwrap(), "é\u{feff}𝄞\r\n");
        }
        assert_eq!(*decode(b"").unwrap(), "");
    }

    #[test]
    fn text_in_another_encoding_or_cut_short_is_refused() {
        for bytes in [&b"caf\xe9"[..], b"\xff\xfea\0b", b"\xff\xfe\0\xd8", b"\xff\xfe\0\0a\0\0\0"] {
            assert!(decode(bytes).unwrap_err().to_string().contains("save it as UTF-8"));
        }
    }

    #[test]
    fn joined_pem_files_lose_all_marks() {
        for bytes in encodings("\u{feff}one\n\u{feff}two\n") {
            assert_eq!(*decode_pem(&bytes), "one\ntwo\n");
        }
    }
}
