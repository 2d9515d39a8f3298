//! Work without a caller: messages, reminders and expiry.

use macula_core::settings::ms;
use macula_core::wire;

use super::driver::{HostDriver, START_MS, address, message, read, record, reminder, with, write};
use crate::proto::host::ActorEvent;
use crate::record::EntityRecord;
use crate::store::rows;

#[test]
fn inbox_is_read_again_once_handled_messages_are_deleted() {
    for has_more in [true, false] {
        let mut host = HostDriver::new();
        host.idle("a", &record(1));
        assert_eq!(host.notify("a"), "inbox a");
        if !has_more {
            assert_eq!(host.notify("a"), "");
        }
        assert_eq!(host.inbox("a", &[1, 2], has_more), "run a message");
        assert_eq!(host.finish("a", read()), "run a message, commit");
        let first = rows::message(&address("a"), 1_000, &address("b"));
        assert_eq!(host.last_commit().writes, [(first, None)]);
        assert_eq!(host.finish("a", read()), "");
        assert_eq!(host.committed(Ok(())), "commit");
        assert_eq!(host.committed(Ok(())), "inbox a");
    }
}

#[test]
fn background_work_runs_oldest_first_and_takes_turns_with_calls() {
    let mut host = HostDriver::new();
    host.running("a", &reminder(START_MS + 10));
    host.pass(20);
    host.call("a");
    host.notify("a");
    host.inbox("a", &[START_MS + 9, START_MS + 11], false);
    for next in ["done, run a message", "run a call, commit", "run a tick", "run a message", ""] {
        assert_eq!(host.finish("a", read()), next);
    }
}

#[test]
fn periodic_reminder_moves_its_due_row_after_each_tick() {
    let (mut host, entity) = (HostDriver::new(), address("a"));
    host.running("a", &record(1));
    let mut outcome = read();
    outcome.actions.remind("tick", ms(START_MS + 100), Some(ms(300)), message("tick")).unwrap();
    host.finish("a", outcome);
    host.committed(Ok(()));
    assert_eq!(host.after(100), "run a tick");
    assert_eq!(host.finish("a", read()), "commit");
    let [old, new] = [100, 400].map(|due_ms| rows::due(&entity, START_MS + due_ms));
    assert_eq!(host.last_commit().writes[0].0, rows::state(&entity));
    assert_eq!(host.last_commit().writes[1..], [(old, None), (new, Some("".into()))]);
    assert_eq!(host.after(300), "run a tick");
}

#[test]
fn failing_reminder_backs_off_and_keeps_entity_in_memory() {
    let mut host = HostDriver::with_idle_timeout(50);
    host.idle("a", &reminder(START_MS + 10));
    assert_eq!(host.after(10), "run a tick");
    assert_eq!(host.fail("a"), "problem a");
    assert_eq!(host.after(100), "run a tick");
    assert_eq!(host.fail("a"), "");
    assert_eq!(host.after(200), "run a tick");
    host.finish("a", read());
    host.committed(Ok(()));
    assert_eq!(host.after(50), "stop a");
}

#[test]
fn expiry_deletes_state_at_once_and_replies_after_ten_minutes() {
    let (mut host, entity) = (HostDriver::with_idle_timeout(900_000), address("a"));
    host.running("a", &record(1));
    host.finish("a", with(write(1), |actions| actions.expire(Some(ms(START_MS + 100)))));
    assert!(!host.last_commit().is_deletion);
    host.committed(Ok(()));
    assert_eq!(host.after(100), "commit");
    let commit = host.last_commit();
    let stored: EntityRecord = wire::decode(commit.writes[0].1.as_ref().unwrap()).unwrap();
    assert_eq!((stored.state, commit.is_deletion), (None, true));
    host.committed(Ok(()));
    assert_eq!(host.after(599_900), "commit");
    let due = rows::due(&entity, START_MS + 600_000);
    assert_eq!(host.last_commit().writes, [(rows::state(&entity), None), (due, None)]);
}

#[test]
fn expiry_that_sends_messages_may_not_use_reserve_of_deletions() {
    let mut host = HostDriver::new();
    host.running("a", &record(1));
    let mut outcome = read();
    outcome.actions.expire(Some(ms(START_MS)));
    outcome.actions.tell(address("b"), message("message")).unwrap();
    host.finish("a", outcome);
    assert!(!host.last_commit().is_deletion);
}

#[test]
fn overdue_expiry_waits_for_one_attempt_of_earlier_reminder() {
    let mut record = reminder(START_MS - 10);
    record.expires_ms = Some(START_MS - 11);
    assert_eq!(HostDriver::new().wake("a", &record), "commit");

    let mut host = HostDriver::with_idle_timeout(1_000);
    record.expires_ms = Some(START_MS - 10);
    assert_eq!(host.wake("a", &record), "start a");
    assert_eq!(host.actor("a", ActorEvent::Started), "run a tick");
    assert_eq!(host.jobs["a"].state, record.state);
    assert_eq!(host.fail("a"), "problem a, commit");
    host.committed(Ok(()));
    assert_eq!(host.after(1_000), "stop a");
}

#[test]
fn wakes_leave_half_of_capacity_to_calls() {
    let mut host = HostDriver::with_capacity(2);
    host.open("b");
    assert_eq!(host.notify("a"), "load a, inbox a");
    assert_eq!(host.notify("b"), "");
    assert_eq!(host.loaded("a", Ok(None)), "");
    assert_eq!(host.inbox("a", &[], false), "load b, inbox b");
}

#[test]
fn wake_waits_until_full_host_has_idle_entity() {
    let mut host = HostDriver::with_capacity(1);
    host.running("b", &record(1));
    assert_eq!(host.notify("a"), "");
    assert_eq!(host.finish("b", read()), "done, stop b, load a, inbox a");
}
