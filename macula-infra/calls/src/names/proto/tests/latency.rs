//! Ageing of latencies, and their weight in the choice between two providers.

use std::collections::BTreeSet;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::random::SeededRng;
use macula_core::settings::{ms, secs};

use super::super::balance::{Balance, Choice, pick};
use super::super::latency::{Latencies, Latency};
use super::node;

#[test]
fn power_of_two_weighs_load_by_latency_only_if_latencies_differ_clearly() {
    let choice = |number, (latency_ms, outstanding)| Choice {
        node: node(number),
        outstanding,
        latency: Some(ms(latency_ms)),
        floor: None,
        is_probe: false,
    };
    let mut entropy = SeededRng::from_seed(1);
    for (one, other, winners) in [
        ((10, 0), (21, 0), vec![1, 2]),
        ((10, 1), (21, 0), vec![2]),
        ((10, 1), (22, 0), vec![1]),
        ((10, 2), (30, 0), vec![1, 2]),
        ((10, 3), (30, 0), vec![2]),
    ] {
        let choices = [choice(1, one), choice(2, other)];
        let draw = |_| pick(&Balance::PowerOfTwo, &choices, None, &mut entropy).unwrap().node;
        let picked: BTreeSet<_> = (0..32).map(draw).collect();
        assert_eq!(picked, BTreeSet::from_iter(winners.into_iter().map(node)), "{choices:?}");
    }
}

#[test]
fn latency_floor_outlasts_slower_samples_for_two_minutes() {
    let (mut latency, start) = (Latency::default(), TokioClock.now());
    latency.sample(start, ms(1));
    for (second, floor) in [(1, 1), (59, 1), (60, 1), (119, 1), (120, 9)] {
        latency.sample(start + secs(second), ms(9));
        assert_eq!(latency.floor(), Some(ms(floor)), "second {second}");
    }
}

#[test]
fn latency_is_raised_but_not_lowered_by_abandoned_wait() {
    let (mut latency, now) = (Latency::default(), TokioClock.now());
    for (waited, expected) in [(20, 20), (10, 20), (30, 30)] {
        latency.at_least(now, ms(waited));
        assert_eq!((latency.current(now), latency.floor()), (Some(ms(expected)), None));
    }
}

#[test]
fn latency_is_outdated_after_32_times_its_value_and_at_least_500_ms() {
    for (sample, age_max) in [(1, 500), (100, 3_200)] {
        let (mut latency, now) = (Latency::default(), TokioClock.now());
        latency.sample(now, ms(sample));
        assert_eq!(latency.current(now + ms(age_max - 1)), Some(ms(sample)));
        assert_eq!(latency.current(now + ms(age_max)), None);
    }
}

#[test]
fn p95_latency_is_computed_once_in_16_samples() {
    let mut latencies = Latencies::default();
    (0..16).for_each(|_| latencies.sample(ms(1)));
    (0..15).for_each(|_| latencies.sample(ms(9)));
    assert_eq!(latencies.p95(), Some(ms(1)));
    latencies.sample(ms(9));
    assert_eq!(latencies.p95(), Some(ms(9)));
}
