//! Memory of the machine, from which the default budget follows.

use std::sync::OnceLock;

use crate::os;

/// Part of the memory that data of other nodes may take: a quarter.
const PART: u64 = 4;

/// Minimum budget, in bytes.
const LEN_MIN: u64 = 256 << 20;

/// Assumed memory of a machine that does not report it, in bytes.
const UNKNOWN_LEN: u64 = 4 << 30;

/// Returns the default budget for the data of all nodes, in bytes.
pub(super) fn default_len_max() -> usize {
    static LEN_MAX: OnceLock<usize> = OnceLock::new();
    *LEN_MAX.get_or_init(|| {
        let len = os::memory_len().unwrap_or(UNKNOWN_LEN);
        usize::try_from((len / PART).max(LEN_MIN)).unwrap_or(usize::MAX)
    })
}

#[cfg(test)]
mod tests {
    use super::{LEN_MIN, default_len_max};

    #[test]
    fn default_budget_has_a_minimum() {
        assert!(u64::try_from(default_len_max()).unwrap() >= LEN_MIN);
    }
}
