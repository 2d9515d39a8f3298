//! Sequential reading of bytes.

use super::error::InvalidEncoding;
use super::format::ORDERED_BYTE_MAX;

/// Maximum encoded length of a number, in bytes.
const NUMBER_LEN_MAX: u32 = 10;

/// Sequential reader of bytes.
#[derive(Debug, Clone)]
pub struct ByteCursor<'a> {
    rest: &'a [u8],
    /// Number of bytes read before the first of these.
    start: usize,
    len: usize,
}

impl<'a> ByteCursor<'a> {
    /// Reads `bytes`.
    #[must_use]
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes, start: 0, len: bytes.len() }
    }

    /// Returns the number of bytes read, including those before this part.
    #[must_use]
    pub const fn offset(&self) -> usize {
        self.start + self.len - self.rest.len()
    }

    /// Returns the number of bytes left.
    #[must_use]
    pub const fn left(&self) -> usize {
        self.rest.len()
    }

    /// Reads a byte.
    ///
    /// # Errors
    ///
    /// [`InvalidEncoding::Truncated`] if none is left.
    pub fn byte(&mut self) -> Result<u8, InvalidEncoding> {
        self.array().map(|[byte]| byte)
    }

    /// Reads `N` bytes.
    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], InvalidEncoding> {
        let (&bytes, rest) = self.rest.split_first_chunk().ok_or_else(|| self.truncated())?;
        self.rest = rest;
        Ok(bytes)
    }

    /// Reads a number in its shortest form.
    ///
    /// # Errors
    ///
    /// [`InvalidEncoding::Truncated`], or [`InvalidEncoding::Form`] if the number is too long or exceeds 64
    /// bits.
    pub fn number(&mut self) -> Result<u64, InvalidEncoding> {
        let offset = self.offset();
        let mut number = 0;
        for index in 0..NUMBER_LEN_MAX {
            let byte = self.byte()?;
            let digits = u64::from(byte & 0x7f);
            let shifted = digits << (7 * index);
            let overflows = shifted >> (7 * index) != digits;
            if overflows {
                break;
            }
            number |= shifted;

            if byte & 0x80 == 0 {
                // A last byte of zero adds nothing, so a shorter form exists.
                if byte == 0 && index > 0 {
                    break;
                }
                return Ok(number);
            }
        }
        Err(InvalidEncoding::Form { offset, what: "number not in its shortest form" })
    }

    /// Reads a number that [`put_ordered`](super::put_ordered) wrote.
    ///
    /// # Errors
    ///
    /// [`InvalidEncoding::Truncated`], or [`InvalidEncoding::Form`] if it is not in its shortest form.
    pub fn ordered(&mut self) -> Result<u64, InvalidEncoding> {
        let offset = self.offset();
        let first = self.byte()?;
        let Some(len) = first.checked_sub(ORDERED_BYTE_MAX).filter(|len| *len > 0) else {
            return Ok(first.into());
        };

        let bytes = self.take(len.into())?;
        let number = bytes.iter().fold(0, |number: u64, byte| number << 8 | u64::from(*byte));
        let has_shorter_form = bytes.first() == Some(&0) || number <= u64::from(ORDERED_BYTE_MAX);
        if has_shorter_form {
            return Err(InvalidEncoding::Form { offset, what: "number not in its shortest form" });
        }
        Ok(number)
    }

    /// Reads a length of at most `len_max`, and that many bytes. `what` names the item in errors.
    ///
    /// # Errors
    ///
    /// [`InvalidEncoding::Truncated`], [`InvalidEncoding::Form`] or [`InvalidEncoding::TooLong`].
    pub fn bytes(
        &mut self,
        what: &'static str,
        len_max: usize,
    ) -> Result<&'a [u8], InvalidEncoding> {
        let offset = self.offset();
        let len = usize::try_from(self.number()?).unwrap_or(usize::MAX);
        if len > len_max {
            return Err(InvalidEncoding::TooLong { offset, what, len, len_max });
        }
        self.take(len)
    }

    /// Reads `len` bytes.
    ///
    /// # Errors
    ///
    /// [`InvalidEncoding::Truncated`] if fewer are left.
    pub fn take(&mut self, len: usize) -> Result<&'a [u8], InvalidEncoding> {
        let (taken, rest) = self.rest.split_at_checked(len).ok_or_else(|| self.truncated())?;
        self.rest = rest;
        Ok(taken)
    }

    /// Reads all bytes that are left.
    pub const fn rest(&mut self) -> &'a [u8] {
        let rest = self.rest;
        self.rest = &[];
        rest
    }

    /// Checks that nothing is left.
    ///
    /// # Errors
    ///
    /// [`InvalidEncoding::Trailing`] if something is.
    pub const fn finish(&self) -> Result<(), InvalidEncoding> {
        match self.rest.len() {
            0 => Ok(()),
            len => Err(InvalidEncoding::Trailing { offset: self.offset(), len }),
        }
    }

    /// Returns a reader of `part`, which has just been read.
    pub(super) const fn part(&self, part: &'a [u8]) -> Self {
        Self { rest: part, start: self.offset().saturating_sub(part.len()), len: part.len() }
    }

    pub(super) const fn truncated(&self) -> InvalidEncoding {
        InvalidEncoding::Truncated { offset: self.start + self.len }
    }
}
