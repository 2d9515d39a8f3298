//! Memory use after adds and removes: removed elements must leave nothing behind.

use macula_workload::crdt::codec::Encoder;
use macula_workload::crdt::types::OrSet;

use super::updates::element;
use super::{WALL, bucket, number};
use crate::report::{Measure, resident_bytes};

/// Total number of elements that are added and removed again, and the number before the first
/// measurement.
const CHANGES: usize = 1_000_000;
const FIRST: usize = 1_000;

/// Number of elements present at any time.
const LIVE_ELEMENTS: usize = 100;

/// Memory use after a number of changes.
struct MemoryUse {
    /// Bytes held by two replicas that add and remove elements in turn.
    held: f64,
    /// Resident bytes of the process after [`FIRST`] changes.
    resident_first: f64,
    /// Resident bytes of the process at the end.
    resident_end: f64,
}

fn memory_after(changes: usize) -> anyhow::Result<MemoryUse> {
    const KEY: &str = "bench/set";
    let mut both = [bucket(1)?, bucket(2)?];
    let mut first = resident()?;
    for turn in 0..changes {
        if turn == FIRST {
            first = resident()?;
        }

        let [one, other] = &mut both;
        let (one, other) = if turn % 2 == 0 { (one, other) } else { (other, one) };
        let add = one.update(KEY, WALL, |set: &OrSet, write| set.add(element(turn), write))?;
        other.join(&add, WALL)?;

        if let Some(old) = turn.checked_sub(LIVE_ELEMENTS) {
            // The replica that removes an element is not always the one that added it.
            let gone = element(old);
            let remove = other.update(KEY, WALL, |set: &OrSet, _| Ok(set.remove(&gone)))?;
            one.join(&remove, WALL)?;
        }
    }

    let held = both.iter().map(|bucket| {
        let mut out = Encoder::default();
        out.context(bucket.context());
        bucket.weight() + out.len()
    });
    let held = number(held.sum());
    Ok(MemoryUse { held, resident_first: first, resident_end: resident()? })
}

fn resident() -> anyhow::Result<f64> {
    Ok(number(usize::try_from(resident_bytes()?)?))
}

/// Measures memory use. Must be the first measurement of a process: freed memory is reused, and
/// then nothing grows.
pub(super) fn measure(scale: usize) -> anyhow::Result<[Measure; 2]> {
    let few = memory_after(FIRST)?;
    let many = memory_after((CHANGES / scale).max(FIRST))?;
    let held = Measure::new("soak_memory", "B", many.held)
        .against("after 1,000 adds and removes", few.held)
        .note("two replicas with 100 elements after 1,000,000 adds and removes: states, keys, contexts");

    let process = Measure::new("soak_process", "B", many.resident_end)
        .against("after the first 1,000 adds and removes", many.resident_first)
        .note("resident memory of the process at the end");
    Ok([held, process])
}
