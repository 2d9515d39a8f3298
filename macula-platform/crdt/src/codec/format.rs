//! Parts of the format that are used both for writing and for reading.

/// The version of the encoding.
pub const VERSION: u8 = 1;

/// The first 16 bytes of a BLAKE3 hash.
pub type StateDigest = [u8; 16];

/// The greatest number that [`put_ordered`] writes as one byte.
pub(super) const ORDERED_BYTE_MAX: u8 = 247;

/// Type of a node, in the three lowest bits of its first number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tag {
    Dots,
    Payloads,
    Map,
    Part,
    Range,
}

impl Tag {
    pub(super) const fn of(number: u64) -> Option<Self> {
        match number & 7 {
            0 => Some(Self::Dots),
            1 => Some(Self::Payloads),
            2 => Some(Self::Map),
            3 => Some(Self::Part),
            4 => Some(Self::Range),
            _ => None,
        }
    }
}

/// Converts a length to a number.
pub(crate) fn count(len: usize) -> u64 {
    u64::try_from(len).unwrap_or(u64::MAX)
}

/// Returns the first bytes of the BLAKE3 hash of all parts together.
pub(crate) fn hash<const N: usize>(parts: &[&[u8]]) -> [u8; N] {
    let mut hasher = blake3::Hasher::new();
    let mut first = [0; N];
    for part in parts {
        hasher.update(part);
    }
    hasher.finalize_xof().fill(&mut first);
    first
}

/// Writes a number at the end of a buffer, in 1 to 9 bytes that sort like the numbers.
///
/// A small number is one byte. A greater one is a length byte, and then its bytes in big-endian
/// order.
pub fn put_ordered(out: &mut Vec<u8>, number: u64) {
    let bytes = number.to_be_bytes();
    match u8::try_from(number) {
        Ok(small) if small <= ORDERED_BYTE_MAX => out.push(small),
        _ => {
            let zeros = bytes.iter().take_while(|byte| **byte == 0).count();
            let digits = bytes.get(zeros..).unwrap_or_default();
            out.push(u8::try_from(digits.len()).map_or(u8::MAX, |len| ORDERED_BYTE_MAX + len));
            out.extend_from_slice(digits);
        }
    }
}

/// Writes a number at the end of a buffer, in LEB128: 1 to 10 bytes.
pub fn put_number(out: &mut Vec<u8>, mut number: u64) {
    loop {
        let [digits, ..] = number.to_le_bytes();
        number >>= 7;
        if number == 0 {
            out.push(digits & 0x7f);
            return;
        }
        out.push(digits | 0x80);
    }
}
