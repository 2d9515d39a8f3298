//! Workers that run an async function.

use std::any::Any;
use std::fmt::Debug;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use ractor::{ActorProcessingErr, ActorRef};
use tokio::sync::watch;

use crate::blocking::current_actor;
use crate::child::{Launcher, StartContext};
use crate::guard::ExitGuard;
use crate::path::{ChildId, InvalidId};
use crate::policy::{Restart, Shutdown};
use crate::proto::ChildWork;
use crate::ractor_features::{LocalMessage, PlainActor};
use crate::stop_signal::StopSignal;

use super::background::BackgroundTask;
use super::record::WorkerRecord;
use super::{Start, Worker, WorkerLaunch, launcher};

type TaskFuture = BoxFuture<'static, Result<(), ActorProcessingErr>>;

/// Context in which the function of a [`TaskWorker`] runs.
pub(super) enum TaskMode {
    /// In the handler of [`RunTask`], which a stop has to kill.
    Handler(Mutex<Option<TaskFuture>>),
    /// In a task beside the actor. [`RunTask`] reports the end of that task.
    Background(BackgroundTask),
}

/// Actor that runs an async function. See [`Worker::task`].
pub struct TaskWorker(pub(super) TaskMode);

impl Debug for TaskWorker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TaskWorker")
    }
}

/// Message that starts the function of a [`TaskWorker`]. Only the worker itself can send it.
#[derive(Debug)]
pub struct RunTask(pub(super) ());

impl Worker<TaskWorker> {
    /// Creates a worker that runs an async function.
    ///
    /// After an error or a panic, the function is called again, as the supervisor restarts any
    /// failed worker. `Ok(())` ends the worker, unless it is [permanent](Restart::Permanent). A stop
    /// drops the future at its next await: see [`stoppable_task`](Self::stoppable_task) to finish work first. A [liveness](Self::liveness) bound limits the run time of
    /// the function. In a configuration, only the task's own path sets that bound, and no pattern does.
    ///
    /// ```
    /// use std::sync::atomic::{AtomicU32, Ordering};
    ///
    /// use macula_supervision::{ExitReason, Supervisor, TreeOptions, Worker};
    ///
    /// static CALLS: AtomicU32 = AtomicU32::new(0);
    ///
    /// async fn connect() -> Result<(), &'static str> {
    ///     if CALLS.fetch_add(1, Ordering::Relaxed) == 0 { Err("no route to host") } else { Ok(()) }
    /// }
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let (spec, task) = Worker::task("connect", connect)?.split();
    /// let tree = Supervisor::new("root")?.child(spec).start(TreeOptions::default()).await?;
    /// assert_eq!(task.wait_exit(2).await, Some(ExitReason::Normal));
    /// assert_eq!(CALLS.load(Ordering::Relaxed), 2);
    /// # tree.stop().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// On a node, pass the worker to `node.spawn`, or write `node.spawn_task("connect", connect)`.
    ///
    /// # Errors
    ///
    /// [`InvalidId`] if the id is invalid.
    pub fn task<F, E>(
        id: impl Into<String>,
        run: impl Fn() -> F + Send + Sync + 'static,
    ) -> Result<Self, InvalidId>
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<ActorProcessingErr> + 'static,
    {
        Ok(Self::task_with_id(ChildId::new(id.into())?, run))
    }

    /// Creates a [`task`](Self::task) that learns of its stop, and so can finish what it has begun.
    ///
    /// A stop sets the signal, and then waits for the function. After the [`shutdown`](Self::shutdown) limit, which is 5 s by
    /// default, the future is dropped.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// use macula_supervision::{StopSignal, Supervisor, TreeOptions, Worker};
    ///
    /// # async fn export_batch() -> std::io::Result<()> { Ok(()) }
    /// async fn export(stop: StopSignal) -> std::io::Result<()> {
    ///     loop {
    ///         export_batch().await?; // never cut short by a stop
    ///         tokio::select! {
    ///             () = stop.requested() => return Ok(()),
    ///             () = tokio::time::sleep(Duration::from_secs(60)) => {}
    ///         }
    ///     }
    /// }
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let root = Supervisor::new("root")?.child(Worker::stoppable_task("export", export)?);
    /// root.start(TreeOptions::default()).await?.stop().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`InvalidId`] if the id is invalid.
    pub fn stoppable_task<F, E>(
        id: impl Into<String>,
        run: impl Fn(StopSignal) -> F + Send + Sync + 'static,
    ) -> Result<Self, InvalidId>
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<ActorProcessingErr> + 'static,
    {
        // Each start replaces the sender, so a stop reaches the signal of the running incarnation.
        let current = Arc::new(Mutex::new(watch::Sender::new(false)));
        let sender = Arc::clone(&current);
        let run = Arc::new(run);
        let make = move |_context: &StartContext| {
            *sender.lock() = watch::Sender::new(false);
            let stop = StopSignal::of(&sender.lock());
            let run = Arc::clone(&run);
            let task = Box::pin(async move { run(stop).await.map_err(Into::into) });
            Ok(Start::Run(TaskWorker::in_handler(task), ()))
        };

        let mut worker = Self::build(Some(ChildId::new(id.into())?), make, task_launcher);
        worker.parts.messages.signal_stop = Some(Box::new(move || {
            current.lock().send_replace(true);
        }));
        Ok(worker.restart(Restart::Transient))
    }

    /// Creates a [`task`](Self::task) with a valid id.
    pub(crate) fn task_with_id<F, E>(
        id: ChildId,
        run: impl Fn() -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<ActorProcessingErr> + 'static,
    {
        let run = Arc::new(run);
        let make = move |_context: &StartContext| {
            let run = Arc::clone(&run);
            let task = Box::pin(async move { run().await.map_err(Into::into) });
            Ok(Start::Run(TaskWorker::in_handler(task), ()))
        };
        Self::build(Some(id), make, task_launcher)
            .restart(Restart::Transient)
            .shutdown(Shutdown::Brutal)
    }

    /// Creates a temporary worker that runs one future.
    pub(crate) fn one_off(task: TaskFuture) -> Self {
        Self::temporary(TaskWorker::in_handler(task), ()).shutdown(Shutdown::Brutal)
    }
}

impl TaskWorker {
    fn in_handler(task: TaskFuture) -> Self {
        Self(TaskMode::Handler(Mutex::new(Some(task))))
    }
}

/// Liveness count of a task that runs one job after the other, so that its bound limits each job.
///
/// The whole function is one handler, so the count is odd when the function begins.
pub(crate) struct JobLiveness(Option<Arc<WorkerRecord<RunTask>>>);

impl JobLiveness {
    /// Returns the count of the task whose function calls this.
    pub(crate) fn current() -> Self {
        let record = current_actor().and_then(ExitGuard::of).map(|guard| guard.end.child());
        Self(record.and_then(|record| (record as Arc<dyn Any + Send + Sync>).downcast().ok()))
    }

    /// Waits for the next job. The task counts as idle meanwhile. Only the end of the task may cancel the wait.
    pub(crate) async fn idle<T>(&self, next: impl Future<Output = T>) -> T {
        self.tick();
        let job = next.await;
        self.tick();
        job
    }

    fn tick(&self) {
        if let Some(record) = &self.0 {
            record.activity().tick();
        }
    }
}

/// Returns the kind of work of a child that belongs to no pool.
pub(crate) fn work_of(launcher: &Launcher) -> ChildWork {
    let record = launcher.record();
    if (&*record as &dyn Any).is::<WorkerRecord<RunTask>>() {
        return ChildWork::Task;
    }
    record.mailbox().map_or(ChildWork::Other, |mailbox| ChildWork::Messages(Box::new(mailbox)))
}

/// Has no type parameter and is not inlined, so that programs do not compile the actor again for their tasks.
#[inline(never)]
pub(super) fn task_launcher(launch: WorkerLaunch<TaskWorker>) -> Launcher {
    launcher(launch)
}

impl LocalMessage for RunTask {}

crate::impl_actor!(TaskWorker);

impl PlainActor for TaskWorker {
    type Msg = RunTask;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, myself: ActorRef<RunTask>, (): ()) -> Result<(), ActorProcessingErr> {
        match &self.0 {
            TaskMode::Handler(_) => myself.send_message(RunTask(()))?,
            TaskMode::Background(task) => task.report_end_to(myself),
        }
        Ok(())
    }

    async fn handle(
        &self,
        myself: ActorRef<RunTask>,
        RunTask(()): RunTask,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        match &self.0 {
            TaskMode::Handler(task) => {
                let task = task.lock().take();
                task.ok_or("the task has run already")?.await?;
            }
            TaskMode::Background(task) => return Err(task.reason.into()),
        }
        myself.stop(None);
        Ok(())
    }

    async fn post_stop(&self, _: ActorRef<RunTask>, (): &mut ()) -> Result<(), ActorProcessingErr> {
        if let TaskMode::Background(task) = &self.0 {
            task.stop().await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::time::Duration;

    use tokio::sync::Notify;

    use crate::{
        Availability, ChildSpec, ExitReason, RunningTree, Supervisor, TreeOptions, Worker,
    };

    async fn start(child: impl Into<ChildSpec>) -> RunningTree {
        let root = Supervisor::new("top").unwrap().intensity(5, Duration::from_secs(5));
        root.child(child).start(TreeOptions::default()).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn task_restarts_after_error_and_panic_and_ends_with_ok() {
        let calls = Arc::new(AtomicU32::new(0));
        let run = move || {
            let call = calls.fetch_add(1, Ordering::Relaxed);
            async move {
                match call {
                    0 => Err("no connection"),
                    1 => panic!("out of paper"),
                    _ => Ok(()),
                }
            }
        };
        let (spec, task) = Worker::task("task", run).unwrap().split();
        let root = start(spec).await;
        assert_eq!(task.wait_exit(3).await, Some(ExitReason::Normal));
        assert_eq!(task.wait_restarted(3).await, None, "a task that is done does not run again");
        assert_eq!(task.presence(), Availability::Down);
        root.stop().await;
    }

    #[tokio::test(start_paused = true)]
    async fn task_is_dropped_before_supervisor_has_stopped() {
        let (token, running) = (Arc::new(()), Arc::new(Notify::new()));
        let (shared, started) = (Arc::clone(&token), Arc::clone(&running));
        let run = move || {
            let (held, started) = (Arc::clone(&shared), Arc::clone(&started));
            async move {
                started.notify_one();
                std::future::pending::<()>().await;
                drop(held);
                Ok::<_, Infallible>(())
            }
        };
        let root = start(Worker::task("task", run).unwrap()).await;
        running.notified().await;
        assert_eq!(Arc::strong_count(&token), 3);
        assert_eq!(root.stop().await, ExitReason::Shutdown);
        assert_eq!(Arc::strong_count(&token), 2, "only the function itself is left");
    }

    #[test]
    fn debug_of_task_worker_omits_function() {
        let worker = super::TaskWorker::in_handler(Box::pin(std::future::pending()));
        assert_eq!(format!("{worker:?}"), "TaskWorker");
    }
}
