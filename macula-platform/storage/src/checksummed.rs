//! Rows with a checksum.
//!
//! A row has a version, the first 16 bytes of a BLAKE3 hash over its key and its body, and its
//! body. So a flipped bit, or a row under another key, is detected.

use macula_core::wire::{self, decode};
use serde::Serialize;
use serde::de::DeserializeOwned;

const VERSION: u8 = 1;
/// Size of a checksum, in bytes.
pub const SUM_LEN: usize = 16;

/// Size of a row without its body, in bytes.
pub const OVERHEAD: usize = 1 + SUM_LEN;

/// Reason why a stored row cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Damage {
    /// Row with other bytes than were written, or in the position of another row.
    #[error("{what} is damaged: its checksum is wrong")]
    Checksum {
        /// Name of the row.
        what: String,
    },
    /// Row of a later release.
    #[error("{what} has version {version}, and only version {VERSION} is supported")]
    Version {
        /// Name of the row.
        what: String,
        /// Version of the row.
        version: u8,
    },
    /// Row with the written bytes, which cannot be decoded.
    #[error("{what} cannot be read: {why}")]
    Meaning {
        /// Name of the row.
        what: String,
        /// Reason.
        why: String,
    },
    /// Required row that is missing.
    #[error("{what} is missing")]
    Missing {
        /// Name of the row.
        what: String,
    },
}

/// Returns the checksum of bytes under a key.
pub fn sum(key: &[u8], body: &[u8]) -> [u8; SUM_LEN] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&u64::try_from(key.len()).unwrap_or(u64::MAX).to_be_bytes());
    hasher.update(key);
    hasher.update(body);
    let mut sum = [0; SUM_LEN];
    hasher.finalize_xof().fill(&mut sum);
    sum
}

/// Encodes bytes as a row.
pub fn seal_bytes(key: &[u8], body: &[u8]) -> Vec<u8> {
    let mut row = Vec::with_capacity(1 + SUM_LEN + body.len());
    seal_into(&mut row, key, body);
    row
}

/// Appends bytes to a buffer, encoded as a row.
#[doc(hidden)]
pub fn seal_into(out: &mut Vec<u8>, key: &[u8], body: &[u8]) {
    out.push(VERSION);
    out.extend_from_slice(&sum(key, body));
    out.extend_from_slice(body);
}

/// Verifies a row, and returns its body. `what` names the row in errors.
///
/// # Errors
///
/// [`Damage`].
pub fn open_bytes<'a>(what: &str, key: &[u8], row: &'a [u8]) -> Result<&'a [u8], Damage> {
    let damaged = || Damage::Checksum { what: what.to_owned() };
    let (version, rest) = row.split_first().ok_or_else(damaged)?;
    let (stored, body) = rest.split_at_checked(SUM_LEN).ok_or_else(damaged)?;
    if stored != sum(key, body) {
        return Err(damaged());
    }
    if *version != VERSION {
        return Err(Damage::Version { what: what.to_owned(), version: *version });
    }
    Ok(body)
}

/// Encodes a value as a row.
///
/// # Errors
///
/// [`Damage::Meaning`] if the value cannot be encoded.
pub fn encode<T: Serialize>(what: &str, key: &[u8], value: &T) -> Result<Vec<u8>, Damage> {
    let body = wire::encode(value).map_err(|error| meaning(what, &error))?;
    Ok(seal_bytes(key, &body))
}

/// Verifies a row, and decodes its value.
pub(crate) fn open<T: DeserializeOwned>(what: &str, key: &[u8], row: &[u8]) -> Result<T, Damage> {
    let body = open_bytes(what, key, row)?;
    decode(body).map_err(|error| meaning(what, &error))
}

fn meaning(what: &str, reason: &impl std::fmt::Display) -> Damage {
    Damage::Meaning { what: what.to_owned(), why: reason.to_string() }
}

#[cfg(test)]
mod tests {
    use super::{Damage, encode, open, open_bytes, seal_bytes};

    #[test]
    fn checksum_detects_any_flipped_bit() {
        let row = seal_bytes(b"key", b"some body");
        assert_eq!(open_bytes("row", b"key", &row).unwrap(), b"some body");
        for bit in 0..row.len() * 8 {
            let mut flipped = row.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(open_bytes("row", b"key", &flipped).is_err(), "bit {bit}");
        }
        for len in 0..row.len() {
            assert!(open_bytes("row", b"key", &row[..len]).is_err(), "{len} bytes");
        }
    }

    #[test]
    fn row_is_valid_only_under_its_own_key() {
        let row = encode("row", b"1", &7_u64).unwrap();
        assert_eq!(open::<u64>("row", b"1", &row), Ok(7));
        let moved = open::<u64>("entry 2", b"2", &row).unwrap_err();
        assert_eq!(moved.to_string(), "entry 2 is damaged: its checksum is wrong");
        assert!(matches!(open::<String>("row", b"1", &row), Err(Damage::Meaning { .. })));
    }
}
