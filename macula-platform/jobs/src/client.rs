//! State that the producers and workers of one node share.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use macula_core::random::SeededRng;
use macula_core::stopping::DrainSignal;
use macula_platform_entity::{EntityAddress, EntityRuntime, Error, check_name, read_states};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::arrival_waits::ArrivalWaits;
use crate::origin::JobTelemetry;
use crate::outbox::{JobOutbox, JobOutboxKey};
use crate::output::NodeOutput;
use crate::questions::QueueQuestions;
use crate::queue_kind::QUEUE_KIND;
use crate::record::QueueRecord;
use crate::status::QueueStatus;
use crate::waiters::QueueWaiters;

/// Queues of the cluster, as one node sees them.
#[derive(Debug, Clone)]
pub struct Jobs(pub(crate) Arc<Shared>);

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) entities: EntityRuntime,
    pub(crate) drain: DrainSignal,
    pub(crate) telemetry: OnceLock<JobTelemetry>,
    /// Runtime of the node, which no handler can block.
    pub(crate) runtime: Handle,
    pub(crate) rng: Mutex<SeededRng>,
    pub(crate) outboxes: Mutex<HashMap<JobOutboxKey, JobOutbox>>,
    /// Queues whose workers run on this node.
    pub(crate) local: watch::Sender<BTreeMap<EntityAddress, LocalQueue>>,
    pub(crate) waiters: Mutex<BTreeMap<EntityAddress, QueueWaiters>>,
    pub(crate) questions: Mutex<BTreeMap<EntityAddress, QueueQuestions>>,
    pub(crate) arrivals: watch::Sender<ArrivalWaits>,
    pub(crate) output: Arc<NodeOutput>,
    pub(crate) suspects: SuspectJobs,
    pub(crate) owned: Mutex<OwnedQueues>,
}

/// Queues that this node owns, as of the last read.
#[derive(Debug, Default)]
pub(crate) struct OwnedQueues {
    pub(crate) queues: Vec<QueueStatus>,
    pub(crate) fresh_until: Option<Instant>,
    /// Version of the queues just before the read.
    pub(crate) version: u64,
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

    pub(crate) async fn read(
        &self,
        prefix: &str,
        only_own: bool,
    ) -> Result<Vec<QueueStatus>, Error> {
        let mut queues = Vec::new();
        for (name, state) in
            Box::pin(read_states(&self.0.entities, QUEUE_KIND, prefix, only_own)).await?
        {
            queues.push(match QueueRecord::decode(&state) {
                Ok(record) if record.is_removed() => continue,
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
