//! Many seeds, each in a world of its own, on several threads.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::process::test_name;
use crate::seeds::{self, FailedSeed};

/// Number of worlds that run at the same time.
const THREADS: usize = 2;

/// Checks that a property holds for `count` seeds, or for [those of the environment](macula_core::sim::seeds). Two worlds
/// run at the same time.
///
/// # Errors
///
/// The first [`FailedSeed`] of those that were found.
pub fn check_all(
    count: u64,
    holds: impl Fn(u64) -> Result<(), String> + Sync,
) -> Result<(), FailedSeed> {
    let Range { start, end } = macula_core::sim::seeds(count);
    let (next, failed) = (AtomicU64::new(start), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                while failed.lock().is_empty() {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= end {
                        return;
                    }
                    let found = seeds::find(seed..seed + 1, &holds);
                    failed.lock().extend(found);
                }
            });
        }
    });
    let first = failed.into_inner().into_iter().min_by_key(|failed| failed.seed);
    first.map_or(Ok(()), |failed| Err(FailedSeed { test: test_name(), ..failed }))
}
