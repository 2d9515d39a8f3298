//! Remaining times of leases, and the schedule of their checkpoints.

use std::time::Instant;

use macula_core::machine::Machine as _;
use macula_core::settings::{ms, secs};
use macula_platform_raft::timer;

use crate::kv::command::LeaseCheckpoint;
use crate::kv::lease_timers::{Input, LeaseTimers, Output};

/// Returns the timers of a new leader with lease 1, whose TTL is 10 s.
fn leading() -> (LeaseTimers, Instant) {
    let (mut timers, began) = (LeaseTimers::default(), timer::now());
    timers.handle(began, Input::Leads(vec![(1, 10_000)]));
    (timers, began)
}

#[test]
fn leases_are_counted_only_while_member_leads() {
    let (mut timers, began) = leading();
    assert_eq!((timers.leads(), timers.len(), timers.is_empty()), (true, 1, false));
    timers.handle(began, Input::Follows);
    assert_eq!((timers.leads(), timers.len(), timers.is_empty()), (false, 0, true));
}

#[test]
fn remaining_time_excludes_margin_for_drift() {
    let (timers, began) = leading();
    let left = [0, 9_999, 10_500].map(|at| timers.left_ms(began + ms(at), 1));
    assert_eq!(left, [Some(10_000), Some(1), Some(0)]);
    assert_eq!(timers.left_ms(began, 2), None);
}

#[test]
fn keep_alive_postpones_checkpoint_to_whole_second_after_half_of_ttl() {
    let (mut timers, began) = leading();
    timers.keep_alive(began + ms(1_500), 1);
    assert_eq!(timers.poll_timeout(), Some((began + secs(7), "lease checkpoint")));
}

#[test]
fn renewal_supersedes_checkpoint_and_postpones_the_next_one() {
    let (mut timers, began) = leading();
    let checkpoint = |number, left_ms| LeaseCheckpoint { number, leases: vec![(1, left_ms)] };
    let now = began + secs(2);
    timers.handle_timeout(now);
    assert_eq!(timers.poll_output(), Some(Output::Note(checkpoint(1, 9_001))));
    timers.keep_alive(now, 1);
    assert_eq!(timers.renewal(1), Some(checkpoint(2, 11_000)));
    timers.handle(now, Input::Renewed(1, 2));
    assert_eq!(timers.poll_timeout(), Some((began + secs(8), "lease checkpoint")));
}
