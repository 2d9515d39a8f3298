//! Outcomes of turns: which ones are stored, and the limits of a record.

use macula_core::settings::ms;
use macula_platform_store::kv::limits::VALUE_LEN_MAX;

use super::driver::{HostDriver, START_MS, address, message, read, record, with, write};
use crate::error::{Error, TEXT_LEN_MAX};
use crate::limits::{COMMIT_LEN_MAX, RECORD_LEN_MAX, REMINDERS_MAX};
use crate::proto::host::{ActorEvent, Input, RangePurpose};
use crate::rows::record::ENTRY_OVERHEAD;
use crate::wire::Response;
use crate::{KindOptions, RowPage, TurnOutcome};

fn with_reminders(mut outcome: TurnOutcome, count: usize) -> TurnOutcome {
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
    assert_eq!(host.turns["a"].state, write(3).state);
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
fn record_limit_counts_state_and_reminders_and_no_reply() {
    let free_len = RECORD_LEN_MAX - "0tick".len() - ENTRY_OVERHEAD;
    for (once, state_len, reply_len, expected) in [
        (None, free_len, 2 * RECORD_LEN_MAX, "commit"),
        (None, free_len + 1, 0, "Full"),
        (Some("key"), free_len, 700_000, "commit"),
        (Some("key"), 1, 990_000, "commit"),
        (Some("key"), 1, RECORD_LEN_MAX + 1, "Full"),
    ] {
        let mut host = HostDriver::new();
        host.idle("a", &record(1));
        host.call_with("a", once, false);
        let mut outcome = TurnOutcome { reply: vec![0; reply_len].into(), ..write(state_len) };
        let long = crate::EntityMessage { body: vec![0; 250_000].into(), ..message("message") };
        outcome.actions.tell(address("b"), long).unwrap();
        assert_eq!(host.finish("a", with_reminders(outcome, 1)), expected, "{state_len}");
        let rows = host.commits.iter().flat_map(|(_, commit)| &commit.writes);
        let lens: Vec<_> = rows.filter_map(|(_, value)| Some(value.as_ref()?.len())).collect();
        let fits = lens.iter().all(|len| *len <= VALUE_LEN_MAX);
        assert!(fits && lens.iter().sum::<usize>() <= COMMIT_LEN_MAX, "{lens:?}");
    }
}

#[test]
fn record_beyond_limit_still_answers_reads() {
    let mut host = HostDriver::new();
    host.running("a", &record(RECORD_LEN_MAX + 1));
    assert_eq!(host.finish("a", read()), "done");
}

#[test]
fn error_of_retry_is_stored_beside_the_largest_state() {
    let mut host = HostDriver::new();
    host.idle("a", &record(RECORD_LEN_MAX));
    host.call_with("a", None, true);
    assert_eq!(host.fail("a"), "commit");
    let (key, value) = host.last_commit().writes[0].clone();
    assert_eq!(host.committed(Ok(())), "Failed");
    host.serial -= 1;
    assert_eq!(host.call("a"), "replies");
    let purpose = RangePurpose::Reply(host.activations["a"].clone(), key.clone());
    let page = RowPage { rows: vec![(key, value.unwrap())], has_more: false };
    assert_eq!(host.handle(Input::Range(purpose, Ok(page))), "Failed");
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
fn large_replies_to_many_callers_refuse_no_call() {
    let (mut host, half) = (HostDriver::notified(), "x".repeat(RECORD_LEN_MAX / 2));
    for client in 0..12 {
        host.client = client;
        if host.call("a") == "replies" {
            let purpose = RangePurpose::Reply(host.activations["a"].clone(), String::new());
            host.handle(Input::Range(purpose, Ok(RowPage::default())));
        }
        host.finish("a", TurnOutcome { reply: half.clone().into(), ..write(1) });
        assert_eq!(host.committed(Ok(())), "done");
    }
}

#[test]
fn collection_of_replies_does_not_change_the_indexed_time_of_a_reminder() {
    let mut record = super::driver::reminder(9);
    record.overflow = Some(crate::rows::record::replies::ReplyOverflow {
        until_ms: 5,
        collect_ms: 5,
        has_only_keys: false,
    });
    assert_eq!(record.due_ms(), Some(9));
}

#[test]
fn error_of_a_handler_is_cut_before_it_is_stored_sent_or_logged() {
    let text = "é".repeat(100_000);
    for has_panicked in [false, true] {
        let mut host = HostDriver::new();
        host.idle("a", &record(1));
        host.call_with("a", None, true);

        let event = if has_panicked {
            ActorEvent::Exited(text.clone())
        } else {
            ActorEvent::Finished(host.turns["a"].number, Err(Error::Failed(text.clone())))
        };
        host.actor("a", event);
        let stored_len = host.last_commit().writes[0].1.as_ref().unwrap().len();
        assert!(stored_len < 2 * TEXT_LEN_MAX, "{stored_len} bytes are stored");

        assert_eq!(host.committed(Ok(())), "Failed");
        assert!(host.last_error.len() <= TEXT_LEN_MAX);
        assert!(host.last_problem.len() <= TEXT_LEN_MAX);
    }
}

#[test]
fn refusal_of_a_full_host_names_the_limit_and_its_value() {
    let mut host = HostDriver::with_capacity(1);
    host.running("b", &record(1));

    assert_eq!(host.call("a"), "Overloaded");
    let error = host.last_error;
    assert!(error.contains("(entities.entities_max): all callers share 1,"), "{error}");
}
