//! Intensities of single workers, and policies that change while children run.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::path::{ChildId, Path};
use crate::{
    AutoShutdown, Availability, Backoff, ChildState, ExitReason, Handle, Overrides, PolicySource,
    Restart, RunningTree, Strategy, Supervisor, TreeOptions, Worker,
};

use super::{Counter, Msg, counter, start};

const MINUTE: Duration = Duration::from_secs(60);

pub(super) fn overrides(table: &str) -> Overrides {
    toml::from_str(table).unwrap()
}

fn named(id: &str) -> Worker<Counter> {
    counter().id(ChildId::new(id).unwrap())
}

/// Crashes a worker until it stays down, and returns the number of crashes, at most 20.
async fn crashes_until_down(worker: &Handle<Msg>) -> usize {
    for crashes in 1..20 {
        let incarnation = worker.incarnation();
        worker.cast(Msg::Panic).unwrap();
        if worker.wait_restarted(incarnation).await.is_none() {
            return crashes;
        }
    }
    20
}

#[tokio::test(start_paused = true)]
async fn worker_is_given_up_alone_and_returns_only_on_request() {
    let second = Duration::from_secs(1);
    for backoff in [Backoff::NONE, Backoff::exponential(second, second)] {
        let (limited, worker) = counter().intensity(2, MINUTE).backoff(backoff).split();
        let (spec, sibling) = named("sibling").split();
        let root = Supervisor::new("top")
            .unwrap()
            .strategy(Strategy::OneForAll)
            .child(limited)
            .child(spec);
        let root = root.start(TreeOptions::default()).await.unwrap();
        assert_eq!(crashes_until_down(&worker).await, 3);
        let info = root.handle().which_child("counter").await.unwrap();
        let reason = ExitReason::Meltdown { intensity: 2, period: MINUTE };
        assert_eq!((info.state, info.last_exit.as_deref()), (ChildState::Down, Some(&reason)));

        let incarnation = sibling.ready().await.unwrap();
        sibling.cast(Msg::Panic).unwrap();
        sibling.wait_restarted(incarnation).await.unwrap();
        assert_eq!(worker.presence(), Availability::Down);
        root.handle().restart_child("counter").await.unwrap();
        assert_eq!(crashes_until_down(&worker).await, 3);
    }
}

#[tokio::test(start_paused = true)]
async fn siblings_start_after_worker_is_given_up_for_failed_starts() {
    for strategy in [Strategy::OneForOne, Strategy::OneForAll, Strategy::RestForOne] {
        let is_broken = Arc::new(AtomicBool::new(false));
        let (limited, worker) = counter().intensity(2, MINUTE).split();
        let broken = Arc::clone(&is_broken);
        let limited = limited.start_if(move || match broken.load(Ordering::Relaxed) {
            true => Err(ExitReason::Killed),
            false => Ok(()),
        });
        let root = Supervisor::new("top").unwrap().strategy(strategy).child(named("earlier"));
        let root =
            root.child(limited).child(named("later")).start(TreeOptions::default()).await.unwrap();
        is_broken.store(true, Ordering::Relaxed);
        assert_eq!(crashes_until_down(&worker).await, 1);
        tokio::time::sleep(MINUTE).await;
        let states: Vec<_> =
            root.snapshot().await.children.iter().map(|child| child.state).collect();
        assert_eq!(
            states,
            [ChildState::Running, ChildState::Down, ChildState::Running],
            "{strategy:?}"
        );
        let restarts = root.handle().which_child("earlier").await.unwrap().restarts;
        assert_eq!(restarts, if strategy == Strategy::OneForAll { 2 } else { 0 });
    }
}

#[tokio::test(start_paused = true)]
async fn significant_worker_that_is_given_up_ends_supervisor() {
    let (spec, worker) =
        counter().intensity(0, MINUTE).restart(Restart::Transient).significant(true).split();
    let root =
        Supervisor::new("top").unwrap().auto_shutdown(AutoShutdown::AnySignificant).child(spec);
    let root = root.start(TreeOptions::default()).await.unwrap();
    worker.cast(Msg::Panic).unwrap();
    assert_eq!(root.wait().await, ExitReason::Shutdown);
}

#[tokio::test(start_paused = true)]
async fn id_of_given_up_dynamic_child_is_free() {
    let plain = Supervisor::dynamic("top", 1).unwrap();
    for (supervisor, listed) in [(plain.clone(), 0), (plain.restart_dynamic_children(), 1)] {
        let root = supervisor.start(TreeOptions::default()).await.unwrap();
        for _ in 0..2 {
            let (spec, worker) = counter().intensity(1, MINUTE).split();
            root.handle().start_child(spec).await.unwrap();
            assert_eq!(crashes_until_down(&worker).await, 2);
            assert_eq!(root.handle().which_children().await.unwrap().len(), listed);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn pattern_changes_intensity_of_worker_and_adds_none() {
    let overrides = overrides("root.intensity = 99\n'*'.intensity = 4\nown.intensity = 1");
    let workers =
        [named("own"), named("code").intensity(9, MINUTE), named("none")].map(Worker::split);
    let root = workers
        .iter()
        .map(|(spec, _)| spec.clone())
        .fold(Supervisor::new("top").unwrap(), Supervisor::child);
    let _root = root.start(TreeOptions { overrides, entropy: None }).await.unwrap();
    for ((_, worker), crashes) in workers.iter().zip([2, 5, 20]) {
        assert_eq!(crashes_until_down(worker).await, crashes);
    }
}

/// Returns the lines `key = value (source)` of a path.
pub(super) fn policy(root: &RunningTree, path: &str) -> Vec<String> {
    let values = root.observer().policy(&Path::parse(path).unwrap()).unwrap();
    let source = |source| match source {
        PolicySource::Override(path) => path.to_string(),
        other => format!("{other:?}"),
    };
    values
        .into_iter()
        .map(|it| format!("{} = {} ({})", it.key, it.value, source(it.source)))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn new_overrides_apply_to_running_children_and_can_be_removed() {
    let (spec, worker) = counter().restart(Restart::Transient).split();
    let (task, endless) =
        Worker::task("task", std::future::pending::<std::io::Result<()>>).unwrap().split();
    let root = start(Supervisor::new("jobs").unwrap().child(spec).child(task)).await;
    let before = policy(&root, "jobs/counter");
    let table = "jobs.intensity = 7\n'jobs/*'.shutdown = '1s'\n'jobs/task'.liveness = '4s'";
    root.observer().set_overrides(overrides(table)).unwrap();
    let expected = [
        "restart = transient (Code)",
        "shutdown = 1s (jobs/*)",
        "significant = false (Default)",
        "liveness = none (Default)",
        "backoff = none (Default)",
        "mailbox.capacity = 4096 (Default)",
        "mailbox.overflow = refuse (Default)",
        "mailbox.while_restarting = fail_fast (Default)",
        "mailbox.timeout = 5s (Default)",
        "supervisor.strategy = one_for_one (Default)",
        "supervisor.intensity = 7 (jobs)",
        "supervisor.period = 5s (Default)",
        "supervisor.auto_shutdown = never (Default)",
    ];
    assert_eq!(policy(&root, "jobs/counter"), expected);
    assert!(policy(&root, "jobs").contains(&"intensity = 7 (jobs)".to_owned()));
    assert_eq!(
        endless.wait_exit(1).await,
        Some(ExitReason::Hung { bound: Duration::from_secs(4) })
    );
    assert_eq!(worker.incarnation(), 1);

    root.observer().set_overrides(overrides("'jobs/counter'.intensity = 2")).unwrap();
    assert_eq!(crashes_until_down(&worker).await, 3);
    root.observer().set_overrides(Overrides::default()).unwrap();
    assert_eq!(policy(&root, "jobs/counter"), before);
    tokio::time::sleep(MINUTE).await;
    assert_eq!(endless.incarnation(), 2);
    assert_eq!(root.observer().policy(&Path::parse("jobs/nobody").unwrap()), None);
}

#[tokio::test(start_paused = true)]
async fn refused_overrides_name_child_and_change_nothing() {
    let root = start(Supervisor::new("jobs").unwrap().child(counter())).await;
    let before = policy(&root, "jobs");
    for (conflict, reason) in
        [("significant = true", "must be transient"), ("restart = 'temporary'", "to or from")]
    {
        let table = format!("root.intensity = 9\njobs.intensity = 9\n'jobs/counter'.{conflict}");
        let error = root.observer().set_overrides(overrides(&table)).unwrap_err().to_string();
        assert!(
            error.starts_with("the policy of jobs/counter cannot change") && error.contains(reason),
            "{error}"
        );
        assert_eq!(policy(&root, "jobs"), before);
    }
}

#[tokio::test(start_paused = true)]
async fn given_up_worker_stays_listed_after_failed_request_to_restart() {
    let root = Supervisor::dynamic("top", 1).unwrap().restart_dynamic_children();
    let root = root.start(TreeOptions::default()).await.unwrap();
    let make = |context: &crate::StartContext| match context.incarnation {
        2 => Err(ExitReason::Killed),
        _ => Ok(crate::Start::Run(Counter, 0)),
    };
    let (spec, worker) = Worker::with("counter", make).unwrap().intensity(0, MINUTE).split();
    root.handle().start_child(spec).await.unwrap();
    assert_eq!(crashes_until_down(&worker).await, 1);
    root.handle().restart_running("counter").await.unwrap_err();
    let last_exit = root.handle().which_child("counter").await.unwrap().last_exit.unwrap();
    assert_eq!(last_exit.kind(), "meltdown");
    root.handle().restart_running("counter").await.unwrap();
    assert_eq!(worker.call(Msg::Get).await, Ok(0));
    let endless = named("endless").intensity(1, Duration::ZERO);
    assert!(root.handle().start_child(endless).await.unwrap_err().to_string().contains("period"));
    let root = start(named("limited").intensity(1, MINUTE)).await;
    let refused = root.observer().set_overrides(overrides("limited.period = '0s'")).unwrap_err();
    assert!(refused.to_string().contains("limited"), "{refused}");
}
