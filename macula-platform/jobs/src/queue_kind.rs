//! Queues as the [system kind](SystemKind) of entities: a queue is a keeper, and a job or its result is an item.
//!
//! Each node has a [`QueueKind`], also one without queues and workers, because any node may delete an entity that has jobs.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use macula_core::network::BoxedFuture;
use macula_core::random::SeededRng;
use macula_platform_entity::{
    ERASE_ITEMS_REQUEST, EntityAddress, EntityMessage, EntityRuntime, EntitySelection, Error,
    KeeperContent, KeeperRequest, KeeperText, SYSTEM_KIND, SystemAccess, SystemKind,
};
use parking_lot::RwLock;

use crate::output::NodeOutput;
use crate::record::{ErasedEntities, QueueRecord};
use crate::rows::decode;
use crate::wire::{CANCEL_JOB_PREFIX, DETACHED_JOB_REQUEST, IDLE_QUEUE_REQUEST, Request};

/// Kind whose entities are the queues of jobs.
pub const QUEUE_KIND: &str = SYSTEM_KIND;

/// System kind of a node. The runtime of its entities owns it.
#[derive(Debug)]
pub struct QueueKind {
    job_serial: AtomicU64,
    /// Output of the attempts on this node; `None` until the node has its [`Jobs`](crate::Jobs).
    output: RwLock<Option<Arc<NodeOutput>>>,
}

impl QueueKind {
    /// Returns the system kind for the runtime of a node. No other process has the seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let job_serial = SeededRng::from_seed(seed).next_u64().into();
        Self { job_serial, output: RwLock::default() }
    }

    pub(crate) fn of(entities: &EntityRuntime) -> &Self {
        let Some(kind) = SystemAccess(entities).kind() else {
            unreachable!("a runtime that is used for jobs has queues as its system kind");
        };
        kind
    }

    /// Returns the next number of a sequence that begins at a random point in each process.
    pub(crate) fn next_job_serial(&self) -> u64 {
        self.job_serial.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn set_output(&self, output: Arc<NodeOutput>) {
        *self.output.write() = Some(output);
    }
}

impl SystemKind for QueueKind {
    fn is_item(&self, message: &EntityMessage) -> bool {
        let is_without_own_job =
            matches!(&*message.name, ERASE_ITEMS_REQUEST | DETACHED_JOB_REQUEST);
        !is_without_own_job && !is_cancellation(message)
    }

    fn detach(&self, message: &mut EntityMessage) {
        if !is_cancellation(message) {
            DETACHED_JOB_REQUEST.clone_into(&mut message.name);
        }
    }

    fn content(&self, state: &[u8]) -> KeeperContent {
        let Ok(record) = decode::<QueueRecord>("the record", state) else {
            return KeeperContent::Unknown;
        };

        let has_results = record.retention.next_result.is_some();
        if record.bytes == 0 && !has_results {
            return KeeperContent::Empty;
        }
        record.senders.into_kinds(record.version).map_or(KeeperContent::Unknown, KeeperContent::Of)
    }

    fn encode(&self, request: KeeperRequest<'_>) -> EntityMessage {
        let erased = |selection: &EntitySelection| ErasedEntities {
            prefix: selection.prefix.clone(),
            kinds: selection.kinds.clone(),
        };
        let request = match request {
            KeeperRequest::Clear => Request::Clear,
            KeeperRequest::Erase(selection) => Request::ErasePrefix(erased(selection)),
            KeeperRequest::IsErased(selection) => Request::IsErased(erased(selection)),
        };
        request.message()
    }

    fn may_follow(&self, request: &EntityMessage) -> bool {
        request.name == IDLE_QUEUE_REQUEST
    }

    /// Answers a read of a job's output, which is on the node of its worker and not at the owner of its queue.
    fn serve(&self, queue: EntityAddress, read: Bytes) -> BoxedFuture<'_, Result<Bytes, Error>> {
        let output = self.output.read().clone();
        Box::pin(async move {
            let Some(output) = output else {
                return Err(Error::Unavailable("the node has not started its workers".to_owned()));
            };
            output.read(queue, read).await
        })
    }

    fn describe(&self, text: KeeperText<'_>) -> String {
        match text {
            KeeperText::AwaitedEntity(entity) => format!("the rows and jobs of {entity}"),
            KeeperText::AwaitedKeeper(queue) => format!("the jobs of the queue {}", queue.id()),
            KeeperText::AwaitedHost(queue) => format!(
                "a host of the queue {}: start one, or delete the queue's jobs and use `macula job remove`",
                queue.id()
            ),
            KeeperText::UnfinishedDeletion => {
                "the entity is deleted, but its rows or jobs are not gone yet".to_owned()
            }
            KeeperText::RefusedRepair(queue) => {
                format!("{queue} is a queue, and this repair would lose its jobs: use `macula job`")
            }
            KeeperText::RefusedFollower => "repairs and queues cannot be followed".to_owned(),
            KeeperText::UnreadList(error) => {
                format!("its owner cannot read the list of queues: {error}")
            }
            KeeperText::DeniedList => {
                "this node may not use all queues, so its final deletions can miss jobs in the denied ones, and jobs from before a \
                 restore or an upgrade: to remove those too, delete the id as a prefix on a node with all rights"
                    .to_owned()
            }
            KeeperText::SkippedKeepers => {
                "a deletion skips queues of other tenants that neither its record nor a note names: \
                 if the entity has used those, also delete its id as a prefix"
                    .to_owned()
            }
        }
    }
}

fn is_cancellation(message: &EntityMessage) -> bool {
    message.name.starts_with(CANCEL_JOB_PREFIX)
}
