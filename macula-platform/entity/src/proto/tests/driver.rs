//! Driver of a host. Each step returns the outputs as a short text, such as `load a, start a`.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::machine::Machine as _;
use macula_core::settings::ms;
use macula_core::supervision::Backoff;
use macula_core::wire;

use crate::StoreServerId;
use crate::address::ShardId;
use crate::limits::RETRY_BACKOFF;
use crate::proto::host::InboxRead;
use crate::proto::host::invariants::FirstViolation;
use crate::proto::host::{
    ActivationId, ActorEvent, CallResponder, Input, KindReport, KindSettings, Output, RangePurpose,
    ShardHost,
};
use crate::proto::placement::ShardOrder;
use crate::rows::record::{EntityRecord, ReminderEntry};
use crate::wire::{CallAttempt, EntityCallId, IDEMPOTENT_SERIAL, Response};
use crate::{
    Config, EntityAddress, EntityMessage, EntityStoreError, EntityTurn, Error, KindOptions,
    RowPage, StoreCommit, TurnActions, TurnOutcome, rows,
};

pub(super) const KIND: &str = "account";

/// Wall clock at the start of a test.
pub(super) const START_MS: u64 = 1_000_000;

pub(super) fn address(id: &str) -> EntityAddress {
    EntityAddress::new(KIND, id).unwrap()
}

pub(super) fn shard(id: &str) -> ShardId {
    address(id).shard().clone()
}

pub(super) fn message(name: &str) -> EntityMessage {
    EntityMessage { name: name.to_owned(), body: Bytes::new() }
}

pub(super) fn outage() -> EntityStoreError {
    EntityStoreError::Failed("timeout".to_owned())
}

/// Returns a record with a state of `len` bytes.
pub(super) fn record(len: usize) -> EntityRecord {
    let mut record = EntityRecord::default();
    record.state = Some(vec![0; len].into());
    record
}

/// Returns a record with the reminder `tick`.
pub(super) fn reminder(due_ms: u64) -> EntityRecord {
    let mut record = record(1);
    let message = message("tick");
    record.reminders.insert(
        "tick".to_owned(),
        ReminderEntry { due_ms, period_ms: None, message, set_ms: None, shift_ms: None },
    );
    record
}

/// Returns an outcome without changes.
pub(super) fn read() -> TurnOutcome {
    TurnOutcome::default()
}

/// Returns an outcome with a new state of `len` bytes.
pub(super) fn write(len: usize) -> TurnOutcome {
    TurnOutcome { state: Some(vec![0; len].into()), ..read() }
}

pub(super) fn with(mut outcome: TurnOutcome, act: impl FnOnce(&mut TurnActions)) -> TurnOutcome {
    act(&mut outcome.actions);
    outcome
}

pub(super) struct HostDriver {
    host: ShardHost,
    violation: FirstViolation,
    pub(super) now: Instant,
    /// Client of the next call.
    pub(super) client: u64,
    /// Serial of the last call.
    pub(super) serial: u64,
    /// Time limit of the next call.
    pub(super) timeout_ms: u64,
    /// Shards, each named after its first entity.
    shards: BTreeMap<ShardId, String>,
    pub(super) activations: BTreeMap<String, ActivationId>,
    /// Last turn of each entity.
    pub(super) turns: BTreeMap<String, EntityTurn>,
    /// Commits in flight, the oldest first.
    pub(super) commits: VecDeque<(u64, StoreCommit)>,
    pub(super) last_error: String,
    pub(super) last_response: Option<Response>,
    pub(super) last_problem: String,
    pub(super) last_publication: Bytes,
    /// Bounds of the last read of a range.
    pub(super) last_range: (String, String),
    /// Reports and sweeps are periodic, so the texts omit them.
    pub(super) last_report: Option<KindReport>,
    pub(super) sweeps: usize,
    /// Lines for the log about interrupted work, which the texts omit too.
    pub(super) notes: Vec<String>,
}

impl HostDriver {
    /// Returns the owner of the shard of the entity `a`.
    pub(super) fn new() -> Self {
        Self::with_capacity(1_000)
    }

    pub(super) fn with_capacity(entities_max: usize) -> Self {
        Self::with_config(Config { entities_max, ..Config::default() })
    }

    pub(super) fn with_config(config: Config) -> Self {
        let now = TokioClock.now();
        let violation = FirstViolation::default();
        let mut driver = Self {
            host: ShardHost::new(config, (now, ms(START_MS)), 1).checked(Some(violation.clone())),
            violation,
            now,
            client: 1,
            serial: 0,
            timeout_ms: 500,
            shards: BTreeMap::new(),
            activations: BTreeMap::new(),
            turns: BTreeMap::new(),
            commits: VecDeque::new(),
            last_error: String::new(),
            last_response: None,
            last_problem: String::new(),
            last_publication: Bytes::new(),
            last_range: Default::default(),
            last_report: None,
            sweeps: 0,
            notes: Vec::new(),
        };
        driver.set_options(KindOptions::default());
        driver.open("a");
        driver
    }

    pub(super) fn with_idle_timeout(idle_ms: u64) -> Self {
        let mut driver = Self::new();
        driver.set_options(KindOptions { idle: ms(idle_ms), ..KindOptions::default() });
        driver
    }

    pub(super) fn set_options(&mut self, options: KindOptions) {
        let backoff = Backoff { jitter: 0.0, ..RETRY_BACKOFF };
        let settings = KindSettings { options, backoff, ..KindSettings::default() };
        self.handle(Input::Kind(KIND.into(), settings));
    }

    pub(super) fn handle(&mut self, input: Input) -> String {
        self.host.handle(self.now, input);
        self.outputs()
    }

    /// Returns the time of the host's next timeout.
    pub(super) fn timeout(&self) -> Option<Instant> {
        self.host.poll_timeout().map(|(at, _)| at)
    }

    /// Advances the time, and handles each timeout when it is due.
    pub(super) fn pass(&mut self, span_ms: u64) -> String {
        self.now += ms(span_ms);
        while let Some((at, _)) = self.host.poll_timeout().filter(|(at, _)| *at <= self.now) {
            self.host.handle_timeout(at);
        }
        self.outputs()
    }

    /// Returns the outputs after a span, and asserts that there are none before its end.
    #[track_caller]
    pub(super) fn after(&mut self, span_ms: u64) -> String {
        assert_eq!(self.pass(span_ms - 1), "", "outputs before {span_ms} ms");
        self.pass(1)
    }

    /// Opens the shard of an entity with epoch 1, unless it is open.
    pub(super) fn open(&mut self, id: &str) {
        if self.shards.contains_key(&shard(id)) {
            return;
        }
        self.shards.insert(shard(id), id.to_owned());
        self.handle(Input::Shard(ShardOrder::Open(shard(id))));
        self.handle(Input::Acquired(StoreServerId(0), Ok(1)));
        self.pass(0);
        self.scanned(id, None);
    }

    /// Ends a scan of epoch 1, which has found the due time of an entity, or nothing.
    pub(super) fn scanned(&mut self, id: &str, due_ms: Option<u64>) -> String {
        let row = due_ms.map(|due_ms| (rows::due(&address(id), due_ms), Bytes::new()));
        let page = RowPage { rows: row.into_iter().collect(), has_more: false };
        self.handle(Input::Range(RangePurpose::Dues { shard: shard(id), epoch: 1 }, Ok(page)))
    }

    pub(super) fn notify(&mut self, id: &str) -> String {
        self.handle(Input::Notify(vec![address(id)]))
    }

    /// Ends a read of an inbox, which has found messages that `b` sent at these times.
    pub(super) fn inbox(&mut self, id: &str, sent_ms: &[u64], has_more: bool) -> String {
        let value = wire::encode(&message("message")).unwrap();
        let row =
            |at: &u64| (rows::message(&address(id), at * 1_000, &address("b")), value.clone());
        let page = RowPage { rows: sent_ms.iter().map(row).collect(), has_more };
        self.handle(Input::Range(
            RangePurpose::Inbox(self.activations[id].clone(), InboxRead::Usual),
            Ok(page),
        ))
    }

    /// Returns the outputs for a reminder or an expiry that is due after a span, with no earlier message.
    #[track_caller]
    pub(super) fn due_after(&mut self, span_ms: u64) -> String {
        assert_eq!(self.after(span_ms), "inbox a");
        self.inbox("a", &[], false)
    }

    /// Sends a call, which acknowledges all earlier ones.
    pub(super) fn call(&mut self, id: &str) -> String {
        self.call_with(id, None, false)
    }

    pub(super) fn call_with(&mut self, id: &str, once: Option<&str>, is_retry: bool) -> String {
        self.serial += 1;
        self.send(id, self.serial, once, is_retry)
    }

    /// Sends a call whose outcome is not stored.
    pub(super) fn call_idempotent(&mut self, id: &str) -> String {
        self.send(id, IDEMPOTENT_SERIAL, None, false)
    }

    /// Sends a call whose request has this name, and an empty body.
    pub(super) fn call_named(&mut self, id: &str, name: &str) -> String {
        self.serial += 1;
        let call = EntityCallId { client: self.client, serial: self.serial };
        let mut attempt = CallAttempt::new(address(id), message(name), call);
        attempt.timeout_ms = self.timeout_ms;
        self.handle(Input::Call(Box::new(attempt), CallResponder(Box::new(drop))))
    }

    fn send(&mut self, id: &str, serial: u64, once: Option<&str>, is_retry: bool) -> String {
        let attempt = CallAttempt {
            to: address(id),
            message: message("call"),
            id: EntityCallId { client: self.client, serial },
            done_below: serial,
            once: once.map(str::to_owned),
            is_retry,
            chain: vec![address("caller")],
            timeout_ms: self.timeout_ms,
            user: None,
            digest: None,
            follower: None,
            follow_s: None,
            labels: crate::StateLabels::default(),
            has_released_state: false,
            arrived: None,
        };
        let outputs = self.handle(Input::Call(Box::new(attempt), CallResponder(Box::new(drop))));
        // The start of a retry is committed first.
        if is_retry && outputs == "commit" { self.committed(Ok(())) } else { outputs }
    }

    pub(super) fn loaded(
        &mut self,
        id: &str,
        result: Result<Option<Bytes>, EntityStoreError>,
    ) -> String {
        self.handle(Input::Loaded(self.activations[id].clone(), result))
    }

    pub(super) fn actor(&mut self, id: &str, event: ActorEvent) -> String {
        self.handle(Input::Actor(self.activations[id].clone(), event))
    }

    pub(super) fn finish(&mut self, id: &str, outcome: TurnOutcome) -> String {
        self.actor(id, ActorEvent::Finished(self.turns[id].number, Ok(Box::new(outcome))))
    }

    pub(super) fn fail(&mut self, id: &str) -> String {
        let error = Error::Failed("oops".to_owned());
        self.actor(id, ActorEvent::Finished(self.turns[id].number, Err(error)))
    }

    /// Ends the oldest commit.
    pub(super) fn committed(&mut self, result: Result<(), EntityStoreError>) -> String {
        let (number, _) = self.commits.pop_front().unwrap();
        self.handle(Input::Committed(number, result))
    }

    pub(super) fn last_commit(&self) -> &StoreCommit {
        &self.commits.back().unwrap().1
    }

    /// Activates a stored entity with a call, and leaves its handler running.
    #[track_caller]
    pub(super) fn running(&mut self, id: &str, record: &EntityRecord) {
        self.open(id);
        assert_eq!(self.call(id), format!("load {id}, start {id}"));
        self.loaded(id, Ok(Some(wire::encode(record).unwrap())));
        assert_eq!(self.actor(id, ActorEvent::Started), format!("run {id} call"));
    }

    /// Activates a stored entity, and leaves it without work.
    #[track_caller]
    pub(super) fn idle(&mut self, id: &str, record: &EntityRecord) {
        self.running(id, record);
        assert_eq!(self.finish(id, read()), "done");
    }

    /// Returns a host whose entity `a` is not stored, has an actor, and waits for its inbox.
    pub(super) fn notified() -> Self {
        let mut driver = Self::new();
        driver.notify("a");
        driver.loaded("a", Ok(None));
        driver.actor("a", ActorEvent::Started);
        driver
    }

    /// Lets a scan find an entity that is due, and loads its record.
    #[track_caller]
    pub(super) fn wake(&mut self, id: &str, record: &EntityRecord) -> String {
        assert_eq!(self.scanned(id, record.due_ms()), format!("load {id}"));
        self.loaded(id, Ok(Some(wire::encode(record).unwrap())))
    }

    fn outputs(&mut self) -> String {
        assert_eq!(self.violation.get(), None, "the host has violated an invariant");

        let mut texts = Vec::new();
        while let Some(output) = self.host.poll_output() {
            texts.extend(self.take_output(output));
        }
        while let Some(shard) = self.host.poll_closed() {
            texts.push(format!("closed {}", self.shards[&shard]));
        }
        texts.join(", ")
    }

    fn take_output(&mut self, output: Output) -> Option<String> {
        Some(match output {
            Output::Changed(_) => "changed".to_owned(),
            Output::Respond(_, response) => self.take_response(response),
            Output::Acquire(_, fences) => format!("acquire {}", fences.len()),
            Output::Load(id) => {
                self.activations.insert(id.address.id().to_owned(), id.clone());
                format!("load {}", id.address.id())
            }
            Output::Range { purpose, from, to, .. } => {
                self.last_range = (from, to);
                match purpose {
                    RangePurpose::Inbox(id, _) => {
                        format!("inbox {}", id.address.id())
                    }
                    RangePurpose::Dues { shard, .. } => format!("scan {}", self.shards[&shard]),
                    RangePurpose::Reply(..) => "replies".to_owned(),
                    RangePurpose::Upkeep(..) => "upkeep".to_owned(),
                    RangePurpose::Inboxes(_) => {
                        self.sweeps += 1;
                        return None;
                    }
                }
            }
            Output::Commit(number, commit) => {
                self.commits.push_back((number, commit));
                "commit".to_owned()
            }
            Output::Measure(tenant) => format!("measure {tenant}"),
            Output::StartActor(id) => format!("start {}", id.address.id()),
            Output::Run(_, turn) => {
                let text = format!("run {} {}", turn.address.id(), turn.message.name);
                self.turns.insert(turn.address.id().to_owned(), *turn);
                text
            }
            Output::StopActor(number) => {
                let (id, _) = self.activations.iter().find(|(_, id)| id.number == number).unwrap();
                format!("stop {id}")
            }
            Output::Notify(_) => "notify".to_owned(),
            Output::Forward(_) => "forward".to_owned(),
            Output::NoteKeeper(_) => "note queue".to_owned(),
            Output::Publish(topic, body) => {
                self.last_publication = body;
                format!("publish {topic}")
            }
            Output::Problem(address, reason) => {
                self.last_problem = reason;
                format!("problem {}", address.id())
            }
            Output::Interrupted(_, note) => {
                self.notes.push(note);
                return None;
            }
            Output::Report(report) => {
                self.last_report = Some(report);
                return None;
            }
        })
    }

    /// Returns the text of a response. An error appears as the name of its variant.
    fn take_response(&mut self, response: Response) -> String {
        self.last_response = Some(response.clone());
        match response {
            Response::Done(Ok(_)) => "done".to_owned(),
            Response::Done(Err(error)) | Response::Refused(error) => {
                self.last_error = error.to_string();
                format!("{error:?}").split_once('(').unwrap().0.to_owned()
            }
            Response::Retry { may_have_run: false, .. } => "retry".to_owned(),
            Response::Retry { may_have_run: true, .. } => "retry (may have run)".to_owned(),
            Response::Waiters(waiters) => format!("{} waiting", waiters.len()),
            Response::NotOwner | Response::Accepted | Response::Outcomes(..) => {
                format!("{response:?}")
            }
        }
    }
}
