//! Permanent workers whose task runs beside the actor, so that the task can end in order.

use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use ractor::ActorRef;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::task::{JobLiveness, TaskMode, task_launcher};
use super::{RunTask, Start, TaskWorker, Worker};
use crate::exit::ExitReason;
use crate::path::{ChildId, InvalidId};

/// Creates a worker with this id. Each of its incarnations runs a task that `make` returns, and
/// drops the task at its end. `reason` is the worker's error when the task ends by itself.
///
/// # Errors
///
/// [`InvalidId`] if the id is not valid.
pub fn worker<F: Future<Output = ()> + Send + 'static>(
    id: &str,
    reason: &'static str,
    make: impl Fn() -> F + Send + Sync + 'static,
) -> Result<Worker<TaskWorker>, InvalidId> {
    stoppable(id, reason, Duration::ZERO, move |_stop| Ok(make()))
}

/// Creates a [`worker`] whose task has `timeout` to end after an orderly stop of the actor. The task
/// receives a channel that holds `true` from then on. An error of `make` is a failed start.
///
/// # Errors
///
/// [`InvalidId`] if the id is not valid.
pub fn stoppable<F: Future<Output = ()> + Send + 'static>(
    id: &str,
    reason: &'static str,
    timeout: Duration,
    make: impl Fn(watch::Receiver<bool>) -> Result<F, ExitReason> + Send + Sync + 'static,
) -> Result<Worker<TaskWorker>, InvalidId> {
    let start = move |_: &_| {
        let mut tasks = JoinSet::new();
        let stop = watch::Sender::new(false);
        let future: BoxFuture<'static, ()> = Box::pin(make(stop.subscribe())?);
        tasks.spawn(future);

        let task = BackgroundTask { reason, tasks: Mutex::new(tasks), stop, timeout };
        Ok(Start::Run(TaskWorker(TaskMode::Background(task)), ()))
    };
    Ok(Worker::build(Some(ChildId::new(id)?), start, task_launcher))
}

/// Waits until the actor is stopped gracefully.
///
/// # Cancel safety
///
/// If the future is dropped nothing is lost.
pub async fn stopped(stop: &mut watch::Receiver<bool>) {
    let is_stopped = stop.wait_for(|stops| *stops).await.is_ok();
    if !is_stopped {
        // After any other end of the actor, its task is dropped.
        std::future::pending::<()>().await;
    }
}

/// Runs the whole function of a [task](Worker::task) that serves as long as the node, so that no `liveness` limits it.
pub async fn endless<T>(function: impl Future<Output = T>) -> T {
    JobLiveness::current().idle(Box::pin(function)).await
}

/// Task of one incarnation, which is aborted when this value is dropped.
pub(super) struct BackgroundTask {
    /// Error of the worker if the task ends by itself.
    pub(super) reason: &'static str,
    tasks: Mutex<JoinSet<()>>,
    stop: watch::Sender<bool>,
    timeout: Duration,
}

impl BackgroundTask {
    /// Sends the actor a message when the task ends or panics.
    pub(super) fn report_end_to(&self, actor: ActorRef<RunTask>) {
        // The reporting task owns the running one, so an abort of the first aborts both.
        let mut tasks = self.tasks.lock();
        let mut running = std::mem::take(&mut *tasks);
        tasks.spawn(async move {
            drop(running.join_next().await);
            // An actor that has ended needs no message.
            drop(actor.cast(RunTask(())));
        });
    }

    /// Signals the stop to the task, and aborts the task after its timeout.
    pub(super) async fn stop(&self) {
        if !self.timeout.is_zero() {
            self.stop.send_replace(true);
            let mut tasks = std::mem::take(&mut *self.tasks.lock());
            drop(tokio::time::timeout(self.timeout, tasks.join_next()).await);
        }
    }
}
