//! Check that the history of one register is linearizable (Herlihy and Wing, *Linearizability: A
//! Correctness Condition for Concurrent Objects*, 1990).
//!
//! The search is that of Wing and Gong (*Testing and Verifying Concurrent Objects*, 1993). It
//! selects one of the operations that no other one precedes, and continues with the rest. It skips
//! configurations that it has already tried (Lowe, *Testing for Linearizability*, 2017).

use std::collections::HashSet;

/// Operation on a register, with its result; `None` if that is unknown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Call {
    Read(Option<Option<u64>>),
    Write(u64),
    /// If it was the first it is the second; and whether it was.
    Swap(Option<u64>, u64, Option<bool>),
}

/// Call of an operation, with the times of its start and its end.
#[derive(Debug, Clone)]
pub(super) struct Op {
    pub(super) call: Call,
    pub(super) began: u64,
    /// None if it never had one: then it may be done at any time since it began, or never.
    pub(super) ended: Option<u64>,
}

/// Returns the register's value after a call, or `None` if the result contradicts the value before.
fn after(value: Option<u64>, call: &Call) -> Option<Option<u64>> {
    match call {
        Call::Read(None) => Some(value),
        Call::Read(Some(read)) => (*read == value).then_some(value),
        Call::Write(new) => Some(Some(*new)),
        Call::Swap(old, new, told) => {
            let held = *old == value;
            let fits = told.is_none_or(|told| told == held);
            fits.then_some(if held { Some(*new) } else { value })
        }
    }
}

/// Returns whether some order of the calls explains all results. A call that ended before another
/// one began comes first.
pub(super) fn is_linearizable(ops: &[Op]) -> bool {
    let words = ops.len().div_ceil(64);
    let (mut tried, mut ahead) = (HashSet::new(), vec![(vec![0_u64; words], None)]);
    while let Some((done, value)) = ahead.pop() {
        let is_done = |at: usize| done[at / 64] & (1 << (at % 64)) != 0;
        let left = || (0..ops.len()).filter(|at| !is_done(*at));
        if left().all(|at| ops[at].ended.is_none()) {
            return true;
        }
        // None may be taken that began after another one had ended that is left.
        let first_end = left().filter_map(|at| ops[at].ended).min().unwrap_or(u64::MAX);
        for at in left().filter(|at| ops[*at].began <= first_end) {
            if let Some(value) = after(value, &ops[at].call) {
                let mut done = done.clone();
                done[at / 64] |= 1 << (at % 64);
                if tried.insert((done.clone(), value)) {
                    ahead.push((done, value));
                }
            }
        }
    }
    false
}

#[test]
fn linearizability_check_separates_stale_reads_from_overlapping_ones() {
    let op = |call, began, ended| Op { call, began, ended };
    let write = |value, began, ended| op(Call::Write(value), began, Some(ended));
    let read = |value, began, ended| op(Call::Read(Some(value)), began, Some(ended));
    assert!(is_linearizable(&[write(1, 0, 10), read(None, 2, 3), read(Some(1), 4, 12)]));
    assert!(!is_linearizable(&[write(1, 0, 1), read(None, 2, 3)]));
    assert!(!is_linearizable(&[write(1, 0, 10), read(Some(1), 1, 2), read(None, 3, 4)]));
    // A write without a response may take effect at any time, or never.
    let lost = op(Call::Write(2), 0, None);
    assert!(is_linearizable(&[write(1, 0, 1), lost.clone(), read(Some(1), 2, 3)]));
    let seen = [write(1, 0, 1), lost, read(Some(1), 2, 3), read(Some(2), 4, 5)];
    assert!(is_linearizable(&seen));
    assert!(!is_linearizable(&[&seen[..], &[read(Some(1), 6, 7)]].concat()));
    let swap = |old, new, told, at| op(Call::Swap(old, new, Some(told)), at, Some(at + 1));
    assert!(is_linearizable(&[swap(None, 1, true, 0), swap(None, 2, false, 2)]));
    assert!(!is_linearizable(&[swap(None, 1, true, 0), swap(None, 2, true, 2)]));
}
