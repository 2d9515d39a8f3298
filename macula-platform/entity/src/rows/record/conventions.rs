//! Rules that all parts of a record share: for lengths, for times, and for values of later releases.

use serde::Deserialize;
use serde::de::IgnoredAny;

/// Upper bound of the bytes that the encoding adds to an entry of a record.
pub(crate) const ENTRY_OVERHEAD: usize = 96;

/// Difference between two wall clocks from which one of them counts as wrong, in milliseconds.
const CLOCK_SKEW_MS: u64 = 2_000;

/// Stored value of an enum to which a later release may add variants.
#[derive(Deserialize)]
#[serde(untagged)]
pub(super) enum StoredVariant<T> {
    Known(T),
    Unknown(IgnoredAny),
}

/// Returns true if a time of the past is so far in the future that a clock was set back.
pub(crate) const fn is_ahead(past_ms: u64, now_ms: u64) -> bool {
    past_ms.saturating_sub(now_ms) > CLOCK_SKEW_MS
}
