//! Inputs and outputs of the host.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::entity::address::{EntityAddress, ShardId};
use crate::entity::config::KindOptions;
use crate::entity::error::{EntityStoreError, Error};
use crate::entity::job::{EntityJob, JobOutcome};
use crate::entity::proto::placement::ShardOrder;
use crate::entity::store::{RowPage, StoreCommit};
use crate::entity::wire::{CallAttempt, EntityCallId, Response};

/// Callback for the response to a call. The state machine only passes it to its driver.
pub(in crate::entity) struct CallResponder(pub(in crate::entity) Box<dyn FnOnce(Response) + Send>);

impl fmt::Debug for CallResponder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CallResponder")
    }
}

/// Identity of one activation of an entity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::entity) struct ActivationId {
    pub(in crate::entity) address: EntityAddress,
    pub(in crate::entity) number: u64,
}

#[derive(Debug)]
pub(in crate::entity) enum ActorEvent {
    Started,
    /// The supervisor keeps refusing the actor for this reason.
    StartFailed(String),
    /// The job with this number has ended.
    Finished(u64, Result<Box<JobOutcome>, Error>),
    /// The actor has ended for this reason, and its supervisor may restart it.
    Exited(String),
    /// The supervisor will not restart the actor.
    Gone,
}

/// Reason for reading a range of rows.
#[derive(Debug)]
pub(in crate::entity) enum RangePurpose {
    /// Messages of one entity.
    Inbox(ActivationId),
    /// Times at which the entities of a shard have work.
    Dues { shard: ShardId, epoch: u64 },
    /// Entities of a kind that have messages.
    Inboxes(Arc<str>),
}

#[derive(Debug)]
pub(in crate::entity) enum Input {
    Kind(Arc<str>, KindOptions),
    /// Monotonic time, and the wall clock just before it.
    Clock(Instant, Duration),
    Shard(ShardOrder),
    Call(Box<CallAttempt>, CallResponder),
    Withdraw {
        to: EntityAddress,
        id: EntityCallId,
        cycle: Vec<String>,
    },
    Waiters(EntityAddress, CallResponder),
    Notify(Vec<EntityAddress>),
    Acquired(Result<u64, EntityStoreError>),
    Loaded(ActivationId, Result<Option<Bytes>, EntityStoreError>),
    Range(RangePurpose, Result<RowPage, EntityStoreError>),
    Actor(ActivationId, ActorEvent),
    Committed(u64, Result<(), EntityStoreError>),
}

#[derive(Debug)]
pub(in crate::entity) enum Output {
    Respond(CallResponder, Response),
    Acquire(Vec<String>),
    Load(ActivationId),
    Range {
        purpose: RangePurpose,
        from: String,
        to: String,
    },
    Commit(u64, StoreCommit),
    StartActor(ActivationId),
    /// Gives a job to the actor of the activation with this number.
    Run(u64, Box<EntityJob>),
    StopActor(u64),
    /// Tells the owners of these entities that they have messages.
    Notify(Vec<EntityAddress>),
    Publish(String, Bytes),
    /// An entity has begun to fail.
    Problem(EntityAddress, String),
    Report(KindReport),
}

/// State of a kind on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::entity) struct KindReport {
    pub(in crate::entity) kind: Arc<str>,
    pub(in crate::entity) active: usize,
    pub(in crate::entity) shards: usize,
    pub(in crate::entity) problems: Vec<(EntityAddress, String)>,
}
