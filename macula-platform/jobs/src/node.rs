//! Interface by which a node creates its [`Jobs`], adds jobs, and checks the health of its queues.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::random::SeededRng;
use macula_core::stopping::DrainSignal;
use macula_platform_entity::{EntityAddress, EntityRuntime, EntityRuntimeInternals as _, Error};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::client::{Jobs, LocalQueue, OwnedQueues, Shared, SuspectJobs};
use crate::enqueue::Enqueue;
use crate::job::Job;
use crate::origin::JobTelemetry;
use crate::output::NodeOutput;
use crate::queue_kind::QueueKind;
use crate::status::QueueStatus;

/// Time between two reads of all queues, for each queue that this node owns, in milliseconds.
const READ_PAUSE_MS: u64 = 50;

/// Further time for which a read is kept while this node changes no queue. Only damage to the store could outdate that read.
const UNCHANGED_PAUSE: Duration = Duration::from_secs(600);

/// Methods of [`Jobs`] for the other crates of Macula.
#[doc(hidden)]
pub trait JobsInternals {
    /// Returns the queues of a node, whose workers run on the current runtime. No other process has the seed.
    #[must_use]
    fn new(entities: EntityRuntime, drain: DrainSignal, seed: u64) -> Self;

    /// Sets the name of the node and its access to traces. Only the first call has an effect.
    fn set_telemetry(&self, telemetry: JobTelemetry);

    /// Returns a job that is stored when it is awaited. Programs call the method of their node.
    fn enqueue<J: Job>(&self, job: &J) -> Enqueue;

    /// Reads the queues that this node owns. A node without shards of queues reads nothing.
    ///
    /// A read passes over all queues. So its result is kept for a time that grows with their number, which bounds the load.
    fn owned_queues(&self) -> impl Future<Output = Result<Vec<QueueStatus>, Error>> + Send;

    /// Returns the queues of this node that it cannot reach or declare, each with the error.
    #[must_use]
    fn problems(&self) -> Vec<(String, Error)>;
}

impl JobsInternals for Jobs {
    fn new(entities: EntityRuntime, drain: DrainSignal, seed: u64) -> Self {
        let output = NodeOutput::new(drain.clone(), seed);
        QueueKind::of(&entities).set_output(Arc::clone(&output));

        Self(Arc::new(Shared {
            entities,
            drain,
            telemetry: OnceLock::new(),
            runtime: Handle::current(),
            rng: SeededRng::from_seed(seed).into(),
            outboxes: Mutex::default(),
            local: watch::Sender::default(),
            waiters: Mutex::default(),
            questions: Mutex::default(),
            arrivals: watch::Sender::default(),
            output,
            suspects: SuspectJobs::default(),
            owned: Mutex::default(),
        }))
    }

    fn set_telemetry(&self, telemetry: JobTelemetry) {
        drop(self.0.telemetry.set(telemetry));
    }

    fn enqueue<J: Job>(&self, job: &J) -> Enqueue {
        Enqueue::typed(self.clone(), job)
    }

    async fn owned_queues(&self) -> Result<Vec<QueueStatus>, Error> {
        let version = self.0.entities.keepers_version();
        let is_stale = {
            let owned = self.0.owned.lock();
            let further = if owned.version == version { UNCHANGED_PAUSE } else { Duration::ZERO };
            owned.fresh_until.is_none_or(|until| until + further <= TokioClock.now())
        };
        if is_stale {
            let queues = self.read("", true).await?;
            let pause = Duration::from_millis(READ_PAUSE_MS * queues.len() as u64);
            *self.0.owned.lock() =
                OwnedQueues { queues, fresh_until: Some(TokioClock.now() + pause), version };
        }
        Ok(self.0.owned.lock().queues.clone())
    }

    fn problems(&self) -> Vec<(String, Error)> {
        let problem = |(queue, local): (&EntityAddress, &LocalQueue)| {
            let error = local.declare_error.as_ref().or(local.pull_error.as_ref())?;
            Some((queue.id().to_owned(), error.clone()))
        };
        self.0.local.borrow().iter().filter_map(problem).collect()
    }
}
