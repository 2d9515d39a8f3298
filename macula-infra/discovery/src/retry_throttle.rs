//! Retry budget: every operation deposits a fraction of a retry.
//!
//! So an overloaded service gets only slightly more requests than without retries, however many
//! fail.

/// Cost of one retry, in thousandths.
const RETRY: u32 = 1000;

/// The budget, in thousandths of a retry.
#[derive(Debug)]
pub struct RetryThrottle {
    left: u32,
    max: u32,
    deposit: u32,
}

impl RetryThrottle {
    /// Creates a full budget of `burst` retries.
    pub const fn new(per_mille: u32, burst: u32) -> Self {
        let max = burst.saturating_mul(RETRY);
        Self { left: max, max, deposit: per_mille }
    }

    pub fn deposit(&mut self) {
        self.left = self.left.saturating_add(self.deposit).min(self.max);
    }

    /// Returns true if at least one retry is left.
    pub const fn has_one(&self) -> bool {
        self.has(1)
    }

    /// Returns true if at least `count` retries are left.
    pub const fn has(&self, count: u32) -> bool {
        self.left >= count.saturating_mul(RETRY)
    }

    /// Withdraws one retry. Returns false if none was left.
    pub const fn withdraw(&mut self) -> bool {
        let Some(left) = self.left.checked_sub(RETRY) else { return false };
        self.left = left;
        true
    }
}
