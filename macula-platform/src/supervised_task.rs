//! Supervised actor that runs a task, and fails when the task ends.

use std::time::Duration;

use macula_core::path::InvalidId;
use macula_core::supervision::{ExitReason, Start, Worker};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Creates a worker with this id. Each of its incarnations runs a task that `make` returns, and
/// drops the task at its end. `reason` is the worker's error when the task ends by itself.
///
/// # Errors
///
/// [`InvalidId`] if the id is not valid.
pub(crate) fn worker<F: Future<Output = ()> + Send + 'static>(
    id: &str,
    reason: &'static str,
    make: impl Fn() -> F + Send + Sync + 'static,
) -> Result<Worker<SupervisedTask>, InvalidId> {
    stoppable(id, reason, Duration::ZERO, move |_stop| Ok(make()))
}

/// Creates a [`worker`] whose task has `timeout` to end after an orderly stop of the actor. The task
/// receives a channel that holds `true` from then on. An error of `make` is a failed start.
///
/// # Errors
///
/// [`InvalidId`] if the id is not valid.
pub(crate) fn stoppable<F: Future<Output = ()> + Send + 'static>(
    id: &str,
    reason: &'static str,
    timeout: Duration,
    make: impl Fn(watch::Receiver<bool>) -> Result<F, ExitReason> + Send + Sync + 'static,
) -> Result<Worker<SupervisedTask>, InvalidId> {
    Worker::with(id, move |_: &_| {
        let (mut tasks, stop) = (JoinSet::new(), watch::Sender::new(false));
        tasks.spawn(make(stop.subscribe())?);
        Ok(Start::Run(SupervisedTask(reason), RunningTask { tasks, stop, timeout }))
    })
}

/// Waits until the actor is stopped in order.
///
/// # Cancel safety
///
/// If the future is dropped nothing is lost.
pub(crate) async fn stopped(stop: &mut watch::Receiver<bool>) {
    let is_stopped = stop.wait_for(|stops| *stops).await.is_ok();
    if !is_stopped {
        // After any other end of the actor, its task is dropped.
        std::future::pending::<()>().await;
    }
}

/// Actor that runs a task.
#[derive(Debug)]
pub struct SupervisedTask(&'static str);

/// Message that the task has ended, though it should not.
#[derive(Debug)]
pub struct TaskEnded;

/// Task of one incarnation of the actor.
#[derive(Debug)]
pub struct RunningTask {
    tasks: JoinSet<()>,
    stop: watch::Sender<bool>,
    timeout: Duration,
}

impl Actor for SupervisedTask {
    type Msg = TaskEnded;
    type State = RunningTask;
    type Arguments = RunningTask;

    async fn pre_start(
        &self,
        myself: ActorRef<TaskEnded>,
        mut running: RunningTask,
    ) -> Result<RunningTask, ActorProcessingErr> {
        let mut tasks = std::mem::take(&mut running.tasks);
        running.tasks.spawn(async move {
            // A task that has panicked has ended, too.
            drop(tasks.join_next().await);
            // An actor that has ended needs no message.
            drop(myself.cast(TaskEnded));
        });
        Ok(running)
    }

    async fn handle(
        &self,
        _myself: ActorRef<TaskEnded>,
        TaskEnded: TaskEnded,
        _running: &mut RunningTask,
    ) -> Result<(), ActorProcessingErr> {
        Err(self.0.into())
    }

    async fn post_stop(
        &self,
        _myself: ActorRef<TaskEnded>,
        RunningTask { tasks, stop, timeout }: &mut RunningTask,
    ) -> Result<(), ActorProcessingErr> {
        if !timeout.is_zero() {
            stop.send_replace(true);
            // A task that takes longer is dropped with this state.
            drop(tokio::time::timeout(*timeout, tasks.join_next()).await);
        }
        Ok(())
    }
}
