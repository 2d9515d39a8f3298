//! Messages between an entity that is deleted and the queues that have its jobs, and the part of a queue's state by which a
//! deletion finds those queues. All of these are stored formats.

use std::collections::BTreeSet;

use macula_core::wire;
use serde::{Deserialize, Serialize};

use super::EntityMessage;
use crate::address::EntityAddress;
use crate::turn::TurnActions;

/// Name of the message that asks a queue to remove all earlier jobs of the sender.
pub const ERASE_ITEMS_REQUEST: &str = "macula.erase-jobs";

/// Name of a message with a job of the deleting request. Such a job belongs to no entity.
pub const DETACHED_JOB_REQUEST: &str = "macula.detached-job";

/// Beginning of the name of a message that cancels a job. The number of the job follows.
pub const CANCEL_JOB_PREFIX: &str = "macula.cancel-job.";

/// Name of the message with an [`ErasureReceipt`], which the host handles itself.
pub const ERASURE_RECEIPT: &str = "macula.erasure-receipt";

/// Answer of a queue to [`ERASE_ITEMS_REQUEST`]. No report of an earlier job follows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureReceipt {
    /// Stamp of the request.
    pub stamp: u64,
    /// True if the jobs are gone. Otherwise another receipt follows.
    pub is_complete: bool,
}

impl ErasureReceipt {
    /// Returns the receipt in a message; `None` for any other message.
    pub(crate) fn in_message(message: &EntityMessage) -> Option<Self> {
        if message.name == ERASURE_RECEIPT { wire::decode(&message.body).ok() } else { None }
    }
}

/// Returns true if a message brings a queue a job that belongs to the sender.
pub(crate) fn has_job(to: &EntityAddress, message: &EntityMessage) -> bool {
    let name = message.name.as_str();
    let is_other = matches!(name, ERASE_ITEMS_REQUEST | DETACHED_JOB_REQUEST)
        || name.starts_with(CANCEL_JOB_PREFIX);
    to.is_keeper() && !is_other
}

/// Notes the keepers that get items of a turn. The items of a deleting turn belong to no entity.
pub(crate) fn note_keepers(actions: &mut TurnActions) {
    for (to, message) in &mut actions.messages {
        if actions.deletes && to.is_keeper() && !message.name.starts_with(CANCEL_JOB_PREFIX) {
            DETACHED_JOB_REQUEST.clone_into(&mut message.name);
        }
        if has_job(to, message) {
            actions.keepers.insert(to.clone());
        }
    }
}

/// Kinds whose entities may have jobs or results in a queue. The state of the queue has this, so backups have it too.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct QueueSenders {
    /// Version of the queue's rows that this describes. An owner of release 0.4.0 leaves it behind.
    pub version: u64,
    /// Key at which the pass that collects the kinds goes on; `None` if they are complete.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    kinds: BTreeSet<String>,
    /// Kinds of the entities that are outside of the queue's tenant.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    foreign_kinds: BTreeSet<String>,
}

impl QueueSenders {
    /// Notes that the queue with a name has a job of an entity.
    pub fn insert(&mut self, queue: &str, entity: &EntityAddress) {
        let kinds =
            if is_foreign(queue, entity) { &mut self.foreign_kinds } else { &mut self.kinds };
        if !kinds.contains(entity.kind()) {
            kinds.insert(entity.kind().to_owned());
        }
    }

    /// Returns true if the queue is known to have no job of an entity.
    #[must_use]
    pub fn are_none(&self) -> bool {
        self.cursor.is_none() && self.kinds.is_empty() && self.foreign_kinds.is_empty()
    }

    pub(crate) fn may_contain(&self, queue: &str, entity: &EntityAddress) -> bool {
        let kinds = if is_foreign(queue, entity) { &self.foreign_kinds } else { &self.kinds };
        kinds.contains(entity.kind())
    }
}

/// Returns true if a queue belongs to another tenant than an entity does.
pub(crate) fn is_foreign(queue: &str, entity: &EntityAddress) -> bool {
    queue.split_once('/').is_some_and(|(tenant, _)| tenant != entity.tenant())
}

/// Jobs and results of a queue, as far as its state tells.
#[derive(Debug)]
pub(crate) enum QueueContent {
    Empty,
    Of(QueueSenders),
    /// The queue may have jobs of any entity.
    Unknown,
}

/// Fields of a queue's state that a deletion reads. The crate of jobs defines them.
#[derive(Default, Deserialize)]
#[serde(default)]
struct QueueStateHead {
    version: u64,
    bytes: u64,
    retention: RetentionHead,
    senders: QueueSenders,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RetentionHead {
    next_result: Option<String>,
}

impl QueueContent {
    pub(crate) fn of(state: Option<&[u8]>) -> Self {
        let Some(state) = state else { return Self::Empty };
        let Ok(head) = wire::decode::<QueueStateHead>(state) else { return Self::Unknown };

        if head.bytes == 0 && head.retention.next_result.is_none() {
            Self::Empty
        } else if head.senders.version == head.version && head.senders.cursor.is_none() {
            Self::Of(head.senders)
        } else {
            Self::Unknown
        }
    }
}
