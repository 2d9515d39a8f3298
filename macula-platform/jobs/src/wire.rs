//! Requests to a queue, and their replies. Messages of entities and the reminder make [`Request`] a stored format.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_core::wire::{Limits, validate};
use macula_platform_entity::{
    ERASE_ITEMS_REQUEST, EntityAddress, EntityClient, EntityMessage, EntityRequest, EntityRuntime,
    Error, InboxOrigin, check_name,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::compat::CapabilityFlag;
use crate::cron::Cron;
use crate::encoding::encoded_as_tuple;
use crate::limits::{
    JOB_LEN_MAX, JOB_USER_LEN_MAX, PULL_INTERVAL, RUNNING_MAX, SCHEDULES_MAX, ceil_ms,
};
use crate::options::{OPTIONS, QueueOption};
use crate::origin::TRACE_LEN_MAX;
use crate::record::{ErasedEntities, JobClaim, QueueOptions};
use crate::rows::{ENTITY_NUMBERS, JobDigest, JobEntry, decode, encode, is_default};
use crate::status::{JobPosition, JobState, StoredJob};

/// Name of a message with a job of the request that deletes its entity. Such a job belongs to no entity.
pub(crate) const DETACHED_JOB_REQUEST: &str = "macula.detached-job";

/// Beginning of the name of a message that cancels a job. The number of the job follows.
pub(crate) const CANCEL_JOB_PREFIX: &str = "macula.cancel-job.";

/// Name of the only request with which a queue can be followed.
pub(crate) const IDLE_QUEUE_REQUEST: &str = "macula.queue.idle";

/// Default time limit of a request: enough for a takeover after a crash.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    /// Adds jobs. The reply is an [`EnqueueReply`].
    Enqueue(Vec<NewJob>),
    /// The reply is a [`DeclareReply`].
    Declare(QueueDeclaration),
    /// The reply is a [`PullReply`].
    Pull(JobPull),
    /// Body of a message whose name stands for its request. By itself, this has no effect.
    #[serde(rename = "wait")]
    Empty,
    /// Wait for a job, of a worker of [release 0.4.0](crate::compat).
    WaitAs(u64),
    /// Wait for a cancellation, of such a worker. The reply is true if one of these claims is revoked.
    Watch {
        worker: u64,
        running: Vec<JobClaim>,
    },
    /// The reply is false if the job has ended before.
    Cancel {
        job: u64,
    },
    /// Looks for a job among the messages from an id on. The reply is an [`InboxSearch`](crate::arrival::InboxSearch).
    SearchInbox {
        job: u64,
        from: String,
    },
    /// The reminder of the queue.
    Timer,
    Status,
    /// Reads jobs after a cursor, and at most this many.
    List(JobState, String, usize),
    /// The reply is a [`JobChangeReply`].
    Change(JobRepair, Vec<JobPosition>),
    /// Finds a job by its number. The reply is an optional [`StoredJob`].
    Get(u64),
    /// Changes a job by its number. The reply is false if there is no such job.
    ChangeOne(JobRepair, u64),
    /// Asks which of some jobs run or have ended. The reply is an [`EndedJobsReply`].
    Ended(Vec<u64>),
    /// The reply changes whenever a job ends. Nodes that await jobs follow this request.
    LastEnd,
    /// Deletes some results of a queue that can be removed otherwise. The reply is true if more are left.
    Purge,
    /// Deletes some waiting jobs or results. The reply measures what was left before that. The crate of entities sends this
    /// request when it deletes a tenant.
    Clear,
    /// Begins to remove the jobs of entities. The reply is false if the queue has too many such deletions now. The crate of
    /// entities sends this request and the next one when it deletes a prefix.
    ErasePrefix(ErasedEntities),
    /// The reply is true once that removal has ended.
    IsErased(ErasedEntities),
    Pause(bool),
    /// Gives the option with this name its default.
    Unset(String),
    Remove,
    /// The reply is a [`RebuildReply`].
    Rebuild,
    /// Asks whether a worker with this declaration may rest. The reply is an optional [`IdleReply`], which the worker follows.
    Idle(Option<QueueDeclaration>),
    /// Removes the jobs of a deleted entity. The name of a message stands for this request, so no caller can send it.
    #[serde(skip)]
    Erase(InboxOrigin),
    /// As `Remove`, while no node runs that could repeat an option. The entity of the queue chooses this.
    #[serde(skip)]
    RemoveUnhosted,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum JobRepair {
    Retry,
    Delete,
}

/// Job that has no id yet. A job with a `due_ms` waits for that time.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct NewJob {
    pub(crate) job: JobEntry,
    /// Delay by the clock of the owner.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) delay_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) once: Option<String>,
    /// Digest with which the owner refuses another job that has the same key of `once`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) digest: Option<JobDigest>,
    /// True if the job must not create its queue.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) requires_queue: bool,
    /// Key of the call that carries the job, which is stored like one of `once`. An owner of release 0.4.0 ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) resend_key: Option<String>,
}

/// Outcome of a batch. The reply is short, because the entity stores it.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct EnqueueReply {
    /// Number of the first job. The others follow it.
    pub(crate) first_id: u64,
    pub(crate) skipped: Vec<SkippedJob>,
    /// Reasons of the refusals, by index. A job without one has not fitted into the commit, and can be sent again.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) refusals: BTreeMap<usize, EnqueueRefusal>,
}

/// Job of a batch that was not added.
#[derive(Debug)]
pub(crate) struct SkippedJob {
    pub(crate) index: usize,
    /// Number of the earlier job; `None` if this job was refused.
    pub(crate) duplicate_of: Option<u64>,
}
encoded_as_tuple!(SkippedJob: index, duplicate_of);

/// Reason why one job of a batch was not added.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum EnqueueRefusal {
    /// The queue has reached this `bytes_max`.
    Full(u64),
    Conflict,
    UndecodableKey,
    NoQueue,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct JobChangeReply {
    /// Number of the first jobs of the request that the owner has looked at. The others have to be sent again.
    pub(crate) seen: usize,
    pub(crate) changed: u64,
}
encoded_as_tuple!(JobChangeReply: seen, changed);

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct EndedJobsReply {
    pub(crate) jobs: Vec<EndedJob>,
    /// True if further jobs have ended, for which the reply has no space.
    pub(crate) has_more: bool,
    /// Jobs of the request that run; `None` from an owner that [does not tell](crate::compat::running_jobs).
    #[serde(default)]
    pub(crate) running: Option<Vec<ClaimedJob>>,
}

#[derive(Debug)]
pub(crate) struct ClaimedJob {
    pub(crate) number: u64,
    /// Node of its worker.
    pub(crate) node: Option<NodeId>,
}
encoded_as_tuple!(ClaimedJob: number, node);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct EndedJob {
    pub(crate) number: u64,
    /// `None` if the queue has neither the job nor its result.
    pub(crate) job: Result<Option<StoredJob>, Error>,
    /// True if the queue lacks the job, and may have dropped its result for lack of space.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_dropped: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct RebuildReply {
    /// Number of undecodable rows that were deleted.
    pub(crate) deleted: u64,
    /// True if the commit was full, so that another request has to follow.
    pub(crate) has_more: bool,
}

/// State of a queue in which no job runs or can start.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct IdleReply {
    /// Version of the rows. Each write ends the rest, so a worker does not read after each commit of a busy queue.
    pub(crate) version: u64,
    /// True if a repetition of the declaration has no effect before its next tick.
    pub(crate) is_settled: bool,
}

/// Reply to a declaration. Its encoding is a number of milliseconds, of which the greatest one stands for `None`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(from = "u64", into = "u64")]
pub(crate) struct DeclareReply {
    /// Time until the next tick of the declared schedules; `None` without a schedule.
    pub(crate) tick_delay: Option<Duration>,
}

impl From<u64> for DeclareReply {
    fn from(delay_ms: u64) -> Self {
        Self { tick_delay: (delay_ms < u64::MAX).then(|| Duration::from_millis(delay_ms)) }
    }
}

impl From<DeclareReply> for u64 {
    fn from(reply: DeclareReply) -> Self {
        reply.tick_delay.map_or(Self::MAX, ceil_ms)
    }
}

/// Options and schedules of one node, which it repeats while it runs.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct QueueDeclaration {
    /// True until the owner has replied to this process.
    pub(crate) is_start: bool,
    /// `None` if the node sets no option for the cluster.
    pub(crate) options: Option<QueueOptions>,
    /// Names of the options that the node sets.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) named: BTreeSet<String>,
    /// The declaring node, as operators know it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) node: Option<String>,
    pub(crate) schedules: Vec<DeclaredSchedule>,
    /// Names of the schedules whose ticks add a job although an earlier one waits.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) unmerged: BTreeSet<String>,
    /// True if a quota has just refused this request. Then ticks wait.
    pub(crate) saves_space: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct DeclaredSchedule {
    pub(crate) name: String,
    pub(crate) cron: Cron,
    /// Encoded job that each tick adds.
    pub(crate) body: Bytes,
}
encoded_as_tuple!(DeclaredSchedule: name, cron, body);

/// Whole state of a worker. The owner takes back each claim that is missing here, and counts no attempt.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct JobPull {
    pub(crate) worker: u64,
    pub(crate) serial: u64,
    pub(crate) lease_s: u64,
    /// Claims whose jobs run, or whose results come later.
    pub(crate) held: Vec<JobClaim>,
    pub(crate) results: Vec<(JobClaim, AttemptEnd)>,
    pub(crate) slots: usize,
    pub(crate) takes_suspect: bool,
    #[serde(default = "CapabilityFlag::absent")]
    pub(crate) takes_reserved: CapabilityFlag,
    #[serde(default = "CapabilityFlag::absent")]
    pub(crate) waits_in_pulls: CapabilityFlag,
    /// Time for which the owner keeps a reply back that has no [news](PullReply::has_news).
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) wait_ms: u64,
    /// Claims among `held` of which the worker knows that they are revoked or closed, or whose results are deferred.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) ending: BTreeSet<JobClaim>,
    /// Serial of the waiting pull whose reply the worker will ignore. This pull gets its jobs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) replaces: Option<u64>,
    /// Node of the worker.
    #[serde(default)]
    pub(crate) node: Option<NodeId>,
    /// True if a quota has just refused this request. Then the owner stores the results as in a full store.
    pub(crate) saves_space: bool,
    /// True if the store has lately refused reports. Then the owner [defers](crate::deferred) the results of jobs with a report.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) defers_reports: bool,
    /// Number of the claims in `held` whose results are deferred.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) deferred_count: usize,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct PullReply {
    /// Claims in the request that the worker no longer has: their results are stored, or their lease has ended.
    pub(crate) closed: Vec<JobClaim>,
    pub(crate) jobs: Vec<(JobClaim, JobEntry)>,
    #[serde(default)]
    pub(crate) reserves: CapabilityFlag,
    #[serde(default = "CapabilityFlag::absent")]
    pub(crate) parks_pulls: CapabilityFlag,
    /// Time for which the owner keeps the other ready jobs for other workers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pause_ms: Option<u64>,
    /// Claims whose attempts have to end, and which last until then.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) revoked: BTreeSet<JobClaim>,
    /// Claims whose results the owner has not stored, because the pull defers reports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) deferred: Vec<JobClaim>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum AttemptEnd {
    /// The output is empty unless the job has a report, or its queue keeps results.
    Done(Bytes),
    Failed(String),
    GivenUp(String),
    /// The delay is in milliseconds.
    Snoozed(u64),
    Undecodable(String),
    /// The worker has cancelled the attempt. Unless the claim is revoked, the lease has lapsed at the worker.
    /// An owner of release 0.4.0 only takes the job back.
    Lost,
}

impl JobPull {
    /// Returns the time for which the owner may park this pull.
    pub(crate) fn wait(&self) -> Duration {
        Duration::from_millis(self.wait_ms).min(PULL_INTERVAL)
    }
}

impl PullReply {
    /// Returns true if the worker has to act on this reply, so that it must not be kept back.
    pub(crate) fn has_news(&self, pull: &JobPull) -> bool {
        let closed = BTreeSet::from_iter(&self.closed);
        let has_unstored_result = pull.results.iter().any(|(claim, _)| !closed.contains(claim));
        let ends_attempt =
            pull.held.iter().any(|claim| closed.contains(claim) && !pull.ending.contains(claim));

        !self.jobs.is_empty()
            || self.pause_ms.is_some()
            || has_unstored_result
            || ends_attempt
            || !self.revoked.is_subset(&pull.ending)
    }
}

impl EnqueueReply {
    /// Returns the error for a job that was refused.
    pub(crate) fn error(&self, queue: &str, index: usize) -> Error {
        match self.refusals.get(&index) {
            Some(refusal) => refusal.error(queue),
            None => Error::Overloaded(format!(
                "the batch for the queue {queue:?} repeats too many long jobs of entities, so this one is not accepted: enqueue it again"
            )),
        }
    }
}

impl EnqueueRefusal {
    pub(crate) fn error(self, queue: &str) -> Error {
        match self {
            Self::Full(bytes_max) => Error::Full(format!(
                "the queue {queue:?} has reached its `bytes_max` of {bytes_max} bytes: add workers, or delete dead letters"
            )),
            Self::Conflict => Error::Conflict(format!(
                "the queue {queue:?} has got this idempotency key with another job: give each job its own key"
            )),
            Self::UndecodableKey => Error::Undecodable(format!(
                "the job may be a duplicate, because the queue {queue:?} cannot decode the row of its key of `once` or `unique`: \
                 see `macula job rebuild --help`"
            )),
            Self::NoQueue => Error::Invalid(format!(
                "the cluster has no queue {queue:?}: the program has to spawn it first"
            )),
        }
    }
}

impl JobRepair {
    /// Returns the reason why the repair does not apply to a job.
    pub(crate) const fn refusal(self, state: JobState, has_report: bool) -> Option<&'static str> {
        match (self, state) {
            (_, JobState::Running) => Some("is running: cancel it, or try again after its attempt"),
            (_, JobState::Done | JobState::Cancelled) => Some("has ended"),
            (Self::Retry, JobState::Ready | JobState::Blocked) => Some("already waits to start"),
            (Self::Retry, JobState::Dead) if has_report => {
                Some("has reported its failure, so only its entity can enqueue it again")
            }
            _ => None,
        }
    }
}

impl AttemptEnd {
    /// Returns an upper bound of the encoded length, with the claim.
    pub(crate) fn len(&self) -> usize {
        48 + match self {
            Self::Done(output) => output.len(),
            Self::Failed(text) | Self::GivenUp(text) | Self::Undecodable(text) => text.len(),
            Self::Snoozed(_) | Self::Lost => 0,
        }
    }
}

impl NewJob {
    pub(crate) fn new(body: Bytes) -> Self {
        Self { job: JobEntry { body, ..JobEntry::default() }, ..Self::default() }
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        let check =
            |what, name: Option<&String>| name.map_or(Ok(()), |name| check_name(what, name));
        check("the key of a job", self.job.key.as_ref())?;
        check("the key of `once`", self.once.as_ref())?;
        check("the key of a resent call", self.resend_key.as_ref())?;
        check("the key of `unique`", self.job.unique.as_ref())?;
        check("the name of a request", self.job.report.as_ref().map(|target| &target.request))?;

        if self.job.report.is_some() && (self.once.is_some() || self.job.unique.is_some()) {
            return Err(Error::Invalid("a duplicate has no result, so a job with a report cannot have `once` or `unique`: check the entity's state instead".to_owned()));
        }
        if self.job.user.as_ref().is_some_and(|id| !(1..=JOB_USER_LEN_MAX).contains(&id.len())) {
            return Err(Error::Invalid(format!(
                "the id of a user has 1 to {JOB_USER_LEN_MAX} bytes"
            )));
        }
        if self.job.trace.as_ref().is_some_and(|trace| trace.len() > TRACE_LEN_MAX) {
            return Err(Error::Invalid(format!("a trace context may have {TRACE_LEN_MAX} bytes")));
        }
        if ENTITY_NUMBERS.contains(&self.job.id)
            && (self.once.is_some() || self.job.unique.is_some())
        {
            return Err(Error::Invalid("a duplicate has no id of its own, so a job whose `id` is taken cannot have `once` or `unique`: check the entity's state instead".to_owned()));
        }
        check_body("the job", &self.job.body)
    }

    /// Turns the delay into a time.
    pub(crate) fn begin_delay(&mut self, now_ms: u64) {
        let due_ms = self.delay_ms.take().map(|delay_ms| delay_ms.saturating_add(now_ms));
        self.job.due_ms = self.job.due_ms.max(due_ms);
    }

    /// Returns the most rows that the job writes beside the ready ones.
    pub(crate) fn rows(&self) -> usize {
        let JobEntry { key, unique, due_ms, .. } = &self.job;
        let may_wait = key.is_some() || due_ms.is_some() || self.delay_ms.is_some();
        let key_rows = usize::from(key.is_some()) + usize::from(unique.is_some());
        // A key of `once` writes its row and its expiry, and may delete the expiry of an earlier use.
        let once_rows = 3 * self.once_keys().count();
        usize::from(may_wait) + key_rows + once_rows
    }

    /// Returns the distinct keys that have a row of `once`.
    pub(crate) fn once_keys(&self) -> impl Iterator<Item = &str> {
        let once = self.once.as_deref();
        once.into_iter().chain(self.resend_key.as_deref().filter(|key| Some(*key) != once))
    }
}

impl QueueDeclaration {
    /// Returns the options that the node sets.
    pub(crate) fn own_options(&self) -> impl Iterator<Item = &'static QueueOption> {
        OPTIONS.iter().filter(|option| self.named.contains(option.name))
    }

    pub(crate) fn check(&self, queue: &str) -> Result<(), Error> {
        let needs = |holds, rule| require(queue, holds, rule);

        let mut names = BTreeSet::new();
        let mut len = 0;
        for DeclaredSchedule { name, body: job, .. } in &self.schedules {
            check_name("the name of a schedule", name)?;
            check_body("the job", job)?;
            needs(names.insert(name), "another name for each schedule")?;
            len += job.len();
        }
        needs(names.len() <= SCHEDULES_MAX, "at most 64 schedules")?;
        needs(len <= JOB_LEN_MAX, "schedules whose jobs have at most 100 KiB together")?;

        self.node.iter().try_for_each(|node| check_name("the name of a node", node))?;
        let Some(options) = self.options else { return Ok(()) };
        needs((1..=RUNNING_MAX).contains(&options.running_max), "a `running_max` from 1 to 4,096")?;
        needs(options.attempts_max > 0, "an `attempts_max` above zero")?;
        needs(options.per_key_max > 0, "a `per_key_max` above zero")?;
        needs(options.bytes_max > 0, "a `bytes_max` above zero")?;
        let has_rate = options.rate_max.is_none_or(|rate| rate.count > 0 && rate.period_ms > 0);
        needs(has_rate, "a `rate_max` and a period above zero")?;
        needs((0.0..=1.0).contains(&options.jitter), "a jitter from 0 to 1")
    }
}

impl Request {
    pub(crate) fn message(&self) -> EntityMessage {
        EntityMessage { name: "macula.queue".to_owned(), body: encode(self) }
    }

    /// Completes the request in the message of an entity by the name and the origin of that message.
    pub(crate) fn set_origin(&mut self, name: &str, origin: &InboxOrigin) {
        if name == ERASE_ITEMS_REQUEST {
            *self = Self::Erase(origin.clone());
        }
        if let Some(job) = name.strip_prefix(CANCEL_JOB_PREFIX).and_then(|it| it.parse().ok()) {
            *self = Self::Cancel { job };
        }

        let Self::Enqueue(jobs) = self else { return };
        for NewJob { job, once, .. } in jobs {
            if name == DETACHED_JOB_REQUEST {
                job.report = None;
                // The job must not count as the duplicate of one that the deletion removes.
                job.unique = None;
            } else if job.report.is_none() {
                job.sender = Some(Box::new(origin.sender.clone()));
                job.once = once.as_deref().map(Box::from);
            }
        }
    }

    /// Returns the flag with which a worker repeats a request that a quota has refused.
    pub(crate) const fn saves_space(&mut self) -> Option<&mut bool> {
        match self {
            Self::Pull(pull) => Some(&mut pull.saves_space),
            Self::Declare(declared) => Some(&mut declared.saves_space),
            _ => None,
        }
    }

    /// Calls a queue.
    pub(crate) async fn send<T: DeserializeOwned>(
        &self,
        entities: &EntityRuntime,
        to: &EntityAddress,
        timeout: Duration,
    ) -> Result<T, Error> {
        let to = to.clone();
        let message = self.message();
        let is_idempotent = matches!(
            self,
            Self::Declare(_)
                | Self::Pull(_)
                | Self::Status
                | Self::SearchInbox { .. }
                | Self::List(..)
                | Self::Get(_)
                | Self::Ended(_)
                | Self::Purge
        );

        let client = match self {
            Self::Pull(pull) => EntityClient::for_parked_calls(entities, pull.wait()),
            _ => EntityClient::new(entities),
        };
        let reply = if is_idempotent {
            client.call_idempotent(to, message, timeout).await
        } else {
            client.call(EntityRequest { to, message, once: None, timeout }).await
        };
        let reply = match reply {
            // A queue runs no code of the program. So its actor was ended during the request, which has stored nothing.
            Err(Error::Failed(reason)) => return Err(Error::Unavailable(reason)),
            reply => reply?,
        };
        decode("the reply", &reply).map_err(|error| Error::Unknown(error.to_string()))
    }
}

/// Refuses an option of a queue that breaks its rule.
pub(crate) fn require(queue: &str, holds: bool, rule: &str) -> Result<(), Error> {
    if holds { Ok(()) } else { Err(Error::Invalid(format!("the queue {queue:?} needs {rule}"))) }
}

pub(crate) fn check_lease(queue: &str, lease_s: u64) -> Result<(), Error> {
    require(queue, (5..=86_400).contains(&lease_s), "a `lease` from 5 s to a day")
}

/// Checks that a job or its output is MessagePack within the limits.
pub(crate) fn check_body(what: &str, body: &[u8]) -> Result<(), Error> {
    let len = body.len();
    if len > JOB_LEN_MAX {
        return Err(Error::Invalid(format!(
            "{what} has {len} bytes, and at most {JOB_LEN_MAX} are allowed: store the data elsewhere, and pass its key"
        )));
    }

    let mut limits = Limits::for_body(len);
    // A report adds two levels.
    limits.depth_max -= 2;
    validate(body, &limits).map_err(|error| Error::Invalid(format!("{what} is refused: {error}")))
}
