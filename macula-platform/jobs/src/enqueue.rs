//! Options of a new job, from a program or from an entity.

use std::borrow::Cow;
use std::marker::PhantomData;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::network::BoxedFuture;
use macula_core::wire::normalize;
use macula_platform_entity::{
    EntityAddress, EntityRuntime, EntityRuntimeInternals as _, Error, TurnActions,
};
use parking_lot::Mutex;

use crate::client::{Jobs, address};
use crate::job::{Enqueued, Finished, Job, JobReport, encode};
use crate::limits::ceil_ms;
use crate::outbox;
use crate::priority::Priority;
use crate::queue_kind::QueueKind;
use crate::rows::{ENTITY_NUMBERS, JobDigest, ReportTarget, job_id};
use crate::wire::{NewJob, Request, TIMEOUT};

/// Job that is stored when this is awaited.
#[derive(Debug)]
#[must_use = "no job is stored unless this is awaited"]
pub struct Enqueue {
    jobs: Jobs,
    queue: Cow<'static, str>,
    tenant: Option<String>,
    body: Result<Bytes, Error>,
    new: NewJob,
    timeout: Duration,
    refuses_conflict: bool,
    /// Function that returns the normal form of the body, if its type is known.
    normalize: fn(&[u8]) -> Option<Vec<u8>>,
}

/// Job that joins the commit of an entity of kind `E` when this is dropped. An invalid option fails the request.
#[derive(Debug)]
pub struct EntityEnqueue<'a, E, J: Job> {
    entities: &'a EntityRuntime,
    from: &'a EntityAddress,
    actions: &'a Mutex<TurnActions>,
    tenant: Option<String>,
    new: NewJob,
    types: PhantomData<fn() -> (E, J)>,
}

macro_rules! job_options {
    () => {
        /// Runs the job after a delay at the earliest.
        #[doc(alias = "schedule_in")]
        pub fn delay(mut self, delay: Duration) -> Self {
            self.new.delay_ms = (!delay.is_zero()).then(|| ceil_ms(delay));
            self
        }

        /// Runs the job at a time at the earliest, by the clock of the queue's owner. With a delay too, the later one counts.
        #[doc(alias = "scheduled_at")]
        pub fn at(mut self, time: SystemTime) -> Self {
            self.new.job.due_ms =
                Some(ceil_ms(time.duration_since(UNIX_EPOCH).unwrap_or_default()));
            self
        }

        /// Runs the job after the earlier ones with this key, also if those are delayed or fail. Keys alternate.
        pub fn key(mut self, key: impl Into<String>) -> Self {
            self.new.job.key = Some(key.into());
            self
        }

        /// Sets the priority among the ready jobs, for all attempts. Jobs with one [`key`](Self::key) keep their order.
        pub const fn priority(mut self, priority: Priority) -> Self {
            self.new.job.priority = priority;
            self
        }

        /// Adds no job if one with this key was added within the queue's [`once_ttl`](crate::Queue::once_ttl).
        #[doc(alias("idempotency key", "deduplicate"))]
        pub fn once(mut self, key: impl Into<String>) -> Self {
            self.new.once = Some(key.into());
            self
        }

        /// Adds no job while one with this key waits. That job gets the higher priority, and the earlier time unless it has failed.
        pub fn unique(mut self, key: impl Into<String>) -> Self {
            self.new.job.unique = Some(key.into());
            self
        }

        /// Notes the id of the user whose job this is, so that the rules of a gateway can let that user follow or cancel it.
        pub fn for_user(mut self, id: &str) -> Self {
            self.new.job.user = Some(id.into());
            self
        }

        /// Uses the [queue of a tenant](crate::Queue::tenant).
        pub fn tenant(mut self, tenant: impl Into<String>) -> Self {
            self.tenant = Some(tenant.into());
            self
        }
    };
}

impl Enqueue {
    pub(crate) fn new(jobs: Jobs, queue: Cow<'static, str>, body: Result<Bytes, Error>) -> Self {
        Self {
            jobs,
            queue,
            tenant: None,
            body,
            new: NewJob::default(),
            timeout: TIMEOUT,
            refuses_conflict: false,
            normalize: |_| None,
        }
    }

    pub(crate) fn typed<J: Job>(jobs: Jobs, job: &J) -> Self {
        let untyped = Self::new(jobs, J::QUEUE.into(), encode("the job", job));
        Self { normalize: normalize::<J>, ..untyped }
    }

    pub(crate) fn body_len(&self) -> usize {
        self.body.as_ref().map_or(0, Bytes::len)
    }

    job_options!();

    /// Fails with [`Error::Conflict`] if the key of [`once`](Self::once) has come with another job.
    ///
    /// Use this if a client chooses the key, so that it is not told of success for a job that was dropped. Both jobs need this
    /// option. Only their contents are compared, and the order of a hash map or hash set does not matter.
    pub const fn refuse_conflict(mut self) -> Self {
        self.refuses_conflict = true;
        self
    }

    /// Fails with [`Error::Invalid`] if the queue does not exist. By default, the first job creates its queue.
    ///
    /// Use this if a client chooses the [tenant](Self::tenant), so that it cannot create queues which no worker serves.
    pub const fn require_queue(mut self) -> Self {
        self.new.requires_queue = true;
        self
    }

    /// Names a call that its client may resend. The job is added once within three minutes, whatever the queue's `once_ttl` is.
    ///
    /// Gateways use this. The key has to differ from the keys of `once` of other jobs.
    #[doc(hidden)]
    pub fn resend_key(mut self, key: String) -> Self {
        // An owner of release 0.4.0 knows only `once`.
        self.new.once.get_or_insert_with(|| key.clone());
        self.new.resend_key = Some(key);
        self
    }

    /// Sets the time limit for storing the job, which is 10 s by default.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }
}

impl IntoFuture for Enqueue {
    type Output = Result<Enqueued, Error>;
    type IntoFuture = BoxedFuture<'static, Self::Output>;

    fn into_future(mut self) -> Self::IntoFuture {
        Box::pin(async move {
            self.new.job.body = self.body?;
            self.new.check()?;
            if self.refuses_conflict && self.new.once.is_some() {
                let body = &self.new.job.body;
                self.new.digest = Some(JobDigest::new(body, (self.normalize)(body).as_deref()));
            }

            let to = address(self.tenant.as_deref(), &self.queue)?;
            let telemetry = self.jobs.0.telemetry.get();
            let _span = telemetry.map(|it| it.trace_enqueue(to.id(), &mut self.new.job));
            outbox::enqueue(self.jobs, to, self.new, self.timeout).await
        })
    }
}

/// Returns a job of the entity `from`. Programs call the method of their context.
///
/// # Errors
///
/// [`Error`] if the job cannot be encoded.
pub fn enqueue_from_entity<'a, E, J: Job>(
    entities: &'a EntityRuntime,
    from: &'a EntityAddress,
    actions: &'a Mutex<TurnActions>,
    job: &J,
) -> Result<EntityEnqueue<'a, E, J>, Error> {
    let new = NewJob::new(encode("the job", job)?);
    Ok(EntityEnqueue { entities, from, actions, tenant: None, new, types: PhantomData })
}

impl<E, J: Job> EntityEnqueue<'_, E, J> {
    job_options!();

    /// Sends this entity the request `R` when the job has ended, once. The method of `R` has `#[request(report)]`.
    ///
    /// A job that an operator deletes ends with an error. A job with a report cannot have `once` or `unique`.
    #[doc(alias("saga", "workflow"))]
    pub fn report<R: JobReport<E, Finished<J>>>(mut self) -> Self {
        let target = ReportTarget { entity: self.from.clone(), request: R::NAME.to_owned() };
        self.new.job.report = Some(Box::new(target));
        self
    }

    /// Returns the id of the job, which its handler and its report have too. The id is valid once the request has committed.
    ///
    /// The request fails if the job has `once` or `unique`.
    #[must_use]
    pub fn id(mut self) -> String {
        // Consecutive numbers share the pages of the index. Two processes practically never meet among 2^62 of them.
        let serial = QueueKind::of(self.entities).next_job_serial();
        let offset = serial % (ENTITY_NUMBERS.end - ENTITY_NUMBERS.start);
        self.new.job.id = ENTITY_NUMBERS.start + offset;

        // The drop fails the request if the name is invalid.
        let to = address(self.tenant.as_deref(), J::QUEUE);
        job_id(to.as_ref().map_or(J::QUEUE, EntityAddress::id), self.new.job.id)
    }
}

impl<E, J: Job> Drop for EntityEnqueue<'_, E, J> {
    fn drop(&mut self) {
        let new = std::mem::take(&mut self.new);
        let actions = &mut *self.actions.lock();
        let sent = address(self.tenant.as_deref(), J::QUEUE)
            .and_then(|to| tell(self.entities, actions, to, new));

        // A drop cannot return an error, so the request fails with the first one.
        if actions.error.is_none() {
            actions.error = sent.err();
        }
    }
}

fn tell(
    entities: &EntityRuntime,
    actions: &mut TurnActions,
    to: EntityAddress,
    mut new: NewJob,
) -> Result<(), Error> {
    // The message may wait for long, and the delay begins now.
    new.begin_delay(ceil_ms(TokioClock.since_epoch()));
    new.check()?;
    entities.check_access(&to)?;
    actions.tell(to, Request::Enqueue(vec![new]).message())
}
