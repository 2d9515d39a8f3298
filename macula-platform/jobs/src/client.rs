//! State that the producers and workers of one node share.

use std::collections::BTreeMap;
use std::sync::Arc;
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
    /// Value of which each running job holds a clone that is suspected of ending its process.
    pub(crate) suspects: Arc<()>,
    /// Queues that this node owns, and the time from which they are read again.
    owned: Mutex<(Vec<QueueStatus>, Option<Instant>)>,
}

#[derive(Debug, Default)]
pub(crate) struct LocalQueue {
    /// True until the first declaration has ended. Jobs of this node wait for it, so that its options apply to them.
    pub(crate) is_starting: bool,
    /// Errors of the last declaration, and of the last pull.
    pub(crate) errors: [Option<Error>; 2],
}

impl Jobs {
    /// Returns the queues of a node, whose runtime is the current one. No other process has the seed.
    #[doc(hidden)]
    #[must_use]
    pub fn new(entities: EntityRuntime, drain: DrainSignal, seed: u64) -> Self {
        let (outboxes, local, suspects, owned) = Default::default();
        let (runtime, rng) = (Handle::current(), SeededRng::from_seed(seed).into());
        Self(Arc::new(Shared { entities, drain, runtime, rng, outboxes, local, suspects, owned }))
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
        if self.0.owned.lock().1 <= Some(TokioClock.now()) {
            let queues = self.read("", true).await?;
            let pause = Duration::from_millis(READ_PAUSE_MS * queues.len() as u64);
            *self.0.owned.lock() = (queues, Some(TokioClock.now() + pause));
        }
        Ok(self.0.owned.lock().0.clone())
    }

    /// Returns the queues of this node that it cannot reach or declare, each with the error.
    #[doc(hidden)]
    #[must_use]
    pub fn problems(&self) -> Vec<(String, Error)> {
        let problem = |(queue, local): (&EntityAddress, &LocalQueue)| {
            Some((queue.id().to_owned(), local.errors.iter().flatten().next()?.clone()))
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
