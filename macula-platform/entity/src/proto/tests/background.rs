//! Work without a caller: messages, reminders and expiry.

use macula_core::settings::ms;
use macula_core::wire;

use super::driver::{
    HostDriver, START_MS, address, message, outage, read, record, reminder, with, write,
};
use crate::proto::host::{ActorEvent, CallResponder, Input};
use crate::rows::record::EntityRecord;
use crate::{TurnOutcome, rows};

#[test]
fn inbox_is_read_again_once_handled_messages_are_deleted() {
    for has_more in [true, false] {
        let mut host = HostDriver::new();
        host.idle("a", &record(1));
        assert_eq!(host.notify("a"), "inbox a");
        if !has_more {
            assert_eq!(host.notify("a"), "");
        }
        assert_eq!(host.inbox("a", &[START_MS, START_MS + 1], has_more), "run a message");
        assert_eq!(host.finish("a", read()), "run a message, commit");
        let first = rows::message(&address("a"), START_MS * 1_000, &address("b"));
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
    for next in ["done, run a message", "run a call, commit", "run a tick", ""] {
        assert_eq!(host.finish("a", read()), next);
    }
    assert_eq!(host.committed(Ok(())), "done, commit");
    assert_eq!(host.committed(Ok(())), "run a message");
}

#[test]
fn periodic_reminder_moves_its_due_row_after_each_tick() {
    let (mut host, entity) = (HostDriver::new(), address("a"));
    host.running("a", &record(1));
    let mut outcome = read();
    outcome.actions.remind("tick", ms(START_MS + 100), Some(ms(300)), message("tick")).unwrap();
    host.finish("a", outcome);
    host.committed(Ok(()));
    assert_eq!(host.due_after(100), "run a tick");
    assert_eq!(host.finish("a", read()), "commit");
    let [old, new] = [100, 400].map(|due_ms| rows::due(&entity, START_MS + due_ms));
    assert_eq!(host.last_commit().writes[0].0, rows::state(&entity));
    assert_eq!(
        host.last_commit().writes[1..],
        [(old, None), (new, wire::encode(&(START_MS + 100)).ok())]
    );
    host.committed(Ok(()));
    assert_eq!(host.due_after(300), "run a tick");
}

#[test]
fn failing_reminder_backs_off_and_keeps_entity_in_memory() {
    let mut host = HostDriver::with_idle_timeout(50);
    host.idle("a", &reminder(START_MS + 10));
    assert_eq!(host.due_after(10), "run a tick");
    assert_eq!(host.fail("a"), "problem a, commit");
    host.committed(Ok(()));
    assert_eq!(host.after(100), "run a tick");
    assert_eq!(host.fail("a"), "commit");
    host.committed(Ok(()));
    assert_eq!(host.after(200), "run a tick");
    assert_eq!(host.turns["a"].attempt, 3);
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
    assert_eq!(host.due_after(100), "commit");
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
    outcome.actions.expire_now();
    outcome.actions.tell(address("b"), message("message")).unwrap();
    host.finish("a", outcome);
    assert!(!host.last_commit().is_deletion);
}

#[test]
fn overdue_expiry_waits_until_earlier_reminder_has_succeeded() {
    let (mut host, mut record) = (HostDriver::new(), reminder(START_MS - 10));
    record.expires_ms = Some(START_MS - 11);
    host.wake("a", &record);
    assert_eq!(host.inbox("a", &[], false), "commit");
    assert!(host.last_commit().writes.iter().all(|(_, value)| value.is_none()));

    let mut host = HostDriver::new();
    record.expires_ms = Some(START_MS - 10);
    host.wake("a", &record);
    host.inbox("a", &[], false);
    assert_eq!(host.actor("a", ActorEvent::Started), "commit");
    assert_eq!(host.committed(Ok(())), "run a tick");
    assert_eq!(host.fail("a"), "problem a, commit");
    host.committed(Ok(()));
    assert_eq!(host.call("a"), "");
    assert_eq!(host.after(100), "commit");
    assert_eq!(host.committed(Ok(())), "run a tick");
    assert_eq!(host.turns["a"].state, record.state);
    host.finish("a", read());
    assert!(host.last_commit().writes.iter().all(|(_, value)| value.is_none()));
}

#[test]
fn expiry_waits_for_earlier_message_without_notification() {
    for (sent_ms, keeps_state) in [(START_MS + 9, true), (START_MS + 11, false)] {
        let (mut host, mut record) = (HostDriver::new(), record(1));
        record.expires_ms = Some(START_MS + 10);
        host.idle("a", &record);
        assert_eq!((host.pass(20).as_str(), host.call("a").as_str()), ("inbox a", ""));
        host.inbox("a", &[sent_ms], false);
        if !keeps_state {
            host.committed(Ok(()));
        }
        let turn = &host.turns["a"];
        assert_eq!((turn.message.name.as_str(), turn.state.is_some()), ("message", keeps_state));
    }
}

#[test]
fn reminder_runs_only_after_the_commit_that_sets_it() {
    for result in [Ok(()), Err(outage())] {
        let (mut host, mut outcome) = (HostDriver::new(), write(2));
        host.running("a", &record(1));
        outcome.actions.remind("tick", ms(START_MS), None, message("tick")).unwrap();
        assert_eq!(host.finish("a", outcome), "inbox a, commit");
        assert_eq!(host.inbox("a", &[], false), "");
        assert_eq!(host.committed(result.clone()).contains("run a tick"), result.is_ok());
    }
}

#[test]
fn barrier_of_a_call_opens_only_after_earlier_commits() {
    for result in [Ok(()), Err(outage())] {
        let mut host = HostDriver::new();
        host.running("a", &record(1));
        host.finish("a", write(2));
        assert_eq!(host.call("a"), "run a call");
        assert_eq!(host.actor("a", ActorEvent::AwaitsCommit(CallResponder(Box::new(drop)))), "");
        assert_eq!(host.committed(result.clone()).contains("Accepted"), result.is_ok());
    }
}

#[test]
fn slow_reminders_delay_the_next_wake_by_100_ms_at_most() {
    let mut host = HostDriver::new();
    let ids = (0..).map(|id: u32| id.to_string());
    for id in ids.take(224) {
        host.open(&id);
        host.wake(&id, &reminder(START_MS));
    }
    assert_eq!(host.notify("a"), "");
    assert_eq!(host.after(100), "load a, inbox a");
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

#[test]
fn message_that_appears_late_waits_for_a_commit_of_its_receiver() {
    let mut host = HostDriver::notified();
    host.pass(5_000);
    assert_eq!(host.inbox("a", &[START_MS], false), "commit");
    assert_eq!(host.committed(Ok(())), "run a message");
}

#[test]
fn message_that_appears_late_in_the_embedded_store_runs_at_once() {
    let mut host = HostDriver::notified();
    host.handle(Input::Store { is_embedded: true });
    host.pass(5_000);
    assert_eq!(host.inbox("a", &[START_MS], false), "run a message");
}

#[test]
fn interrupted_message_is_delayed_and_uses_no_attempt() {
    let mut host = HostDriver::new();
    host.idle("a", &record(1));
    host.notify("a");
    assert_eq!(host.inbox("a", &[START_MS], false), "run a message");
    assert_eq!(host.finish("a", TurnOutcome::interrupted("timeout".to_owned())), "problem a");
    assert_eq!(host.after(500), "run a message");
    assert_eq!(host.turns["a"].attempt, 1);
}
