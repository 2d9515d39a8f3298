//! Validation of a body before it is decoded.

use super::error::BodyError;
use super::limits::Limits;

/// Greatest nesting that can be allowed. The scan keeps a counter for each level on its stack.
pub(super) const DEPTH_CAP: usize = 64;

/// Greatest nesting of a stored value. The reader recurses, and does not count the levels of enums.
const STORED_DEPTH_MAX: usize = 1_023;

/// Checks that a body is exactly one MessagePack value within the limits.
///
/// The scan allocates nothing and does not recurse. A text or a blob of any length takes one step.
/// A serde reader can read every accepted body to its end. The reader has to check that texts are
/// UTF-8, and that maps have the keys which a type needs.
///
/// # Errors
///
/// [`BodyError`] with the offset, in bytes; never [`BodyError::Invalid`].
pub fn validate(body: &[u8], limits: &Limits) -> Result<(), BodyError> {
    if body.len() > limits.frame_len_max {
        return Err(BodyError::TooLong { len: body.len(), max: limits.frame_len_max });
    }

    let mut walk = Walk { rest: body, len: body.len() };
    walk.limited_value::<DEPTH_CAP>(limits.depth_max, limits.count_max)?;
    walk.finish()
}

/// Checks that bytes are exactly one MessagePack value, with any number of elements.
pub(super) fn check_single_value(bytes: &[u8]) -> Result<(), BodyError> {
    let (_value, rest) = split_first(bytes)?;
    Walk { rest, len: bytes.len() }.finish()
}

/// Returns the first MessagePack value of some bytes, and the rest.
pub(super) fn split_first(bytes: &[u8]) -> Result<(&[u8], &[u8]), BodyError> {
    let mut walk = Walk { rest: bytes, len: bytes.len() };
    // Few values need the long list of levels.
    if walk.limited_value::<DEPTH_CAP>(DEPTH_CAP, usize::MAX).is_err() {
        walk.rest = bytes;
        walk.limited_value::<STORED_DEPTH_MAX>(STORED_DEPTH_MAX, usize::MAX)?;
    }
    Ok(bytes.split_at(walk.offset()))
}

/// Returns the bytes of each element of an array, or of the keys and values of a map in turn.
pub(super) fn elements(bytes: &[u8]) -> Option<Vec<&[u8]>> {
    let mut walk = Walk { rest: bytes, len: bytes.len() };
    let len = walk.value().ok()??;
    let next = |_index| {
        let start = walk.offset();
        walk.whole_value().ok()?;
        bytes.get(start..walk.offset())
    };
    (0..len).map(next).collect()
}

/// Counts the texts, blobs, arrays and maps in a body: the values that take memory of their own once they
/// are decoded.
///
/// Keys of maps are left out, since most of them are names of fields. The count ends at the first
/// malformed value.
#[must_use]
pub fn count_allocations(body: &[u8]) -> usize {
    let mut walk = Walk { rest: body, len: body.len() };
    let mut left = 1_usize;
    let mut count = 0_usize;
    let mut keys = 0_usize;

    while left > 0 {
        left -= 1;
        let first = walk.rest.first().copied().unwrap_or_default();
        let Ok(values) = walk.value() else { break };
        left = left.saturating_add(values.unwrap_or(0));
        match first {
            // Maps.
            0x80..=0x8f | 0xde | 0xdf => {
                count += 1;
                keys = keys.saturating_add(values.unwrap_or(0) / 2);
            }
            // Arrays, texts, blobs and extensions.
            0x90..=0xbf | 0xc4..=0xc9 | 0xd4..=0xdd => count += 1,
            _ => {}
        }
    }

    count.saturating_sub(keys)
}

/// Cursor of a scan.
struct Walk<'a> {
    rest: &'a [u8],
    /// Length of the body, in bytes.
    len: usize,
}

impl Walk<'_> {
    const fn offset(&self) -> usize {
        self.len - self.rest.len()
    }

    const fn finish(&self) -> Result<(), BodyError> {
        match self.rest.len() {
            0 => Ok(()),
            len => Err(BodyError::Trailing { offset: self.offset(), len }),
        }
    }

    const fn check_remaining(&self, len: usize) -> Result<(), BodyError> {
        match len.saturating_sub(self.rest.len()) {
            0 => Ok(()),
            missing => Err(BodyError::Truncated { offset: self.offset(), missing }),
        }
    }

    fn skip(&mut self, len: usize) -> Result<(), BodyError> {
        self.check_remaining(len)?;
        self.rest = self.rest.get(len..).unwrap_or_default();
        Ok(())
    }

    /// Reads a big-endian number of `N` bytes.
    fn number<const N: usize>(&mut self) -> Result<usize, BodyError> {
        let Some((digits, rest)) = self.rest.split_first_chunk::<N>() else {
            return Err(BodyError::Truncated {
                offset: self.offset(),
                missing: N - self.rest.len(),
            });
        };
        self.rest = rest;
        Ok(digits.iter().fold(0, |number, digit| (number << 8) | usize::from(*digit)))
    }

    /// Walks over a value with all its elements, within limits.
    fn limited_value<const LEVELS: usize>(
        &mut self,
        depth_max: usize,
        count_max: usize,
    ) -> Result<(), BodyError> {
        let start = self.rest;
        // A single string or number needs no list of levels.
        if self.value()?.is_none() {
            return Ok(());
        }
        self.rest = start;

        let max = depth_max.min(LEVELS);
        // Number of values that each open level still lacks, except the innermost, which is `left`.
        let mut open = [0_usize; LEVELS];
        let mut left = 1_usize;
        let mut depth = 0_usize;
        let mut count = 0_usize;

        loop {
            // Complete levels are closed. The value ends with the outermost one.
            while left == 0 {
                let Some(outer) = depth.checked_sub(1) else {
                    return Ok(());
                };
                depth = outer;
                left = open.get(depth).copied().unwrap_or_default();
            }
            left -= 1;

            let offset = self.offset();
            let Some(values) = self.value()? else { continue };
            count = count.saturating_add(values);
            if count > count_max {
                return Err(BodyError::TooMany { offset, max: count_max });
            }
            if depth >= max {
                return Err(BodyError::TooDeep { offset, max });
            }
            // Each value has one byte at least.
            self.check_remaining(values)?;

            if let Some(level) = open.get_mut(depth) {
                *level = left;
            }
            depth += 1;
            left = values;
        }
    }

    /// Walks over a value with all its elements.
    fn whole_value(&mut self) -> Result<(), BodyError> {
        let mut left = 1_usize;
        while left > 0 {
            left -= 1;
            if let Some(values) = self.value()? {
                // Each value has one byte at least.
                self.check_remaining(values)?;
                left = left.saturating_add(values);
            }
        }
        Ok(())
    }

    /// Walks over a value. For an array or a map, only over its head, and returns the number of
    /// values in it.
    // A call would return each result through memory.
    #[inline(always)]
    fn value(&mut self) -> Result<Option<usize>, BodyError> {
        let offset = self.offset();
        let first = self.number::<1>()?;
        let len = match first {
            // Small integers, nil and booleans.
            0x00..=0x7f | 0xc0 | 0xc2 | 0xc3 | 0xe0..=0xff => 0,
            // Short maps, arrays and texts have their length in the first byte.
            0x80..=0x8f => return Ok(Some((first & 0x0f) * 2)),
            0x90..=0x9f => return Ok(Some(first & 0x0f)),
            0xa0..=0xbf => first & 0x1f,
            // Blobs and texts.
            0xc4 | 0xd9 => self.number::<1>()?,
            0xc5 | 0xda => self.number::<2>()?,
            0xc6 | 0xdb => self.number::<4>()?,
            // Extensions have a byte for their type.
            0xc7 => self.number::<1>()?.saturating_add(1),
            0xc8 => self.number::<2>()?.saturating_add(1),
            0xc9 => self.number::<4>()?.saturating_add(1),
            // Numbers and extensions of fixed lengths.
            0xcc | 0xd0 => 1,
            0xcd | 0xd1 | 0xd4 => 2,
            0xd5 => 3,
            0xca | 0xce | 0xd2 => 4,
            0xd6 => 5,
            0xcb | 0xcf | 0xd3 => 8,
            0xd7 => 9,
            0xd8 => 17,
            // Long arrays and maps.
            0xdc => return Ok(Some(self.number::<2>()?)),
            0xdd => return Ok(Some(self.number::<4>()?)),
            0xde => return Ok(Some(self.number::<2>()?.saturating_mul(2))),
            0xdf => return Ok(Some(self.number::<4>()?.saturating_mul(2))),
            _ => return Err(BodyError::Reserved { offset }),
        };
        self.skip(len)?;
        Ok(None)
    }
}
