//! What handles, probes and the tree show of an actor, and messages that arrive at unusual times.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::actor::message::{ActorEnvelope, EnvelopeOrigin, SenderSpan};
use crate::actor::responder::{AnyResponder as _, CallTime};
use crate::actor::serving::{RequestTable, ServableActor as _, WireRequest};
use crate::actor::{ActorContext, ActorProbe, ActorRequest, OnDemand, OnDemandHandle, Responder};
use crate::clock::{Clock as _, TokioClock};
use crate::path::Path;
use crate::record::ChildRecord as _;
use crate::stop_signal::CHAIN_STEPS_MAX;
use crate::test_log::TestLog;
use crate::{
    ActorCallError, Availability, ExitReason, Mailbox, Restart, RunningTreeInternals as _,
    Supervisor, SupervisorInternals as _, TreeEnvironment, TreeOptions, WorkerHandle as _, actor,
};

use super::{Journal, JournalNote, MINUTE, SECOND, STEP, STOPPED, Setup, Written, start};

fn call_time() -> CallTime {
    CallTime { timeout: SECOND, deadline: TokioClock.now() + SECOND }
}

#[tokio::test(start_paused = true)]
async fn debug_of_handle_call_and_context_shows_position_in_tree() {
    let Setup { tree: _tree, journal, .. } = Setup::new().await;
    let handle = r#"ActorHandle { path: Some("journal"), availability: Up, incarnation: 1 }"#;
    assert_eq!(format!("{journal:?}"), handle);
    assert_eq!(
        format!("{:?}", journal.note(7)),
        format!(r#"ActorCall {{ actor: {handle}, request: "Note", .. }}"#)
    );

    let check = |cx: &ActorContext<Journal>| {
        assert_eq!(format!("{cx:?}"), r#"ActorContext("journal")"#);
    };
    assert_eq!(journal.run(Box::new(check)).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn lifecycle_of_shared_handle_follows_restart_and_end() {
    let Setup { tree, journal, .. } = Setup::new().await;
    let lifecycle = Arc::new(journal.clone()).lifecycle();
    journal.fail().cast().unwrap();
    assert_eq!(lifecycle.wait_exit(1).await, Some(ExitReason::error("the device is gone")));
    assert_eq!(lifecycle.wait_revived(1).await, Some(2));

    tree.stop().await;
    assert_eq!(lifecycle.wait_revived(2).await, None);
}

#[tokio::test(start_paused = true)]
async fn load_of_actor_shows_mailbox_and_running_handler() {
    let setup = Setup::with(|worker| worker.mailbox(Mailbox::default().capacity(8))).await;
    setup.occupy(MINUTE).await;
    (0..3).for_each(|number| setup.journal.note(number).cast().unwrap());

    let loads = setup.tree.actor_loads(SECOND).await;
    let load = &loads[&Path::parse("journal").unwrap()];
    assert_eq!((load.mailbox_len, load.mailbox_capacity), (3, 8));
    assert_eq!((load.messages, load.busy_ms), (1, Some(1_000)));
}

#[tokio::test(start_paused = true)]
async fn flush_waits_for_handler_of_last_queued_request() {
    let written = Written::default();
    let (spec, journal) = Journal::worker("journal", written.clone()).unwrap().split();
    let environment = TreeEnvironment { workload: Some(Path::root()), ..Default::default() };
    let root = Supervisor::new("top").unwrap().child(spec);
    let tree = root.start_in(TreeOptions::default(), environment).await.unwrap();

    (1..=3).for_each(|number| journal.write(number).cast().unwrap());
    tree.flush_mailboxes().await;
    assert_eq!(written.get(), [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn handler_casts_to_own_handle_beyond_capacity() {
    let setup = Setup::with(|worker| worker.mailbox(Mailbox::default().capacity(1))).await;
    setup.run(|cx| (1..=3).for_each(|number| cx.handle().note(number).cast().unwrap())).await;
    setup.tree.stop().await;
    assert_eq!(setup.written.get(), [1, 2, 3, STOPPED]);
}

#[tokio::test(start_paused = true)]
async fn stop_accepts_request_from_task_of_actor() {
    let setup = Setup::new().await;
    let journal = setup.journal.clone();
    let task = async move {
        sleep(STEP).await;
        journal.note(1).cast().unwrap();
    };
    setup.run(|cx| drop(cx.spawn(task))).await;
    setup.tree.stop().await;
    assert_eq!(setup.written.get(), [1, STOPPED]);
}

#[tokio::test(start_paused = true)]
async fn requested_stop_replaces_reason_of_own_stop() {
    let setup = Setup::new().await;
    let stop = |cx: &ActorContext<Journal>| {
        cx.pipe(sleep(SECOND), |()| JournalNote { number: 1 });
        cx.stop();
    };
    setup.run(stop).await;
    sleep(STEP).await;

    setup.tree.stop().await;
    assert_eq!(setup.journal.wait_exit(1).await, Some(ExitReason::Shutdown));
    assert_eq!(setup.written.get(), [1, STOPPED]);
}

/// Actor whose stop begins further work.
struct Closer {
    written: Written,
    is_open: bool,
}

#[actor(crate = crate)]
impl Closer {
    #[start]
    const fn new(written: Written) -> Self {
        Self { written, is_open: false }
    }

    #[request(when = self.is_open)]
    async fn guarded(&self, number: u32) {
        self.written.push(number);
    }

    async fn count(&self, number: u32, cx: &ActorContext<Self>) {
        self.written.push(number);
        cx.pipe(ready(number + 1), |number| CloserCount { number });
    }

    #[stop]
    async fn close(&self, cx: &ActorContext<Self>) {
        let written = self.written.clone();
        cx.spawn(sleep(STEP).map(move |()| written.push(0)));
        cx.tell(CloserGuarded { number: STOPPED });
        cx.tell(CloserCount { number: 1 });
    }
}

#[tokio::test(start_paused = true)]
async fn stop_method_awaits_its_tasks_and_drops_unready_request_and_endless_chain() {
    let written = Written::default();
    let (spec, closer) = Closer::worker("closer", written.clone()).unwrap().split();
    start(spec).await.stop().await;
    assert_eq!(written.get(), (0..=CHAIN_STEPS_MAX).collect::<Vec<_>>());
    assert_eq!(closer.mailbox_stats().dead_letters, 2);
}

#[tokio::test(start_paused = true)]
async fn probe_waits_for_request_and_has_own_handles() {
    let mut probe = ActorProbe::<Journal>::default();
    let journal = probe.handle();
    assert_eq!(journal, probe.handle());
    assert_ne!(journal, ActorProbe::new().handle());

    let respond = async {
        let (JournalNote { number }, responder) = probe.expect().await;
        assert_eq!(number, 7);
        responder.send(3);
    };
    assert_eq!(tokio::join!(biased; respond, journal.note(7)).1, Ok(3));

    journal.note(8).cast().unwrap();
    assert_eq!(format!("{probe:?}"), "ActorProbe { waiting: 1 }");
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "JournalNote, and got no request within 30s")]
async fn probe_panics_without_request() {
    ActorProbe::<Journal>::new().expect::<JournalNote>().await;
}

#[test]
fn record_ignores_outdated_ends_and_refuses_result_after_its_own_end() {
    let probe = ActorProbe::<Journal>::new();
    let journal = probe.handle();
    journal.note(1).cast().unwrap();
    journal.0.close(0);
    journal.0.fail_start(ActorCallError::StartFailed);
    assert_eq!(journal.actor_availability(), Availability::Up);
    assert_eq!(journal.mailbox_stats().waiting, 1);

    drop(probe);
    let (responder, mut outcome) = Responder::local(call_time());
    let message = ActorRequest::<Journal>::into_message(JournalNote { number: 2 }, responder);
    let late = ActorEnvelope::new(message, EnvelopeOrigin::Own, SenderSpan::NONE);
    journal.0.push(journal.0.lock(), late);
    assert_eq!(outcome.try_recv(), Ok(Err(ActorCallError::Unavailable(Availability::Gone))));
    assert_eq!(journal.mailbox_stats().dead_letters, 2);
}

#[test]
fn watched_responder_keeps_time_cancellation_and_error_of_its_call() {
    let time = call_time();
    let (responder, mut outcome) = Responder::<u32>::local(time);
    let (responder, _owed) = responder.watched();
    assert_eq!(responder.time().map(|time| time.deadline), Some(time.deadline));
    assert_eq!(format!("{responder:?}"), "Responder { is_cancelled: false }");
    drop(responder);
    assert_eq!(outcome.try_recv(), Ok(Err(ActorCallError::NoReply)));

    let (responder, outcome) = Responder::<u32>::local(time);
    drop(outcome);
    assert!(responder.watched().0.is_cancelled());
}

/// Actor that responds to all waiting callers at once.
#[derive(Default)]
struct Gate {
    waiting: Vec<Responder<usize>>,
}

#[actor(crate = crate)]
impl Gate {
    async fn pass(&mut self, responder: Responder<usize>) {
        self.waiting.push(responder);
    }

    async fn open(&mut self) {
        self.waiting.drain(..).enumerate().for_each(|(place, responder)| responder.send(place));
    }
}

#[tokio::test(start_paused = true)]
async fn actor_on_demand_runs_while_it_owes_one_of_several_replies() {
    let gates = OnDemand::new("gates", 1, |_| Gate::unnamed_worker()).unwrap().idle_timeout(STEP);
    let text = format!("{gates:?}");
    assert!(text.starts_with(r#"OnDemand { supervisor: Supervisor { id: "gates","#), "{text}");
    assert!(text.ends_with("idle_timeout: Some(10ms), .. }"), "{text}");
    let (spec, gates) = gates.split();
    let _tree = start(spec).await;
    assert_eq!(format!("{gates:?}"), r#"OnDemandHandle(SupervisorHandle(Some("gates")))"#);

    let gate = gates.get("a").unwrap();
    let open = async {
        sleep(SECOND).await;
        gate.open().await
    };
    let short = Duration::from_millis(100);
    let replies = tokio::join!(biased; gate.pass().timeout(short), gate.pass(), open);
    assert_eq!(replies, (Err(ActorCallError::Timeout(short)), Ok(1), Ok(())));
}

#[tokio::test(start_paused = true)]
async fn actor_on_demand_with_invalid_policy_fails_to_start_and_logs_cause() {
    let log = TestLog::install();
    let make = |_: &str| Gate::unnamed_worker().restart(Restart::Temporary).significant(true);
    let (spec, gates) = OnDemand::new("gates", 1, make).unwrap().split();
    let _tree = start(spec).await;

    assert_eq!(gates.get("a").unwrap().open().await, Err(ActorCallError::StartFailed));
    let text = log.take();
    assert!(text.contains("refused the start") && text.contains("significant"), "{text}");
}

#[test]
fn key_keeps_record_of_faster_caller() {
    let other_caller = Arc::new(Mutex::new(None::<OnDemandHandle<Gate>>));
    let faster = Arc::new(Mutex::new(None));
    let (caller, result) = (Arc::clone(&other_caller), Arc::clone(&faster));
    let make = move |key: &str| {
        let gates = caller.lock().take();
        if let Some(gates) = gates {
            *result.lock() = Some(gates.get(key).unwrap());
        }
        Gate::unnamed_worker()
    };
    let (_spec, gates) = OnDemand::new("gates", 1, make).unwrap().split();
    *other_caller.lock() = Some(gates.clone());

    let slower = gates.get("a").unwrap();
    assert_eq!(faster.lock().take(), Some(slower.clone()));
    assert_eq!(gates.get("a").unwrap(), slower);
}

/// Actor with a method that no build has.
#[derive(Default)]
struct Partial;

#[actor(crate = crate)]
impl Partial {
    async fn present(&self) {}

    #[cfg(false)]
    async fn absent(&self) {}
}

#[test]
fn table_of_requests_omits_method_whose_cfg_does_not_hold() {
    struct Names(Vec<&'static str>);

    impl RequestTable<Partial> for Names {
        fn add<R: WireRequest<Partial>>(&mut self) {
            self.0.push(R::NAME);
        }
    }

    let mut names = Names(Vec::new());
    Partial::__list_requests(&mut names);
    assert_eq!(names.0, ["Present"]);
}

#[tokio::test(start_paused = true)]
async fn wait_for_capacity_ends_at_once_unless_mailbox_is_full() {
    let setup = Setup::with(|worker| worker.mailbox(Mailbox::default().capacity(1))).await;
    setup.occupy(SECOND).await;
    assert_eq!(setup.journal.0.wait_capacity(false).now_or_never(), Some(()));

    setup.journal.note(1).cast().unwrap();
    assert_eq!(setup.journal.0.wait_capacity(false).now_or_never(), None);
}
