//! Program of the tests: a job that follows a script, and an entity that enqueues it.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock, millis};
use macula_core::network::BoxedFuture;
use macula_platform_entity::harness::HostProgram;
use macula_platform_entity::{
    EntityAddress, EntityBehavior, EntityClient, EntityInstance, EntityMessage, EntityRequest,
    EntityRuntime, EntityTurn, Error, SystemKind, TurnActions, TurnOutcome,
};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::defects::{QueueDefect, WatchedQueue};
use crate::queue_kind::{QUEUE_KIND, QueueKind};
use crate::rows::{decode, encode};
use crate::{
    Enqueue, Finished, Job, JobContext, JobError, JobReport, Jobs, JobsInternals as _, Priority,
    QueueBehavior, cancel_from_entity, enqueue_from_entity,
};

pub(super) const ORDER: &str = "order";

/// End of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Step {
    Succeed,
    Fail,
    GiveUp,
    Panic,
    Hang,
    Snooze(u64),
    KillNode,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Task {
    pub(super) token: u64,
    pub(super) work_ms: u64,
    /// Ends of the runs, of which the last one repeats. Without any, the job succeeds.
    pub(super) steps: Vec<Step>,
    pub(super) padding: String,
    /// Length of the output or the error.
    pub(super) result_len: usize,
}

impl Job for Task {
    const QUEUE: &str = "tasks";
    type Output = String;
}

pub(super) fn task(token: u64, steps: &[Step]) -> Task {
    Task { token, steps: steps.to_vec(), ..Task::default() }
}

pub(super) fn slow(token: u64, work_ms: u64) -> Task {
    Task { token, work_ms, ..Task::default() }
}

pub(super) fn wall_ms() -> u64 {
    millis(TokioClock.since_epoch())
}

#[derive(Debug, Clone)]
pub(super) struct Run {
    pub(super) id: String,
    pub(super) token: u64,
    pub(super) node: u8,
    pub(super) attempt: u32,
    pub(super) scheduled_ms: u64,
    pub(super) began_ms: u64,
    /// Time at which a queue with a rate has handed the job out.
    pub(super) claimed_ms: Option<u64>,
    /// Numbers of the events of its start and of its end.
    pub(super) began: u64,
    pub(super) ended: u64,
    /// `None` if the run was cancelled during its work.
    pub(super) step: Option<Step>,
}

#[derive(Debug, Default)]
pub(super) struct Observations {
    pub(super) runs: Vec<Run>,
    /// Nodes that a job has asked to kill.
    pub(super) doomed: BTreeSet<u8>,
    pub(super) claimed_ms: BTreeMap<String, u64>,
    /// Highest sizes to which programs, and all producers, have filled a queue.
    pub(super) bytes: (u64, u64),
    pub(super) defect: Option<QueueDefect>,
    /// Body of the call in each turn of a queue, if a test asks for them.
    pub(super) calls: Option<Vec<Bytes>>,
    /// Number of the requests for awaited jobs.
    pub(super) questions: usize,
    /// True if owners do not tell which jobs run, as in release 0.4.0.
    pub(super) omits_running: bool,
    /// True once an owner has met a full store, or has had more results than it keeps.
    pub(super) may_drop_results: bool,
    /// Kinds of the next host. The shards of each take time to simulate.
    pub(super) kinds: &'static [&'static str],
    counts: BTreeMap<String, usize>,
    events: u64,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Probe(Arc<Mutex<Observations>>);

struct RunGuard(Probe, usize);

impl Drop for RunGuard {
    fn drop(&mut self) {
        let ended = self.0.event();
        self.0.lock().runs[self.1].ended = ended;
    }
}

impl Probe {
    pub(super) fn lock(&self) -> MutexGuard<'_, Observations> {
        self.0.lock()
    }

    /// Returns a number above those of all earlier events.
    pub(super) fn event(&self) -> u64 {
        let mut seen = self.lock();
        seen.events += 1;
        seen.events
    }

    fn begin(&self, node: u8, task: &Task, cx: &JobContext) -> (Step, RunGuard) {
        let (began, mut seen) = (self.event(), self.lock());
        let run = Run {
            id: cx.id().to_owned(),
            token: task.token,
            node,
            attempt: cx.attempt(),
            scheduled_ms: millis(cx.scheduled_at().duration_since(UNIX_EPOCH).unwrap()),
            began_ms: wall_ms(),
            claimed_ms: seen.claimed_ms.get(cx.id()).copied(),
            began,
            ended: u64::MAX,
            step: None,
        };
        let count = seen.counts.entry(run.id.clone()).or_default();
        *count += 1;
        let step = task.steps.iter().take(*count).next_back().copied().unwrap_or(Step::Succeed);
        seen.runs.push(run);
        (step, RunGuard(self.clone(), seen.runs.len() - 1))
    }

    pub(super) async fn handle(
        self,
        node: u8,
        task: Task,
        cx: JobContext,
    ) -> Result<String, JobError> {
        let (step, guard) = self.begin(node, &task, &cx);
        sleep(Duration::from_millis(task.work_ms)).await;
        self.lock().runs[guard.1].step = Some(step);
        let text = "x".repeat(task.result_len);
        match step {
            Step::Succeed => Ok(text),
            Step::Fail => Err(text.into()),
            Step::GiveUp => Err(JobError::permanent(text)),
            Step::Panic => std::panic::resume_unwind(Box::new("as requested")),
            Step::Hang => pending().await,
            Step::Snooze(delay_ms) => Err(JobError::snooze(Duration::from_millis(delay_ms))),
            Step::KillNode => {
                self.lock().doomed.insert(node);
                pending().await
            }
        }
    }
}

impl HostProgram for Probe {
    fn kinds(&self, runtime: &EntityRuntime) -> Vec<(&'static str, Box<dyn EntityBehavior>)> {
        let queues = WatchedQueue(QueueBehavior(runtime.clone()), self.clone());
        let mut kinds = vec![
            (QUEUE_KIND, Box::new(queues) as _),
            (ORDER, Box::new(Orders(runtime.clone())) as _),
        ];
        kinds.retain(|(kind, _)| self.lock().kinds.contains(kind));
        kinds
    }

    fn system_kind(seed: u64) -> Arc<dyn SystemKind> {
        Arc::new(QueueKind::new(seed))
    }
}

/// Returns the highest number of these runs at one time. They are in the order of their starts.
pub(super) fn peak<'a>(runs: impl IntoIterator<Item = &'a Run>) -> usize {
    let mut ends = BTreeSet::new();
    let counts = runs.into_iter().map(|run| {
        ends = ends.split_off(&(run.began, 0));
        ends.insert((run.ended, run.began));
        ends.len()
    });
    counts.max().unwrap_or(0)
}

/// Job with its options.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Submission {
    pub(super) task: Task,
    pub(super) delay_ms: u64,
    pub(super) key: Option<String>,
    pub(super) once: Option<String>,
    pub(super) unique: Option<String>,
    #[serde(default, skip_serializing_if = "crate::rows::is_default")]
    pub(super) priority: Priority,
    pub(super) omits_report: bool,
    /// True if the request also deletes its entity.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) deletes: bool,
    /// True if the request enqueues nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) omits_job: bool,
    /// True if the entity expires with the request, which leaves its jobs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) expires: bool,
    /// Tenant of the queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) tenant: Option<String>,
    /// True if the entity replies with the id of the job.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) takes_id: bool,
    /// Job that the entity cancels. Then it enqueues none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) cancels: Option<String>,
}

macro_rules! with_options {
    ($job:expr, $of:expr) => {{
        let job = $of.key.iter().fold($job, |job, key| job.key(key));
        let job = $of.once.iter().fold(job, |job, key| job.once(key));
        let job = $of.unique.iter().fold(job, |job, key| job.unique(key));
        job.priority($of.priority).delay(Duration::from_millis($of.delay_ms))
    }};
}

impl Submission {
    pub(super) fn of(task: Task) -> Self {
        Self { task, ..Self::default() }
    }

    pub(super) fn enqueue(&self, jobs: &Jobs) -> Enqueue {
        with_options!(jobs.enqueue(&self.task), self)
    }

    /// Has an entity enqueue the job, with a report.
    pub(super) async fn place(&self, jobs: &Jobs, order: &str) -> Result<(), Error> {
        self.call(jobs, order).await.map(drop)
    }

    /// As [`place`](Self::place), and returns the reply.
    pub(super) async fn call(&self, jobs: &Jobs, order: &str) -> Result<Option<String>, Error> {
        let message = EntityMessage { name: "place".to_owned(), body: encode(self) };
        let (to, timeout) = (EntityAddress::new(ORDER, order)?, Duration::from_secs(4));
        EntityClient::new(&jobs.0.entities)
            .call(EntityRequest { to, message, once: None, timeout })
            .await
            .and_then(|reply| decode("the reply", &reply))
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Order {
    pub(super) placed: Vec<u64>,
    /// Token and id of each job, and the length of its output.
    pub(super) reports: Vec<(u64, String, Result<usize, String>)>,
}

impl JobReport<Self, Finished<Task>> for Order {
    const NAME: &str = "finished";
}

#[derive(Debug, Clone)]
struct Orders(EntityRuntime);

impl EntityBehavior for Orders {
    fn instantiate(&self) -> Box<dyn EntityInstance> {
        Box::new(self.clone())
    }
}

impl EntityInstance for Orders {
    fn handle(&mut self, job: EntityTurn) -> BoxedFuture<'_, Result<TurnOutcome, Error>> {
        Box::pin(async move {
            let order = job.state.map(|state| decode::<Order>("an order", &state)).transpose()?;
            let mut order = order.unwrap_or_default();
            let actions = Mutex::<TurnActions>::default();
            let mut id = None;
            if job.message.name == Order::NAME {
                let Finished::<Task> { id, job, result } = decode("a report", &job.message.body)?;
                order.reports.push((job.token, id, result.map(|output| output.len())));
            } else {
                let new: Submission = decode("a submission", &job.message.body)?;
                if new.deletes {
                    actions.lock().delete();
                }
                if new.expires {
                    actions.lock().expire_now();
                }
                if let Some(id) = &new.cancels {
                    cancel_from_entity(&self.0, &mut actions.lock(), id)?;
                } else if !new.omits_job {
                    let enqueue = enqueue_from_entity(&self.0, &job.address, &actions, &new.task)?;
                    let enqueue = with_options!(enqueue, new);
                    let enqueue = new.tenant.iter().fold(enqueue, |job, tenant| job.tenant(tenant));
                    let enqueue =
                        if new.omits_report { enqueue } else { enqueue.report::<Order>() };
                    id = new.takes_id.then(|| enqueue.id());
                    order.placed.push(new.task.token);
                }
            }
            Ok(TurnOutcome {
                reply: encode(&id),
                state: Some(encode(&order)),
                actions: actions.into_inner(),
            })
        })
    }
}
