//! Supervised one-off computations, with their results. Elixir's `Task.Supervisor`.

use std::collections::VecDeque;
use std::fmt::Debug;

use futures_util::stream::{self, BoxStream, StreamExt as _};
use tokio::sync::oneshot;

use crate::path::InvalidId;

use super::child::ChildSpec;
use super::error::AdminError;
use super::exit::ExitReason;
use super::promise::Promise;
use super::supervisor::{Supervisor, SupervisorHandle};
use super::worker::{Handle, RunTask, Worker};

/// Supervisor of tasks: a dynamic supervisor whose children are temporary computations.
///
/// A task that fails is not restarted, and its exit reason is returned to the caller that waits for
/// it. Tasks are killed when the supervisor stops. The drain of a node waits for the tasks in its workload tier.
///
/// ```
/// # use macula_supervision::{Supervisor, TaskSupervisor, TreeOptions};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let (spec, tasks) = TaskSupervisor::new("downloads", 100)?.split();
/// let tree = Supervisor::new("root")?.child(spec).start(TreeOptions::default()).await?;
/// let task = tasks.spawn(async { 6 * 7 }).await?;
/// assert_eq!(task.join().await, Ok(42));
/// # tree.stop().await;
/// # Ok(())
/// # }
/// ```
///
/// On a node, import from `macula_workload::supervision`, and call `node.spawn_child(spec)` instead of starting a tree.
#[derive(Debug)]
pub struct TaskSupervisor(Supervisor);

impl TaskSupervisor {
    /// Creates a supervisor of at most `tasks_max` tasks at a time.
    ///
    /// # Errors
    ///
    /// [`InvalidId`] if the id is invalid.
    pub fn new(id: impl Into<String>, tasks_max: usize) -> Result<Self, InvalidId> {
        Ok(Self(Supervisor::dynamic(id, tasks_max)?))
    }

    /// Returns the spec for another supervisor's list, and the handle that starts tasks.
    #[must_use]
    pub fn split(self) -> (ChildSpec, Tasks) {
        let (spec, supervisor) = self.0.split();
        (spec, Tasks(supervisor))
    }
}

/// Starts tasks under a [`TaskSupervisor`].
#[derive(Debug, Clone)]
pub struct Tasks(SupervisorHandle);

impl Tasks {
    /// Starts a task that is killed when the returned [`Task`] is dropped.
    ///
    /// # Errors
    ///
    /// [`AdminError::ChildrenMax`] if as many tasks as allowed run, or an error if the supervisor
    /// is not running. The future was dropped unpolled.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it is ready, the task may run to its end all the same.
    pub async fn spawn<F>(&self, future: F) -> Result<Task<F::Output>, AdminError>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        self.start(future, true).await
    }

    /// Starts a task that continues when the returned [`Task`] is dropped.
    ///
    /// # Errors
    ///
    /// As [`spawn`](Self::spawn).
    ///
    /// # Cancel safety
    ///
    /// As [`spawn`](Self::spawn).
    #[doc(alias = "async_nolink")]
    pub async fn spawn_nolink<F>(&self, future: F) -> Result<Task<F::Output>, AdminError>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        self.start(future, false).await
    }

    /// Runs one task for each item, at most `tasks_max` at a time, and gives the results in the
    /// order of the items. Nothing runs ahead by more than that: the stream is pulled.
    #[must_use]
    #[doc(alias = "async_stream")]
    pub fn stream<I, W, F>(&self, items: I, tasks_max: usize, work: W) -> TaskStream<I, W, F>
    where
        I: Iterator,
        W: FnMut(I::Item) -> F,
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let tasks_max = tasks_max.max(1);
        TaskStream { tasks: self.clone(), items, work, tasks_max, started: VecDeque::new() }
    }

    /// Returns the supervisor of the tasks.
    #[must_use]
    pub const fn supervisor(&self) -> &SupervisorHandle {
        &self.0
    }

    async fn start<F>(&self, future: F, linked: bool) -> Result<Task<F::Output>, AdminError>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let (sender, result) = oneshot::channel();
        let promise = Promise::new(Some(sender));
        let on_exit = promise.clone();

        let hold = self.0.hold_drain();
        let worker = Worker::one_off(Box::pin(async move {
            promise.resolve(Ok(future.await));
            drop(hold);
            Ok(())
        }));
        let worker = worker.on_exit(move |reason| on_exit.resolve(Err(reason.clone())));

        let (spec, handle) = worker.split();
        self.0.start_child(spec).await?;
        Ok(Task { result, handle, linked })
    }
}

/// Running task, whose result can be waited for.
#[derive(Debug)]
pub struct Task<T> {
    result: oneshot::Receiver<Result<T, ExitReason>>,
    handle: Handle<RunTask>,
    /// True if the task is killed when this value is dropped.
    linked: bool,
}

impl<T> Task<T> {
    /// Waits for the result. Afterwards, another task can be started in place of this one.
    ///
    /// # Errors
    ///
    /// The exit reason of a task that ended without a result.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, a task that was started with [`Tasks::spawn`] is killed.
    pub async fn join(mut self) -> Result<T, ExitReason> {
        let result = (&mut self.result).await.unwrap_or(Err(ExitReason::Cancelled));
        // A task is temporary, so its only incarnation is the first.
        self.handle.wait_exit(1).await;
        result
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        if self.linked
            && let Some(actor) = self.handle.actor_ref()
        {
            actor.kill();
        }
    }
}

/// Results of many tasks, in the order of their items. See [`Tasks::stream`].
pub struct TaskStream<I, W, F: Future> {
    tasks: Tasks,
    items: I,
    work: W,
    tasks_max: usize,
    /// Tasks in the order of their items, and the reasons of those that could not be started.
    started: VecDeque<Result<Task<F::Output>, ExitReason>>,
}

impl<I, W, F: Future> Debug for TaskStream<I, W, F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TaskStream").field("tasks_max", &self.tasks_max).finish_non_exhaustive()
    }
}

impl<I, W, F> TaskStream<I, W, F>
where
    I: Iterator,
    W: FnMut(I::Item) -> F,
    F: Future<Output: Send + 'static> + Send + 'static,
{
    /// Returns the next result, or `None` after that of the last item.
    ///
    /// A task that could not be started for lack of capacity is an error of its own item. The exit
    /// reason names the refusal.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, a result that was about to be returned is lost, and its task
    /// killed.
    pub async fn next(&mut self) -> Option<Result<F::Output, ExitReason>> {
        while self.started.len() < self.tasks_max {
            let Some(item) = self.items.next() else { break };
            let task = self.tasks.spawn((self.work)(item)).await;
            self.started.push_back(task.map_err(|error| ExitReason::from_error(&error)));
        }

        Some(match self.started.pop_front()? {
            Ok(task) => task.join().await,
            Err(reason) => Err(reason),
        })
    }

    /// Returns a stream of what [`next`](Self::next) returns.
    pub fn into_stream(self) -> BoxStream<'static, Result<F::Output, ExitReason>>
    where
        I: Send + 'static,
        I::Item: Send,
        W: Send + 'static,
    {
        Box::pin(stream::unfold(self, |mut all| async { Some((all.next().await?, all)) }).fuse())
    }
}
