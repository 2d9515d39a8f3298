//! Inputs and outputs of the host.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::identity::NodeId;

use super::kinds::KindSettings;
use super::processes::KindProcesses;
use crate::address::{EntityAddress, ShardId};
use crate::error::{EntityStoreError, Error};
use crate::limits::PAGE_ROWS;
use crate::placement::capabilities::OutdatedHost;
use crate::placement::keeper_notes::KeeperNotes;
use crate::proto::placement::ShardOrder;
use crate::rows;
use crate::rows::outbox::MessageLink;
use crate::rows::projection::ProjectionKeys;
use crate::rows::usage::TenantMeasurement;
use crate::store::servers::{StoreServerId, StoreServers};
use crate::store::{RowPage, StoreCommit};
use crate::turn::{EntityTurn, TurnOutcome};
use crate::wire::{CallAttempt, EntityCallId, Response, VolatileQuery};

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

/// Result of a handler, before the host has checked it.
pub(crate) type HandlerResult = Result<Box<TurnOutcome>, Error>;

#[derive(Debug)]
pub(crate) enum ActorEvent {
    Started,
    /// The supervisor keeps refusing the actor for this reason.
    StartFailed(String),
    /// The handler waits for the commit of earlier turns. If that fails, the responder is dropped.
    AwaitsCommit(CallResponder),
    /// The turn with this number has ended.
    Finished(u64, HandlerResult),
    /// The actor has ended for this reason, and its supervisor may restart it.
    Exited(String),
    /// As [`Exited`](Self::Exited), because a supervisor or an operator has asked for that.
    Stopped(String),
    /// The supervisor will not restart the actor.
    Gone,
}

/// Messages on their way from other servers that have to arrive before the read of an inbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InboxRead {
    /// None, because their arrival causes another read.
    Usual,
    /// Messages on the servers that work, because they may be older than a reminder or an expiry that is overdue.
    BeforeLateTimer,
    /// All, because a deletion has closed the entity, and has to drop them.
    OfClosedEntity,
}

/// Reason for reading a range of rows.
#[derive(Debug)]
pub(crate) enum RangePurpose {
    /// Messages of one entity.
    Inbox(ActivationId, InboxRead),
    /// Times at which the entities of a shard have work.
    Dues { shard: ShardId, epoch: u64 },
    /// Entities of a kind that have messages.
    Inboxes(Arc<str>),
    /// The row that may have the reply to an entity's next call.
    Reply(ActivationId, String),
    /// Rows that the upkeep of an entity has yet to visit.
    Upkeep(ActivationId, Range<String>),
}

#[derive(Debug)]
pub(crate) enum Input {
    /// Kind that the node hosts.
    Kind(Arc<str>, KindSettings),
    /// Projections of such a kind, for the entities that are read from now on.
    Projections(Arc<str>, Arc<[ProjectionKeys]>),
    /// Monotonic time, and the wall clock just before it.
    Clock(Instant, Duration),
    /// Outdated host of any kind, if the cluster has one.
    OutdatedHost(Option<OutdatedHost>),
    KeeperNotes(KeeperNotes),
    /// Type of the store that has the entities.
    Store {
        is_embedded: bool,
    },
    /// Servers of the store, if it has several. This precedes the result of an operation that has failed.
    Servers(Option<Arc<StoreServers>>),
    /// True if a commit should have the entities of only one [partition](crate::StorePartition).
    Partitioned(bool),
    /// True if the store [takes wide commits](crate::EntityStore::takes_wide_commits). This precedes each page of the upkeep.
    WideCommits(bool),
    Processes(KindProcesses),
    /// Handlers that run now may fail for this reason, and not by their own fault.
    Disturbed(&'static str),
    Shard(ShardOrder),
    Call(Box<CallAttempt>, CallResponder),
    Withdraw {
        to: EntityAddress,
        id: EntityCallId,
        cycle: Vec<String>,
    },
    Waiters(EntityAddress, CallResponder),
    Volatile(Box<VolatileQuery>, CallResponder),
    Notify(Vec<EntityAddress>),
    /// Entities that have got messages from the outbox.
    Forwarded(Vec<EntityAddress>),
    /// Asks whether the host has a shard, with or without an epoch.
    HasShard(ShardId, CallResponder),
    /// Asks for this reply, if the host has an epoch for each of these shards of a kind.
    Confirm {
        kind: Arc<str>,
        shards: Vec<u8>,
        reply: Bytes,
        responder: CallResponder,
    },
    Acquired(StoreServerId, Result<u64, EntityStoreError>),
    Loaded(ActivationId, Result<Option<Bytes>, EntityStoreError>),
    Range(RangePurpose, Result<RowPage, EntityStoreError>),
    Actor(ActivationId, ActorEvent),
    Committed(u64, Result<(), EntityStoreError>),
    /// Bytes that a tenant has in the store.
    Measured(String, Result<TenantMeasurement, EntityStoreError>),
}

#[derive(Debug)]
pub(crate) enum Output {
    Respond(CallResponder, Response),
    /// Asks for an epoch for these fences, which are on one server.
    Acquire(StoreServerId, Vec<String>),
    Load(ActivationId),
    Range {
        purpose: RangePurpose,
        from: String,
        to: String,
        rows_max: usize,
    },
    Commit(u64, StoreCommit),
    /// Adds up the rows of a tenant.
    Measure(String),
    StartActor(ActivationId),
    /// Gives a turn to the actor of the activation with this number.
    Run(u64, Box<EntityTurn>),
    StopActor(u64),
    /// Tells the owners of these entities that they have messages or expired replies.
    Notify(Vec<EntityAddress>),
    /// Forwards the messages of these links from the outbox.
    Forward(Vec<MessageLink>),
    /// Tells a node that these entities, which it follows, have changed.
    Changed((NodeId, Vec<EntityAddress>)),
    Publish(String, Bytes),
    /// Writes this key of the placement, which [notes a keeper](crate::placement::keeper_notes) for a kind.
    NoteKeeper(Bytes),
    /// An entity has begun to fail.
    Problem(EntityAddress, String),
    /// Work was cancelled, lost or set aside.
    Interrupted(EntityAddress, String),
    Report(KindReport),
}

impl Input {
    /// Returns true for the result of an operation for which the store was away.
    pub(super) const fn shows_outage(&self) -> bool {
        matches!(
            self,
            Self::Acquired(_, Err(EntityStoreError::Failed(_)))
                | Self::Loaded(_, Err(EntityStoreError::Failed(_)))
                | Self::Range(_, Err(EntityStoreError::Failed(_)))
                | Self::Committed(_, Err(EntityStoreError::Failed(_)))
        )
    }
}

impl Output {
    /// Returns the request for a page of the rows for a purpose: the first page, or the one from a key on.
    pub(super) fn range(purpose: RangePurpose, from: Option<String>) -> Self {
        Self::range_of(PAGE_ROWS, purpose, from)
    }

    /// As [`range`](Self::range), for a page of another size.
    pub(super) fn range_of(rows_max: usize, purpose: RangePurpose, from: Option<String>) -> Self {
        let all = |prefix: String| (rows::end_of(&prefix), prefix);
        let (to, first) = match &purpose {
            RangePurpose::Inbox(id, _) => all(rows::inbox(&id.address)),
            RangePurpose::Dues { shard, .. } => all(rows::dues(shard)),
            RangePurpose::Inboxes(kind) => all(rows::kind_inboxes(kind)),
            RangePurpose::Reply(_, key) => (rows::after(key), key.clone()),
            RangePurpose::Upkeep(_, keys) => (keys.end.clone(), keys.start.clone()),
        };
        Self::Range { purpose, from: from.unwrap_or(first), to, rows_max }
    }
}

/// State of a kind on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KindReport {
    pub(crate) kind: Arc<str>,
    pub(crate) active: usize,
    pub(crate) shards: usize,
    pub(crate) problems: Vec<(EntityAddress, String)>,
    /// Entities near the limit of their size, each with its length.
    pub(crate) nearly_full: BTreeMap<EntityAddress, usize>,
}
