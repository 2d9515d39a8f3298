//! Priorities of jobs, and the rule that keeps the lower ones from starving.

use std::str::FromStr;

use macula_platform_entity::Error;
use serde::{Deserialize, Serialize};

// Messages have a `Priority` too. Programs tell the two apart by their modules.
pub use JobPriority as Priority;

/// Number of high jobs that start while the next normal job waits.
const NORMAL_OVERTAKEN_MAX: u8 = 7;

/// Number of other jobs that start while the next low job waits.
const LOW_OVERTAKEN_MAX: u8 = 15;

/// Rank of a job among the ready jobs of its queue. All priorities share the limits and the keys of that queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum JobPriority {
    /// The job starts before normal and low ones.
    High,
    /// The default. Behind high jobs, a normal one starts after each seven of them.
    #[default]
    Normal,
    /// The job waits for the others. Behind those, each sixteenth start is that of a low job.
    Low,
}

impl Priority {
    pub(crate) const fn outranks(self, other: Self) -> bool {
        matches!((self, other), (Self::High, Self::Normal | Self::Low) | (Self::Normal, Self::Low))
    }

    pub(crate) const fn higher(self, other: Self) -> Self {
        if other.outranks(self) { other } else { self }
    }
}

impl FromStr for Priority {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        match name {
            "high" => Ok(Self::High),
            "normal" => Ok(Self::Normal),
            "low" => Ok(Self::Low),
            _ => Err(Error::Invalid("the priority must be `high`, `normal` or `low`".to_owned())),
        }
    }
}

/// Numbers of jobs that have overtaken the next normal and the next low job.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct OvertakenCounts {
    normal: u8,
    low: u8,
}

impl OvertakenCounts {
    /// Returns the priority whose job starts next, and counts that start. Returns `None` if no job waits.
    pub(crate) fn advance(&mut self, mut waits: impl FnMut(Priority) -> bool) -> Option<Priority> {
        let has_high = waits(Priority::High);
        let has_normal = waits(Priority::Normal);
        let has_low = waits(Priority::Low);

        let has_others = has_high || has_normal;
        if has_low && (!has_others || self.low >= LOW_OVERTAKEN_MAX) {
            self.low = 0;
            return Some(Priority::Low);
        }
        self.low = if has_low { self.low + 1 } else { 0 };

        if has_normal && (!has_high || self.normal >= NORMAL_OVERTAKEN_MAX) {
            self.normal = 0;
            return Some(Priority::Normal);
        }
        self.normal = if has_normal { self.normal + 1 } else { 0 };
        has_high.then_some(Priority::High)
    }
}
