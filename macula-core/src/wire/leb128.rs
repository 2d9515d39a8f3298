//! Numbers in LEB128: seven bits in each byte, lowest first. The eighth bit is set if more bytes follow.

/// Bit that marks a following byte.
const MORE: u8 = 0x80;

/// Maximum number of bytes of any number.
pub const BYTES_MAX: usize = 10;

/// Passes the bytes of a number to `push`.
pub fn write(mut number: u64, mut push: impl FnMut(u8)) {
    while number >= MORE.into() {
        push(number.to_le_bytes()[0] | MORE);
        number >>= 7;
    }
    push(number.to_le_bytes()[0]);
}

/// Decodes the first number, and removes its bytes. `None` if the number does not end within `bytes_max` bytes and 64 bits.
#[inline]
pub fn read(bytes: &mut &[u8], bytes_max: usize) -> Option<u64> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7).take(bytes_max) {
        let byte = bytes.split_off_first()?;
        // Unlike a shift, the multiplication detects bits beyond the 64th.
        number |= u64::from(byte & !MORE).checked_mul(1 << shift)?;
        if byte & MORE == 0 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::{BYTES_MAX, read, write};

    #[test]
    fn numbers_round_trip_in_the_fewest_bytes() {
        for number in (0..u64::BITS).flat_map(|bits| [(1 << bits) - 1, 1 << bits, u64::MAX << bits])
        {
            let mut out = Vec::new();
            write(number, |byte| out.push(byte));
            assert_eq!(out.len(), (number.max(1).ilog2() / 7 + 1) as usize, "{number}");
            out.push(7);
            let mut left = out.as_slice();
            assert_eq!((read(&mut left, BYTES_MAX), left), (Some(number), [7].as_slice()));
        }
    }

    #[test]
    fn unterminated_and_overlong_numbers_are_rejected() {
        let overflow = [[0x80; 9].as_slice(), &[2]].concat();
        let overlong = [[0x80; 10].as_slice(), &[0]].concat();
        for mut bytes in [[].as_slice(), &[0x80, 0x80], &overflow, &overlong] {
            assert_eq!(read(&mut bytes, BYTES_MAX), None);
        }
        assert_eq!(read(&mut [0x80, 0x80, 0x80, 0].as_slice(), 4), Some(0));
        assert_eq!(read(&mut [0x80, 0x80, 0x80, 0x80, 0].as_slice(), 4), None);
    }
}
