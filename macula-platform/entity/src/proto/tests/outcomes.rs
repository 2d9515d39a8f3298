//! Outcomes of jobs: which ones are stored, and the limits of a record.

use macula_core::settings::ms;

use super::driver::{HostDriver, START_MS, address, message, read, record, with, write};
use crate::limits::{RECORD_LEN_MAX, REMINDERS_MAX};
use crate::proto::host::ActorEvent;
use crate::record::ENTRY_OVERHEAD;
use crate::wire::Response;
use crate::{Error, JobOutcome, KindOptions};

fn with_reminders(mut outcome: JobOutcome, count: usize) -> JobOutcome {
    for name in 0..count {
        outcome.actions.remind(&name.to_string(), ms(START_MS + 1), None, message("tick")).unwrap();
    }
    outcome
}

#[test]
fn call_is_committed_and_deduplicated_only_if_it_changes_something() {
    let send = with(read(), |actions| actions.tell(address("b"), message("message")).unwrap());
    for (outcome, changes) in [
        (read(), false),
        (with(read(), |actions| actions.forget("absent")), false),
        (with(read(), |actions| actions.expire(None)), false),
        (with(read(), |actions| actions.expire(Some(ms(START_MS + 1)))), true),
        (with_reminders(read(), 1), true),
        (write(1), true),
        (send, true),
    ] {
        let mut host = HostDriver::new();
        host.running("a", &record(1));
        let (first, repeated) = if changes { ("commit", "done") } else { ("done", "run a call") };
        assert_eq!(host.finish("a", outcome.clone()), first, "{outcome:?}");
        if changes {
            host.committed(Ok(()));
        }
        host.serial -= 1;
        assert_eq!(host.call_with("a", None, true), repeated, "{outcome:?}");
    }
}

#[test]
fn reply_to_read_is_committed_if_call_has_key_or_is_retry() {
    for (once, is_retry) in [(Some("key"), false), (None, true)] {
        let mut host = HostDriver::new();
        host.idle("a", &record(1));
        host.call_with("a", once, is_retry);
        assert_eq!(host.finish("a", read()), "commit");
        assert_eq!(host.committed(Ok(())), "done");
    }
}

#[test]
fn volatile_entity_commits_reminders_but_no_state() {
    let mut host = HostDriver::new();
    host.set_options(KindOptions { is_volatile: true, ..KindOptions::default() });
    host.running("a", &record(0));
    assert_eq!(host.finish("a", write(3)), "done");
    host.call("a");
    assert_eq!(host.jobs["a"].state, write(3).state);
    assert_eq!(host.finish("a", with_reminders(read(), 1)), "commit");
}

#[test]
fn record_limits_number_of_reminders() {
    for (count, expected) in [(REMINDERS_MAX, "commit"), (REMINDERS_MAX + 1, "Full")] {
        let mut host = HostDriver::new();
        host.running("a", &record(1));
        assert_eq!(host.finish("a", with_reminders(read(), count)), expected);
    }
}

#[test]
fn record_limit_counts_state_reminders_and_each_copy_of_reply() {
    let free_len = RECORD_LEN_MAX - "0tick".len() - ENTRY_OVERHEAD;
    for (once, state_len, expected) in [
        (None, free_len - 5, "commit"),
        (None, free_len - 4, "Full"),
        (Some("key"), free_len - 10, "commit"),
        (Some("key"), free_len - 9, "Full"),
    ] {
        let mut host = HostDriver::new();
        host.idle("a", &record(1));
        host.call_with("a", once, false);
        let outcome = JobOutcome { reply: "reply".into(), ..write(state_len) };
        assert_eq!(host.finish("a", with_reminders(outcome, 1)), expected, "{state_len}");
    }
}

#[test]
fn record_limit_counts_sessions_of_earlier_calls() {
    let mut host = HostDriver::new();
    host.running("a", &record(1));
    host.finish("a", write(1));
    host.committed(Ok(()));
    for (excess, expected) in [(1, "Overloaded"), (0, "commit")] {
        host.call("a");
        assert_eq!(host.finish("a", write(RECORD_LEN_MAX - ENTRY_OVERHEAD + excess)), expected);
    }
}

#[test]
fn record_beyond_limit_still_answers_reads() {
    let mut host = HostDriver::new();
    host.running("a", &record(RECORD_LEN_MAX + 1));
    assert_eq!(host.finish("a", read()), "done");
}

#[test]
fn error_of_retry_is_stored_only_if_it_fits() {
    for (excess, expected) in [(0, "commit"), (1, "Unknown")] {
        let mut host = HostDriver::new();
        host.idle("a", &record(RECORD_LEN_MAX - "oops".len() + excess));
        host.call_with("a", None, true);
        assert_eq!(host.fail("a"), expected);
    }
}

#[test]
fn host_ignores_result_of_another_job() {
    let mut host = HostDriver::notified();
    host.call("a");
    assert_eq!(host.actor("a", ActorEvent::Finished(0, Ok(Box::default()))), "");
}

#[test]
fn publication_without_changes_needs_no_commit() {
    let mut host = HostDriver::notified();
    host.call("a");
    let outcome = with(read(), |actions| actions.publish("topic", "body".into()));
    assert_eq!(host.finish("a", outcome), "publish topic, done");
    assert_eq!(host.last_publication, "body");
    assert_eq!(host.last_response, Some(Response::Done(Ok("".into()))));
}

#[test]
fn record_full_of_replies_stores_no_further_reply_or_error() {
    let (mut host, half) = (HostDriver::notified(), "x".repeat(RECORD_LEN_MAX / 2));
    for expected in ["done", "Overloaded"] {
        host.call_with("a", None, true);
        assert_eq!(host.finish("a", JobOutcome { reply: half.clone().into(), ..read() }), "commit");
        assert_eq!(host.committed(Ok(())), expected);
        host.client += 1;
    }
    host.call_with("a", None, true);
    let failed = ActorEvent::Finished(host.jobs["a"].number, Err(Error::Failed(half)));
    assert_eq!(host.actor("a", failed), "Unknown");
}
