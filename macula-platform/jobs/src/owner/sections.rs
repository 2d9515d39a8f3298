//! Sections of the table of ready rows, which keep the priorities apart. Their numbers are a stored format.
//!
//! The first hexadecimal digit of a row's number is its section. The other digits are its *serial*, which counts the rows of all
//! sections. So one read finds the next jobs of a priority behind any backlog, and no index is needed.
//!
//! All rows are in `first_row..end_row`, and a normal job is appended at `end_row`. So the last section is one of normal jobs.

use std::ops::{Index, IndexMut, Range};

use crate::priority::Priority;
use crate::rows::READY;

const SERIAL_BITS: u32 = 60;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ReadySection {
    /// Normal jobs from before the queue's first job with another priority.
    Initial,
    High,
    Low,
    Normal,
}

impl ReadySection {
    pub(super) const ALL: [Self; 4] = [Self::Initial, Self::High, Self::Low, Self::Normal];

    pub(super) const fn of(row: u64) -> Self {
        match row >> SERIAL_BITS {
            0 => Self::Initial,
            1 => Self::High,
            2 => Self::Low,
            _ => Self::Normal,
        }
    }

    pub(super) const fn priority(self) -> Priority {
        match self {
            Self::High => Priority::High,
            Self::Initial | Self::Normal => Priority::Normal,
            Self::Low => Priority::Low,
        }
    }

    /// Returns the number of the row with a serial.
    pub(super) const fn row(self, serial: u64) -> u64 {
        ((self as u64) << SERIAL_BITS) + serial
    }

    /// Returns the numbers of the rows from a serial on.
    pub(super) const fn rows_from(self, serial: u64) -> Range<u64> {
        self.row(serial)..self.row(1 << SERIAL_BITS)
    }

    /// Returns the prefix of the keys.
    pub(super) fn prefix(self) -> String {
        format!("{READY}{}", self as u8)
    }
}

/// Value for each section, in the order of [`ReadySection::ALL`].
#[derive(Debug, Default)]
pub(super) struct BySection<T>(pub(super) [T; ReadySection::ALL.len()]);

#[expect(clippy::indexing_slicing, reason = "each section has an element")]
impl<T> Index<ReadySection> for BySection<T> {
    type Output = T;

    fn index(&self, section: ReadySection) -> &T {
        &self.0[section as usize]
    }
}

#[expect(clippy::indexing_slicing, reason = "each section has an element")]
impl<T> IndexMut<ReadySection> for BySection<T> {
    fn index_mut(&mut self, section: ReadySection) -> &mut T {
        &mut self.0[section as usize]
    }
}

pub(super) const fn serial_of(row: u64) -> u64 {
    row % (1 << SERIAL_BITS)
}

/// Returns the number of a new row.
pub(super) const fn next_row(end_row: u64, priority: Priority) -> u64 {
    match priority {
        Priority::High => ReadySection::High.row(serial_of(end_row)),
        Priority::Normal => end_row,
        Priority::Low => ReadySection::Low.row(serial_of(end_row)),
    }
}

/// Returns the `end_row` of a queue that also has this row.
pub(super) fn end_after(end_row: u64, row: u64) -> u64 {
    let serial = serial_of(end_row).max(serial_of(row) + 1);
    let has_priorities = ReadySection::of(end_row.max(row)) != ReadySection::Initial;
    if has_priorities { ReadySection::Normal.row(serial) } else { serial }
}

/// Returns the lowest priority that a ready row below `end_row` can have.
pub(super) fn lowest_priority(end_row: u64) -> Priority {
    if ReadySection::of(end_row) == ReadySection::Initial {
        Priority::Normal
    } else {
        Priority::Low
    }
}

/// Returns true if a number is in a section, and leaves a serial for the next row.
pub(super) const fn is_valid(row: u64) -> bool {
    row < ReadySection::of(row).rows_from(0).end - 1
}
