//! The supervisor as an actor: what its own parts must do together.

mod adopted;
mod assumptions;
mod compat;
mod debug;
mod differential;
mod first_starts;
mod forwarding;
mod graceful;
mod ledger;
pub(crate) mod linked;
mod load;
mod mailboxes;
mod overrides;
mod ownership;
mod pauses;
mod policies;
mod receipts;
mod scripted;
mod specs;
mod stop_limits;
mod supervisors;
mod thread_local;
mod workers;

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};

use crate::path::{ChildId, Path};

use super::guard::records_below;
use super::{
    Availability, Backoff, ChildSpec, ExitReason, Init, Mailbox, RunningTree, Shutdown, Strategy,
    Supervisor, TaskSupervisor, TreeOptions, UnusedPolicy, WhileRestarting, Worker, WorkerPool,
};

/// Runs the other tasks until a condition holds. Paused time does not advance meanwhile.
pub(super) async fn yield_until(holds: impl Fn() -> bool) {
    while !holds() {
        tokio::task::yield_now().await;
    }
}

#[derive(Debug)]
struct Counter;

enum Msg {
    Add(u64),
    Get(RpcReplyPort<u64>),
    Panic,
}

impl Actor for Counter {
    type Msg = Msg;
    type State = u64;
    type Arguments = u64;

    async fn pre_start(&self, _: ActorRef<Msg>, start: u64) -> Result<u64, ActorProcessingErr> {
        Ok(start)
    }

    async fn handle(
        &self,
        _: ActorRef<Msg>,
        message: Msg,
        count: &mut u64,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            Msg::Add(n) => *count += n,
            Msg::Get(port) => drop(port.send(*count)),
            Msg::Panic => panic!("asked to"),
        }
        Ok(())
    }
}

fn counter() -> Worker<Counter> {
    Worker::new("counter", || (Counter, 0)).unwrap()
}

/// Starts a tree with one child.
async fn start(child: impl Into<ChildSpec>) -> RunningTree {
    Supervisor::new("top").unwrap().child(child).start(TreeOptions::default()).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn restart_running_starts_new_incarnation_and_keeps_siblings() {
    let worker = |id: &str| Worker::new(id, || (Counter, 10)).unwrap().split();
    let ((first, asked), (second, sibling)) = (worker("asked"), worker("sibling"));
    // With an intensity of zero, one restart that counted would end the supervisor.
    let root = Supervisor::new("top").unwrap().intensity(0, Duration::from_secs(1));
    let root = root.child(first).child(second).start(TreeOptions::default()).await.unwrap();
    asked.cast(Msg::Add(5)).unwrap();
    for incarnation in 2..5 {
        root.handle().restart_running(ChildId::new("asked").unwrap()).await.unwrap();
        assert_eq!(asked.wait_restarted(incarnation - 1).await, Some(incarnation));
        assert_eq!(asked.call(Msg::Get).await, Ok(10));
    }
    assert_eq!(sibling.incarnation(), 1);
    root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn handle_works_after_actor_panic() {
    let worker = Worker::new("counter", || (Counter, 10)).unwrap();
    let worker =
        worker.mailbox(Mailbox { absence: WhileRestarting::Stash(8), ..Mailbox::default() });
    let (spec, handle) = worker.split();
    let root = Supervisor::new("top").unwrap().strategy(Strategy::OneForAll).child(spec);
    let root = root.start(TreeOptions::default()).await.unwrap();
    handle.cast(Msg::Add(5)).unwrap();
    assert_eq!(handle.call(Msg::Get).await, Ok(15));
    handle.cast(Msg::Panic).unwrap();
    assert_eq!(handle.call(Msg::Get).await, Ok(10));
    assert_eq!(handle.incarnation(), 2);
    let stats = handle.stats();
    assert_eq!((stats.waiting, stats.accepted, stats.dead_letters), (0, 4, 0));
    assert_eq!((stats.refused, stats.unavailable), (0, 0));
    let reason = tokio::time::timeout(Duration::from_secs(20), root.stop()).await.unwrap();
    assert_eq!(reason, ExitReason::Shutdown);
    assert_eq!(handle.presence(), Availability::Down);
}

#[tokio::test(start_paused = true)]
async fn supervisor_refuses_second_child_with_running_spec() {
    let root = Supervisor::dynamic("top", 8).unwrap().start(TreeOptions::default()).await.unwrap();
    let (spec, handle) = Worker::unnamed(|| (Counter, 1)).split();
    root.handle().start_child(spec.clone()).await.unwrap();
    let refused = root.handle().start_child(spec).await.unwrap_err();
    assert!(refused.to_string().contains("already runs"), "{refused}");
    assert_eq!(handle.call(Msg::Get).await, Ok(1), "the first is not disturbed");
    root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn dynamic_supervisor_keeps_ids_unique_beside_those_that_it_gives() {
    use super::{AdminError, StartedChild};
    let root = Supervisor::dynamic("top", 8).unwrap().start(TreeOptions::default()).await.unwrap();
    let start = async |id: Option<&str>| {
        let worker = Worker::unnamed(|| (Counter, 1));
        let id = id.map(|id| ChildId::new(id).unwrap());
        let worker = id.into_iter().fold(worker, Worker::id);
        root.handle().start_child(worker).await.map(|started| match started {
            StartedChild::Running { id, .. } => id.to_string(),
            StartedChild::Ignored => "ignored".to_owned(),
        })
    };
    assert_eq!(start(None).await.unwrap(), "#0");
    assert_eq!(root.handle().which_child("#0").await.unwrap().id.as_str(), "#0");
    let refused = start(Some("#0")).await.unwrap_err();
    assert_eq!(refused, AdminError::AlreadyStarted(ChildId::new("#0").unwrap()));
    root.handle().terminate_child("#0").await.unwrap();
    assert_eq!(start(Some("#0")).await.unwrap(), "#0");
    assert_eq!(start(Some("#3")).await.unwrap(), "#3");
    assert_eq!(start(None).await.unwrap(), "#4", "the third number is taken by a given id");
    root.handle().terminate_child("#3").await.unwrap();
    assert!(root.handle().which_child("#3").await.is_err());
    root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn start_condition_is_checked_at_start_and_restart() {
    use super::AdminError;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    let may = Arc::new(AtomicBool::new(false));
    let asked = Arc::clone(&may);
    let (spec, handle) = Worker::new("counter", || (Counter, 1)).unwrap().split();
    let spec: ChildSpec = spec.start_if(move || match asked.load(Ordering::Relaxed) {
        true => Ok(()),
        false => Err(ExitReason::shutdown_with("not now")),
    });
    let root = Supervisor::dynamic("top", 8).unwrap().start(TreeOptions::default()).await.unwrap();
    let refused = root.handle().start_child(spec.clone()).await.unwrap_err();
    assert_eq!(refused, AdminError::StartFailed(ExitReason::shutdown_with("not now")));
    may.store(true, Ordering::Relaxed);
    root.handle().start_child(spec).await.unwrap();
    assert_eq!(handle.call(Msg::Get).await, Ok(1));
    may.store(false, Ordering::Relaxed);
    handle.cast(Msg::Panic).unwrap();
    // The failed starts are more than the supervisor allows for.
    assert!(matches!(root.wait().await, ExitReason::Meltdown { .. }));
    assert_eq!(handle.incarnation(), 1);
}

#[tokio::test(start_paused = true)]
async fn sender_waiting_for_full_stash_yields_to_other_tasks() {
    use super::{Backoff, Overflow};
    let mailbox = Mailbox {
        overflow: Overflow::Wait,
        absence: WhileRestarting::Stash(1),
        ..Mailbox::default()
    };
    let second = Duration::from_secs(1);
    let worker = Worker::new("counter", || (Counter, 0)).unwrap().mailbox(mailbox);
    let backoff = Backoff { jitter: 0.0, ..Backoff::exponential(second, second) };
    let (spec, handle) = worker.backoff(backoff).split();
    let root = Supervisor::new("top").unwrap().child(spec);
    let root = root.start(TreeOptions::default()).await.unwrap();
    let incarnation = handle.incarnation();
    handle.cast(Msg::Panic).unwrap();
    yield_until(|| handle.presence() != Availability::Up).await;
    for _ in 0..3 {
        handle.send(Msg::Add(1)).await.unwrap();
    }
    assert_eq!(handle.wait_restarted(incarnation).await, Some(incarnation + 1));
    assert_eq!(handle.call(Msg::Get).await, Ok(3));
    root.stop().await;
}

/// Message that panics when it is dropped without its reply port.
struct Bomb(Option<RpcReplyPort<()>>);

impl Drop for Bomb {
    fn drop(&mut self) {
        assert!(self.0.is_some(), "boom");
    }
}

struct Careless;

impl Actor for Careless {
    type Msg = Bomb;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Bomb>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        _: ActorRef<Bomb>,
        mut bomb: Bomb,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        match &mut bomb.0 {
            Some(port) if port.is_closed() => Err("nobody waits".into()),
            Some(_) => pending().await,
            None => Ok(()),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn actor_end_is_reported_when_message_panics_in_drop() {
    let (spec, handle) = Worker::new("careless", || (Careless, ())).unwrap().split();
    let root = Supervisor::new("top").unwrap().child(spec);
    let root = root.start(TreeOptions::default()).await.unwrap();
    let incarnation = handle.incarnation();
    let (port, reply) = tokio::sync::oneshot::channel();
    handle.cast(Bomb(Some(port.into()))).unwrap();
    tokio::task::yield_now().await;
    handle.cast(Bomb(None)).unwrap();
    handle.actor_ref().unwrap().kill();
    assert_eq!(handle.wait_restarted(incarnation).await, Some(incarnation + 1));
    assert!(reply.await.is_err());
    root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn longest_duration_is_valid_in_all_policies() {
    let max = Duration::MAX;
    let mailbox =
        Mailbox { absence: WhileRestarting::Wait(max), call_timeout: max, ..Mailbox::default() };
    let backoff = Backoff { reset_after: max, ..Backoff::exponential(max, max) };
    let worker = Worker::new("counter", || (Counter, 7)).unwrap().mailbox(mailbox).liveness(max);
    let (spec, counter) = worker.backoff(backoff).shutdown(Shutdown::Timeout(max)).split();
    let inner = Supervisor::new("inner").unwrap().intensity(1, max).liveness(max).child(spec);
    let (spec, inner) = inner.shutdown(Shutdown::Timeout(max)).split();
    let root = Supervisor::new("top").unwrap().intensity(0, max).child(spec);
    let root = root.start(TreeOptions::default()).await.unwrap();
    assert_eq!(counter.call(Msg::Get).await, Ok(7));
    counter.cast(Msg::Panic).unwrap();
    counter.wait_exit(1).await;
    let (count, retried) = tokio::join!(counter.call(Msg::Get), inner.retry_child("counter"));
    assert_eq!((count, retried), (Ok(7), Ok(())));
    assert_eq!(root.stop().await, ExitReason::Shutdown);
    assert_eq!(counter.wait_exit(2).await, Some(ExitReason::Shutdown));
}

#[tokio::test]
async fn later_hooks_keep_earlier_ones() {
    let calls = Arc::new(Mutex::new(Vec::new()));
    let hook = |name: &'static str| {
        let calls = Arc::clone(&calls);
        move |_: &ExitReason| calls.lock().push(name)
    };
    let init = |name| {
        let hook = hook(name);
        move |_: &_| {
            hook(&ExitReason::Normal);
            Ok(Init::Run)
        }
    };
    let worker = Worker::new("counter", || (Counter, 0)).unwrap().on_exit(hook("worker 1"));
    let worker = worker.on_exit(|_| panic!("out of paper")).on_exit(hook("worker 2"));
    let root = Supervisor::new("top").unwrap().init(init("init 1")).init(init("init 2"));
    let root = root.on_exit(hook("top 1")).on_exit(hook("top 2")).child(worker);
    root.start(TreeOptions::default()).await.unwrap().stop().await;
    assert_eq!(*calls.lock(), ["init 1", "init 2", "worker 1", "worker 2", "top 1", "top 2"]);
}

#[tokio::test(start_paused = true)]
async fn ended_dynamic_children_leave_nothing_behind() {
    let token = Arc::new(());
    let task = |id: &str, is_endless: bool| {
        let token = Arc::clone(&token);
        let run = move || {
            let _held = &token;
            async move { if is_endless { pending().await } else { Ok::<_, String>(()) } }
        };
        Worker::task(id, run).unwrap()
    };
    let (spec, churn) = Supervisor::dynamic("churn", 8).unwrap().restart_dynamic_children().split();
    let root = Supervisor::new("top").unwrap().child(spec);
    let root = root.start(TreeOptions::default()).await.unwrap();
    for round in 0..20 {
        let id = |kind: &str| format!("{kind}-{round}");
        let (spec, done) = task(&id("task"), false).split();
        churn.start_child(spec).await.unwrap();
        done.wait_exit(1).await;

        let (spec, rooms) = Supervisor::dynamic(id("rooms"), 8).unwrap().split();
        churn.start_child(spec).await.unwrap();
        let room = || Supervisor::new("room").unwrap().child(task("guest", true));
        rooms.start_child(room()).await.unwrap();

        let broken = Supervisor::new("broken").unwrap().init(|_| Err(ExitReason::Killed));
        let failing = Supervisor::new(id("failing")).unwrap().child(room()).child(broken);
        churn.start_child(failing).await.unwrap_err();

        let (spec, tasks) = TaskSupervisor::new(id("tasks"), 1).unwrap().split();
        churn.start_child(spec).await.unwrap();
        tasks.spawn(std::future::ready(Arc::clone(&token))).await.unwrap().join().await.unwrap();

        let pool = WorkerPool::new(id("pool"), 2, std::future::ready::<()>).unwrap();
        churn.start_child(pool.split().0).await.unwrap();
        for kind in ["rooms", "tasks", "pool"] {
            churn.terminate_child(id(kind).as_str()).await.unwrap();
        }
    }
    let path = Path::parse("churn").unwrap();
    assert!(churn.which_children().await.unwrap().is_empty());
    assert_eq!(root.supervisor_paths(), [Path::root(), path.clone()]);
    assert_eq!(records_below(&path).len(), 1, "ended actors are still listed");
    assert_eq!(Arc::strong_count(&token), 1, "functions of ended children are still stored");
    root.stop().await;
}

#[test]
fn check_of_overrides_refuses_only_paths_and_keys_without_effect() {
    let task = |id| Worker::task(id, pending::<std::io::Result<()>>).unwrap();
    let root = Supervisor::new("top")
        .unwrap()
        .child(Supervisor::new("jobs").unwrap().child(task("mail")))
        .child(Supervisor::dynamic("rooms", 8).unwrap());
    let check = |path| root.check_overrides(&toml::from_str(&format!("[{path:?}]")).unwrap());
    for path in ["root", "jobs", "jobs/mail", "*/mail", "jobs/*", "rooms/7/timer"] {
        assert_eq!(check(path), Ok(()), "{path}");
    }
    for path in ["job", "jobs/mails", "jobs/mail/*", "mail"] {
        let error = check(path).unwrap_err();
        assert_eq!(error.code(), crate::error_code::ErrorCode::Invalid);
        assert_eq!(error, UnusedPolicy::UnknownPath(Path::parse_pattern(path).unwrap()));
    }
    let worker = UnusedPolicy::WorkerFlag(Path::parse("jobs/mail").unwrap());
    for (table, expected) in [
        ("root.intensity = 9\n'*'.period = '1s'\n'rooms/7'.intensity = 9", Ok(())),
        ("'jobs/mail'.strategy = 'one_for_all'", Err(worker)),
        ("root.restart = 'transient'", Err(UnusedPolicy::RootPolicy)),
        ("root.backoff.max = '1s'", Err(UnusedPolicy::RootPolicy)),
    ] {
        assert_eq!(root.check_overrides(&toml::from_str(table).unwrap()), expected, "{table}");
    }
}
