//! Actor that works on one queue: it does the IO of the [machine](crate::proto).
//!
//! The actor runs on the node's runtime for jobs, and the handlers on that of the program. So no handler delays a renewal.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use macula_core::clock::TokioClock;
use macula_core::driver::{
    Effects, InputQueue, InputQueueInternals as _, MachineActor, MachineParts,
};
use macula_core::stopping::DrainHold;
use macula_core::supervision::{ChildSpec, ChildSpecInternals as _, Shutdown, Worker};
use macula_platform_entity::{
    EntityAddress, EntityAddressInternals as _, EntityRuntimeInternals as _, Error,
};
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinSet};

use crate::attempt::AttemptRunner;
use crate::client::{Jobs, LocalQueue, SuspectJobGuard, address};
use crate::compat::SeparateWaits;
use crate::config::QueueSpec;
use crate::limits::PULL_INTERVAL;
use crate::proto::{Input, JobPuller, Output, STOP_TIMEOUT};
use crate::record::JobClaim;
use crate::rest::WorkerRest;
use crate::rows::{JobEntry, job_id};
use crate::signal::{AttemptPhase, AttemptSignal};
use crate::wire::{DeclareReply, JobPull, PullReply, QueueDeclaration, Request, TIMEOUT};
use crate::worker_lease::WorkerLease;

/// Problem of a worker that has [deferred](crate::deferred) results.
const DEFERRAL_REASON: &str = "the store has no space for the reports of jobs, so their results wait on this node: \
    raise the quota or delete data";

/// Time after which a suspect that still runs no longer keeps other suspects from its node.
const SUSPECT_TRIAL: Duration = Duration::from_secs(600);

/// Returns the worker of a queue, whose handlers run on the runtime `program`.
///
/// # Errors
///
/// [`Error::Invalid`] for invalid options, and [`Error::Forbidden`] without the right to the queue.
pub fn queue_worker(jobs: &Jobs, spec: QueueSpec, program: Handle) -> Result<ChildSpec, Error> {
    worker_with(jobs, spec, program, None)
}

/// Returns a further worker, whose id is unique. Once `is_lost` is set, its stop gives no job back.
///
/// # Errors
///
/// As [`queue_worker`].
pub fn further_worker(
    jobs: &Jobs,
    spec: QueueSpec,
    program: Handle,
    is_lost: Arc<AtomicBool>,
) -> Result<ChildSpec, Error> {
    worker_with(jobs, spec, program, Some(is_lost))
}

fn worker_with(
    jobs: &Jobs,
    spec: QueueSpec,
    program: Handle,
    is_lost: Option<Arc<AtomicBool>>,
) -> Result<ChildSpec, Error> {
    let queue = spec.check()?;
    jobs.0.entities.check_access(&queue)?;

    // A node can have many further workers for one queue, so each gets a random name.
    let is_further = is_lost.is_some();
    let name = if is_further {
        let number = jobs.0.rng.lock().next_u64();
        address(None, &format!("{:.32}@{number:016x}", queue.id()))?
    } else {
        queue.clone()
    };
    let id = name.child_id().map_err(|error| Error::Invalid(error.to_string()))?;
    let lease = spec.lease;
    let slots = if spec.handler.is_some() { spec.concurrency_max } else { 0 };

    // The client of a gateway chooses the tenant of its worker, and a name alone must create neither a record nor series.
    let has_settings = spec.declaration.options.is_some() || !spec.declaration.schedules.is_empty();
    let creates_queue = !is_further || queue.tenant().is_empty() || has_settings;
    let hold_name = format!("jobs of {}", queue.id()).into();
    let runner = AttemptRunner::new(queue, spec, Arc::clone(&jobs.0.output));
    if creates_queue {
        runner.metrics();
    }

    let link = Arc::new(QueueLink {
        jobs: jobs.clone(),
        runner,
        program,
        creates_queue,
        is_declared: AtomicBool::new(false),
        name,
        hold_name,
        is_lost: is_lost.unwrap_or_default(),
    });
    let worker = Worker::unnamed(move || {
        // Each input stands for a request or a job, so their number is bounded. Attempts that end together wake the actor once.
        let inbox = InputQueue::batching(1);
        let id = link.jobs.0.rng.lock().next_u64();
        let machine = JobPuller::new(id, lease, slots, link.runner.spec.dependencies.len());
        let effects = PullerEffects::new(Arc::clone(&link), inbox.clone());
        (MachineActor::default(), MachineParts::new(machine, effects, TokioClock, inbox))
    });

    let worker = worker.id(id).shutdown(Shutdown::Timeout(STOP_TIMEOUT + Duration::from_secs(1)));
    Ok(ChildSpec::from(worker).on_runtime(jobs.0.runtime.clone()))
}

/// Connection of a worker to its queue, which outlasts a restart of the actor.
struct QueueLink {
    jobs: Jobs,
    runner: AttemptRunner,
    program: Handle,
    /// False if the worker declares nothing, and waits until a producer or another worker has created the queue.
    creates_queue: bool,
    is_declared: AtomicBool,
    /// Name of the worker on its node. The first worker has that of its queue.
    name: EntityAddress,
    /// Name under which a drain waits for the jobs of the worker.
    hold_name: Arc<str>,
    is_lost: Arc<AtomicBool>,
}

impl QueueLink {
    /// Sends a declaration or a pull, and keeps its error for the health check.
    async fn send<T: DeserializeOwned>(&self, request: &mut Request, limit: Duration) -> Option<T> {
        let queue = &self.runner.queue;
        let mut reply = request.send(&self.jobs.0.entities, queue, limit).await;
        if let (Err(Error::Full(_)), Some(saves_space)) = (&reply, request.saves_space()) {
            *saves_space = true;
            reply = request.send(&self.jobs.0.entities, queue, limit).await;
        }
        if let (Err(Error::Full(_)), Request::Pull(pull)) = (&reply, &mut *request)
            && !pull.defers_reports
        {
            pull.defers_reports = true;
            reply = request.send(&self.jobs.0.entities, queue, limit).await;
        }

        self.jobs.0.local.send_if_modified(|all| {
            let Some(local) = all.get_mut(&self.name) else { return false };
            let error = reply.as_ref().err().cloned();
            if let Request::Pull(pull) = &*request {
                let deferral = || Error::Full(DEFERRAL_REASON.to_owned());
                local.pull_error = error.or_else(|| pull.defers_reports.then(deferral));
            } else {
                local.declare_error = error;
            }

            // Only the outbox waits for a change, and only for the end of the start.
            mem::take(&mut local.is_starting)
        });
        reply.ok()
    }

    async fn declare(self: Arc<Self>) -> Input {
        if !self.creates_queue {
            return Input::Declared(Some(DeclareReply { tick_delay: None }));
        }

        let is_start = !self.is_declared.load(Ordering::Relaxed);
        let node = self.jobs.0.telemetry.get().map(|telemetry| telemetry.node.clone());
        let declaration =
            QueueDeclaration { is_start, node, ..self.runner.spec.declaration.clone() };
        let reply = self.send(&mut Request::Declare(declaration), TIMEOUT).await;
        self.is_declared.fetch_or(reply.is_some(), Ordering::Relaxed);
        Input::Declared(reply)
    }

    async fn pull(
        self: Arc<Self>,
        pull: JobPull,
        timeout: Duration,
        waits: Arc<SeparateWaits>,
    ) -> Input {
        let serial = pull.serial;
        let mut request = Request::Pull(pull);
        let mut reply = self.send(&mut request, timeout).await;
        if let (Request::Pull(pull), Some(reply)) = (&request, &mut reply) {
            waits.adapt(pull, reply).await;
        }
        Input::Pulled { serial, reply }
    }

    /// Ends the wait of a pull whose worker has ended without a stop. Otherwise the next job would wait for that worker's lease.
    async fn withdraw(self: Arc<Self>, waiting: JobPull) {
        let last =
            JobPull { serial: waiting.serial + 1, slots: 0, wait_ms: 0, replaces: None, ..waiting };
        let request = Request::Pull(last);
        drop(
            request
                .send::<PullReply>(&self.jobs.0.entities, &self.runner.queue, PULL_INTERVAL)
                .await,
        );
    }
}

/// Attempt on its way to the runtime of the program.
struct PendingAttempt {
    claim: JobClaim,
    job: JobEntry,
    signal: AttemptSignal,
    suspect: Option<SuspectJobGuard>,
}

impl PendingAttempt {
    /// Starts the attempt as one of some tasks.
    fn spawn(self, tasks: &mut JoinSet<()>, link: &Arc<QueueLink>, inbox: &InputQueue<Input>) {
        let Self { claim, job, signal, suspect } = self;
        let own_link = Arc::clone(link);
        let inbox = inbox.clone();
        let attempt = async move {
            let QueueLink { jobs, runner, .. } = &*own_link;
            runner.run(jobs.0.telemetry.get(), claim, job, signal, inbox).await;
        };

        // A task is copied several times, so only that of a suspect has the memory for a trial.
        let Some(suspect) = suspect else {
            tasks.spawn_on(attempt, &link.program);
            return;
        };
        let trial = async move {
            let mut attempt = Box::pin(attempt);
            let is_over = tokio::time::timeout(SUSPECT_TRIAL, &mut attempt).await.is_ok();
            drop(suspect);
            if !is_over {
                attempt.await;
            }
        };
        tasks.spawn_on(trial, &link.program);
    }
}

struct StartedAttempt {
    number: u32,
    signal: AttemptSignal,
}

struct PullerEffects {
    link: Arc<QueueLink>,
    inbox: InputQueue<Input>,
    cancels: BTreeMap<JobClaim, StartedAttempt>,
    /// Attempts of the actor's current turn, which start together at its end.
    pending: Vec<PendingAttempt>,
    drain_hold: Option<DrainHold>,
    rest: Arc<WorkerRest>,
    separate_waits: Arc<SeparateWaits>,
    /// Task of the last pull.
    pull_task: Option<AbortHandle>,
    /// The pull in flight, if it waits for a job. None of its jobs has started.
    waiting: Option<JobPull>,
    tasks: JoinSet<()>,
    is_stopped: bool,
}

impl PullerEffects {
    fn new(link: Arc<QueueLink>, inbox: InputQueue<Input>) -> Self {
        let local = LocalQueue { is_starting: true, ..LocalQueue::default() };
        link.jobs.0.local.send_modify(|all| drop(all.insert(link.name.clone(), local)));

        let mut tasks = JoinSet::new();
        let drain = link.jobs.0.drain.clone();
        let drains = inbox.clone();
        tasks.spawn(async move {
            loop {
                drain.begun().await;
                drains.push_unbounded(Input::Drain(true));
                drain.cancelled().await;
                drains.push_unbounded(Input::Drain(false));
            }
        });

        for follow in &link.runner.spec.dependencies {
            tasks.spawn(follow(inbox.clone()));
        }

        let rest = Arc::<WorkerRest>::default();
        let entities = link.jobs.0.entities.clone();
        let queue = link.runner.queue.clone();
        let separate_waits = Arc::new(SeparateWaits::new(entities.clone(), queue.clone()));
        let declaration = link.creates_queue.then(|| link.runner.spec.declaration.clone());
        tasks.spawn(Arc::clone(&rest).follow(entities, queue, declaration, inbox.clone()));

        Self {
            link,
            inbox,
            cancels: BTreeMap::new(),
            pending: Vec::new(),
            drain_hold: None,
            rest,
            separate_waits,
            pull_task: None,
            waiting: None,
            tasks,
            is_stopped: false,
        }
    }

    fn spawn(&mut self, work: impl Future<Output = Input> + Send + 'static) -> AbortHandle {
        while self.tasks.try_join_next().is_some() {}
        let inbox = self.inbox.clone();
        self.tasks.spawn(async move { inbox.push_unbounded(work.await) })
    }

    fn pull(&mut self, pull: JobPull, timeout: Duration) {
        self.cancels.retain(|_, attempt| attempt.signal.phase() != AttemptPhase::Over);
        if let Some(replaced) = self.pull_task.take() {
            replaced.abort();
        }

        let link = Arc::clone(&self.link);
        let takes_suspect = !link.jobs.0.suspects.is_any_running();
        let node = Some(link.jobs.0.entities.node_id());
        let pull = JobPull { takes_suspect, node, ..pull };
        let waits_for_job = pull.wait_ms > 0 && pull.slots > 0;
        self.waiting = waits_for_job.then(|| pull.clone());

        let waits = Arc::clone(&self.separate_waits);
        self.pull_task = Some(self.spawn(link.pull(pull, timeout, waits)));
    }

    fn run(&mut self, claim: JobClaim, job: JobEntry) {
        self.waiting = None;
        let signal = AttemptSignal::default();
        let number = job.attempts().saturating_add(1);
        self.cancels.insert(claim, StartedAttempt { number, signal: signal.clone() });

        let suspect = job.is_suspect().then(|| self.link.jobs.0.suspects.start());
        self.pending.push(PendingAttempt { claim, job, signal, suspect });
    }

    /// Starts the pending attempts. Several ones are spawned by a task of the program, because each spawn from here may wake a thread.
    fn start_pending(&mut self) {
        if self.pending.len() <= 1 {
            if let Some(attempt) = self.pending.pop() {
                attempt.spawn(&mut self.tasks, &self.link, &self.inbox);
            }
            return;
        }

        let pending = mem::take(&mut self.pending);
        let link = Arc::clone(&self.link);
        let inbox = self.inbox.clone();
        let start_all = async move {
            // The end of the actor aborts this task, and with it the attempts.
            let mut tasks = JoinSet::new();
            for attempt in pending {
                attempt.spawn(&mut tasks, &link, &inbox);
            }
            while tasks.join_next().await.is_some() {}
        };
        self.tasks.spawn_on(start_all, &self.link.program);
    }

    fn cancel(&self, claim: JobClaim, phase: AttemptPhase, cause: &str) {
        let Some(attempt) = self.cancels.get(&claim) else { return };
        if attempt.signal.advance(phase) == AttemptPhase::Running {
            let job = job_id(self.link.runner.queue.id(), claim.job);
            tracing::warn!(job, attempt = attempt.number, cause, "cancelled an attempt of a job");
        }
    }
}

impl Effects<JobPuller> for PullerEffects {
    fn apply(&mut self, _now: Instant, output: Output, _inbox: &InputQueue<Input>) {
        let link = Arc::clone(&self.link);
        match output {
            Output::Declare => {
                self.spawn(Arc::clone(&self.rest).declare(Box::pin(link.declare())));
            }
            Output::Pull(pull, timeout) => self.pull(pull, timeout),
            Output::Run(claim, job) => self.run(claim, job),
            Output::Cancel(claim, cause) => self.cancel(claim, AttemptPhase::Over, &cause),
            Output::Revoke(claim) => {
                let cause = "the job was cancelled, or its entity was deleted";
                self.cancel(claim, AttemptPhase::Cancelled, cause);
            }
            Output::TakeVoterLease(worker) => {
                self.spawn(async move {
                    Input::VoterLease(
                        Box::pin(WorkerLease::take(&link.jobs.0.entities, worker)).await,
                    )
                });
            }
            Output::RenewVoterLease(lease) => {
                self.spawn(async move {
                    let renewed = Box::pin(lease.renew(&link.jobs.0.entities)).await;
                    Input::VoterLease(renewed)
                });
            }
            Output::ReleaseVoterLease(lease) => {
                self.tasks
                    .spawn(async move { Box::pin(lease.release(&link.jobs.0.entities)).await });
            }
            Output::Stopped => self.is_stopped = true,
        }
    }

    fn observe(&mut self, machine: &JobPuller) {
        self.start_pending();
        if !machine.has_pull_in_flight() {
            self.waiting = None;
        }

        if !machine.has_claims() {
            self.drain_hold = None;
        } else if self.drain_hold.is_none() {
            self.drain_hold = Some(self.link.jobs.0.drain.hold(Arc::clone(&self.link.hold_name)));
        }
    }

    fn shutdown_input(&mut self) -> Option<Input> {
        (!self.link.is_lost.load(Ordering::Relaxed)).then_some(Input::Stop)
    }

    fn finished(&self) -> bool {
        self.is_stopped
    }
}

impl Drop for PullerEffects {
    fn drop(&mut self) {
        let is_lost = self.link.is_lost.load(Ordering::Relaxed);
        let cause =
            if is_lost { "the connection to its worker is lost" } else { "its worker has ended" };
        for claim in self.cancels.keys() {
            self.cancel(*claim, AttemptPhase::Over, cause);
        }
        if let Some(waiting) = self.waiting.take() {
            self.link.jobs.0.runtime.spawn(Arc::clone(&self.link).withdraw(waiting));
        }
        self.link.jobs.0.local.send_modify(|all| drop(all.remove(&self.link.name)));
    }
}
