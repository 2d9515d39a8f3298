//! Seeds that a test runs, as the environment chooses them.

use std::ops::Range;

/// Returns the seeds of a test that runs `count` of them by default.
///
/// `MACULA_SEEDS` sets their number. `MACULA_SEED` sets the first one, and without `MACULA_SEEDS` the only one.
///
/// # Panics
///
/// If a variable is not a number.
#[must_use]
#[expect(clippy::panic, reason = "a campaign with a mistyped variable must not pass")]
pub fn seeds(count: u64) -> Range<u64> {
    let number = |name: &str| {
        let text = std::env::var(name).ok()?;
        Some(text.trim().parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
    };
    chosen(number("MACULA_SEED"), number("MACULA_SEEDS"), count)
}

fn chosen(first: Option<u64>, count: Option<u64>, default_count: u64) -> Range<u64> {
    let count = match count {
        Some(count) => count,
        None if first.is_some() => 1,
        None => default_count,
    };
    let first = first.unwrap_or(0);
    first..first.saturating_add(count)
}

#[cfg(test)]
mod tests {
    use super::chosen;

    #[test]
    fn seed_alone_is_replayed_and_with_count_begins_campaign() {
        assert_eq!([chosen(None, None, 3), chosen(None, Some(9), 3)], [0..3, 0..9]);
        assert_eq!([chosen(Some(7), None, 3), chosen(Some(7), Some(9), 3)], [7..8, 7..16]);
    }
}
