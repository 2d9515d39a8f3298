//! The announcer against a directory that sometimes fails.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;

use super::{BUSY_MAX, Input, Output, RETRY_MAX, RegistrationChange, RegistrationSync};

fn name(number: usize) -> Arc<str> {
    format!("name/{number}").into()
}

fn served(number: usize) -> Input {
    Input::Change(RegistrationChange::Served(name(number)))
}

fn ended(number: usize) -> Input {
    Input::Change(RegistrationChange::Ended(name(number)))
}

fn said(number: usize, reached: bool) -> Input {
    Input::Completed { name: name(number), reached }
}

fn outputs(announcer: &mut RegistrationSync) -> Vec<Output> {
    std::iter::from_fn(|| announcer.poll_output()).collect()
}

#[test]
fn registration_sync_announces_new_name_and_withdraws_removed_name() {
    let now = TokioClock.now();
    let mut announcer = RegistrationSync::default();
    announcer.handle(now, served(1));
    assert_eq!(outputs(&mut announcer), [Output::Announce(name(1))]);
    assert_eq!(announcer.unannounced().count(), 1);
    announcer.handle(now, said(1, true));
    assert_eq!((outputs(&mut announcer), announcer.unannounced().count()), (vec![], 0));
    announcer.handle(now, ended(1));
    assert_eq!(outputs(&mut announcer), [Output::Withdraw(name(1))]);
    announcer.handle(now, said(1, true));
    assert!(announcer.names.is_empty() && announcer.poll_timeout().is_none());
}

#[test]
fn registration_sync_announces_name_again_after_new_registration() {
    let now = TokioClock.now();
    let mut announcer = RegistrationSync::default();
    announcer.handle(now, served(1));
    announcer.handle(now, ended(1));
    announcer.handle(now, served(1));
    assert_eq!(outputs(&mut announcer), [Output::Announce(name(1))], "one thing at a time");
    announcer.handle(now, said(1, true));
    assert_eq!(outputs(&mut announcer), [Output::Announce(name(1))]);
    announcer.handle(now, said(1, true));
    assert_eq!((outputs(&mut announcer), announcer.unannounced().count()), (vec![], 0));
}

#[test]
fn registration_sync_retries_failures_with_backoff() {
    let mut now = TokioClock.now();
    let mut announcer = RegistrationSync::default();
    announcer.handle(now, served(1));
    let mut waits = Vec::new();
    for _ in 0..10 {
        assert_eq!(outputs(&mut announcer), [Output::Announce(name(1))]);
        announcer.handle(now, said(1, false));
        let (at, _) = announcer.poll_timeout().unwrap();
        waits.push(at - now);
        announcer.handle_timeout(at - Duration::from_millis(1));
        assert_eq!(outputs(&mut announcer), []);
        now = at;
        announcer.handle_timeout(now);
    }
    assert!(waits.is_sorted() && waits[0] == super::RETRY_INITIAL && waits[9] == RETRY_MAX);
}

#[test]
fn registration_sync_applies_last_change_after_pending_operation() {
    let now = TokioClock.now();
    let mut announcer = RegistrationSync::default();
    announcer.handle(now, served(1));
    announcer.handle(now, ended(1));
    announcer.handle(now, served(1));
    announcer.handle(now, ended(1));
    assert_eq!(outputs(&mut announcer), [Output::Announce(name(1))]);
    announcer.handle(now, said(1, true));
    assert_eq!(outputs(&mut announcer), [Output::Withdraw(name(1))]);
    announcer.handle(now, served(1));
    announcer.handle(now, said(1, true));
    assert_eq!(outputs(&mut announcer), [Output::Announce(name(1))]);
}

#[test]
fn registration_sync_withdraws_stale_names_after_restart() {
    let (served, told) = (BTreeSet::from([name(1)]), BTreeSet::from([name(1), name(2)]));
    let mut announcer = RegistrationSync::new(served, &told, 3);
    let said = outputs(&mut announcer);
    assert_eq!(said, [Output::Withdraw(name(2)), Output::Announce(name(1))]);
}

#[test]
fn registration_sync_gives_up_withdrawal_after_repeated_failures() {
    let mut now = TokioClock.now();
    let mut announcer = RegistrationSync::new(BTreeSet::from([name(1)]), &BTreeSet::new(), 1);
    outputs(&mut announcer);
    announcer.handle(now, said(1, true));
    announcer.handle(now, ended(1));
    let mut withdrawn = 0;
    while outputs(&mut announcer) == [Output::Withdraw(name(1))] {
        withdrawn += 1;
        announcer.handle(now, said(1, false));
        now = announcer.poll_timeout().unwrap().0;
        announcer.handle_timeout(now);
    }
    assert_eq!(withdrawn, 3);
    assert!(announcer.names.is_empty());
}

#[test]
fn registration_sync_counts_changes_and_keeps_name_until_withdrawn() {
    let (mut announcer, now) = (RegistrationSync::default(), TokioClock.now());
    for (input, changes, len) in
        [(served(1), 1, 1), (said(1, true), 1, 1), (ended(1), 2, 1), (said(1, true), 2, 0)]
    {
        announcer.handle(now, input);
        assert_eq!((announcer.changes, announcer.len()), (changes, len));
        assert_eq!(announcer.contains(&name(1)), len == 1);
    }
}

#[test]
fn registration_sync_queues_names_beyond_limit_and_skips_those_ended_meanwhile() {
    let (mut announcer, now) = (RegistrationSync::default(), TokioClock.now());
    (0..BUSY_MAX + 2).for_each(|number| announcer.handle(now, served(number)));
    assert_eq!(outputs(&mut announcer).len(), BUSY_MAX);
    announcer.handle(now, ended(BUSY_MAX));
    announcer.handle(now, said(0, true));
    assert_eq!(outputs(&mut announcer), [Output::Announce(name(BUSY_MAX + 1))]);
}

/// Shows that the directory finally lists exactly the served names, although names change and the
/// directory fails at random. No name has two operations at once, and the number of operations is
/// limited.
#[test]
fn registration_sync_converges_after_random_failures() {
    for seed in 0..500 {
        let mut entropy = SeededRng::from_seed(seed);
        let mut now: Instant = TokioClock.now();
        let mut announcer = RegistrationSync::default();
        let (mut serves, mut knows) = (BTreeSet::new(), BTreeSet::new());
        let mut under_way: Vec<Output> = Vec::new();
        for step in 0..400 {
            let number = usize::try_from(entropy.gen_range(20)).unwrap();
            // In its last part nothing changes and nothing fails.
            let is_wild = step < 200;
            match entropy.gen_range(3) {
                0 if is_wild && serves.insert(name(number)) => {
                    announcer.handle(now, served(number));
                }
                1 if is_wild && serves.remove(&name(number)) => {
                    announcer.handle(now, ended(number));
                }
                _ => {}
            }
            under_way.extend(outputs(&mut announcer));
            let spoken_of: BTreeSet<_> = under_way.iter().map(of).collect();
            assert_eq!(spoken_of.len(), under_way.len(), "seed {seed}: twice at one time");
            assert!(under_way.len() <= BUSY_MAX, "seed {seed}: too many at one time");
            while !under_way.is_empty() && (!is_wild || entropy.gen_range(2) == 0) {
                let reached = !is_wild || entropy.gen_range(2) == 0;
                let output = under_way.remove(0);
                match &output {
                    Output::Announce(name) if reached => drop(knows.insert(Arc::clone(name))),
                    Output::Withdraw(name) if reached => drop(knows.remove(name)),
                    _ => {}
                }
                announcer.handle(now, Input::Completed { name: Arc::clone(of(&output)), reached });
                under_way.extend(outputs(&mut announcer));
            }
            if let Some((at, _)) = announcer.poll_timeout() {
                now = at;
                announcer.handle_timeout(now);
            }
        }
        // A name whose withdrawal failed three times expires by itself, so the directory may list
        // more names.
        assert!(serves.is_subset(&knows), "seed {seed}: {serves:?} {knows:?}");
        assert_eq!((announcer.unannounced().count(), under_way.len()), (0, 0), "seed {seed}");
    }
}

fn of(output: &Output) -> &Arc<str> {
    let (Output::Announce(name) | Output::Withdraw(name)) = output;
    name
}
