//! Many seeds for one property, and the one command that replays a seed that failed.

use std::fmt::{Debug, Display};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::process::test_name;

/// A seed for which a property does not hold. Its `Debug` is its `Display`, for a test's result.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "seed {seed} fails: {reason}\nreplay it with: MACULA_SEED={seed} cargo test -p macula-tests {test} -- --include-ignored --exact --nocapture"
)]
pub struct FailedSeed {
    /// The seed.
    pub seed: u64,
    /// Violated property.
    pub reason: String,
    /// Full name of the test.
    pub test: String,
}

impl Debug for FailedSeed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        Display::fmt(self, f)
    }
}

/// Returns true if the environment names a seed to replay.
#[must_use]
pub fn is_replay() -> bool {
    std::env::var_os("MACULA_SEED").is_some()
}

/// Writes a text to stderr. The output of the print macros is captured in a test that passes.
pub fn print_uncaptured(text: &str) {
    use std::io::Write as _;
    // A closed stderr does not matter.
    std::io::stderr().write_all(format!("{text}\n").as_bytes()).ok();
}

/// Checks that a property holds for `count` seeds, or for [those of the environment](macula_core::sim::seeds). A panic in
/// `holds` counts as a violation.
///
/// # Errors
///
/// The first [`FailedSeed`].
pub fn check(count: u64, holds: impl FnMut(u64) -> Result<(), String>) -> Result<(), FailedSeed> {
    find(macula_core::sim::seeds(count), holds).map_or(Ok(()), Err)
}

/// Returns the first of `seeds` for which a property does not hold.
pub fn find(
    mut seeds: Range<u64>,
    mut holds: impl FnMut(u64) -> Result<(), String>,
) -> Option<FailedSeed> {
    seeds.find_map(|seed| {
        let held = catch_unwind(AssertUnwindSafe(|| holds(seed)));
        let reason = match held {
            Ok(Ok(())) => return None,
            Ok(Err(reason)) => reason,
            Err(_) => "the test has panicked, see above".to_owned(),
        };
        Some(FailedSeed { seed, reason, test: test_name() })
    })
}

/// Returns and prints the first of `seeds` that finds a planted bug.
///
/// # Panics
///
/// If none does.
pub fn must_find(
    seeds: Range<u64>,
    bug: impl Debug,
    holds: impl FnMut(u64) -> Result<(), String>,
) -> FailedSeed {
    let Some(failed) = find(seeds.clone(), holds) else {
        panic!("no seed of {seeds:?} finds {bug:?}");
    };
    let reason = failed.reason.lines().next().unwrap_or_default();
    print_uncaptured(&format!("seed {} finds {bug:?}: {reason}", failed.seed));
    failed
}

#[cfg(test)]
mod tests {
    use super::{find, must_find};

    #[test]
    fn failed_seed_shows_replay_command() {
        let holds = |seed| if seed < 3 { Ok(()) } else { Err("three is odd".to_owned()) };
        let failed = find(0..10, holds).unwrap();
        let text = failed.to_string();
        assert!(text.starts_with("seed 3 fails: three is odd\n"), "{text}");
        assert!(
            text.contains(
                "MACULA_SEED=3 cargo test -p macula-tests seeds::tests::failed_seed_shows"
            ),
            "{text}"
        );
        assert_eq!(find(0..3, holds), None);
    }

    #[test]
    #[should_panic(expected = "no seed of 0..3 finds \"a bug\"")]
    fn must_find_panics_when_injected_bug_is_not_found() {
        must_find(0..3, "a bug", |_| Ok(()));
    }
}
