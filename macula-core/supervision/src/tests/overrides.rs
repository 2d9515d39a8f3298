//! Effects of overrides: inherited values, the work that `liveness` limits, and mailboxes.

use std::future::pending;
use std::time::Duration;

use tokio::time::sleep;

use crate::clock::{Clock as _, TokioClock};
use crate::path::Path;
use crate::{
    Backoff, ChildSpec, ExitReason, Handle, Mailbox, Overflow, PoolError, Restart, RunningTree,
    SendError, Supervisor, TreeOptions, UnusedPolicy, WhileRestarting, Worker, WorkerPool,
};

use super::policies::{overrides, policy};
use super::{Msg, counter};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// Starts a child below `jobs`, which restarts it once at once, and then after 1 to 8 seconds.
async fn start(child: impl Into<ChildSpec>, table: &str) -> RunningTree {
    let backoff = Backoff { jitter: 0.0, ..Backoff::exponential(SECOND, SECOND * 8) };
    let jobs = Supervisor::new("jobs").unwrap().intensity(1, MINUTE).intensity_per_child();
    let root = Supervisor::new("top").unwrap().child(jobs.backoff(backoff).child(child));
    root.start(TreeOptions { overrides: overrides(table), entropy: None }).await.unwrap()
}

/// Crashes a worker, and returns the delay of its restart in milliseconds.
async fn crash(worker: &Handle<Msg>) -> Option<u128> {
    let begin = TokioClock.now();
    let incarnation = worker.incarnation();
    worker.cast(Msg::Panic).unwrap();
    worker.wait_restarted(incarnation).await?;
    Some((TokioClock.now() - begin).as_millis())
}

#[track_caller]
fn assert_shows(root: &RunningTree, path: &str, line: &str) {
    let lines = policy(root, path);
    assert!(lines.iter().any(|shown| shown == line), "no `{line}` in {lines:#?}");
}

#[tokio::test(start_paused = true)]
async fn omitted_backoff_values_come_from_supervisor() {
    for (backoff, delays) in [
        ("{ max = '2s' }", [0, 1_000, 2_000, 2_000]),
        ("{ max = '300ms' }", [0, 300, 300, 300]),
        ("{ reset_after = '0s' }", [0, 1_000, 1_000, 1_000]),
        ("{ initial = '3s' }", [3_000, 6_000, 8_000, 8_000]),
        ("{ initial = '9s' }", [9_000; 4]),
        // No setting of a child lets it restart without any limit.
        ("{ max = '0s' }", [0, 1_000, 2_000, 4_000]),
        ("{ initial = '0s' }", [0, 1_000, 2_000, 4_000]),
        ("'none'", [0, 1_000, 2_000, 4_000]),
    ] {
        for path in ["jobs/counter", "jobs/*"] {
            let (spec, worker) = counter().split();
            let _root = start(spec, &format!("'{path}'.backoff = {backoff}")).await;
            for delay in delays {
                assert_eq!(crash(&worker).await, Some(delay), "{path}: {backoff}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn initial_delay_of_pattern_sets_no_maximum() {
    let (spec, worker) = counter().split();
    let table = "'jobs/*'.backoff.initial = '1s'\n'jobs/counter'.backoff.initial = '2s'";
    let _root = start(spec, table).await;
    assert_eq!([crash(&worker).await, crash(&worker).await], [Some(2_000), Some(4_000)]);
}

#[tokio::test(start_paused = true)]
async fn inherited_backoff_follows_reload_and_shows_its_sources() {
    let root = start(counter(), "jobs.backoff.max = '5s'\n'jobs/*'.backoff.jitter = 0.5").await;
    assert_shows(&root, "jobs/counter", "supervisor.backoff.initial = 1s (Code)");
    assert_shows(&root, "jobs/counter", "supervisor.backoff.max = 5s (jobs)");
    assert_shows(&root, "jobs/counter", "supervisor.backoff.jitter = 0.5 (jobs/*)");

    let table = "jobs.backoff.max = '6s'\n'jobs/*'.backoff.initial = '2s'";
    root.observer().set_overrides(overrides(table)).unwrap();
    assert_shows(&root, "jobs/counter", "backoff.initial = 2s (jobs/*)");
    assert_shows(&root, "jobs/counter", "backoff.max = 6s (jobs)");
    assert_shows(&root, "jobs/counter", "backoff.jitter = 0 (Code)");
}

#[tokio::test(start_paused = true)]
async fn omitted_period_of_worker_comes_from_supervisor() {
    let (spec, worker) = counter().split();
    let root = start(spec, "jobs.period = '30s'\n'jobs/counter'.intensity = 1").await;
    assert_eq!(crash(&worker).await, Some(0));
    sleep(SECOND * 20).await;
    assert_eq!(crash(&worker).await, None);
    assert_shows(&root, "jobs/counter", "period = 30s (jobs)");
}

#[tokio::test(start_paused = true)]
async fn liveness_of_pattern_does_not_limit_run_time_of_task() {
    for restart in [Restart::Transient, Restart::Temporary] {
        let task = Worker::task("task", pending::<std::io::Result<()>>).unwrap();
        let (spec, task) = task.restart(restart).liveness(MINUTE).split();
        let root = start(spec, "'jobs/*'.liveness = '1s'").await;
        sleep(SECOND * 5).await;
        root.observer().set_overrides(overrides("'jobs/*'.liveness = '2s'")).unwrap();
        assert_shows(&root, "jobs/task", "liveness = 1m (Code)");
        assert_eq!(task.wait_exit(1).await, Some(ExitReason::Hung { bound: MINUTE }));
    }
}

#[tokio::test(start_paused = true)]
async fn liveness_does_not_limit_endless_task_of_node() {
    let run = || crate::background::endless(pending::<std::io::Result<()>>());
    let (spec, task) = Worker::task("task", run).unwrap().split();
    let _root = start(spec, "'jobs/task'.liveness = '1s'").await;
    tokio::time::timeout(MINUTE, task.wait_exit(1)).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn liveness_of_pool_worker_limits_one_call() {
    let (spec, pool) = WorkerPool::new("pool", 1, sleep).unwrap().split();
    let _root = start(spec, "'jobs/pool/*'.liveness = '1s'").await;
    for restarts in 0..2 {
        sleep(MINUTE).await;
        let calls = (0..10).map(|_| pool.call(SECOND / 2));
        futures_util::future::try_join_all(calls).await.unwrap();
        tokio::time::timeout(SECOND / 2, pool.call(MINUTE)).await.unwrap_err();
        sleep(MINUTE).await;
        assert_eq!(pool.supervisor().which_child("0").await.unwrap().restarts, restarts);

        let hung = PoolError::WorkerExited(ExitReason::Hung { bound: SECOND });
        assert_eq!(pool.call(MINUTE).await, Err(hung));
    }
}

#[test]
fn mailbox_values_come_from_most_specific_path() {
    let table = overrides(
        "'*'.mailbox = { capacity = 9, overflow = 'drop_oldest', while_restarting.stash = 3 }
         own.mailbox = { capacity = 2, while_restarting.wait = '1s' }",
    );
    let code = Mailbox::default().timeout(MINUTE);
    let at = |path| table.mailbox(&Path::parse(path).unwrap(), code);

    let dropping = code.overflow(Overflow::DropOldest);
    assert_eq!(at("own"), dropping.capacity(2).while_restarting(WhileRestarting::Wait(SECOND)));
    assert_eq!(at("other"), dropping.capacity(9).while_restarting(WhileRestarting::Stash(3)));
    assert_eq!(at("other/child"), code);
}

#[test]
fn mailbox_is_refused_where_no_actor_has_it() {
    let task = Worker::task("task", pending::<std::io::Result<()>>).unwrap();
    let rooms = Supervisor::dynamic("rooms", 1).unwrap();
    let root = Supervisor::new("top").unwrap().child(counter()).child(task).child(rooms);
    let check = |path| root.check_overrides(&overrides(&format!("'{path}'.mailbox.capacity = 1")));

    for path in ["counter", "*", "rooms/red"] {
        assert_eq!(check(path), Ok(()), "{path}");
    }
    for path in ["task", "rooms"] {
        assert_eq!(check(path), Err(UnusedPolicy::NoMailbox(Path::parse(path).unwrap())));
    }
    assert_eq!(check("root"), Err(UnusedPolicy::RootPolicy));
}

#[tokio::test(start_paused = true)]
async fn mailbox_values_show_their_sources() {
    let worker = counter().restart(Restart::Temporary).mailbox(Mailbox::default().timeout(SECOND));
    let table = "'jobs/*'.mailbox.capacity = 2\n'jobs/counter'.mailbox.while_restarting.stash = 3";
    let root = start(worker, table).await;
    assert_shows(&root, "jobs/counter", "mailbox.capacity = 2 (jobs/*)");
    assert_shows(&root, "jobs/counter", "mailbox.overflow = refuse (Default)");
    assert_shows(&root, "jobs/counter", "mailbox.while_restarting.stash = 3 (jobs/counter)");
    assert_shows(&root, "jobs/counter", "mailbox.timeout = 1s (Code)");
}

/// Returns the capacity at which the mailbox refuses a message, after the actor has emptied it again.
async fn capacity(worker: &Handle<Msg>) -> usize {
    let get = || Msg::Get(tokio::sync::oneshot::channel().0.into());
    let refusal = (0..100).find_map(|_| worker.cast(get()).err());
    let Some(SendError::Full { capacity, .. }) = refusal else { panic!("not full: {refusal:?}") };
    sleep(SECOND).await;
    capacity
}

#[tokio::test(start_paused = true)]
async fn configured_mailbox_applies_at_each_start() {
    let (spec, worker) = counter().mailbox(Mailbox::default().capacity(7)).split();
    let root = start(spec, "'jobs/*'.mailbox.capacity = 2").await;
    assert_eq!(capacity(&worker).await, 2);

    let table = "'jobs/*'.mailbox.while_restarting.stash = 1";
    root.observer().set_overrides(overrides(table)).unwrap();
    assert_eq!(capacity(&worker).await, 2);
    crash(&worker).await.unwrap();
    assert_eq!(capacity(&worker).await, 7);

    worker.cast(Msg::Panic).unwrap();
    worker.call(Msg::Get).await.expect("the stash keeps the call for the next incarnation");
}
