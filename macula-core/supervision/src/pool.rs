//! Pools: supervised workers that take calls from one bounded queue.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::path::{ChildId, InvalidId};
use crate::stopping::DrainHold;

use super::blocking::as_blocking_job;
use super::child::ChildSpec;
use super::exit::ExitReason;
use super::policy::{Backoff, Restart};
use super::promise::Promise;
use super::record::wait_for;
use super::supervisor::{Init, Supervisor, SupervisorHandle, SupervisorRecord};
use super::worker::{JobLiveness, TaskWorker, Worker, catch_panic};

/// Maximum number of workers of a pool.
pub const POOL_WORKERS_MAX: usize = 4_096;

/// Default length of the queue of a pool, in calls.
const QUEUE_LEN_MAX_DEFAULT: usize = 1_024;

/// Immediate restarts of a worker in [`PERIOD`]. Further ones are delayed by [`BACKOFF`], until a call succeeds.
const INTENSITY: u32 = 5;

/// The period of [`INTENSITY`].
const PERIOD: Duration = Duration::from_secs(10);

/// Delay of further restarts.
const BACKOFF: Backoff = Backoff::exponential(Duration::from_millis(100), Duration::from_secs(5));

/// Reason for a call that gets no thread.
const NO_THREAD: &str = "the system refuses a thread, and the job did not run: raise the limit on threads (`ulimit -u`, TasksMax, pids.max)";

/// Reason why a pool has no result for a call.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PoolError {
    /// The queue is full. The call did not run.
    #[error("the queue of the pool is full ({queue_len_max} jobs)")]
    Full {
        /// Capacity of the queue.
        queue_len_max: usize,
    },
    /// The worker ended while it ran the call: after a panic, for instance. Parts of the call may be
    /// done.
    #[error("the worker ended before the job was done: {0}")]
    WorkerExited(ExitReason),
    /// The pool does not run. Neither did the call, unless an earlier worker exited.
    #[error("the pool is not running")]
    Stopped,
}

/// Pool of supervised workers that run an async function, before its start.
///
/// Any free worker takes the next call. A call that panics ends its worker, which is restarted, and
/// affects no other call. The drain of a node waits for the running and queued calls of the pools in its workload tier.
///
/// On a node of `macula-workload`:
///
#[cfg_attr(not(doctest), doc = include_str!("../doc/worker_pool.md"))]
///
/// Without a node, with the crate `macula-supervision`:
///
/// ```
/// use macula_supervision::{PoolError, Supervisor, TreeOptions, WorkerPool};
///
/// async fn area((width, height): (u32, u32)) -> u32 {
///     width.checked_mul(height).expect("the area is too large")
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let (spec, pool) = WorkerPool::new("areas", 4, area)?.split();
/// let tree = Supervisor::new("root")?.child(spec).start(TreeOptions::default()).await?;
/// assert_eq!(pool.call((6, 7)).await, Ok(42));
/// assert!(matches!(pool.call((u32::MAX, 2)).await, Err(PoolError::WorkerExited(_))));
/// # tree.stop().await;
/// # Ok(())
/// # }
/// ```
#[doc(alias("poolboy", "router"))]
pub struct WorkerPool<Q, R> {
    supervisor: Supervisor,
    ids: Vec<ChildId>,
    backoff: Backoff,
    queue_len_max: usize,
    retry: Option<JobRetry<Q>>,
    run: JobFn<Q, R>,
}

/// Function that runs the calls of a pool.
enum JobFn<Q, R> {
    Async(Box<dyn Fn(Q) -> BoxFuture<'static, R> + Send + Sync>),
    /// The future completes when the call has ended on its thread, with the panic if there was one.
    Blocking(Box<dyn Fn(Q) -> BoxFuture<'static, Result<R, ExitReason>> + Send + Sync>),
}

/// Repetition of calls whose workers exited.
struct JobRetry<Q> {
    max: u32,
    copy: fn(&Q) -> Q,
}

impl<Q, R> Debug for WorkerPool<Q, R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WorkerPool")
            .field("supervisor", &self.supervisor)
            .field("workers", &self.ids.len())
            .field("queue_len_max", &self.queue_len_max)
            .finish_non_exhaustive()
    }
}

impl<Q: Send + 'static, R: Send + 'static> WorkerPool<Q, R> {
    /// Creates a pool of `workers` workers that run calls with an async function.
    ///
    /// The number of workers is at least 1 and at most [`POOL_WORKERS_MAX`].
    ///
    /// # Errors
    ///
    /// [`InvalidId`] if the id is invalid.
    pub fn new<F: Future<Output = R> + Send + 'static>(
        id: impl Into<String>,
        workers: usize,
        run: impl Fn(Q) -> F + Send + Sync + 'static,
    ) -> Result<Self, InvalidId> {
        Self::with_function(
            id.into(),
            workers,
            JobFn::Async(Box::new(move |job| Box::pin(run(job)))),
        )
    }

    /// Creates a pool of `workers` workers that run calls with a function that may block its thread.
    ///
    /// Calls run on the threads that Tokio has for blocking work, by default at most 512. So they delay no task. A call
    /// that has begun cannot be cancelled: its worker takes the next call when the function has returned. If Tokio has no
    /// such thread and the system refuses one, the call fails with [`PoolError::WorkerExited`], and does not run.
    ///
    /// ```
    /// use macula_supervision::{Supervisor, TreeOptions, WorkerPool};
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let (spec, pool) = WorkerPool::blocking("sums", 4, |last: u64| (1..=last).sum::<u64>())?.split();
    /// let tree = Supervisor::new("root")?.child(spec).start(TreeOptions::default()).await?;
    /// assert_eq!(pool.call(100).await, Ok(5_050));
    /// # tree.stop().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// On a node, pass the pool to `node.spawn_pool`, as in the example of [`WorkerPool`].
    ///
    /// # Errors
    ///
    /// [`InvalidId`] if the id is invalid.
    #[doc(alias = "spawn_blocking")]
    pub fn blocking(
        id: impl Into<String>,
        workers: usize,
        run: impl Fn(Q) -> R + Send + Sync + 'static,
    ) -> Result<Self, InvalidId> {
        let id = id.into();
        let run = Arc::new(run);
        let name = Arc::<str>::from(format!("a job of the pool {id}"));

        let start = move |job| -> BoxFuture<'static, _> {
            let run = Arc::clone(&run);
            let name = Arc::clone(&name);
            let run = move || as_blocking_job(&name, || catch_panic(|| run(job)));
            Box::pin(run_on_thread(run))
        };
        Self::with_function(id, workers, JobFn::Blocking(Box::new(start)))
    }

    fn with_function(id: String, workers: usize, run: JobFn<Q, R>) -> Result<Self, InvalidId> {
        let ids = 0..workers.clamp(1, POOL_WORKERS_MAX);
        let supervisor = Supervisor::new(id)?.intensity(INTENSITY, PERIOD).backoff(BACKOFF);
        Ok(Self {
            supervisor: supervisor.intensity_per_child().of_pool(),
            ids: ids.map(|index| ChildId::new(index.to_string())).collect::<Result<_, _>>()?,
            backoff: Backoff::NONE,
            queue_len_max: QUEUE_LEN_MAX_DEFAULT,
            retry: None,
            run,
        })
    }

    /// Sets how many calls can wait for a free worker. Further ones are refused. Default: 1,024.
    #[must_use]
    pub fn queue_len_max(self, queue_len_max: usize) -> Self {
        Self { queue_len_max, ..self }
    }

    /// Sets how often a call is attempted if its worker exits, the first attempt included. Default and minimum: 1.
    ///
    /// A call that ends each worker also gets so many attempts.
    #[doc(alias = "retries")]
    #[must_use]
    pub fn attempts_max(self, attempts: u32) -> Self
    where
        Q: Clone,
    {
        let retry = JobRetry { max: attempts.saturating_sub(1), copy: Q::clone };
        Self { retry: Some(retry), ..self }
    }

    /// Sets the delay before the restart of a worker. Default: none for 5 restarts in 10 seconds,
    /// then 0.1 to 5 seconds, until any call of the pool succeeds.
    ///
    /// A back-off that is set here delays every restart. A successful call resets it to its initial delay.
    #[must_use]
    pub fn backoff(self, backoff: Backoff) -> Self {
        Self { backoff, ..self }
    }

    /// Returns the spec for another supervisor's list, and the handle that runs calls.
    #[must_use]
    pub fn split(self) -> (ChildSpec, PoolHandle<Q, R>) {
        let Self { supervisor, ids, backoff, queue_len_max, retry, run } = self;
        let shared = Arc::new(PoolShared {
            queue: Mutex::new(JobQueue {
                jobs: BTreeMap::new(),
                next_serial: 0,
                running: 0,
                is_open: false,
            }),
            change: Notify::new(),
            workers: ids.len(),
            queue_len_max,
            retry,
            run,
            recovery: PoolRecovery::default(),
        });

        let opened = Arc::clone(&shared);
        let closed = Arc::clone(&shared);
        let supervisor = supervisor
            .init(move |_context| {
                opened.queue.lock().is_open = true;
                Ok(Init::Run)
            })
            .on_exit(move |_reason| closed.close());

        let workers = ids.into_iter().map(|id| worker(id, &shared).backoff(backoff));
        let (spec, supervisor) = workers.fold(supervisor, Supervisor::child).split();
        shared.recovery.supervisor.get_or_init(|| supervisor.downgrade());
        (spec, PoolHandle { shared, supervisor })
    }
}

/// Runs a call on a thread for blocking work.
async fn run_on_thread<R: Send + 'static>(
    job: impl FnOnce() -> Result<R, ExitReason> + Send + 'static,
) -> Result<R, ExitReason> {
    let job = Arc::new(Mutex::new(Some(job)));
    let queued = Arc::clone(&job);
    let run = move || {
        let job = queued.lock().take();
        job.map_or(Err(ExitReason::Cancelled), |job| job())
    };

    match catch_panic(|| crate::threads::spawn_job(run)) {
        Ok(ended) => ended.await.unwrap_or(Err(ExitReason::Cancelled)),
        // Tokio panics if it gets no thread, and leaves the task in its queue. A failed job must not run later.
        Err(panic) => {
            let is_withdrawn = job.lock().take().is_some();
            if is_withdrawn { Err(ExitReason::error(NO_THREAD)) } else { Err(panic) }
        }
    }
}

/// Returns a worker of a pool.
fn worker<Q: Send + 'static, R: Send + 'static>(
    id: ChildId,
    pool: &Arc<PoolShared<Q, R>>,
) -> Worker<TaskWorker> {
    let pool = Arc::clone(pool);
    let exited = Arc::clone(&pool);
    let reply = Promise::new(None);
    let current = reply.clone();
    Worker::task_with_id(id, move || run_jobs(Arc::clone(&pool), current.clone()))
        .restart(Restart::Permanent)
        .on_exit(move |reason| {
            exited.recovery.note_exit();
            reply.resolve(Err(PoolError::WorkerExited(reason.clone())));
        })
}

/// Runs one call after the other. `current` holds the reply to the call that runs.
async fn run_jobs<Q, R>(
    pool: Arc<PoolShared<Q, R>>,
    current: Promise<Result<R, PoolError>>,
) -> Result<(), ExitReason> {
    let liveness = JobLiveness::current();
    loop {
        let (job, _running) = liveness.idle(wait_for(&pool.change, || pool.take())).await;
        let PoolJob { input, reply, cancelled, hold } = job;
        current.set(reply);

        let output = match &pool.run {
            JobFn::Async(run) => tokio::select! {
                biased;
                output = run(input) => output,
                // The reply has no receiver any more. The next job replaces it.
                _ = cancelled => continue,
            },
            JobFn::Blocking(run) => run(input).await?,
        };
        pool.recovery.note_success();
        current.resolve(Ok(output));
        drop(hold);
    }
}

/// Hold on the drain, which all attempts of a call share.
type JobHold = Option<Arc<DrainHold>>;

/// Call that waits for a worker.
struct PoolJob<Q, R> {
    input: Q,
    reply: oneshot::Sender<Result<R, PoolError>>,
    /// Completes when the caller no longer waits.
    cancelled: oneshot::Receiver<Infallible>,
    hold: JobHold,
}

struct JobQueue<Q, R> {
    /// Waiting calls by their serial numbers, so the oldest is the first.
    jobs: BTreeMap<u64, PoolJob<Q, R>>,
    next_serial: u64,
    /// Number of calls that workers run.
    running: usize,
    /// True while the supervisor of the workers runs.
    is_open: bool,
}

/// State that the workers and the handles of a pool share.
struct PoolShared<Q, R> {
    queue: Mutex<JobQueue<Q, R>>,
    /// Notified once for each call.
    change: Notify,
    /// Number of workers.
    workers: usize,
    /// Maximum number of calls that wait while all workers are busy.
    queue_len_max: usize,
    retry: Option<JobRetry<Q>>,
    run: JobFn<Q, R>,
    recovery: PoolRecovery,
}

impl<Q, R> PoolShared<Q, R> {
    /// Queues a call. A cancelled call removes its own job, so a full queue refuses without a search.
    fn push(&self, job: PoolJob<Q, R>) -> Result<PoolTicket<'_, Q, R>, PoolError> {
        let mut queue = self.queue.lock();
        if !queue.is_open {
            return Err(PoolError::Stopped);
        }

        // A free worker takes its job a moment later.
        let free = self.workers.saturating_sub(queue.running);
        if queue.jobs.len() >= self.queue_len_max.saturating_add(free) {
            return Err(PoolError::Full { queue_len_max: self.queue_len_max });
        }

        let serial = queue.next_serial;
        queue.next_serial += 1;
        queue.jobs.insert(serial, job);
        drop(queue);

        self.change.notify_one();
        Ok(PoolTicket { pool: self, serial })
    }

    /// Takes the next call whose caller still waits.
    fn take(&self) -> Option<(PoolJob<Q, R>, RunningJob<'_, Q, R>)> {
        loop {
            let mut queue = self.queue.lock();
            let (_serial, job) = queue.jobs.pop_first()?;
            if !job.reply.is_closed() {
                queue.running += 1;
                return Some((job, RunningJob(self)));
            }

            // The job is dropped without the lock.
            drop(queue);
        }
    }

    /// Fails all waiting and later calls.
    fn close(&self) {
        let mut queue = self.queue.lock();
        queue.is_open = false;
        let jobs = std::mem::take(&mut queue.jobs);
        drop(queue);
        drop(jobs);
    }
}

/// End of the back-off of a pool at its next success, which shows that single inputs have caused the failures.
#[derive(Default)]
struct PoolRecovery {
    /// True if a worker has exited since the last success.
    has_failed: AtomicBool,
    supervisor: OnceLock<Weak<SupervisorRecord>>,
}

impl PoolRecovery {
    fn note_exit(&self) {
        self.has_failed.store(true, Ordering::Relaxed);
    }

    fn note_success(&self) {
        // The load comes first, so that the workers of a healthy pool do not write to a shared cache line.
        if self.has_failed.load(Ordering::Relaxed)
            && self.has_failed.swap(false, Ordering::Relaxed)
            && let Some(supervisor) = self.supervisor.get().and_then(Weak::upgrade)
        {
            supervisor.end_backoffs();
        }
    }
}

/// Guard that removes the job of a cancelled call from the queue, unless a worker has taken it.
struct PoolTicket<'a, Q, R> {
    pool: &'a PoolShared<Q, R>,
    serial: u64,
}

impl<Q, R> Drop for PoolTicket<'_, Q, R> {
    fn drop(&mut self) {
        let job = self.pool.queue.lock().jobs.remove(&self.serial);
        // The destructor of the input is code of the program, so it runs without the lock.
        drop(job);
    }
}

/// Call that a worker runs, until this is dropped.
struct RunningJob<'a, Q, R>(&'a PoolShared<Q, R>);

impl<Q, R> Drop for RunningJob<'_, Q, R> {
    fn drop(&mut self) {
        self.0.queue.lock().running -= 1;
    }
}

/// Handle that runs calls on a [`WorkerPool`]. Clones refer to the same pool.
pub struct PoolHandle<Q, R> {
    shared: Arc<PoolShared<Q, R>>,
    supervisor: SupervisorHandle,
}

impl<Q, R> Clone for PoolHandle<Q, R> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared), supervisor: self.supervisor.clone() }
    }
}

impl<Q, R> Debug for PoolHandle<Q, R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PoolHandle")
            .field("supervisor", &self.supervisor)
            .field("waiting", &self.waiting())
            .finish_non_exhaustive()
    }
}

impl<Q, R> PoolHandle<Q, R> {
    /// Returns the number of calls that wait for a free worker.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.shared.queue.lock().jobs.len()
    }

    /// Returns the supervisor of the workers.
    #[must_use]
    pub const fn supervisor(&self) -> &SupervisorHandle {
        &self.supervisor
    }
}

impl<Q: Send + 'static, R: Send + 'static> PoolHandle<Q, R> {
    /// Runs a call on the next free worker, and returns the result.
    ///
    /// # Errors
    ///
    /// [`PoolError`]. A call whose worker exits is repeated only if the pool has
    /// [`attempts_max`](WorkerPool::attempts_max).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, a waiting call does not run, and a running one is dropped at its next
    /// await. A running call of a [blocking](WorkerPool::blocking) pool continues.
    pub async fn call(&self, job: Q) -> Result<R, PoolError> {
        let hold = self.supervisor.hold_drain().map(Arc::new);
        let Some(JobRetry { max, copy }) = &self.shared.retry else {
            return self.run(job, hold).await;
        };

        for _ in 0..*max {
            let result = self.run(copy(&job), hold.clone()).await;
            if !matches!(result, Err(PoolError::WorkerExited(_))) {
                return result;
            }
        }
        // The last attempt needs no copy.
        self.run(job, hold).await
    }

    async fn run(&self, input: Q, hold: JobHold) -> Result<R, PoolError> {
        let (reply, result) = oneshot::channel();
        // Dropped with this future.
        let (_caller, cancelled) = oneshot::channel();
        let ticket = self.shared.push(PoolJob { input, reply, cancelled, hold })?;
        let result = result.await.unwrap_or(Err(PoolError::Stopped));

        // A job with a result has left the queue, so the ticket need not take the lock.
        std::mem::forget(ticket);
        result
    }
}

#[cfg(test)]
mod tests;
