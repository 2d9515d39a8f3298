//! Planted bugs, which the laws must detect.

use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::TestRunner;

use super::history::{CrdtLawDefect, History};
use super::{ModeledCrdt, lawful};
use crate::types::{EwFlag, LwwElementSet, LwwRegister, OrMap, OrSet};

/// Maximum number of histories in which a bug is searched.
const TRIES_MAX: usize = 20_000;

/// The first law that a history with a bug breaks.
fn broken<C: ModeledCrdt>(bug: CrdtLawDefect) -> Option<String> {
    let mut runner = TestRunner::deterministic();
    let histories = History::<C::Op>::any(C::op());
    (0..TRIES_MAX).find_map(|_| {
        let history = histories.new_tree(&mut runner).unwrap().current();
        lawful::<C>(&history, Some(bug)).err()
    })
}

fn finds<C: ModeledCrdt>(bug: CrdtLawDefect) {
    let broken = broken::<C>(bug);
    assert!(broken.is_some(), "no law detects {bug:?}");
}

#[test]
fn laws_detect_wrong_tie_break() {
    finds::<LwwRegister>(CrdtLawDefect::OtherTies);
    finds::<LwwElementSet>(CrdtLawDefect::OtherTies);
}

#[test]
fn laws_detect_reused_dot() {
    finds::<EwFlag>(CrdtLawDefect::ReusedDot);
    finds::<LwwRegister>(CrdtLawDefect::ReusedDot);
    finds::<OrSet>(CrdtLawDefect::ReusedDot);
    finds::<OrMap<OrSet>>(CrdtLawDefect::ReusedDot);
}
