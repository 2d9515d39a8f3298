//! Inputs and outputs of the host.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::address::{EntityAddress, ShardId};
use crate::config::KindOptions;
use crate::error::{EntityStoreError, Error};
use crate::job::{EntityJob, JobOutcome};
use crate::proto::placement::ShardOrder;
use crate::store::{RowPage, StoreCommit};
use crate::wire::{CallAttempt, EntityCallId, Response};

/// Callback for the response to a call. The state machine only passes it to its driver.
#[derive(derive_more::Debug)]
#[debug("CallResponder")]
pub(crate) struct CallResponder(pub(crate) Box<dyn FnOnce(Response) + Send>);

/// Identity of one activation of an entity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ActivationId {
    pub(crate) address: EntityAddress,
    pub(crate) number: u64,
}

#[derive(Debug)]
pub(crate) enum ActorEvent {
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
pub(crate) enum RangePurpose {
    /// Messages of one entity.
    Inbox(ActivationId),
    /// Times at which the entities of a shard have work.
    Dues { shard: ShardId, epoch: u64 },
    /// Entities of a kind that have messages.
    Inboxes(Arc<str>),
}

#[derive(Debug)]
pub(crate) enum Input {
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
pub(crate) enum Output {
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
pub(crate) struct KindReport {
    pub(crate) kind: Arc<str>,
    pub(crate) active: usize,
    pub(crate) shards: usize,
    pub(crate) problems: Vec<(EntityAddress, String)>,
}
