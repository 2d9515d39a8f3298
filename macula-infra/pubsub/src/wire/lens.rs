//! Block of lengths in LEB128: seven bits in each byte, lowest first. The eighth bit is set if more
//! bytes follow. Most lengths take one byte or two.

/// Maximum number of bytes of a length: 28 bits exceed any payload.
const BYTES_MAX: usize = 4;

/// Bit that marks a following byte.
const MORE: u8 = 0x80;

/// Writes a length of at most 28 bits.
pub(super) fn write(out: &mut Vec<u8>, len: usize) {
    let mut left = len;
    for _ in 0..BYTES_MAX {
        let low = u8::try_from(left & 0x7f).unwrap_or_default();
        left >>= 7;
        if left == 0 {
            return out.push(low);
        }
        out.push(low | MORE);
    }
}

/// Decodes a length; `None` if the data is invalid.
pub(super) fn read(lens: &mut &[u8]) -> Option<usize> {
    let mut len = 0;
    for index in 0..BYTES_MAX {
        let (byte, rest) = lens.split_first()?;
        *lens = rest;
        len |= usize::from(byte & !MORE) << (7 * index);
        if byte & MORE == 0 {
            return Some(len);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{read, write};

    #[test]
    fn length_has_minimal_number_of_bytes() {
        for (len, bytes) in [(0, 1), (127, 1), (128, 2), (16_383, 2), (16_384, 3), (1 << 20, 3)] {
            let mut out = Vec::new();
            write(&mut out, len);
            assert_eq!(out.len(), bytes, "{len}");
        }
    }

    #[test]
    fn unterminated_length_is_rejected() {
        assert_eq!(read(&mut &[0x80, 0x80][..]), None);
        assert_eq!(read(&mut &[0x80, 0x80, 0x80, 0x80, 0][..]), None);
        assert_eq!(read(&mut &[][..]), None);
    }

    proptest! {
        #[test]
        fn lengths_round_trip(lens in prop::collection::vec(0_usize..1 << 28, 0..20)) {
            let mut out = Vec::new();
            lens.iter().for_each(|len| write(&mut out, *len));
            let mut left = out.as_slice();
            let back: Vec<usize> = std::iter::from_fn(|| read(&mut left)).collect();
            prop_assert_eq!(back, lens);
        }
    }
}
