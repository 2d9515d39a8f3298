//! Work that is interrupted uses no attempt, and only a crash counts as one.

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::settings::ms;

use super::driver::{HostDriver, KIND, START_MS, address, outage, read, reminder, shard};
use crate::StoreServerId;
use crate::proto::host::{ActorEvent, Input, KindProcesses};
use crate::proto::placement::ShardOrder;
use crate::proto::stalls::ProgramStalls;
use crate::rows::record::failures::{AttemptProcess, EntityWork, LiveProcesses, WorkFailures};

const DUE_MS: u64 = START_MS + 10;

fn tick() -> EntityWork {
    EntityWork::Reminder { name: "tick".to_owned(), due_ms: DUE_MS }
}

/// Returns the failures after these processes have gone missing. Each has a node with its own number.
fn lost_by(processes: &[u64]) -> WorkFailures {
    let mut failures = WorkFailures::default();
    for &id in processes {
        failures.start(&tick(), AttemptProcess { id, node: Some(id) });
        failures.review(1, &LiveProcesses::new(), START_MS);
    }
    failures
}

fn running_reminder() -> HostDriver {
    let mut host = HostDriver::new();
    host.idle("a", &reminder(DUE_MS));
    assert_eq!(host.due_after(10), "run a tick");
    host.pass(1);
    host
}

#[test]
fn missing_host_uses_an_attempt_only_if_its_node_has_a_new_process() {
    for (process, crashes) in [(2, 0), (3, 1)] {
        let mut failures = lost_by(&[2]);
        assert_eq!(failures.next_attempt(&tick()), 1);
        assert!(failures.review(1, &[(process, 2)].into(), START_MS).has_changed);
        assert_eq!(failures.crashes(&tick()), crashes);
        assert_eq!(failures.next_attempt(&tick()), crashes + 1);
    }
}

#[test]
fn crashes_are_forgotten_after_a_day() {
    let mut failures = lost_by(&[2, 3]);
    failures.start(&tick(), AttemptProcess { id: 4, node: None });
    failures.review(1, &LiveProcesses::new(), START_MS + 25 * 3_600_000);
    assert_eq!(failures.crashes(&tick()), 1);
}

#[test]
fn work_that_is_set_aside_runs_when_a_missing_host_returns() {
    let (mut host, mut record) = (HostDriver::new(), reminder(DUE_MS));
    record.failures = lost_by(&[2, 3, 4]);
    host.pass(20);
    host.wake("a", &record);
    host.inbox("a", &[], false);
    assert_eq!(host.actor("a", ActorEvent::Started), "");
    assert!(host.last_problem.contains("set aside"), "{}", host.last_problem);

    // Due work keeps its entity in memory beyond the idle time.
    assert!(!host.pass(600_000).contains("stop a"));
    let live = [(KIND.into(), [(3, 3)].into())].into();
    let processes = KindProcesses { live, ..KindProcesses::default() };
    assert_eq!(host.handle(Input::Processes(processes)), "commit");
    assert_eq!(host.committed(Ok(())), "run a tick");
    assert_eq!(host.turns["a"].attempt, 1);
}

#[test]
fn handler_that_fails_during_a_pause_uses_no_attempt() {
    let mut host = running_reminder();
    host.handle(Input::Disturbed("paused"));
    for (delay_ms, attempt) in [(100, 1), (200, 2)] {
        host.fail("a");
        host.committed(Ok(()));
        assert_eq!(host.after(delay_ms), "run a tick");
        assert_eq!(host.turns["a"].attempt, attempt);
    }
    assert_eq!(host.notes.len(), 1, "{:?}", host.notes);
}

#[test]
fn commit_during_an_outage_uses_no_attempt() {
    for has_failed in [false, true] {
        let mut host = running_reminder();
        drop(if has_failed { host.fail("a") } else { host.finish("a", read()) });
        host.committed(Err(outage()));
        host.handle(Input::Acquired(StoreServerId(0), Ok(1)));
        host.pass(200);
        host.wake("a", &reminder(DUE_MS));
        host.inbox("a", &[], false);
        assert_eq!(host.actor("a", ActorEvent::Started), "run a tick");
        assert_eq!(host.turns["a"].attempt, 1);
    }
}

#[test]
fn cancelled_handler_is_logged_once_with_its_cause_and_number() {
    let mut host = running_reminder();
    host.handle(Input::Shard(ShardOrder::Abort(shard("a"), "no lease")));
    let note = r#"attempt 1 of the reminder "tick" is cancelled, and runs again: no lease"#;
    assert_eq!(host.notes, [note]);
}

#[test]
fn stop_of_an_actor_uses_no_attempt() {
    let mut host = running_reminder();
    assert_eq!(host.actor("a", ActorEvent::Stopped("shutdown".to_owned())), "");
    host.actor("a", ActorEvent::Started);
    assert_eq!(host.after(500), "run a tick");
    assert_eq!((host.turns["a"].attempt, host.notes.len()), (1, 1));
}

#[test]
fn stall_counts_as_a_crash_only_for_the_entity_that_has_blocked() {
    // Process 1 is the next owner itself.
    for (process, blocker) in [(1, "a"), (1, "b"), (10, "a"), (10, "b")] {
        let stalls = ProgramStalls::default();
        drop(stalls.watch(&address("a")));
        let blocking = address(blocker);
        let poll = stalls.watch(&blocking);
        stalls.note_stall();
        drop(poll);

        let (mut host, mut record) = (HostDriver::new(), reminder(DUE_MS));
        record.failures = lost_by(&[20, 30]);
        record.failures.start(&tick(), AttemptProcess { id: process, node: Some(7) });
        host.handle(Input::Processes(KindProcesses {
            live: [(KIND.into(), [(process, 7)].into())].into(),
            blockers: [(KIND.into(), [(process, stalls.blockers())].into())].into(),
        }));
        host.pass(20);
        host.wake("a", &record);
        let is_aside = host.notes.iter().any(|note| note.contains("set aside"));
        assert_eq!(is_aside, blocker == "a", "{:?}", host.notes);
    }
}

#[test]
fn process_is_paused_only_if_the_threads_of_the_node_are_late() {
    let (stalls, start) = (ProgramStalls::default(), TokioClock.now());
    let at = |offset_ms| start + ms(offset_ms);
    for tick_ms in [0, 400, 800, 1_200] {
        stalls.tick(at(tick_ms), at(tick_ms + 400));
    }
    assert!(stalls.was_on_time(start, at(1_500)));

    // After a pause, either the host or the renewals may run first.
    assert!(!stalls.was_on_time(at(1_500), at(3_000)));
    stalls.tick(at(3_000), at(3_400));
    assert!(!stalls.was_on_time(at(1_500), at(3_000)));
}

#[test]
fn handler_that_is_always_disturbed_uses_attempts_in_the_end() {
    let mut host = running_reminder();
    for _ in 0..17 {
        assert_eq!(host.turns["a"].attempt, 1);
        host.handle(Input::Disturbed("paused"));
        host.fail("a");
        host.committed(Ok(()));
        assert!(host.pass(31_000).contains("run a tick"));
    }
    assert_eq!(host.turns["a"].attempt, 2);
}
