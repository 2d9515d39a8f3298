//! State that the producers and workers of one node share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::random::SeededRng;
use macula_core::stopping::DrainSignal;
use macula_platform_entity::{EntityAddress, EntityRuntime, Error, QUEUE_KIND, check_name};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::outbox::JobOutbox;
use crate::record::QueueRecord;
use crate::status::QueueStatus;

/// Time between two reads of all queues, for each queue that this node owns, in milliseconds.
const READ_PAUSE_MS: u64 = 50;

/// Queues of the cluster, as one node sees them.
#[derive(Debug, Clone)]
pub struct Jobs(pub(crate) Arc<Shared>);

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) entities: EntityRuntime,
    pub(crate) drain: DrainSignal,
    /// Runtime of the node, which no handler can block.
    pub(crate) runtime: Handle,
    pub(crate) rng: Mutex<SeededRng>,
    pub(crate) outboxes: Mutex<BTreeMap<EntityAddress, JobOutbox>>,
    /// Queues whose workers run on this node.
    pub(crate) local: watch::Sender<BTreeMap<EntityAddress, LocalQueue>>,
    pub(crate) suspects: SuspectJobs,
    owned: Mutex<OwnedQueues>,
}

/// Queues that this node owns, as of the last read.
#[derive(Debug, Default)]
struct OwnedQueues {
    queues: Vec<QueueStatus>,
    fresh_until: Option<Instant>,
}

/// Count of the running jobs of this node that are suspected of ending their process.
#[derive(Debug, Default)]
pub(crate) struct SuspectJobs {
    running: Arc<AtomicUsize>,
}

/// Guard that counts one such job until it is dropped.
pub(crate) struct SuspectJobGuard {
    running: Arc<AtomicUsize>,
}

impl SuspectJobs {
    pub(crate) fn is_any_running(&self) -> bool {
        self.running.load(Ordering::Relaxed) > 0
    }

    pub(crate) fn start(&self) -> SuspectJobGuard {
        self.running.fetch_add(1, Ordering::Relaxed);
        SuspectJobGuard { running: Arc::clone(&self.running) }
    }
}

impl Drop for SuspectJobGuard {
    fn drop(&mut self) {
        self.running.fetch_sub(1, Ordering::Relaxed);
    }
}

#[derive(Debug, Default)]
pub(crate) struct LocalQueue {
    /// True until the first declaration has ended. Jobs of this node wait for it, so that its options apply to them.
    pub(crate) is_starting: bool,
    /// Error of the last declaration.
    pub(crate) declare_error: Option<Error>,
    /// Error of the last pull.
    pub(crate) pull_error: Option<Error>,
}

impl Jobs {
    /// Returns the queues of a node, whose runtime is the current one. No other process has the seed.
    #[doc(hidden)]
    #[must_use]
    pub fn new(entities: EntityRuntime, drain: DrainSignal, seed: u64) -> Self {
        Self(Arc::new(Shared {
            entities,
            drain,
            runtime: Handle::current(),
            rng: SeededRng::from_seed(seed).into(),
            outboxes: Mutex::default(),
            local: watch::Sender::default(),
            suspects: SuspectJobs::default(),
            owned: Mutex::default(),
        }))
    }

    /// Reads the queues whose names have a prefix from the store, in order. The read needs no host.
    ///
    /// A queue whose record cannot be decoded is [marked](QueueStatus::is_record_undecodable), so that it hides no other.
    ///
    /// # Errors
    ///
    /// [`Error::Forbidden`] without the right to all of them, or another [`Error`] if the store cannot be read.
    pub async fn queues(&self, prefix: &str) -> Result<Vec<QueueStatus>, Error> {
        self.read(prefix, false).await
    }

    /// Reads the queues that this node owns. A node without shards of queues reads nothing.
    ///
    /// A read passes over all queues. So its result is kept for a time that grows with their number, which bounds the load.
    #[doc(hidden)]
    pub async fn owned_queues(&self) -> Result<Vec<QueueStatus>, Error> {
        let is_stale =
            self.0.owned.lock().fresh_until.is_none_or(|until| until <= TokioClock.now());
        if is_stale {
            let queues = self.read("", true).await?;
            let pause = Duration::from_millis(READ_PAUSE_MS * queues.len() as u64);
            *self.0.owned.lock() =
                OwnedQueues { queues, fresh_until: Some(TokioClock.now() + pause) };
        }
        Ok(self.0.owned.lock().queues.clone())
    }

    /// Returns the queues of this node that it cannot reach or declare, each with the error.
    #[doc(hidden)]
    #[must_use]
    pub fn problems(&self) -> Vec<(String, Error)> {
        let problem = |(queue, local): (&EntityAddress, &LocalQueue)| {
            let error = local.declare_error.as_ref().or(local.pull_error.as_ref())?;
            Some((queue.id().to_owned(), error.clone()))
        };
        self.0.local.borrow().iter().filter_map(problem).collect()
    }

    async fn read(&self, prefix: &str, only_own: bool) -> Result<Vec<QueueStatus>, Error> {
        let mut queues = Vec::new();
        for (name, state) in Box::pin(self.0.entities.states(QUEUE_KIND, prefix, only_own)).await? {
            queues.push(match QueueRecord::decode(&state) {
                Ok(record) => record.status(name),
                Err(_) => QueueStatus { name, is_record_undecodable: true, ..Default::default() },
            });
        }
        Ok(queues)
    }
}

/// Returns the entity of a queue. The empty tenant is none, as for entities.
pub(crate) fn address(tenant: Option<&str>, queue: &str) -> Result<EntityAddress, Error> {
    check_name("the name of a queue", queue)?;
    match tenant.filter(|tenant| !tenant.is_empty()) {
        Some(tenant) if tenant.contains('/') => {
            check_name("the name of a tenant", tenant)?;
            Err(Error::Invalid(format!("the tenant {tenant:?} has a slash")))
        }
        Some(tenant) => address(None, &format!("{tenant}/{queue}")),
        None => EntityAddress::new(QUEUE_KIND, queue),
    }
}
