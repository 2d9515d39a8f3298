//! Admission of calls, and eviction of entities.

use super::driver::{HostDriver, START_MS, address, read, record, reminder, write};
use crate::proto::host::{ActorEvent, CallResponder, Input};
use crate::rows::record::inventory::JournalPhase;
use crate::wire::{EntityCallId, REPAIR_REQUEST, Response};

fn start_failure() -> ActorEvent {
    ActorEvent::StartFailed("no capacity".to_owned())
}

#[test]
fn idle_entity_is_evicted_and_its_shard_is_scanned_when_reminder_is_due() {
    let mut host = HostDriver::with_idle_timeout(1_000);
    host.idle("a", &reminder(START_MS + 5_000));
    host.pass(400);
    host.call("a");
    host.finish("a", read());
    assert_eq!(host.after(1_000), "stop a");
    assert_eq!(host.after(3_600), "scan a");
}

#[test]
fn full_host_evicts_least_recently_used_entity() {
    let mut host = HostDriver::with_capacity(2);
    host.idle("a", &record(1));
    host.idle("b", &record(1));
    host.call("a");
    host.finish("a", read());
    host.open("c");
    assert_eq!(host.call("c"), "stop b, load c, start c");
}

#[test]
fn full_host_evicts_no_entity_with_work() {
    let mut host = HostDriver::with_capacity(1);
    host.open("b");
    host.scanned("a", Some(START_MS));
    assert_eq!(host.call("b"), "Overloaded", "evicted during the load");
    host.call("a");
    host.loaded("a", Ok(None));
    host.committed(Ok(()));
    host.actor("a", start_failure());
    assert_eq!(host.call("b"), "Overloaded", "evicted with a queued call");
    host.actor("a", ActorEvent::Started);
    assert_eq!(host.call("b"), "Overloaded", "evicted during a turn");
    host.finish("a", write(1));
    assert_eq!(host.call("b"), "Overloaded", "evicted during a commit");
    host.committed(Ok(()));
    host.notify("a");
    assert_eq!(host.call("b"), "Overloaded", "evicted during a read of the inbox");
    host.inbox("a", &[], false);
    assert_eq!(host.call("b"), "stop a, load b, start b");
}

#[test]
fn full_host_evicts_starting_entity_only_after_start_has_failed() {
    let mut host = HostDriver::with_capacity(1);
    host.open("b");
    assert_eq!(host.wake("a", &reminder(START_MS)), "start a, inbox a");
    host.inbox("a", &[], false);
    assert_eq!(host.call("b"), "Overloaded");
    host.actor("a", start_failure());
    assert_eq!(host.call("b"), "stop a, load b, start b");
}

#[test]
fn entity_with_due_reminder_waits_for_its_actor_beyond_idle_timeout() {
    let mut host = HostDriver::with_idle_timeout(1_000);
    host.wake("a", &reminder(START_MS));
    host.inbox("a", &[], false);
    host.actor("a", start_failure());
    assert_eq!(host.pass(5_000), "");
    assert_eq!(host.actor("a", ActorEvent::Started), "run a tick");
}

#[test]
fn tenant_leaves_an_eighth_of_busy_entities_to_others() {
    let mut host = HostDriver::with_capacity(8);
    (1..=7).for_each(|number| host.running(&format!("big/{number}"), &record(1)));
    host.open("big/8");
    assert_eq!(host.call("big/1"), "");
    assert_eq!(host.call("big/8"), "Overloaded");
    host.idle("small/1", &record(1));
    host.finish("big/2", read());
    assert_eq!(host.call("big/8"), "stop small/1, load big/8, start big/8");
}

#[test]
fn undecodable_record_refuses_calls_and_is_scanned_again_after_a_minute() {
    let mut host = HostDriver::new();
    host.call("a");
    assert_eq!(host.loaded("a", Ok(Some("junk".into()))), "problem a, Undecodable, stop a");
    assert_eq!(host.after(60_000), "scan a");
}

#[test]
fn queued_and_running_calls_count_as_waiters_until_their_deadlines() {
    let waiters = || Input::Waiters(address("a"), CallResponder(Box::new(drop)));
    let mut host = HostDriver::new();
    host.running("a", &record(1));
    host.pass(499);
    host.call("a");
    assert_eq!(host.handle(waiters()), "2 waiting");
    host.pass(1);
    assert_eq!(host.handle(waiters()), "1 waiting");
    assert_eq!(host.after(499), "Unavailable");
    assert_eq!(host.last_error, "account/a was busy with earlier requests");
}

#[test]
fn withdrawal_fails_only_a_queued_call() {
    let mut host = HostDriver::new();
    host.running("a", &record(1));
    host.call("a");
    for (serial, expected) in [(1, ""), (2, "Cycle")] {
        let id = EntityCallId { client: 1, serial };
        assert_eq!(host.handle(Input::Withdraw { to: address("a"), id, cycle: vec![] }), expected);
    }
    assert_eq!(host.finish("a", read()), "done");
}

#[test]
fn call_waits_for_actor_that_does_not_start_and_gets_the_reason() {
    let mut host = HostDriver::new();
    host.call("a");
    host.loaded("a", Ok(None));
    host.actor("a", start_failure());
    let waiters = Input::Waiters(address("a"), CallResponder(Box::new(drop)));
    assert_eq!(host.handle(waiters), "1 waiting");
    assert_eq!(host.last_response, Some(Response::Waiters(vec![address("caller")])));
    assert_eq!(host.pass(500), "Unavailable");
    assert_eq!(host.last_error, "account/a fails: its actor does not start: no capacity");
}

#[test]
fn call_that_has_expired_in_the_queue_is_refused_when_it_becomes_the_first() {
    let mut host = HostDriver::new();
    host.running("a", &record(1));
    host.timeout_ms = 10_000;
    host.call("a");
    host.timeout_ms = 100;
    host.call("a");

    assert_eq!(host.pass(200), "");
    assert_eq!(host.finish("a", read()), "done, run a call, Unavailable");
}

#[test]
fn withdrawal_does_not_activate_an_entity() {
    let mut host = HostDriver::new();
    let id = EntityCallId { client: 1, serial: 1 };
    assert_eq!(host.handle(Input::Withdraw { to: address("a"), id, cycle: vec![] }), "");
    assert_eq!(host.call("a"), "load a, start a");
}

#[test]
fn call_that_expires_behind_a_journal_gets_that_reason() {
    let mut stored = record(1);
    stored.rows.journal = Some(JournalPhase::Valid);
    let mut host = HostDriver::new();
    host.call("a");
    assert_eq!(host.loaded("a", Ok(stored.to_row(&address("a")))), "upkeep");

    assert_eq!(host.pass(500), "Unavailable");
    assert_eq!(host.last_error, "account/a is still storing the entries of a large request");
}

#[test]
fn undecodable_repair_is_refused_and_leaves_the_entity_running() {
    let mut host = HostDriver::new();
    host.idle("a", &record(1));
    assert_eq!(host.call_named("a", REPAIR_REQUEST), "Unsupported");
    assert_eq!(host.call("a"), "run a call");
}
