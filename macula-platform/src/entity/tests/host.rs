//! The state machine of a host, with scripted responses of the store and the actors.

use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::machine::Machine as _;

use super::account::{KIND, address};
use crate::entity::limits::RECORD_LEN_MAX;
use crate::entity::proto::host::{
    ActivationId, ActorEvent, CallResponder, Input, Output, RangePurpose, ShardHost,
};
use crate::entity::proto::placement::ShardOrder;
use crate::entity::store::rows;
use crate::entity::wire::{CallAttempt, EntityCallId, Response};
use crate::entity::{Config, EntityMessage, Error, JobOutcome, KindOptions, RowPage};

const WALL_MS: u64 = 1_000_000;

/// Owner of the shard of the entity `a`.
struct ScriptedHost {
    host: ShardHost,
    now: Instant,
}

fn activation() -> ActivationId {
    ActivationId { address: address("a"), number: 1 }
}

fn responder() -> CallResponder {
    CallResponder(Box::new(drop))
}

fn page(key: &str, has_more: bool) -> RowPage {
    RowPage { rows: vec![(key.to_owned(), Bytes::new())], has_more }
}

fn dues(page: RowPage) -> Input {
    Input::Range(RangePurpose::Dues { shard: address("a").shard().clone(), epoch: 1 }, Ok(page))
}

fn ranges(outputs: Vec<Output>) -> Vec<(String, String)> {
    let range = |output| match output {
        Output::Range { from, to, .. } => Some((from, to)),
        _ => None,
    };
    outputs.into_iter().filter_map(range).collect()
}

fn call(client: u64, is_retry: bool) -> Input {
    let attempt = CallAttempt {
        to: address("a"),
        message: EntityMessage { name: "Op".to_owned(), body: Bytes::new() },
        id: EntityCallId { client, serial: 1 },
        done_below: 0,
        once: None,
        is_retry,
        chain: vec![address("caller")],
        timeout_ms: 500,
    };
    Input::Call(Box::new(attempt), responder())
}

impl ScriptedHost {
    fn new() -> Self {
        let now = TokioClock.now();
        let host = ShardHost::new(Config::default(), (now, Duration::from_millis(WALL_MS)));
        let mut host = Self { host, now };
        host.tell(Input::Kind(KIND.into(), KindOptions::default()));
        host.tell(Input::Shard(ShardOrder::Open(address("a").shard().clone())));
        host.tell(Input::Acquired(Ok(1)));
        host.pass(0);
        host
    }

    /// Returns a host whose entity is loaded and has an actor, and waits for its inbox.
    fn active() -> Self {
        let mut host = Self::new();
        host.tell(Input::Notify(vec![address("a")]));
        host.tell(Input::Loaded(activation(), Ok(None)));
        host.tell(Input::Actor(activation(), ActorEvent::Started));
        host
    }

    fn tell(&mut self, input: Input) -> Vec<Output> {
        self.host.handle(self.now, input);
        std::iter::from_fn(|| self.host.poll_output()).collect()
    }

    fn pass(&mut self, ms: u64) -> Vec<Output> {
        self.now += Duration::from_millis(ms);
        self.host.handle_timeout(self.now);
        std::iter::from_fn(|| self.host.poll_output()).collect()
    }

    /// Runs a call whose handler has this result, and confirms its commit.
    fn run(&mut self, call: Input, result: Result<JobOutcome, Error>) -> Vec<Output> {
        let Some(Output::Run(_, job)) = self.tell(call).pop() else { panic!("no job") };
        let finished = ActorEvent::Finished(job.number, result.map(Box::new));
        let outputs = self.tell(Input::Actor(activation(), finished));
        match outputs[..] {
            [Output::Commit(number, _)] => self.tell(Input::Committed(number, Ok(()))),
            _ => outputs,
        }
    }
}

fn error_of(outputs: &[Output]) -> &Error {
    match outputs {
        [Output::Respond(_, Response::Done(Err(error)) | Response::Refused(error))] => error,
        other => panic!("{other:?}"),
    }
}

#[test]
fn scan_reads_next_page_only_while_rows_are_due() {
    let (mut host, entity) = (ScriptedHost::new(), address("a"));
    let (first, due) = (rows::dues(entity.shard()), rows::due(&entity, WALL_MS));
    let end = rows::end_of(&first);
    assert_eq!(ranges(host.tell(dues(page(&due, true)))), [(rows::after(&due), end.clone())]);
    assert_eq!(ranges(host.tell(dues(page(&rows::due(&entity, WALL_MS + 100), true)))), []);
    assert_eq!(ranges(host.pass(99)), []);
    assert_eq!(ranges(host.pass(1)), [(first, end)]);
}

#[test]
fn scan_is_repeated_when_too_many_entities_are_due() {
    let mut host = ScriptedHost::new();
    let due = |id: u32| (rows::due(&address(&id.to_string()), 1), Bytes::new());
    host.tell(dues(RowPage { rows: (0..16_385).map(due).collect(), has_more: false }));
    assert_eq!(ranges(host.pass(999)), []);
    assert_eq!(ranges(host.pass(1))[0].0, rows::dues(address("a").shard()));
}

#[test]
fn sweep_skips_rest_of_inbox_and_of_foreign_shard() {
    let (mut host, own, foreign) = (ScriptedHost::active(), address("a"), address("b"));
    let end = rows::end_of(&rows::kind_inboxes(KIND));
    for (to, skipped) in
        [(&own, rows::inbox(&own)), (&foreign, rows::shard_inboxes(foreign.shard()))]
    {
        let page = page(&rows::message(to, 1, &own), true);
        let outputs = host.tell(Input::Range(RangePurpose::Inboxes(KIND.into()), Ok(page)));
        assert_eq!(ranges(outputs), [(rows::end_of(&skipped), end.clone())]);
    }
}

#[test]
fn host_deletes_due_row_of_missing_record() {
    let (mut host, due) = (ScriptedHost::new(), rows::due(&address("a"), 5));
    host.tell(dues(page(&due, false)));
    let outputs = host.tell(Input::Loaded(activation(), Ok(None)));
    let [Output::Commit(_, commit)] = &outputs[..] else { panic!("{outputs:?}") };
    assert_eq!(commit.writes, [(due, None)]);
}

#[test]
fn undecodable_message_is_reported_and_blocks_no_call() {
    let (mut host, key) = (ScriptedHost::active(), rows::message(&address("a"), 1, &address("b")));
    let outputs = host.tell(Input::Range(RangePurpose::Inbox(activation()), Ok(page(&key, false))));
    let [Output::Problem(_, why)] = &outputs[..] else { panic!("{outputs:?}") };
    assert!(why.contains(&format!("{key:?}")) && why.contains("cannot be decoded"), "{why}");
    assert!(matches!(host.tell(call(1, false))[..], [Output::Run(..)]));
}

#[test]
fn call_waits_for_actor_that_does_not_start_and_gets_the_reason() {
    let mut host = ScriptedHost::new();
    host.tell(call(1, false));
    host.tell(Input::Loaded(activation(), Ok(None)));
    host.tell(Input::Actor(activation(), ActorEvent::StartFailed("no capacity".to_owned())));
    let outputs = host.tell(Input::Waiters(address("a"), responder()));
    let [Output::Respond(_, response)] = &outputs[..] else { panic!("{outputs:?}") };
    assert_eq!(*response, Response::Waiters(vec![address("caller")]));
    let why = "account/a fails: its actor does not start: no capacity".to_owned();
    assert_eq!(*error_of(&host.pass(500)), Error::Unavailable(why));
}

#[test]
fn host_ignores_result_of_another_job() {
    let mut host = ScriptedHost::active();
    host.tell(call(1, false));
    let finished = ActorEvent::Finished(0, Ok(Box::default()));
    assert!(host.tell(Input::Actor(activation(), finished)).is_empty());
}

#[test]
fn publication_without_changes_needs_no_commit() {
    let mut outcome = JobOutcome::default();
    outcome.actions.publish("topic", "body".into());
    let outputs = ScriptedHost::active().run(call(1, false), Ok(outcome));
    let expected = r#"[Publish("topic", b"body"), Respond(CallResponder, Done(Ok(b"")))]"#;
    assert_eq!(format!("{outputs:?}"), expected);
}

#[test]
fn record_full_of_replies_stores_no_further_reply_or_error() {
    let (mut host, half) = (ScriptedHost::active(), "x".repeat(RECORD_LEN_MAX / 2));
    let outcome = JobOutcome { reply: half.clone().into(), ..JobOutcome::default() };
    host.run(call(1, true), Ok(outcome.clone()));
    assert!(matches!(error_of(&host.run(call(2, true), Ok(outcome))), Error::Overloaded(_)));
    let outputs = host.run(call(3, true), Err(Error::Failed(half)));
    assert!(matches!(error_of(&outputs), Error::Unknown(_)));
}
